use std::ffi::OsString;

use clap::Parser;
use serde_json::json;

use super::{ShowCompat, translate};
use crate::command::MeshCommand;

/// Returns today's arguments and the notice, and checks that the arguments are valid.
fn translated(line: &str, variables: &[(&str, &str)]) -> (String, Option<String>) {
    let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
    let variable = |name: &str| variables.iter().find(|(one, _)| *one == name).map(|(_, value)| value.into());
    let translated = translate(&words, variable).unwrap();
    if let Err(error) = MeshCommand::parse_current(&translated.arguments) {
        assert!(!error.use_stderr(), "{line}: {error}");
    }
    let words: Vec<_> = translated.arguments.iter().skip(1).map(|word| word.to_str().unwrap()).collect();
    (words.join(" "), translated.notice)
}

const OLD: [(&str, &str); 1] = [("QM_OLD_COMMAND", "1")];

/// The command lines in the documentation and the systemd units of the first release, with today's arguments.
const DOCUMENTED: &str = r#"
mesh init => init
mesh node add web1 => machine add web1
mesh node add db1 --provider postgres => machine add db1 --provider postgres
mesh init --servers nats.example:4222 --box-key KEY => init --server nats.example:4222 --box-key KEY
mesh check catalogue => check catalogue
mesh assign web1 forge --module forge/module.json --templates forge/templates --set port.http=3000 => assign web1 forge --module forge/module.json --templates forge/templates --set port.http=3000
mesh config set web1 forge title ours => config set web1 forge title ours
mesh report web1 forge => report web1 forge
mesh bind web1 forge postgres {"state":"bound"} => bind web1 forge postgres {"state":"bound"}
mesh bind web1 forge postgres --refuse full => bind web1 forge postgres --refuse full
mesh accounts --json provisioner.web1 => accounts --json provisioner.web1
node --node web1 --servers nats.example:4222 --credentials FILE --pin PIN => node --node web1 --server nats.example:4222 --creds FILE --pin PIN
node --node web1 --servers a:4222,b:4222 --pin PIN --metrics 127.0.0.1:9322 => node --node web1 --server a:4222,b:4222 --pin PIN --metrics 127.0.0.1:9322
node status forge --applied-within 30 --json => node status forge --applied-within 30 --json
node digest /etc/a --plain => node digest /etc/a --plain
node check forge/module.json --templates forge/templates => node check forge/module.json --templates forge/templates
engine --node web1 --root /etc --root /var/lib --servers a:4222 --pin PIN --credentials /etc/quartermaster/engine.creds => engine --node web1 --root /etc --root /var/lib --server a:4222 --pin PIN --creds /etc/quartermaster/engine.creds
engine --node web1 --root /etc --declarations /etc/quartermaster/declarations => engine --node web1 --root /etc --declarations /etc/quartermaster/declarations
engine status --json => engine status --json
vault --servers a:4222 --pin PIN --credentials /run/mesh-vault --audit /var/log/audit.jsonl => vault --server a:4222 --pin PIN --creds /run/mesh-vault --audit /var/log/audit.jsonl
vault --servers a:4222 --kv https://bao.example:8200 --kv-mount secret --kv-token-file FILE => vault --server a:4222 --kv https://bao.example:8200 --kv-mount secret --kv-token-file FILE
vault init --store FILE --key-file FILE => vault init --store FILE --key-file FILE
vault rotate own/forge/admin-password --random 32 => vault rotate own/forge/admin-password --random 32
vault rekey --key-file OLD --new-key-file NEW => vault rekey --key-file OLD --new-key-file NEW
"#;

/// Other places in which the first release accepted options.
const PLACES: &str = r"
--debug mesh --site node --servers=a:1 node remove mesh => --debug machine --site node --server=a:1 remove mesh
--log-format json mesh node --servers a:1 rotate web1 => --log-format json machine --server a:1 rotate web1
mesh --site a report --site b => report --site b
mesh --site a check --servers a:1 catalogue => check catalogue
mesh accounts --site=a --json mesh-vault => accounts --json mesh-vault
mesh config set web1 node mesh -- --servers => config set web1 node mesh -- --servers
mesh config set web1 forge flag --state => config set web1 forge flag --state
mesh show --json => show --old-states --json
mesh help node => help machine
mesh --site a --help => --help
node status --state=/s => node status --state-dir=/s
node digest --state /s /etc/a => node digest --state-dir /s /etc/a
engine status --state /s => engine status --state-dir /s
";

#[test]
fn old_command_lines_are_translated() {
    let pin = crate::wire::signature::public_of(&[7; 32]).to_string();
    for line in [DOCUMENTED, PLACES].concat().replace("PIN", &pin).lines().filter(|line| !line.is_empty()) {
        let (old, new) = line.split_once(" => ").unwrap();
        let (arguments, notice) = translated(&format!("program {old}"), &OLD);
        assert_eq!(arguments, new);
        let notice = notice.unwrap();
        assert!(notice.contains("is now `quartermaster-mesh") && !notice.contains('\n'), "{notice}");
    }
}

#[test]
fn current_command_lines_are_unchanged() {
    for line in include_str!("../examples.txt").lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let translated = translate(&words, |_| None).unwrap();
        assert_eq!((translated.arguments, translated.notice), (words, None));
    }
}

#[test]
fn notice_names_new_forms_without_values() {
    assert_eq!(
        translated("program mesh node add web1 --servers user:password@a:1", &OLD).1.unwrap(),
        "warning: `quartermaster mesh node` is now `quartermaster-mesh machine`; --servers is now --server"
    );
    assert_eq!(
        translated("program node check m.json", &OLD).1.unwrap(),
        "warning: `quartermaster node check` is now `quartermaster-mesh check`"
    );
    assert_eq!(
        translated("program node status --state /s", &[]).1.unwrap(),
        "warning: --state is now --state-dir"
    );
}

#[test]
fn old_server_variable_is_last_resort() {
    let old = ("QM_MESH_SERVERS", "old:1");
    let notice = "warning: QM_MESH_SERVERS is now QM_MESH_SERVER".to_owned();
    assert_eq!(translated("program init", &[old]), ("init --server=old:1".to_owned(), Some(notice)));
    assert_eq!(translated("program init", &[old, ("QM_MESH_SERVER", "new:1")]).0, "init");
    assert_eq!(translated("program init --servers a:1", &[old]).0, "init --server a:1");
    assert_eq!(translated("program check catalogue", &[old]).0, "check catalogue");
    assert_eq!(translated("program vault", &[old]).0, "vault");
}

#[test]
fn dropped_option_needs_value() {
    let words = ["program", "mesh", "check", "--site", "--json", "catalogue"].map(OsString::from);
    let error = translate(&words, |_| None).unwrap_err().to_string();
    assert!(error.contains("a value is required for '--site'"), "{error}");
}

#[test]
fn only_old_show_has_old_states() {
    #[derive(Parser)]
    struct Show {
        #[command(flatten)]
        compat: ShowCompat,
    }
    let states = [
        ("rejected", "not believed"),
        ("unknown", "not heard of"),
        ("unplanned", "not filled"),
        ("applied", "applied"),
    ];
    for (new, old) in states {
        let mut module = json!({"state": new});
        Show::parse_from(["show"]).compat.rename_state(&mut module);
        assert_eq!(module["state"], new);
        Show::parse_from(["show", "--old-states"]).compat.rename_state(&mut module);
        assert_eq!(module["state"], old);
    }
}
