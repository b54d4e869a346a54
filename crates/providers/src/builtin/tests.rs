use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::rc::Rc;

use quartermaster_common::child::Orphans;
use quartermaster_kit::provider::{
    Body, Call, CallContext, CallId, Cancel, Configure, Execute, Executed, Frame, Limits, Members,
    ProviderError, Reply, Request, Schema, UndoRequest, Value, decode, encode, encode_cancel,
};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, Lines, duplex};
use tokio::sync::{Mutex, oneshot};

use super::{Builtin, Surroundings};

fn members(json: &str) -> Members {
    Value::from_json(json, &Limits::PROVIDER).unwrap().as_object().unwrap().clone()
}

fn json(members: Members) -> String {
    Value::Object(members).to_json()
}

type Replies = Rc<RefCell<HashMap<CallId, oneshot::Sender<Body>>>>;

/// A running builtin and the host's side of its streams.
struct Client {
    input: Mutex<DuplexStream>,
    replies: Replies,
    next: Cell<i64>,
}

fn start(builtin: Builtin) -> (Client, Lines<BufReader<DuplexStream>>) {
    let [(input, stdin), (output, stdout), (log, stderr)] = [duplex(4096), duplex(4096), duplex(4096)];
    let environment = vec![("PATH".into(), std::env::var_os("PATH").unwrap_or_default())];
    let surroundings = Surroundings { environment, directory: None, orphans: Orphans::unadopted() };
    actix_rt::spawn(builtin.run(surroundings, stdin, stdout, stderr));

    let replies = Replies::default();
    let waiting = Rc::clone(&replies);
    actix_rt::spawn(async move {
        let mut lines = BufReader::new(output).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let frame = decode(line.as_bytes(), &Limits::PROVIDER).unwrap().value;
            let Frame::Reply(Reply { id, body }) = frame else { panic!("{frame:?}") };
            // The test may not wait any more.
            let _ = waiting.borrow_mut().remove(&id).unwrap().send(body);
        }
    });

    (Client { input: Mutex::new(input), replies, next: Cell::new(1) }, BufReader::new(log).lines())
}

impl Client {
    async fn call(&self, call: Call) -> Body {
        let id = CallId(self.next.replace(self.next.get() + 1));
        let (sender, reply) = oneshot::channel();
        self.replies.borrow_mut().insert(id, sender);

        let frame = encode(&Request { id, call }, &Limits::PROVIDER).unwrap();
        self.input.lock().await.write_all(&frame).await.unwrap();
        reply.await.unwrap()
    }

    async fn configure(&self, config: Members) -> Result<(), ProviderError> {
        self.call(Call::Configure(Configure { config, host: None })).await.configure()
    }
}

async fn act(client: &Client, action: &str, attrs: &str) -> Result<Executed, ProviderError> {
    attempt(client, 1, action, attrs).await
}

async fn attempt(
    client: &Client,
    attempt: u32,
    action: &str,
    attrs: &str,
) -> Result<Executed, ProviderError> {
    let context = Some(CallContext { attempt, ..CallContext::default() });
    let call = Execute { action: action.to_owned(), attrs: members(attrs), undo: UndoRequest::Auto, context };
    client.call(Call::Execute(call)).await.execute().map(|read| read.value)
}

/// Returns the error of an action as `code: message`.
async fn fails(client: &Client, action: &str, attrs: &str) -> String {
    act(client, action, attrs).await.unwrap_err().to_string()
}

async fn undo(client: &Client, done: &Executed) {
    let call = done.undo.as_ref().unwrap();
    act(client, &call.action, &json(call.attrs.clone())).await.unwrap();
}

async fn files() -> (TempDir, Client) {
    let root = TempDir::new().unwrap();
    let (client, _) = start(Builtin::File);
    let config = format!(r#"{{"root":{:?}}}"#, root.path());
    client.configure(members(&config)).await.unwrap();
    (root, client)
}

#[test]
fn builtin_schemas_are_valid_and_found_by_name() {
    for builtin in Builtin::ALL {
        let read = Schema::from_probe(builtin.schema_text().as_bytes()).unwrap();
        assert!(read.warnings.is_empty(), "{builtin}: {:?}", read.warnings);
        assert_eq!(read.value.name, builtin.name());
        assert_eq!(Builtin::from_name(builtin.name()), Some(builtin));
    }

    assert_eq!(Builtin::from_name("postgres"), None);
}

#[actix::test]
async fn calls_before_configure_and_undeclared_actions_fail() {
    let (client, _) = start(Builtin::File);
    assert!(fails(&client, "remove", r#"{"path":"a"}"#).await.starts_with("invalid_request"));

    let wrong = client.configure(members("{}")).await.unwrap_err().to_string();
    assert!(wrong.starts_with("validation_failed: `root`"), "{wrong}");
    let none = client.configure(members(r#"{"root":"not/there"}"#)).await.unwrap_err().to_string();
    assert!(none.contains("not the absolute path of an existing directory"), "{none}");

    let (_root, client) = files().await;
    assert!(fails(&client, "chmod", "{}").await.starts_with("unknown_action"));
    assert!(fails(&client, "write", r#"{"path":"a"}"#).await.starts_with("validation_failed: `content`"));
}

#[actix::test]
async fn undo_restores_the_previous_file() {
    let (root, client) = files().await;
    let file = root.path().join("hosts/web1.json");

    let new =
        act(&client, "write", r#"{"path":"hosts/web1.json","content":"one","mode":"0600"}"#).await.unwrap();
    assert_eq!(fs::read_to_string(&file).unwrap(), "one");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(json(new.outputs.clone()), format!(r#"{{"changed":true,"path":{file:?}}}"#));

    let over = act(&client, "write", r#"{"path":"hosts/web1.json","content":"two"}"#).await.unwrap();
    assert_eq!(fs::read_to_string(&file).unwrap(), "two");

    undo(&client, &over).await;
    assert_eq!(fs::read_to_string(&file).unwrap(), "one");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    undo(&client, &new).await;
    assert!(!file.exists());
    assert!(fails(&client, "remove", r#"{"path":"hosts/web1.json"}"#).await.starts_with("not_found"));
    let beside = fs::read_dir(root.path().join("hosts")).unwrap().count();
    assert_eq!(beside, 0, "nothing is left beside");
}

#[actix::test]
async fn line_add_is_idempotent_and_its_undo_removes_only_that_line() {
    let (root, client) = files().await;
    fs::write(root.path().join("list"), "first").unwrap();

    let added = act(&client, "line_add", r#"{"path":"list","line":"web1"}"#).await.unwrap();
    let again = act(&client, "line_add", r#"{"path":"list","line":"web1"}"#).await.unwrap();

    assert!(json(again.outputs).contains(r#""changed":false"#));
    let keeps_it = json(again.undo.unwrap().attrs);
    assert!(fails(&client, "line_remove", &keeps_it).await.starts_with("not_found"), "it existed before");

    let repeated = attempt(&client, 2, "line_add", r#"{"path":"list","line":"web1"}"#).await.unwrap();
    assert_eq!(repeated.undo, added.undo, "the first attempt may have added it");
    assert_eq!(fs::read_to_string(root.path().join("list")).unwrap(), "first\nweb1\n");

    undo(&client, &added).await;
    assert_eq!(fs::read_to_string(root.path().join("list")).unwrap(), "first\n");
    assert!(fails(&client, "line_remove", r#"{"path":"list","line":"web1"}"#).await.starts_with("not_found"));

    for two in [r#"{"path":"list","line":"a\nb"}"#, r#"{"path":"list","line":"a\rb"}"#] {
        assert!(fails(&client, "line_add", two).await.starts_with("validation_failed"), "{two}");
    }

    // Concurrent changes: none is lost.
    let each = (0..50).map(|number| {
        let client = &client;
        async move { act(client, "line_add", &format!(r#"{{"path":"many","line":"w{number}"}}"#)).await }
    });
    assert!(futures::future::join_all(each).await.iter().all(Result::is_ok));
    assert_eq!(fs::read_to_string(root.path().join("many")).unwrap().lines().count(), 50);
}

#[actix::test]
async fn all_copies_of_a_removed_line_come_back() {
    let (root, client) = files().await;
    let list = || fs::read_to_string(root.path().join("list")).unwrap();
    fs::write(root.path().join("list"), "a\nb\na").unwrap();

    let removed = act(&client, "line_remove", r#"{"path":"list","line":"a"}"#).await.unwrap();
    assert_eq!(list(), "b\n");

    undo(&client, &removed).await;
    assert_eq!(list(), "b\na\na\n");

    let third = act(&client, "line_add", r#"{"path":"list","line":"a","count":3}"#).await.unwrap();
    assert_eq!(list(), "b\na\na\na\n");

    undo(&client, &third).await;
    assert_eq!(list(), "b\na\na\n");
}

#[actix::test]
async fn paths_outside_the_root_and_symlinks_are_refused() {
    let (root, client) = files().await;
    let outside = TempDir::new().unwrap();
    fs::write(outside.path().join("kept"), "kept").unwrap();
    symlink(outside.path(), root.path().join("way")).unwrap();
    symlink(outside.path().join("kept"), root.path().join("link")).unwrap();
    fs::write(root.path().join("binary"), [0xff, 0xfe]).unwrap();

    for (path, code) in [
        ("../x", "validation_failed"),
        ("/etc/x", "validation_failed"),
        ("", "validation_failed"),
        ("way/kept", "conflict"),
        ("link", "conflict"),
        ("binary", "conflict"),
    ] {
        let attrs = format!(r#"{{"path":"{path}","content":"changed"}}"#);
        let error = fails(&client, "write", &attrs).await;
        assert!(error.starts_with(code), "{path}: {error}");
    }

    assert_eq!(fs::read_to_string(outside.path().join("kept")).unwrap(), "kept");
    assert_eq!(fs::read(root.path().join("binary")).unwrap(), [0xff, 0xfe]);
}

#[actix::test]
async fn a_program_gets_its_input_and_its_output_or_failure_is_returned() {
    let (client, mut log) = start(Builtin::Exec);
    client.configure(Members::new()).await.unwrap();

    let run = r#"{"command":["sh","-c","tr a-z A-Z; echo note >&2"],"stdin":"hello","undo":["true"]}"#;
    let done = act(&client, "run", run).await.unwrap();

    assert_eq!(json(done.outputs), r#"{"stdout":"HELLO"}"#);
    assert!(done.undo.is_some());
    assert_eq!(log.next_line().await.unwrap().as_deref(), Some("note"));

    let error =
        act(&client, "run", r#"{"command":["sh","-c","echo because >&2; exit 3"]}"#).await.unwrap_err();
    assert_eq!(error.code.label(), "execute_failed");
    assert!(error.message.contains('3') && error.detail.as_deref() == Some("because"), "{error:?}");

    assert!(fails(&client, "run", r#"{"command":["/not/there"]}"#).await.starts_with("validation_failed"));
    assert!(fails(&client, "run", r#"{"command":[]}"#).await.starts_with("validation_failed"));
}

#[actix::test]
async fn a_cancelled_program_is_killed_with_its_children() {
    let folder = TempDir::new().unwrap();
    let (client, _) = start(Builtin::Exec);
    client.configure(Members::new()).await.unwrap();

    let pid = folder.path().join("pid");
    let attrs = format!(
        r#"{{"command":["sh","-c","sleep 600 & echo $! >{0}.new; mv {0}.new {0}; wait"]}}"#,
        pid.display()
    );

    let mut called = std::pin::pin!(act(&client, "run", &attrs));
    while !pid.exists() {
        let wait = tokio::time::sleep(std::time::Duration::from_millis(5));
        tokio::select! { _ = &mut called => panic!("ended"), () = wait => {} }
    }

    let cancel = Cancel { id: CallId(2), reason: "cancelled".to_owned(), grace_ms: 1_000 };
    let frame = encode_cancel(&cancel, &Limits::PROVIDER).unwrap();
    client.input.lock().await.write_all(&frame).await.unwrap();

    assert_eq!(called.await.unwrap_err().code.label(), "cancelled");
    let pid = fs::read_to_string(&pid).unwrap();
    let stat = format!("/proc/{}/stat", pid.trim());
    let alive =
        || fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z ") && !stat.contains(") X "));
    while alive() {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}
