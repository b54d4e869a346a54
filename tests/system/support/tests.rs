//! Tests the test support: the broker's start, monitoring, restart and end, and the download of tools with pinned hashes.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};

use quartermaster_test_support::files::write_script;
use quartermaster_test_support::process::Ran;
use quartermaster_test_support::repository;

use crate::support::{Authority, BrokerOptions};

#[test]
fn a_broker_restarts_on_its_port_and_is_gone_when_dropped() {
    let mut broker = BrokerOptions::new().start();
    let port = broker.port();
    let first = broker.pid();
    assert_eq!(broker.connections(), 0);
    broker.restart();
    assert_eq!(broker.port(), port);
    assert_ne!(broker.pid(), first);
    drop(broker);
    assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
}

#[test]
fn every_kind_of_broker_starts() {
    let authority = Authority::new("test authority");
    let kinds = [
        BrokerOptions::new().tls(&authority),
        BrokerOptions::new().tls(&authority).allow_plain(),
        BrokerOptions::new().tls(&authority).verify_clients(),
        BrokerOptions::new().user("provisioner", "s3cret").max_payload(65_536),
        BrokerOptions::new().jetstream(),
        BrokerOptions::new().extra("accounts { A { users: [ { user: a, password: a } ] } }"),
    ];
    for options in kinds {
        let broker = options.start();
        assert_eq!(broker.connections(), 0);
        broker.freeze();
        broker.thaw();
    }
}

/// Creates a wheel with the program `made-up` in the working directory and prints its hash.
const WHEEL: &str = r##"
import hashlib, zipfile
with zipfile.ZipFile("made_up-1.0-py3-none-any.whl", "w") as wheel:
    wheel.writestr("made_up-1.0.data/scripts/made-up", "#!/bin/sh\necho made up\n")
    wheel.writestr("made_up-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: made-up\nVersion: 1.0\n")
    wheel.writestr("made_up-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
print(hashlib.sha256(open("made_up-1.0-py3-none-any.whl", "rb").read()).hexdigest())
"##;

#[test]
fn a_wheel_without_the_pinned_hash_is_refused() {
    let python = std::env::var("QM_PYTHON_WITH_PIP").unwrap_or_else(|_| "python3".to_owned());
    quartermaster_test_support::require::success("pip", Command::new(python).args(["-c", "import pip"]));

    let dir = tempfile::tempdir().unwrap();
    let made = Command::new("python3").args(["-c", WHEEL]).current_dir(dir.path()).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let fetch = |hash: &str| -> Output {
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/get-wheel"))
            .args(["made-up", "made-up==1.0", hash])
            .env("QM_CACHE_DIR", dir.path().join("cache"))
            .env("PIP_NO_INDEX", "1")
            .env("PIP_FIND_LINKS", dir.path())
            .output()
            .unwrap()
    };
    let refused = fetch(&"0".repeat(64));
    assert!(!refused.status.success() && refused.stdout.is_empty(), "{refused:?}");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("hash"), "{refused:?}");
    let fetched = fetch(String::from_utf8_lossy(&made.stdout).trim());
    let program = String::from_utf8_lossy(&fetched.stdout).trim().to_owned();
    assert_eq!(Command::new(&program).output().unwrap().stdout, b"made up\n", "{fetched:?}");
}

/// A script of `tools`, which finds the programs in this folder first.
fn tool(name: &str, folder: &Path) -> Command {
    let mut command = Command::new(repository().join("tools").join(name));
    command.env("PATH", format!("{}:{}", folder.display(), std::env::var("PATH").unwrap()));
    command.env("QM_CACHE_DIR", folder.join("cache"));
    command
}

#[test]
fn wheel_is_the_last_resort_and_says_so() {
    let python = std::env::var("QM_PYTHON_WITH_PIP").unwrap_or_else(|_| "python3".to_owned());
    quartermaster_test_support::require::success("pip", Command::new(python).args(["-c", "import pip"]));
    let conda = r#"echo 'echo conda' | install -D /dev/stdin "$5/bin/made-up""#;
    let go = r#"echo 'echo go' | install /dev/stdin "$GOBIN/made-up""#;

    for (conda, go, expected) in [(conda, go, "conda"), ("false", go, "go"), ("false", "false", "made up")] {
        let dir = tempfile::tempdir().unwrap();
        write_script(dir.path().join("micromamba"), conda);
        write_script(dir.path().join("go"), go);
        let hash = Ran::of(Command::new("python3").args(["-c", WHEEL]).current_dir(dir.path())).out;

        let mut fetch = tool("get-tool", dir.path());
        fetch.args(["made-up", "made-up=1.0", "example.net/made-up@v1.0", "made-up==1.0", hash.trim()]);
        let fetched = Ran::of(fetch.env("PIP_NO_INDEX", "1").env("PIP_FIND_LINKS", dir.path()));

        assert_eq!(Ran::of(Command::new("sh").arg(fetched.out.trim())).out.trim(), expected, "{fetched:?}");
        assert_eq!(fetched.err.contains("a third party's wheel"), expected == "made up", "{fetched:?}");
    }
}

#[test]
fn packaging_names_an_unfit_c_library() {
    for (minor, is_old) in [(33, true), (34, false)] {
        let dir = tempfile::tempdir().unwrap();
        let features =
            format!("#include_next <features.h>\n#undef __GLIBC_MINOR__\n#define __GLIBC_MINOR__ {minor}\n");
        std::fs::write(dir.path().join("features.h"), features).unwrap();
        std::fs::write(dir.path().join("libc.a"), "!<arch>\n").unwrap();
        write_script(dir.path().join("cc"), r#"PATH=${PATH#*:}; exec cc -I "${0%/*}" -L "${0%/*}" "$@""#);

        let ran = Ran::of(tool("prepare", dir.path()).arg("package"));

        assert!(ran.code == Some(1) && ran.err.contains("the static C library"), "{ran:?}");
        assert_eq!(ran.err.contains("glibc 2.34"), is_old, "{ran:?}");
    }
}
