//! Runs the scripts that we ship, and lets each of their commands fail in turn. Those of `quartermaster-rescue`
//! fail in `tests/system/rescue`.

use std::fs;
use std::process::{Command, Output};

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::{AdmissionFacts, AttestationError, FreshKey};
use quartermaster_test_support::files::write_script;
use quartermaster_test_support::require;
use serde_json::value::to_raw_value;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::helper::support::{must, recorded, repository};

const ATTESTATION: &str = "src/site/init/image/quartermaster-evidence";
/// The first example of RFC 8032.
const SEED: &str = "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
const PUBLIC: &str = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";

/// Stands for every program. Call number `FAIL_AT` fails, and nothing reaches the real systemd or name servers.
const STAND_IN: &str = r#"#!/bin/sh
name=${0##*/}
read -r count _ <"$HOME/calls"
count=$((count + 1))
echo $count >"$HOME/calls"
if [ $count = "$FAIL_AT" ]; then echo "$name $*" >"$HOME/failed"; echo "out of order" >&2; exit 1; fi
case $name in system* | deb-systemd-invoke) exit ;; choria) echo --config=FILE; exit ;; hostname | uname) echo web1; exit ;; esac
PATH=$REAL_PATH exec "$name" "$@"
"#;
const PROGRAMS: &str = "cat choria deb-systemd-invoke dirname hostname jq ln ls mkdir mv openssl readlink rm rmdir \
                        sha256sum ssh-keygen systemctl systemd-sysusers systemd-tmpfiles uname";

struct Machine(TempDir);

impl Machine {
    fn with(script: &str) -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        fs::write(machine.0.path().join("script"), script).unwrap();
        fs::write(machine.0.path().join("stand-in"), STAND_IN).unwrap();
        machine.shell(&format!(
            "install -D stand-in bin/any; for name in {PROGRAMS}; do ln -s any bin/$name; done"
        ));
        machine
    }

    fn with_host_keys(kinds: &[&str]) -> Self {
        require::programs(&["ssh-keygen", "openssl"]);
        let machine = Self::with(&shipped(ATTESTATION));
        machine.shell(&format!("printf {SEED} >server.seed"));
        for kind in kinds {
            machine.shell(&format!("set {kind}; ssh-keygen -qN '' -f ssh_host_$1_key -t {kind}"));
        }
        machine
    }

    fn shell(&self, line: &str) -> String {
        must(Command::new("sh").args(["-ec", line]).current_dir(self.0.path()))
    }

    /// Returns the command that has failed, if the script gets that far.
    fn run(&self, arguments: &str, fail_at: usize) -> (Output, Option<String>) {
        let line =
            format!("rm -f failed; echo 0 >calls; REAL_PATH=$PATH PATH=$HOME/bin /bin/sh script {arguments}");
        let mut command = Command::new("sh");
        command.args(["-c", &line]).current_dir(self.0.path());
        let output = command.env("HOME", self.0.path()).env("FAIL_AT", fail_at.to_string()).output().unwrap();
        (output, fs::read_to_string(self.0.path().join("failed")).ok())
    }

    /// Each failure must be shown. The script must fail too, unless the command begins like one of `optional`.
    fn fail_each(&self, prepare: &str, arguments: &str, optional: &[&str], check: impl Fn()) {
        for number in 1..50 {
            self.shell(prepare);
            let (output, failed) = self.run(arguments, number);
            check();

            let Some(failed) = failed else {
                assert!(number > 1 && output.status.success() && output.stderr.is_empty(), "{output:?}");
                return;
            };
            let is_optional = optional.iter().any(|start| failed.starts_with(start));
            assert!(String::from_utf8_lossy(&output.stderr).contains("out of order"), "{failed}: {output:?}");
            assert_eq!(output.status.success(), is_optional, "{failed}: {output:?}");
        }
        panic!("the script does not end");
    }

    /// Replaces a program by these commands, or removes it.
    fn replace(&self, program: &str, commands: Option<&str>) {
        let path = self.0.path().join("bin").join(program);
        fs::remove_file(&path).unwrap();
        if let Some(commands) = commands {
            write_script(&path, commands);
        }
    }

    /// Standard error must be one line with these words. Returns whether the script has succeeded.
    #[track_caller]
    fn says_only(&self, arguments: &str, words: &str) -> bool {
        let (output, _) = self.run(arguments, 0);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.lines().count() == 1 && said.contains(words), "{words}: {said}");
        output.status.success()
    }

    fn attestation(&self) -> Option<Value> {
        Some(serde_json::from_slice(&fs::read(self.0.path().join("evidence.json")).ok()?).unwrap())
    }

    fn sign(&self) -> Value {
        let (output, _) = self.run(". .", 0);
        assert!(output.status.success(), "{output:?}");
        self.attestation().unwrap()
    }

    fn fingerprint(&self, kind: &str) -> String {
        self.shell(&format!("ssh-keygen -lf ssh_host_{kind}_key.pub")).split(' ').nth(1).unwrap().to_owned()
    }
}

fn shipped(path: &str) -> String {
    fs::read_to_string(repository().join(path)).unwrap()
}

fn facts(attestation: &Value) -> AdmissionFacts {
    AdmissionFacts::take_from(&mut to_raw_value(&json!({"facts": attestation})).unwrap())
}

fn proven(attestation: &Value) -> Result<Vec<String>, AttestationError> {
    let fresh = FreshKey::of_ed25519(&hex::decode(PUBLIC).unwrap().try_into().unwrap());
    let keys = facts(attestation).verify_all(&Identity::parse("web1").unwrap(), &fresh)?;
    Ok(keys.iter().map(ToString::to_string).collect())
}

#[test]
fn every_host_key_signs() {
    let machine = Machine::with_host_keys(&["ecdsa", "rsa -b 2048", "ed25519"]);
    let mut attestation = machine.sign();
    assert_eq!(
        proven(&attestation).unwrap(),
        ["ed25519", "rsa", "ecdsa"].map(|kind| machine.fingerprint(kind))
    );

    // Signatures of another statement prove nothing beside a good one.
    machine.run(". . other", 0);
    let copied = machine.attestation().unwrap()["quartermaster_evidence"]["other_signatures"].take();
    attestation["quartermaster_evidence"]["other_signatures"] = copied;
    assert_eq!(proven(&attestation).unwrap(), [machine.fingerprint("ed25519")]);
}

#[test]
fn unusable_keys_spoil_no_other() {
    let machine = Machine::with_host_keys(&["ecdsa", "rsa -b 1024"]);
    machine.shell("echo damaged >ssh_host_ed25519_key");

    assert!(!machine.run(". .", 0).0.status.success());
    assert_eq!(proven(&machine.attestation().unwrap()).unwrap(), [machine.fingerprint("ecdsa")]);
}

#[test]
fn each_curve_tells_machines_apart() {
    for kind in ["ecdsa -b 256", "ecdsa -b 384", "ecdsa -b 521"] {
        let machines = [kind; 2].map(|kind| Machine::with_host_keys(&[kind]));
        let [first, again, other] = [0, 0, 1].map(|index| {
            let attestation = machines[index].sign();
            assert_eq!(proven(&attestation).unwrap(), [machines[index].fingerprint("ecdsa")]);
            facts(&attestation).claim().unwrap().1
        });
        assert!(first == again && first != other, "{kind}");
    }
}

#[test]
fn attestation_fails_loudly() {
    let machine = Machine::with_host_keys(&["ed25519", "ecdsa"]);
    let is_valid_or_absent =
        || assert!(machine.attestation().is_none_or(|attestation| proven(&attestation).is_ok()));
    machine.fail_each("rm -f evidence.json", ". .", &["hostname"], is_valid_or_absent);

    let der = hex::decode(format!("302e020100300506032b657004220420{SEED}")).unwrap();
    fs::write(machine.0.path().join("der"), der).unwrap();
    machine.shell("rm server.seed; mkdir ssl; openssl pkey -inform DER -in der -out ssl/private.pem");
    machine.fail_each("rm -f evidence.json", ". .", &["hostname"], is_valid_or_absent);

    machine.shell("rm evidence.json; echo damaged >ssl/private.pem");
    assert!(!machine.run(". .", 0).0.status.success());
    assert!(!machine.shell("ls").contains("evidence"));
}

#[test]
fn packages_fail_loudly() {
    const EMPTY: &str = "rm -rf usr; mkdir -p usr/sbin run/systemd/system etc/quartermaster";
    let installed = format!("{EMPTY}; ln -s ../bin/quartermaster usr/sbin/choria-provisioner");
    let in_folder = |script: &str| {
        let has_other_paths = ["\"/", "'/", "=/", "\t/", "\n/"].iter().any(|start| script.contains(start));
        assert!(!has_other_paths, "the script would change files outside of the test's folder");
        Machine::with(&script.replace(" /", " ./"))
    };

    for (name, prepare, arguments) in [
        ("postinstall", EMPTY, "configure"),
        ("postinstall", EMPTY, "configure 0.1"),
        ("preremove", &installed, "remove"),
        ("postremove", EMPTY, "purge"),
    ] {
        let machine = in_folder(&shipped(&format!("packaging/{name}")));
        machine.fail_each(prepare, arguments, &["deb-systemd-invoke try-restart", "rmdir"], || ());
    }

    for rest in shipped("packaging/logrotate").split("postrotate").skip(1) {
        in_folder(rest.split_once("endscript").unwrap().0).fail_each(EMPTY, "", &[], || ());
    }
}

#[test]
fn samples_fail_loudly() {
    require::programs(&["jq", "openssl"]);
    Machine::with(&shipped("examples/helpers/make-ca.sh")).fail_each(":", "ca", &[], || ());

    let machine = Machine::with(&shipped("examples/helpers/shell/simple.sh"));
    fs::write(machine.0.path().join("input"), recorded("v2")).unwrap();
    machine.fail_each(":", "--issuer 1454a451 nats://localhost <input", &[], || ());
}

#[test]
fn client_fails_loudly() {
    let machine = Machine::with("");
    let program = env!("CARGO_BIN_EXE_quartermaster");
    machine.shell(&format!(
        "mkdir site; cd site; '{program}' init --certificates --broker localhost --names '*.example.net'
         cp client/choria ../script"
    ));
    machine.fail_each(":", "ping", &[], || ());

    machine.replace("choria", None);
    assert!(!machine.says_only("ping", "needs the program choria"));
}

#[test]
fn attestation_says_what_it_lacks() {
    // As OpenSSH 8.0p1 and OpenSSL 1.0.2k answer.
    const OLD_SSH: &str =
        "echo 'unknown option -- Y' >&2; echo 'usage: ssh-keygen [-q] [-b bits]' >&2; exit 1";
    const OLD_SSL: &str = "[ $1 = version ] && echo 'OpenSSL 1.0.2k  26 Jan 2017'";

    for (program, commands, words) in [
        ("ssh-keygen", Some(OLD_SSH), "needs OpenSSH 8.1 or later"),
        ("ssh-keygen", None, "needs the program ssh-keygen"),
        ("openssl", Some(OLD_SSL), "needs OpenSSL 1.1.1 or later"),
        ("openssl", None, "needs the program openssl"),
    ] {
        let machine = Machine::with_host_keys(&["ed25519", "ecdsa"]);
        machine.replace(program, commands);

        assert!(!machine.says_only(". .", words));
        assert!(!machine.shell("ls").contains("evidence"));
    }
}

#[test]
fn rescue_says_what_it_lacks() {
    require::programs(&["bash"]);
    let script = repository().join("src/site/init/image/quartermaster-rescue");

    for (before, words) in
        [("BASH_VERSION=4.2.46", "needs bash 4.4"), ("PATH=$PWD", "needs the program base64")]
    {
        let machine = Machine::with(&format!(
            "export PATH=$REAL_PATH QM_RESCUE_STATE=state QM_RESCUE_RUNTIME=run QM_RESCUE_CONFIG=$PWD/server.conf
             exec bash -c 'systemctl() {{ :; }}; {before}; . \"$0\"' '{}'",
            script.display()
        ));
        assert!(!machine.says_only("", words));
    }
}

#[test]
fn samples_say_what_they_lack() {
    for (script, program) in [("make-ca.sh", "openssl"), ("shell/simple.sh", "jq")] {
        let machine = Machine::with(&shipped(&format!("examples/helpers/{script}")));
        machine.replace(program, None);
        assert!(!machine.says_only("argument", &format!("needs the program {program}")));
    }
}

#[test]
fn package_names_an_old_systemd() {
    let machine = Machine::with(&shipped("packaging/postinstall").replace(" /", " ./"));
    machine.shell("mkdir -p usr/sbin run/systemd/system");
    machine.replace("systemctl", Some("[ $1 != --version ] || echo 'systemd 239 (239-82.el8)'"));
    assert!(machine.says_only("1", "need systemd 247 or later"));

    let script = shipped("packaging/with-changes").replace("/run/nox-mesh-host/", "./");
    let machine = Machine::with(&script.replace("PATH=/usr/sbin:", "PATH=$HOME/old:/usr/sbin:"));
    machine.shell("mkdir old");
    let old =
        "[ $1 != --version ] || exec echo 'systemd 239 (239-82.el8)'; echo 'Invalid argument' >&2; exit 1";
    write_script(machine.0.path().join("old/systemd-run"), old);
    assert!(!machine.says_only("true </dev/null", "needs systemd 240 or later"));
}

#[test]
fn vault_setup_says_what_it_lacks() {
    let machine = Machine::with("");
    let program = env!("CARGO_BIN_EXE_quartermaster");
    machine.shell(&format!(
        "mkdir site; cd site
         '{program}' init --certificates --vault https://localhost:8200 --broker localhost --names '*.example.net'
         cp vault/setup.sh ../script"
    ));
    assert!(!machine.says_only("", "needs the program vault"));
}
