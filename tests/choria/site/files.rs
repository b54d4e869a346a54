//! What changes of a site do to its files.
use std::fs;

use serde_json::json;

use super::{CONFIG, Folder, RULES, claims, fails, has, lacks, refuses, snapshot};

const INIT: &str = "quartermaster init --broker a.example.net --names '*.example.net'";
const READING: &str = "ping inventory get_fact get_facts agent_inventory collective_info daemon_stats";

fn site(options: &str) -> Folder {
    let folder = Folder::new();
    folder.run(&format!("{INIT} {options}"));
    folder
}

#[test]
fn service_keeps_keys_and_edits() {
    let folder = site("");
    has(&fails(&folder, &format!("{INIT} --service")), "site set service=true");
    folder.run(&format!(
        "rm -r offline; echo 'workers: 7  # measured' >> {CONFIG}; echo '# ours' >> site.yaml"
    ));
    folder.change(CONFIG, "admin.token\"", "admin.token\"  # for the page");
    folder.change(CONFIG, "\n", "\r\n");
    folder.run("echo 'plugin.choria.stats_port = 8222' >> broker/broker.conf");
    let keys = "cksum */*.seed */*.jwt */*.key */*.pem";
    let keys_before = folder.run(keys);

    let before = snapshot(&folder);
    has(&folder.run("quartermaster site set service=true --dry-run"), "changed  provisioner/choria.cfg");
    assert_eq!(snapshot(&folder), before);
    let report = folder.run("quartermaster site set service=true");

    has(&report, "/broker/streams to /var/lib/choria/broker");
    assert!(report.find("/etc/choria/broker.conf").unwrap() < report.find("site install").unwrap());
    assert_eq!(folder.run(keys), keys_before);
    for words in ["workers: 7  # measured\r\n", "# for the page", "/etc/quartermaster/admin.token"] {
        has(&folder.text(CONFIG), words);
    }
    for words in ["stats_port = 8222\n", "store = /var/lib/choria/broker\n", "tls_timeout = 30\n"] {
        has(&folder.text("broker/broker.conf"), words);
    }
    lacks(&folder.run("cat provisioner/* broker/*"), folder.file("").to_str().unwrap());
    has(&folder.text("site.yaml"), "# ours");
    has(&folder.run("quartermaster check || true"), "checking /etc/quartermaster/provisioner.yaml");
}

#[test]
fn conflicts_write_nothing() {
    for (option, log) in [("--keep", "logfile: stdout"), ("--overwrite", "logfile: /var/log/quartermaster/")]
    {
        let folder = site("");
        folder.change(CONFIG, "logfile: stderr", "logfile: stdout\nworkers: 7");
        refuses(&folder, "set service=true", "provisioner.yaml: `logfile` is stdout");

        folder.run(&format!("quartermaster site set service=true {option} {CONFIG}"));
        for words in [log, "workers: 7", "/etc/quartermaster/fleet.jwt"] {
            has(&folder.text(CONFIG), words);
        }
        has(&folder.run("quartermaster site apply"), "All files match");
    }
}

#[test]
fn other_layouts_are_merged() {
    for (edited, expected) in [
        (
            "rules:\n- names: [db1]\n- names:\n  - '*.example.net' # all\n  msg: hello\n",
            "rules:\n- names: [db1]\n  # all\n- names: [web1]\n  msg: hello\n",
        ),
        ("# ours\nrules: [{names: ['*.example.net']}]\n", "# ours\nrules: [{names: [web1]}]\n"),
        ("{\n  \"rules\": [{\"names\": [\"*.example.net\"]}]\n}", "rules: [{names: [web1]}]\n"),
    ] {
        let folder = site("");
        fs::write(folder.file(RULES), edited).unwrap();
        folder.run("quartermaster site set names=web1");
        assert_eq!(folder.text(RULES), expected);
    }
}

#[test]
fn wrong_changes_write_nothing() {
    let folder = site("");
    folder.run(&format!("{INIT} --dir other && quartermaster site set cluster=true"));
    for (arguments, words) in [
        ("add broker b.example.net", "one broker or three"),
        ("set brokers=b.example.net", "only know a.example.net:4222"),
        ("rename broker a.example.net a.example.net:4333", "would find no broker"),
        ("remove admin admin", "at least one"),
        ("remove reader admin", "not in that list"),
        ("add reader admin", "listed twice"),
        ("add admin x.privileged", "not a valid name"),
        ("add admin ../x", "not a valid name"),
        ("add reader quartermaster", "reserved"),
        ("add admin x --issuer other/offline/issuer.seed", "not the seed of this network's issuer"),
        ("add broker b c --ca other/offline/ca.pem", "not the CA of this network"),
        ("add broker a.example.net:1 a.example.net:2", "broker_folder=here"),
        ("set kubernetes=true provisioner_folder=/srv/q", "leave it empty"),
        ("set certificates=true", "can't be changed"),
        ("set cluster=false", "would lose the server records"),
        ("set servce=true", "`service`"),
        ("install", "there is nothing to install"),
    ] {
        refuses(&folder, arguments, words);
    }

    folder.run("rm -r offline");
    refuses(&folder, "add admin x", "offline/issuer.seed, which is missing");
    folder.run(&format!("rm {RULES}"));
    refuses(&folder, "set names=web1", "Copy it back");
    refuses(&folder, "add reader r", "Copy it back");
    folder.change("site.yaml", "readers: []", "");
    refuses(&folder, "apply", "`readers` is missing");
    folder.change(".site/state.json", "\"format\": 2", "\"format\": 3");
    refuses(&folder, "apply", "a newer version");
    folder.run("rm -r .site");
    refuses(&folder, "apply", ".site is missing");

    let lock = fs::File::open(folder.file("other")).unwrap();
    lock.lock().unwrap();
    refuses(&folder, "apply --dir other", "another command");
}

#[test]
fn interrupted_change_is_finished() {
    let folder = site("");
    // This is in the way of one file in the middle of the change.
    folder.run("mkdir provisioner/.choria.cfg.new");
    let key = folder.text("broker/broker.key");

    has(&fails(&folder, "quartermaster site add broker b c"), "only partly written");
    let made = folder.text("broker/b/broker.key");
    refuses(&folder, "show", "a change was interrupted");
    folder.run(
        "rmdir provisioner/.choria.cfg.new; rm -r offline; echo '# meanwhile' >> provisioner/choria.cfg",
    );

    has(&folder.run("quartermaster site apply"), "Start the broker c:4222");
    has(&folder.text("provisioner/choria.cfg"), "nats://c:4222");
    has(&folder.text("provisioner/choria.cfg.edited"), "# meanwhile");
    assert_eq!(folder.text("broker/a.example.net/broker.key"), key);
    assert_eq!(folder.text("broker/b/broker.key"), made);
    has(&folder.run("quartermaster site show"), "All files match");
}

#[test]
fn renamed_broker_keeps_its_old_name() {
    let folder = site("");
    folder.run("echo '# ours' >> broker/broker.conf; quartermaster site add broker b c");
    folder.run("quartermaster site rename broker a.example.net 192.0.2.1 && quartermaster site rename broker 192.0.2.1 new");
    folder.run("quartermaster init --renew");

    let verify =
        |name: &str| format!("openssl verify -CAfile offline/ca.pem -verify_{name} broker/new/broker.pem");
    for name in ["hostname new", "hostname a.example.net", "ip 192.0.2.1"] {
        folder.run(&verify(name));
    }
    for words in
        ["# ours", "identity = a.example.net\n", "store = /var/lib/choria/broker-2\n", "nats://new:5222"]
    {
        has(&folder.text("broker/new/broker.conf"), words);
    }
    assert_eq!(folder.run("ls broker"), "b\nc\nnew\n");
    assert_eq!(
        claims(&folder, "image/provisioning.jwt")["chu"],
        "nats://new:4222,nats://b:4222,nats://c:4222"
    );

    refuses(&folder, "remove broker a.example.net", "--force");
    folder.run("quartermaster site remove broker a.example.net --force");
    fails(&folder, &verify("hostname a.example.net"));

    refuses(&folder, "remove broker b c", "only know a.example.net:4222, b:4222, c:4222");
    folder.run("quartermaster site remove broker b c --force");
    has(&folder.text("broker/broker.conf"), "# ours");
    lacks(&folder.text("broker/broker.conf"), "peer");
}

#[test]
fn srv_domain_outlasts_brokers() {
    let folder = site("--srv-domain example.net");
    let before = claims(&folder, "image/provisioning.jwt");
    assert!(before["chsrv"] == "example.net" && before["chu"].as_str().is_none_or(str::is_empty), "{before}");

    let report = folder.run("quartermaster site add broker b.example.net c.example.net:4333");
    has(&report, "_choria-provisioner._tcp.example.net. IN SRV 0 0 4333 c.example.net.");
    assert_eq!(claims(&folder, "image/provisioning.jwt"), before);
}

#[test]
fn policies_follow_operators() {
    let folder = site("");
    let rules = |lines: &[&str]| {
        let quoted = lines.join("\\n").replace('\t', "\\t");
        format!(
            "all:\n  action_policies:\n    a.policy: \"{quoted}\\n\"\n    b.policy: |\n      {}\n",
            lines.join("\n      ")
        )
    };
    let other = "allow\tchoria=admin2\t*\t*\t*";
    fs::write(folder.file(RULES), rules(&["allow\tchoria=admin choria=ci\t*\t*\t*", other])).unwrap();

    folder.run("quartermaster site add admin x && quartermaster site add reader r && quartermaster site add reader s");
    let readers = format!("allow\tchoria=r choria=s\t{READING}\t*\t*");
    assert_eq!(
        folder.text(RULES),
        rules(&[&readers, "allow\tchoria=admin choria=x choria=ci\t*\t*\t*", other])
    );
    assert_eq!(
        claims(&folder, "clients/r/reader.jwt")["permissions"],
        json!({"fleet_management": true, "events_viewer": true})
    );

    folder.run("quartermaster site set admins=x readers=admin");
    let readers = format!("allow\tchoria=admin\t{READING}\t*\t*");
    assert_eq!(folder.text(RULES), rules(&[&readers, "allow\tchoria=x choria=ci\t*\t*\t*", other]));

    folder.run("quartermaster site remove reader admin");
    assert_eq!(folder.text(RULES), rules(&["allow\tchoria=x choria=ci\t*\t*\t*", other]));
    assert_eq!(folder.run("ls -d client* clients/*"), "clients\nclients/x\n");
    refuses(&folder, "add admin r", "Choose another name");

    fs::write(folder.file(RULES), "rules: []\n").unwrap();
    has(
        &folder.run("quartermaster site add admin y"),
        "No action policy in rules.yaml mentions the caller choria=y",
    );
}

#[test]
fn handed_over_logins_stay_valid() {
    let folder = site("");
    folder.run("quartermaster site add admin x && mv clients/x laptop");
    has(&folder.run("quartermaster site apply"), "All files match");
    has(&folder.run("quartermaster init --renew"), "Not renewed:\n  clients/x/admin.jwt");

    let settings = folder.run("laptop/choria tool config");
    has(&settings, "laptop/client.conf");
    has(&settings, "laptop/choria.conf");

    folder.run(
        "rm provisioner/signer.seed; quartermaster site apply --missing clients/x --missing provisioner",
    );
    assert_eq!(folder.run("ls clients/x"), folder.run("ls laptop"));
    lacks(&folder.text("provisioner/operators.json"), &folder.text("laptop/control.key"));
    has(&folder.text("provisioner/operators.json"), &folder.text("clients/x/control.key"));
    assert!(!folder.file("provisioner/signer.seed").exists());
}

#[test]
fn missing_signer_needs_the_networks_ca() {
    let folder = site("--certificates");
    folder.run(&format!("{INIT} --dir other; rm provisioner/signer.*"));
    refuses(
        &folder,
        "apply --missing provisioner/signer.key --ca other/offline/ca.pem",
        "not the CA of this",
    );
}

#[test]
fn edited_token_is_reported() {
    let folder = site("");
    folder.run("sed -i s/^/x/ provisioner/provisioning.token");
    has(&folder.run("quartermaster site apply"), "rotate token");
}

#[test]
fn only_new_directories_let_quartermaster_read_facts() {
    for (option, caller) in [("", "quartermaster"), ("--certificates", "quartermaster.mcollective")] {
        let folder = site(option);
        let line = format!(r"allow\tchoria={caller}\tinventory\t*\t*\n");

        folder.run("quartermaster site add admin ann && quartermaster site add reader bob");
        let tested = folder.run("quartermaster helper test --sample --json --identity web1.example.net");
        let policies =
            &serde_json::from_str::<serde_json::Value>(&tested).unwrap()["stdout"]["action_policies"];
        assert_eq!(policies.to_string().matches(&line).count(), 1);
    }

    let agents = &claims(&site(""), "provisioner/fleet.jwt")["agents"];
    assert_eq!(*agents, json!(["choria_provision.reprovision", "rpcutil.inventory"]));
}

#[test]
fn rego_without_files_is_a_warning() {
    let folder = site("");
    let check = |opa_policies: &str| {
        let all =
            format!("{{configuration: {{rpcauthprovider: rego_policy}}, opa_policies: {opa_policies}}}");
        fs::write(folder.file(RULES), format!("all: {all}\nrules: [{{names: ['*.example.net']}}]")).unwrap();
        folder.run("quartermaster check 2>&1")
    };

    let warnings = check("null");
    has(&warnings, "cannot be renewed, because it uses `rego_policy`");
    has(&warnings, "will refuse every request");
    for of_server in [r#"{default.rego: 'name := "${server.identity}"'}"#, "'${server.jwt.extensions.rego}'"]
    {
        lacks(&check(of_server), "rego_policy");
    }
}

#[test]
fn renamed_admin_keeps_own_lines() {
    let folder = site("");
    folder.run(
        "quartermaster site set provisioner_folder=$PWD/etc admins=admin,x && quartermaster site install",
    );
    folder.change(RULES, "deny\\n", "deny\\ndeny\\tchoria=admin\\tstop\\t*\\t*\\n");
    folder.change(
        "etc/rules.yaml",
        "    default.policy",
        "    a.policy: \"allow\\tchoria=admin\\tgo\\t*\\t*\\n\"\n    default.policy",
    );

    folder.run("quartermaster site rename admin admin boss && quartermaster site install");
    for words in ["deny\\tchoria=boss\\tstop", "allow\\tchoria=boss\\tgo", "${fleet.admins}"] {
        has(&folder.text("etc/rules.yaml"), words);
    }

    // Without the provisioner's key, commands use that admin's login.
    has(
        &fails(&folder, "rm -r etc clients/boss/control.key; quartermaster status"),
        "clients/boss/control.key",
    );
}

#[test]
fn install_undoes_nothing() {
    let folder = site("--service");
    folder
        .run("quartermaster site add admin x; cp -r provisioner stale; quartermaster site install --to etc");
    folder
        .run("chmod 660 etc/*.json; quartermaster site remove admin x; quartermaster site install --to etc");
    assert_eq!(folder.run("stat -c %a etc/operators.json"), "660\n");
    refuses(&folder, "install stale --to etc", "older than the installed files");

    folder.run("cp etc/fleet.seed etc/signer.seed");
    refuses(&folder, "install --to etc", "signer.seed: this file was replaced after it was installed");
}

#[test]
fn install_keeps_edits_and_state() {
    let folder = site("--service");
    let install = "install --to etc --state lib";
    let packaging = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging");
    folder.run(&format!(
        "mkdir etc lib provisioner/state; cp '{packaging}/choria.cfg' '{packaging}/provisioner.yaml' etc"
    ));
    folder.run("echo ours > provisioner/state/journal.redb; echo other > lib/journal.redb");
    refuses(&folder, install, "contain a journal");

    folder.run(&format!("rm lib/*; quartermaster site {install}"));
    folder.run("diff -r -x '.*' provisioner etc");
    assert_eq!(folder.text("lib/journal.redb"), "ours\n");

    // The installed rules are replaced by others, with another policy.
    let rules = |callers: &str| {
        format!(
            "all: {{action_policies: {{default.policy: \"allow\\t{callers}\\t*\\t*\\t*\\n\"}}}}\nrules: [{{names: [db1]}}]\n"
        )
    };
    fs::write(folder.file("etc/rules.yaml"), rules("choria=admin choria=ci")).unwrap();
    folder.run("echo 'workers: 7' >> etc/provisioner.yaml");
    folder.run(&format!("quartermaster site set admission=true admins=x && quartermaster site {install}"));
    has(&folder.text("etc/provisioner.yaml"), "workers: 7");
    has(&folder.text("etc/provisioner.yaml"), "admission:");
    assert_eq!(folder.text("etc/rules.yaml"), rules("choria=x choria=ci"));

    folder.run(&format!("echo 'workers: 8' >> {CONFIG}; {INIT} --service --dir other"));
    refuses(&folder, install, "`workers` is 7");
    refuses(&folder, &format!("{install} other/provisioner"), "admin.token");
}

#[test]
fn kubernetes_needs_no_edits() {
    let folder = site("--kubernetes");
    for words in
        ["cluster: {mode: shared, connection: fleet}", "\"0.0.0.0:8322", "state_dir: /var/lib/quartermaster"]
    {
        has(&folder.text(CONFIG), words);
    }
    lacks(&folder.text("provisioner/choria.cfg"), "identity");
    has(&folder.run("quartermaster site add admin x"), "kubectl rollout restart");

    refuses(&site("--service"), "set kubernetes=true", "set cluster=true");
}

#[test]
fn joining_warns_of_puppet() {
    has(&site("").run(&format!("{INIT} --dir joined --ca offline/ca.pem")), "manage_server_config: false");
}

#[test]
fn missing_line_keeps_its_value() {
    let folder = site("--admission");
    let before = folder.text(CONFIG);

    folder.run("sed -i '/^admission:/d' site.yaml; quartermaster site apply");
    assert_eq!(folder.text(CONFIG), before);
    has(&folder.run("quartermaster site show"), "admission: true");
    has(&folder.run("quartermaster site set admission=false --dry-run"), "This change weakens security");
}

#[test]
fn show_has_the_value_in_effect() {
    let folder = site("");
    let shown =
        folder.run(&format!("echo 'admission: {{new: invited}}' >> {CONFIG}; quartermaster site show"));

    has(&shown, "admission: true    # set in provisioner/provisioner.yaml; site.yaml has false");
    lacks(&shown, "All files match");
}

#[test]
fn no_output_has_a_part_of_a_password() {
    let folder = site("--vault https://vault.example.net:8200");
    folder.change(CONFIG, "https://vault", "https://bob:Zqa,Zqb@vault");
    folder.change("provisioner/choria.cfg", "nats://", "nats://bob:Zqa@");

    let login = "nats://bob:Zqa,Zqb@b.example.net:4222";
    for command in [
        "site show".to_owned(),
        "check".to_owned(),
        "site set brokers=b.example.net --force --dry-run".to_owned(),
        format!("site add broker {login}"),
        format!("site set {login}"),
    ] {
        lacks(&folder.run(&format!("quartermaster {command} || true")), "Zq");
    }
}

#[test]
fn unchecked_invitations_are_reported() {
    // The folder replaces this broker by a free port of this machine.
    let folder = Folder::new();
    folder.run("quartermaster init --broker choria.example.net --names '*.example.net' --admission");
    folder.run("quartermaster site add admin ann bob && quartermaster site add reader cat");
    lacks(&folder.run("quartermaster site remove reader cat"), "invitation");

    // No broker runs.
    has(
        &folder.run("quartermaster site rename admin ann amy"),
        "Could not check all invitations created by ann:",
    );
    let report = folder.run("quartermaster site set admins=admin,amy readers=bob");
    has(&report, "Could not check all invitations created by bob:");
}

#[test]
fn rules_in_another_encoding_are_refused_and_kept() {
    let folder = site("");
    let rules = [b"\n# 5 \x80\n", folder.text(RULES).as_bytes()].concat();
    fs::write(folder.file(RULES), &rules).unwrap();

    has(&fails(&folder, "quartermaster site add reader monitoring"), "line 2 is not UTF-8");
    assert_eq!(fs::read(folder.file(RULES)).unwrap(), rules);
}
