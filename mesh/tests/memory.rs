//! Tests that memory is wiped after it has contained a secret, and that no core files are written. The engine
//! runs in its own process, whose memory is searched from outside.

use std::{
    env, fs,
    os::unix::process::ExitStatusExt as _,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

use quartermaster_common::clock::now;
use quartermaster_mesh::vault::{
    SecretValue,
    service::{AdminReply, AdminRequest, run},
};
use quartermaster_test_support::process::KillOnDrop;
use quartermaster_test_support::require;
use rustix::process::Signal;

use crate::support::{
    child,
    engine::{Engine, count_in_memory},
    vault_site::{NAME, VaultSite},
};

/// Set in the child process that runs a vault: its directory and the broker's port.
const SITE: &str = "QM_TEST_VAULT";

/// Runs a vault if this is its process, and then doesn't return.
async fn run_vault_if_asked() {
    let Ok(site) = env::var(SITE) else { return };
    let (folder, rest) = site.split_once('\n').unwrap();
    let (servers, credentials) = rest.split_once('\n').unwrap();
    let settings = VaultSite::settings_in(folder.as_ref(), servers.to_owned(), credentials.into());
    let clock = Arc::new(now);
    run(settings, clock, |_| (), std::future::pending()).await.unwrap();
    panic!("the vault has ended");
}

#[actix::test]
async fn vault_wipes_secrets() {
    run_vault_if_asked().await;
    let site = VaultSite::start().await;
    site.make_stream().await;
    let connection = site.settings().connection;
    let about = [
        site.folder.path().display().to_string(),
        connection.servers,
        connection.credentials.unwrap().display().to_string(),
    ];
    let vault = KillOnDrop(
        child::this_test()
            .env(SITE, about.join("\n"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    while !site.at("vault.sock").exists() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    site.register().await;
    let revision = site.assign("pw").await;
    site.answer(revision).await;
    for round in ["first", "second"] {
        let secret = canary(round);
        let value = SecretValue::new(secret.clone().into_bytes());
        let set = site.admin(AdminRequest::Set { name: NAME.to_owned(), value, at_once: true }).await;
        assert!(matches!(set, AdminReply::Version(_)), "{set:?}");
        assert_eq!(site.open(&site.answer(revision).await).0, secret);
    }
    let wanted = [tail("first"), tail("second"), site.at("audit").display().to_string()];
    match count_in_memory(vault.0.id(), &wanted).as_deref() {
        None => require::skip("needs to read the memory of another process"),
        Some([first, second, audit]) => {
            assert!(*audit > 0 && (*first, *second) == (0, 0), "{first} {second}");
        }
        Some(other) => panic!("{other:?}"),
    }
}

/// A secret that is computed, so that it isn't part of this program's memory image.
fn canary(format: &str) -> String {
    format!("a-long-beginning-because-memory-that-is-freed-loses-its-first-bytes-{}", tail(format))
}

/// Only the end is searched for, because the allocator overwrites the beginning of freed memory.
fn tail(format: &str) -> String {
    format.chars().rev().collect::<String>().repeat(5)
}

/// A file of each format with the secret in it.
fn formats() -> Vec<(&'static str, &'static str, &'static str, String)> {
    let managed = |format: &'static str| match format {
        "block" => r##""owner-at-runtime":"managed","managed":{"format":"block","comment":"#"}"##,
        "ini" => r#""owner-at-runtime":"managed","managed":{"format":"ini"}"#,
        "toml" => r#""owner-at-runtime":"managed","managed":{"format":"toml"}"#,
        "json" => r#""owner-at-runtime":"managed","managed":{"format":"json"}"#,
        _ => r#""owner-at-runtime":"managed","managed":{"format":"yaml"}"#,
    };
    vec![
        ("owned", r#""owner-at-runtime":"owned""#, "", format!("password {}\n", canary("owned"))),
        ("seed", r#""owner-at-runtime":"seed""#, "", format!("password {}\n", canary("seed"))),
        ("block", managed("block"), "theirs = 1\n", format!("password {}\n", canary("block"))),
        ("ini", managed("ini"), "[other]\nkey = 1\n", format!("[db]\npassword = {}\n", canary("ini"))),
        (
            "json",
            managed("json"),
            "{\n  \"other\": 1\n}\n",
            format!(r#"{{"db":{{"password":"{}"}}}}"#, canary("json")),
        ),
        ("yaml", managed("yaml"), "other: 1\n", format!("db:\n  password: \"{}\"\n", canary("yaml"))),
        ("toml", managed("toml"), "other = 1\n", format!("[db]\npassword = \"{}\"\n", canary("toml"))),
    ]
}

#[test]
fn nothing_of_a_secret_is_left_in_the_engines_memory_when_its_file_is_written() {
    let mut engine = Engine::new();
    let files: Vec<String> = formats().iter().map(|(name, members, ..)| engine.file(name, members)).collect();
    let plan = engine.declare("forge", &files.join(","));
    for (name, _, before, _) in formats().iter().filter(|(_, _, before, _)| !before.is_empty()) {
        fs::write(engine.path(name), before).unwrap();
    }
    engine.start();
    // Check that the search works with a text that must be found.
    let socket = engine.at("fill.sock").to_str().unwrap().to_owned();
    match count_in_memory(engine.pid(), &[socket]).map(|counts| counts[0]) {
        None => require::skip("needs to read the memory of another process"),
        Some(count) => assert!(count > 0),
    }
    for round in 0..3 {
        for (name, _, _, content) in formats() {
            let written = engine.write("forge", plan, vec![engine.filled(name, content.as_bytes())]);
            assert!(written.files[0].err.is_none(), "{name}: {written:?}");
            assert!(fs::read_to_string(engine.path(name)).unwrap().contains(&canary(name)), "{name}");
        }
        let canaries: Vec<_> = formats().iter().map(|(name, ..)| tail(name)).collect();
        let left = count_in_memory(engine.pid(), &canaries).unwrap();
        let counts: Vec<_> = formats().iter().map(|(name, ..)| *name).zip(left).collect();
        // The TOML library doesn't wipe what it frees.
        let unwiped: Vec<_> = counts.iter().filter(|(name, count)| *name != "toml" && *count > 0).collect();
        assert!(unwiped.is_empty(), "round {round}: {unwiped:?} of {counts:?}");
    }
    quartermaster_test_support::wait::eventually_blocking("the status is written", || {
        engine.at("state/status.json").exists()
    });
}

#[test]
fn a_program_that_is_aborted_leaves_no_core_file() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("fill.sock");
    let client = rustix::process::geteuid().as_raw().to_string();
    let arguments =
        ["engine", "--node", "web1", "--client", &client, "--state-dir", "state", "--socket", "fill.sock"];
    let mut program = Command::new(env!("CARGO_BIN_EXE_quartermaster-mesh"));
    program.args(arguments).arg("--root").arg(folder.path()).arg("--declarations").arg(folder.path());
    program.current_dir(&folder);
    let mut program = KillOnDrop(program.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    while !socket.exists() {
        assert_eq!(program.0.try_wait().unwrap(), None);
        std::thread::sleep(Duration::from_millis(10));
    }
    let limits = fs::read_to_string(format!("/proc/{}/limits", program.0.id())).unwrap();
    let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
    assert_eq!(core.split_whitespace().skip(4).take(2).collect::<Vec<_>>(), ["1", "1"], "{core}");
    rustix::process::kill_process(rustix::process::Pid::from_child(&program.0), Signal::ABORT).unwrap();
    let status = program.0.wait().unwrap();
    assert_eq!((status.signal(), status.core_dumped()), (Some(6), false));
}
