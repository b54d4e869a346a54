//! What modules do to the files of a machine when they are assigned, and when they are removed again.
//!
//! A case has `module.json` and `templates/`, and optionally `values.yaml` (one line), `secrets/` and `before/`,
//! the files that the machine has already. All its files on the machine are in `/etc/NAME`.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use quartermaster_test_support::files::set_mode;
use serde_json::{Value, json};

use super::{Case, Corpus, differences};
use crate::interface::{CommandFolder, items, poll};

const MESH: &str = "quartermaster-mesh";
const ETC: &str = "web1/root/etc";

/// While results are recorded, there is nothing to wait for except that they stay the same for this long.
const QUIET: Duration = Duration::from_secs(10);

#[test]
fn modules_keep_their_meaning() {
    for corpus in Corpus::of_each_release("modules") {
        let site = start_mesh();

        let refused = assign(&site, &corpus.cases);
        let assigned = settled(&corpus, "assigned", || {
            let output = site.run(&format!("{MESH} report --json"));
            let reports: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            corpus.each(|case| {
                let report = items(&reports).find(|report| report["module"] == case.name);
                let state = if refused.contains(&case.name) {
                    Some("failed")
                } else {
                    report.and_then(|report| report["state"].as_str())
                };
                json!({"state": state, "files": files(&site, case)})
            })
        });

        site.write("git/mesh.yaml", "groups: {web: [web1]}\n");
        site.stdout(&format!("{MESH} apply git --prune"));
        let removed = settled(&corpus, "removed", || corpus.each(|case| files(&site, case)));

        corpus.compare(
            &corpus.each(|case| json!({"assigned": assigned[&case.name], "removed": removed[&case.name]})),
        );
    }
}

/// Starts a mesh with its own broker and the machine `web1`.
fn start_mesh() -> CommandFolder {
    let site = CommandFolder::new();
    site.stdout(&format!("{MESH} init --broker {}", site.broker));
    site.start_broker("-c site/nats.conf");
    site.start(&format!("{MESH} serve"));
    site.start(&format!("{MESH} vault"));
    site.wait("the vault responds", || site.succeeds(&format!("{MESH} vault list")));

    site.write("invitation", &site.stdout(&format!("{MESH} invite web1")));
    let invitation = File::open(site.path("invitation")).unwrap();
    site.spawn(site.command(&format!("{MESH} join --dir web1 --run")).stdin(invitation));
    site.wait("the machine has joined", || site.path("web1/root").exists());
    site
}

/// Applies the cases that `check` accepts, and returns the names of the others. A case may only be refused if it
/// failed on the machines of its release.
fn assign(site: &CommandFolder, cases: &[Case]) -> Vec<String> {
    write_folder(site, &cases.iter().collect::<Vec<_>>());
    let checked = String::from_utf8(site.run(&format!("{MESH} check git")).stdout).unwrap();
    let (refused, accepted): (Vec<_>, Vec<_>) = cases.iter().partition(|case| {
        [':', '/'].iter().any(|end| checked.contains(&format!("fault: modules/{}{end}", case.name)))
    });

    let options = write_folder(site, &accepted);
    // The cases are about stored values, which the releases have stored with their final newlines.
    site.stdout(&format!("{MESH} apply git --keep-newline {options}"));
    refused.iter().map(|case| case.name.clone()).collect()
}

/// Returns the options of `apply` for the secrets.
fn write_folder(site: &CommandFolder, cases: &[&Case]) -> String {
    let mut values = Vec::new();
    let mut secrets = Vec::new();
    for case in cases {
        let name = &case.name;
        site.write(&format!("git/modules/{name}/module.json"), &case.files["module.json"]);
        for (file, text) in case.below("templates/") {
            site.write(&format!("git/modules/{name}/templates/{file}"), text);
        }
        for (file, text) in case.below("before/") {
            let path = format!("{ETC}/{name}/{file}");
            site.write(&path, text);
            set_mode(site.path(&path), 0o644);
        }
        for (secret, text) in case.below("secrets/") {
            let path = format!("own/{name}/{secret}");
            site.write(&path, text);
            secrets.push(path);
        }
        values.extend(case.files.get("values.yaml").map(|line| format!("    {name}: {line}")));
    }

    let modules: Value = cases.iter().map(|case| case.name.as_str()).collect();
    let declaration = [
        format!("assignments: {{web1: {modules}}}"),
        format!("secrets: {}", json!(secrets)),
        format!("values:\n  web1:\n{}", values.concat()),
    ];
    site.write("git/mesh.yaml", &declaration.join("\n"));

    let options: Vec<_> = secrets.iter().map(|secret| format!("--secret {secret}={secret}")).collect();
    options.join(" ")
}

/// Observes all cases until they have the recorded results of this stage, or the time is up.
fn settled(corpus: &Corpus, stage: &str, observe: impl Fn() -> Value) -> Value {
    let mut found = Value::Null;
    if corpus.is_recording {
        let is_quiet = poll(|| {
            found = observe();
            std::thread::sleep(QUIET);
            found == observe()
        });
        assert!(is_quiet, "the results keep changing");
        return found;
    }

    let recorded = corpus.recorded();
    let expected = corpus.each(|case| recorded[&case.name][stage].clone());
    poll(|| {
        found = observe();
        differences("", &expected, &found).is_empty()
    });
    found
}

/// Name, mode and content of the files of a case. The engine may be changing them.
fn files(site: &CommandFolder, case: &Case) -> Value {
    let mut entries: Vec<_> =
        fs::read_dir(site.path(ETC).join(&case.name)).into_iter().flatten().flatten().collect();
    entries.sort_by_key(fs::DirEntry::file_name);

    let describe = |entry: &fs::DirEntry| {
        let mode = entry.metadata().ok().map(|about| format!("{:04o}", about.permissions().mode() & 0o7777));
        json!({"name": entry.file_name().to_str(), "mode": mode, "text": fs::read_to_string(entry.path()).ok()})
    };
    entries.iter().map(describe).collect()
}
