//! Tests `fleet` in rules, and the checks of collectives and admins, on both kinds of network.

use std::fs;

use serde_json::Value;
use tempfile::TempDir;

use crate::helper::rules::{initialised, quartermaster};

/// The option of `init`, the collective, and the ending of caller IDs.
const KINDS: [(&str, &str, &str); 2] =
    [("", "choria", ""), ("--certificates", "mcollective", ".mcollective")];

struct Deployment(TempDir);

impl Deployment {
    fn new(option: &str) -> Self {
        let deployment = Self(initialised(option));
        // `check` would try the port of the web listener, which all tests share.
        deployment.configure(|yaml| {
            let is_for_web = |line: &str| {
                ["listen:", "web:", "  admin_token", "  read_token"].iter().any(|key| line.starts_with(key))
            };
            yaml.split_inclusive('\n').filter(|line| !is_for_web(line)).collect()
        });
        deployment
    }

    fn configure(&self, change: impl FnOnce(String) -> String) {
        let file = self.0.path().join("provisioner/provisioner.yaml");
        fs::write(&file, change(fs::read_to_string(&file).unwrap())).unwrap();
    }

    fn rule(&self, keys: &str) {
        let rules = format!("rules: [{{names: ['*.example.net'], {keys}}}]");
        fs::write(self.0.path().join("provisioner/rules.yaml"), rules).unwrap();
    }

    fn run(&self, line: &str) -> (i32, String) {
        quartermaster(self.0.path(), line)
    }

    fn test(&self) -> (i32, String) {
        self.run("helper test --sample --identity web1.example.net")
    }

    fn response(&self) -> Value {
        let (_, text) = self.run("helper test --sample --json --identity web1.example.net");
        let report: Value = serde_json::Deserializer::from_str(&text).into_iter().next().unwrap().unwrap();
        report["stdout"].clone()
    }
}

#[test]
fn references_have_the_names_of_each_kind() {
    for (option, collective, ending) in KINDS {
        let deployment = Deployment::new(option);
        deployment
            .rule("configuration: {a: '${fleet.collective}', b: '${fleet.admins}', c: '${fleet.callers}'}");
        assert_eq!(deployment.run("site add admin ann").0, 0);
        assert_eq!(deployment.run("site add reader bob").0, 0);

        let settings = &deployment.response()["configuration"];
        assert_eq!(settings["a"], collective);
        assert_eq!(settings["b"], format!("choria=admin{ending} choria=ann{ending}"));
        assert_eq!(settings["c"], format!("choria=quartermaster{ending}"));
    }
}

#[test]
fn generated_rules_follow_operators_without_an_edit() {
    let deployment = Deployment::new("");
    let rules = || fs::read_to_string(deployment.0.path().join("provisioner/rules.yaml")).unwrap();
    let before = rules();

    let (code, report) = deployment.run("site set admins=ann,bob readers=cat");
    assert!(code == 0 && !report.contains("No action policy"), "{report}");
    assert_eq!(rules(), before);
    assert_eq!(
        deployment.response()["action_policies"]["default.policy"],
        "policy default deny\nallow\tchoria=quartermaster\tinventory\t*\t*\n\
         allow\tchoria=cat\tping inventory get_fact get_facts agent_inventory collective_info daemon_stats\t*\t*\n\
         allow\tchoria=ann choria=bob\t*\t*\t*\n"
    );
}

/// Servers keep their old action policy until they are reprovisioned, so a removed admin would keep access.
#[test]
fn change_of_operators_tells_to_reprovision() {
    const REPROVISION: &str = "quartermaster reprovision --outdated";

    for (option, ..) in KINDS {
        let deployment = Deployment::new(option);
        for change in [
            "add admin ann",
            "rename admin ann anna",
            "remove admin anna",
            "set admins=bob",
            "add reader cat",
            "remove reader cat",
        ] {
            let (code, report) = deployment.run(&format!("site {change}"));
            assert!(code == 0 && report.contains(REPROVISION), "{change}: {report}");
        }

        let (code, report) = deployment.run("site apply");
        assert!(code == 0 && !report.contains(REPROVISION), "{report}");
    }
}

#[test]
fn collective_is_that_of_the_destination() {
    let deployment = Deployment::new("");
    let networks = "  networks: {east: {server: 'nats://east.example.net:4222', collectives: [tokyo]}}\n";
    deployment.configure(|yaml| yaml.replace("fleet:\n", &format!("fleet:\n{networks}")));
    let brokers = "plugin.choria.middleware_hosts: 'nats://east.example.net:4222'";

    deployment.rule(&format!("configuration: {{{brokers}, collectives: ['${{fleet.collective}}', web]}}"));
    assert_eq!(deployment.response()["configuration"]["collectives"], "tokyo,web");

    deployment.rule(&format!("configuration: {{{brokers}, collectives: choria}}"));
    let (code, text) = deployment.test();
    assert!(code == 1 && text.contains("`fleet.networks.east`"), "{text}");
}

#[test]
fn unknown_admins_are_an_error() {
    let deployment = Deployment::new("");
    fs::write(deployment.0.path().join("provisioner/operators.json"), "{").unwrap();
    let (code, text) = deployment.run("check");
    assert!(code == 1 && text.contains("`fleet.admins` has no value: line 1 of"), "{text}");

    deployment.configure(|yaml| yaml.replace("operators: operators.json\n", ""));
    let (code, text) = deployment.run("check");
    assert!(code == 1 && text.contains("doesn't set `operators`"), "{text}");
}

#[test]
fn foreign_collective_fails_only_if_an_instance_refuses_it() {
    for (option, ..) in KINDS {
        for (old, new, expected) in [
            ("", "", 1),
            ("strict: true", "strict: false", 0),
            ("renewal: {enabled: true", "staging: {enabled: false}\nrenewal: {enabled: false", 0),
        ] {
            let deployment = Deployment::new(option);
            deployment.configure(|yaml| yaml.replacen(old, new, 1));
            deployment.rule("configuration: {collectives: paris}");

            let (code, text) = deployment.test();
            assert_eq!(code, expected, "{new}: {text}");
            assert!(text.lines().any(|line| line.starts_with("not good: ")), "{new}: {text}");
            assert_eq!(text.matches("`fleet.collectives`").count(), 1, "{new}: {text}");
            assert!(deployment.run("check").1.contains("add `${fleet.collective}`"));
        }
    }
}

#[test]
fn collectives_of_an_unknown_network_are_not_refused() {
    let deployment = Deployment::new("");
    let unmonitored = "  networks: {shop: {server: 'nats://shop.example.net:4222', monitored: false}}\n";
    deployment.configure(|yaml| yaml.replace("fleet:\n", &format!("fleet:\n{unmonitored}")));

    for broker in ["shop", "undeclared"] {
        deployment.rule(&format!(
            "configuration: {{collectives: paris, plugin.choria.middleware_hosts: 'nats://{broker}.example.net:4222'}}"
        ));
        let (code, text) = deployment.test();
        assert_eq!(code, 0, "{text}");
    }
}

#[test]
fn policies_without_an_admin_are_reported() {
    let deployment = Deployment::new("--certificates");

    for (policy, is_reported) in [
        (r"allow\tchoria=admin\t*\t*\t*\n", true),
        (r"deny\t${fleet.admins}\t*\t*\t*\nallow\t*\t*\t*\t*\n", true),
        (r"allow\t${fleet.callers}\tinventory\t*\t*\n", true),
        (r"allow\tchoria=admin.mcollective\tping\t*\t*\n", false),
        (r"allow\t/admin/\tping\trole=web\t*\n", false),
        (r"allow\t${fleet.admins}\t*\t*\t*\n", false),
        (r"policy default allow\n", false),
    ] {
        deployment.rule(&format!("action_policies: {{rpcutil.policy: \"{policy}\"}}"));
        for (code, text) in [deployment.run("check"), deployment.test()] {
            assert_eq!(code, 0, "{text}");
            let warning = "allow none of the admins to send requests: allow `choria=admin.mcollective`";
            assert_eq!(text.contains(warning), is_reported, "{policy}: {text}");
        }
    }
}
