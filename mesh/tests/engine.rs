//! Tests the engine in its own process, with declarations in a folder: its socket and status file, removals,
//! rejected requests, and targets that aren't regular files.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    os::unix::{
        fs::{PermissionsExt as _, symlink},
        net::UnixStream,
    },
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use quartermaster_mesh::engine::service::{EngineStatus, run};
use quartermaster_mesh_proto::engine_socket::{Body, FileCode, Reply, RequestCode, Written};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::report::Action;
use rustix::{
    fs::{CWD, FileType, RenameFlags, mknodat},
    process::Signal,
};

use crate::support::engine::{Engine, config, eventually_blocking};

const OWNED: &str = r#""owner-at-runtime":"owned""#;

#[test]
fn the_socket_is_for_the_client_and_says_whose_engine_it_is() {
    let mut engine = Engine::new();
    engine.start();
    let socket = engine.at("fill.sock");
    assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o660);
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.write_all(b"{\"id\":1,\"op\":\"hello\",\"protocol\":1}\n").unwrap();
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).unwrap();
    let reply = Reply::read(line.trim_end().as_bytes()).unwrap();
    assert!(matches!(reply.body, Body::Hello(hello) if hello.node == "web1"));
}

#[test]
fn a_late_declaration_is_waited_for_and_what_it_drops_is_removed_also_after_a_restart() {
    let mut engine = Engine::new();
    engine.start();
    let plan = engine.declare("forge", &[engine.file("b", OWNED), engine.file("deep/a", OWNED)].join(","));
    engine.write("forge", plan, vec![engine.filled("b", b"1"), engine.filled("deep/a", b"1")]);
    let files = ["b", "deep/a"].map(|name| engine.path(name));
    let status = |engine: &Engine, is_meant: &dyn Fn(&EngineStatus) -> bool| {
        EngineStatus::read(&engine.at("state")).is_ok_and(|status| is_meant(&status))
    };
    eventually_blocking("the status lists the files", || {
        status(&engine, &|status| status.modules.get("forge").is_some_and(|forge| forge.files == files))
    });
    engine.declare("forge", &engine.file("b", OWNED));
    eventually_blocking("the dropped file and its folder are removed", || !engine.at("root/deep").exists());
    assert!(engine.at("root/b").exists());
    engine.end(Signal::KILL);
    fs::remove_file(engine.at("declared/forge.json")).unwrap();
    engine.start();
    eventually_blocking("the last file is removed", || !engine.at("root/b").exists());
    eventually_blocking("the status lists the removal", || {
        status(&engine, &|status| status.removed.iter().any(|(path, ..)| *path == files[0]))
    });
}

#[actix::test]
async fn an_engine_without_its_account_does_not_start() {
    let engine = Engine::new();
    let mut config = config(&engine.folder);
    config.options.client = "nobody-of-that-name".to_owned();
    let error = run(config, |_| (), std::future::pending()).await.unwrap_err();
    assert!(error.is_configuration(), "{error}");
}

fn refusal(written: &Written) -> (FileCode, &str) {
    let err = written.files[0].err.as_ref().unwrap_or_else(|| panic!("{written:?}"));
    (err.code, &err.reason)
}

fn request_code(body: Body) -> RequestCode {
    match body {
        Body::Failed(failure) => failure.code,
        other => panic!("{other:?}"),
    }
}

/// The names of everything below a directory.
fn names(folder: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn only_declared_files_are_written() {
    let mut engine = Engine::new();
    let plan = engine.declare("forge", &engine.file("a", OWNED));
    let other = engine.declare("other", &engine.file("b", OWNED));
    engine.start();
    let code = |file| refusal(&engine.write("forge", plan, vec![file])).0;
    assert_eq!(code(engine.filled("c", b"x")), FileCode::NotDeclared);
    assert_eq!(code(engine.filled("b", b"x")), FileCode::NotDeclared, "it is another module's");
    assert_eq!(code(engine.filled("../root/a", b"x")), FileCode::PathRefused);
    let mut wrong = engine.filled("a", b"x");
    wrong.sha256 = "0".repeat(64);
    assert_eq!(code(wrong), FileCode::HashMismatch);
    let mut outside = engine.filled("a", b"x");
    outside.path = "/etc/passwd".to_owned();
    assert_eq!(code(outside), FileCode::NotDeclared);
    assert_eq!(request_code(engine.ask("nobody", plan, Vec::new())), RequestCode::UnknownModule);
    let old = Digest::of(b"an older plan");
    assert_eq!(request_code(engine.ask("forge", old, vec![engine.filled("a", b"x")])), RequestCode::Behind);
    assert_eq!(request_code(engine.ask("forge", other, vec![engine.filled("b", b"x")])), RequestCode::Behind);
    assert_eq!(names(&engine.at("root")), [""; 0]);
}

#[test]
fn overlong_and_invalid_requests_are_answered() {
    let mut engine = Engine::new();
    engine.start();
    let answer = |stream: UnixStream| {
        let (mut reader, mut line) = (BufReader::new(stream), String::new());
        reader.read_line(&mut line).unwrap();
        let code = request_code(Reply::read(line.trim_end().as_bytes()).unwrap().body);
        (code, reader)
    };
    let mut stream = UnixStream::connect(engine.at("fill.sock")).unwrap();
    stream.write_all(b"{\"id\":1,\"op\":\"none\"}\n").unwrap();
    assert_eq!(answer(stream).0, RequestCode::BadRequest);
    let mut stream = UnixStream::connect(engine.at("fill.sock")).unwrap();
    let mut writing = stream.try_clone().unwrap();
    let writer = std::thread::spawn(move || {
        let part = vec![b'x'; 1024 * 1024];
        // The engine may have closed the connection before.
        (0..65).all(|_| writing.write_all(&part).is_ok())
    });
    let (code, mut rest) = answer(stream.try_clone().unwrap());
    assert_eq!(code, RequestCode::TooLarge);
    let mut after = Vec::new();
    assert!(rest.read_to_end(&mut after).is_err() || after.is_empty(), "nothing is said after it");
    let _ = stream.flush();
    writer.join().unwrap();
    assert_eq!(names(&engine.at("root")), [""; 0]);
}

#[test]
fn other_user_is_disconnected_unread() {
    let mut engine = Engine::new();
    engine.client = Some(rustix::process::geteuid().as_raw() + 1);
    let plan = engine.declare("forge", &engine.file("a", OWNED));
    engine.start();
    // The engine may close the connection before or after everything is sent.
    let said = engine.try_send("forge", plan, vec![engine.filled("a", b"x")]).and_then(|stream| {
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).map(|_| line)
    });
    assert!(said.as_deref().unwrap_or_default().is_empty(), "{said:?}");
    assert_eq!(names(&engine.at("root")), [""; 0]);
}

#[test]
fn symlinks_and_special_files_are_refused_and_hard_links_replaced() {
    let mut engine = Engine::new();
    let outside = engine.at("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("theirs"), "theirs").unwrap();
    let all = ["link", "dir/in-link", "fifo", "hard", "folder"];
    let files: Vec<_> = all.iter().map(|name| engine.file(name, OWNED)).collect();
    let plan = engine.declare("forge", &files.join(","));
    symlink(outside.join("theirs"), engine.path("link")).unwrap();
    symlink(&outside, engine.path("dir")).unwrap();
    fs::create_dir(engine.path("folder")).unwrap();
    mknodat(CWD, engine.path("fifo"), FileType::Fifo, 0o600.into(), 0).unwrap();
    fs::hard_link(outside.join("theirs"), engine.path("hard")).unwrap();
    engine.start();
    for (name, says) in [
        ("link", "link is a symbolic link"),
        ("dir/in-link", "dir is a symbolic link"),
        ("fifo", "fifo is a FIFO"),
        ("folder", "folder is a directory"),
    ] {
        let written = engine.write("forge", plan, vec![engine.filled(name, b"x")]);
        let (code, reason) = refusal(&written);
        assert!(code == FileCode::PathRefused && reason.contains(says), "{name}: {reason}");
    }
    let written = engine.write("forge", plan, vec![engine.filled("hard", b"ours")]);
    assert_eq!(written.files[0].action, Some(Action::Written));
    assert_eq!(fs::read(engine.path("hard")).unwrap(), b"ours");
    assert_eq!(fs::read(outside.join("theirs")).unwrap(), b"theirs");
    assert_eq!(names(&outside), ["theirs"]);
    assert_eq!(names(&engine.at("root")), ["dir", "fifo", "folder", "hard", "link"]);
}

#[test]
fn directory_swapped_for_symlink_redirects_no_write() {
    let mut engine = Engine::new();
    let (folder, aside, outside) = (engine.at("root/f"), engine.at("root/aside"), engine.at("outside"));
    fs::create_dir(&folder).unwrap();
    fs::create_dir(&outside).unwrap();
    symlink(&outside, &aside).unwrap();
    let plan = engine.declare("forge", &engine.file("f/a", OWNED));
    engine.start();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                for _ in 0..2 {
                    rustix::fs::renameat_with(CWD, &folder, CWD, &aside, RenameFlags::EXCHANGE).unwrap();
                }
            }
        });
        let mut done = 0;
        for round in 0..300 {
            let written =
                engine.write("forge", plan, vec![engine.filled("f/a", format!("{round}").as_bytes())]);
            done += usize::from(written.files[0].err.is_none());
        }
        is_over.store(true, Ordering::Relaxed);
        eprintln!("{done} of 300 were written");
    });
    assert!(names(&outside).is_empty(), "{:?}", names(&outside));
    assert!(names(&folder).iter().all(|name| name == "a"), "{:?}", names(&folder));
}
