//! Tests that the changes of one program take turns in the engine, and that each is validated and placed as a
//! whole.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixStream;
use std::process::Command;

use quartermaster_mesh_proto::engine_socket::{Body, Reply, Written};
use quartermaster_test_support::files::write_script;
use quartermaster_test_support::require;

use crate::support::engine::{Engine, eventually_blocking};

const OWNED: &str = r#""owner-at-runtime":"owned""#;
/// A part of a script that says that it has begun, and waits until the test lets it go on.
const PAUSE: &str = "{ touch ../began; until [ -e ../go ]; do sleep 0.02; done; }";

/// Writes a command that runs in the folder of the files. Returns the member that makes it `on-change`.
fn command(engine: &Engine, name: &str, script: &str) -> String {
    let path = engine.at("commands").join(name);
    write_script(&path, &format!("cd {}\n{script}", engine.at("root").display()));
    format!(r#""on-change":{{"command":["{}"]}}"#, path.display())
}

fn reply(stream: UnixStream) -> Written {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).unwrap();
    match Reply::read(line.trim_end().as_bytes()).unwrap().body {
        Body::Written(written) => written,
        other => panic!("{other:?}"),
    }
}

fn failures(written: &Written) -> String {
    written.files.iter().filter_map(|file| file.err.as_ref()).map(|err| err.reason.as_str()).collect()
}

fn read(engine: &Engine, path: &str) -> String {
    fs::read_to_string(engine.at(path)).unwrap_or_default()
}

/// Sends the modules `a` and `b`, the second while a command of the first pauses, and returns their results.
/// A module without a program is written meanwhile.
fn race(engine: &mut Engine, members: [&str; 2]) -> [Written; 2] {
    let first = engine.declare("a", &engine.file("a", &format!("{OWNED},{}", members[0])));
    let second = engine.declare("b", &engine.file("b", &format!("{OWNED},{}", members[1])));
    let other = engine.declare("other", &engine.file("other", OWNED));
    engine.start();

    let first = engine.send("a", first, vec![engine.filled("a", b"upstream app\n")]);
    eventually_blocking("the command has begun", || engine.at("began").exists());
    let second = engine.send("b", second, vec![engine.filled("b", b"upstream app\n")]);
    for round in 0..10 {
        assert_eq!(failures(&engine.write("other", other, vec![engine.filled("other", &[round])])), "");
    }

    fs::write(engine.at("go"), "").unwrap();
    [first, second].map(reply)
}

#[test]
fn second_site_is_validated_with_the_first() {
    let mut engine = Engine::new();
    let script = format!("[ ! -e a ] && [ ! -e b ] || exit 1\ncase $1 in */a) {PAUSE};; esac");
    command(&engine, "unique", &script);

    let [first, second] = race(&mut engine, [r#""validate":["unique"]"#, r#""validate":["unique","%s"]"#]);
    assert_eq!(failures(&first), "");
    assert!(failures(&second).starts_with("validation with unique failed"), "{second:?}");
    assert!(!engine.at("root/b").exists());
}

#[test]
fn no_file_changes_while_its_program_reloads() {
    let mut engine = Engine::new();
    let reload = command(&engine, "reload", &format!("{PAUSE}\necho [ab] >> ../loaded"));

    race(&mut engine, [&reload, &reload]);
    assert_eq!(read(&engine, "loaded"), "a\na b\n");
}

#[test]
fn dropped_file_is_validated() {
    let mut engine = Engine::new();
    // It objects to every deletion.
    command(&engine, "whole", "! grep -q '\t$'");
    command(&engine, "single", r#"grep -q new "$1" && [ ! -e ../broken ]"#);
    command(&engine, "includes", r#"[ -e "${1%/*}/$(basename "$1" main)part" ]"#);
    engine.start();

    let validated = |words: &str| format!(r#"{OWNED},"validate":[{words}]"#);
    // The members of the file that stays and of the one that is dropped, and whether that is refused.
    let cases = [
        (validated(r#""whole""#), OWNED.to_owned(), true),
        (OWNED.to_owned(), validated(r#""whole""#), true),
        (OWNED.to_owned(), validated(r#""whole","%s""#), true),
        (validated(r#""includes","%s""#), OWNED.to_owned(), true),
        (validated(r#""single""#), validated(r#""single""#), false),
        (OWNED.to_owned(), validated(r#""single""#), false),
        (OWNED.to_owned(), validated(r#""single","%s""#), false),
    ];
    for (number, (stays, dropped, is_refused)) in cases.iter().enumerate() {
        let [module, main, part] = ["m", "main", "part"].map(|name| format!("{number}{name}"));
        let plan =
            engine.declare(&module, &[engine.file(&main, stays), engine.file(&part, dropped)].join(","));
        let written =
            engine.write(&module, plan, vec![engine.filled(&main, b"new"), engine.filled(&part, b"new")]);
        assert_eq!(failures(&written), "", "{number}");

        // In the last case, the file itself is no longer valid.
        if number == cases.len() - 1 {
            fs::write(engine.at("broken"), "").unwrap();
        }
        let plan = engine.declare(&module, &engine.file(&main, stays));
        let written = engine.write(&module, plan, vec![engine.filled(&main, b"new")]);
        assert_eq!(failures(&written).contains("validation with"), *is_refused, "{number}: {written:?}");
        assert_eq!(engine.at("root").join(part).exists(), *is_refused, "{number}");
    }
}

#[test]
fn locked_key_keeps_its_certificate() {
    let mut engine = Engine::new();
    let members = format!("{OWNED},{}", command(&engine, "reload", "echo $(cat crt key) >> ../loaded"));
    let plan = engine.declare("tls", &[engine.file("crt", &members), engine.file("key", &members)].join(","));
    engine.start();
    let write =
        |text: &[u8]| engine.write("tls", plan, vec![engine.filled("crt", text), engine.filled("key", text)]);
    let chattr = |flag: &str| Command::new("chattr").args([flag, &engine.path("key")]).status();

    write(b"old\n");
    if !chattr("+i").is_ok_and(|status| status.success()) {
        require::skip("needs the right to lock a file with chattr");
    }
    let refused = write(b"new\n");
    chattr("-i").unwrap();
    assert_eq!(read(&engine, "root/crt"), "old\n");
    assert!(failures(&refused).contains("chattr -ia"), "{refused:?}");

    write(b"new\n");
    assert_eq!(read(&engine, "loaded"), "old old\nnew new\n");
}
