//! Tests look-ups through `helper test` and `check`.

mod ansible;
mod files;
mod http;
mod server;
mod values;

use std::fs;
use std::path::PathBuf;

use quartermaster_test_support::files::write_private;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::helper::rules::{initialised, quartermaster};

/// Says `unknown`, or `in SITE`.
const BY_SITE: &str = "[{when: '${row == null}', defer: unknown}, {defer: 'in ${row.site}'}]";

/// The files of `init`, to which a test adds an inventory and rules.
struct InventoryFolder(TempDir);

impl InventoryFolder {
    fn new() -> Self {
        let site = Self(initialised(""));

        // `check` would try the port of the web listener, which all tests share.
        let config = fs::read_to_string(site.path("provisioner.yaml")).unwrap();
        let is_for_web = |line: &str| {
            ["listen:", "web:", "  admin_token_file:", "  read_token_file:"]
                .iter()
                .any(|key| line.starts_with(key))
        };
        site.write(
            "provisioner.yaml",
            config.split_inclusive('\n').filter(|line| !is_for_web(line)).collect::<String>(),
        );
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("provisioner").join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        write_private(&path, content);
    }

    fn rules(&self, lookup: &str, rules: &str) {
        self.write("rules.yaml", format!("lookup: {{{lookup}}}\nrules: {rules}\n"));
    }

    fn table(&self, name: &str, content: impl AsRef<[u8]>, rules: &str) {
        self.write(name, content);
        self.rules(&format!("file: {name}"), rules);
    }

    /// A name without a dot is in `example.net`.
    fn report(&self, name: &str) -> Value {
        let domain = if name.contains('.') { "" } else { ".example.net" };
        let (_, text) =
            quartermaster(self.0.path(), &format!("helper test --json --identity {name}{domain}"));
        let report = serde_json::Deserializer::from_str(&text).into_iter().next().unwrap();
        report.unwrap_or_else(|_| json!({"refused": text}))
    }

    /// Why a server is deferred, or else its collectives and whether it may use streams.
    #[track_caller]
    fn decides(&self, name: &str, expected: &str) {
        let report = self.report(name);
        let token = &report["server_token"];
        let found = match report["decision"].as_str() {
            Some("defer") => report["stdout"]["msg"].as_str().unwrap().to_owned(),
            Some("configure") => format!(
                "{} {}",
                token["collectives"][1].as_str().unwrap(),
                token["permissions"]["streams"] == true
            ),
            _ => panic!("{name}: expected {expected}: {} {}", report["errors"], report["refused"]),
        };
        assert_eq!(found, expected, "{name}");
    }

    #[track_caller]
    fn fails(&self, name: &str, expected: &str) {
        let report = self.report(name);
        let error = report["errors"][0].as_str().unwrap_or_default();
        assert!(
            error.contains(expected),
            "{name}: expected {expected}: {error} {} {}",
            report["stdout"],
            report["refused"]
        );
    }

    #[track_caller]
    fn check_says(&self, exit: i32, expected: &str) {
        let (code, text) = quartermaster(self.0.path(), "check");
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(code == exit && text.contains(expected), "expected {expected}: {code} {text}");
    }
}

/// The block of the manual with this title.
fn recipe(title: &str) -> String {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/inventories.md")).unwrap();
    page.split(&format!("```{title}\n")).nth(1).unwrap().split("```").next().unwrap().to_owned()
}
