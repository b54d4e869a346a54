use std::{path::PathBuf, sync::Arc};

use quartermaster_mesh_proto::engine_socket::{Hello, RenderedFile};
use quartermaster_mesh_proto::plan::Digest;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::UnixListener,
    task::JoinHandle,
};

use super::*;

/// A simulated engine, controlled by the test.
struct FakeEngine {
    lines: tokio::io::Lines<BufReader<OwnedReadHalf>>,
    write: OwnedWriteHalf,
}

impl FakeEngine {
    async fn accept(listener: &UnixListener) -> Self {
        let (half, write) = listener.accept().await.unwrap().0.into_split();
        Self { lines: BufReader::new(half).lines(), write }
    }

    async fn request(&mut self) -> Request {
        let line = self.lines.next_line().await.unwrap().expect("a request");
        Request::read(line.as_bytes()).unwrap()
    }

    async fn reply(&mut self, id: u64, body: Body) {
        self.write.write_all(&Reply { id, body }.encode()).await.unwrap();
    }

    async fn greet(&mut self, node: &str) {
        let hello = self.request().await;
        assert_eq!(hello.op, Op::Hello { protocol: 1, unordered: true });
        self.reply(
            hello.id,
            Body::Hello(Hello { protocol: 1, node: node.to_owned(), version: ProgramVersion::CURRENT }),
        )
        .await;
    }

    /// Receives a request and responds that nothing was done. Returns the module and the content.
    async fn serve(&mut self) -> (String, Vec<u8>) {
        let request = self.request().await;
        self.reply(request.id, Body::Written(Written::default())).await;
        let Op::Write(write) = request.op else { panic!("a write") };
        (write.module, write.files[0].content.clone())
    }
}

fn write(module: &str) -> Write {
    let content = b"a\0b".to_vec();
    let file = RenderedFile {
        path: "/a".to_owned(),
        sha256: Digest::of(&content).hex(),
        content,
        sensitive: true,
        secrets: Vec::new(),
    };
    Write { module: module.to_owned(), plan: Digest::of(b""), revision: 1, files: vec![file] }
}

async fn start(dir: &TempDir) -> (Arc<EngineClient>, PathBuf) {
    let path = dir.path().join("fill.sock");
    let client = Arc::new(EngineClient::default());
    let (running, socket) = (Arc::clone(&client), path.clone());
    tokio::spawn(async move { running.run(&socket, "web1").await });
    // Let it open the queue.
    tokio::task::yield_now().await;
    (client, path)
}

/// Starts an engine that accepts one client and then does this.
fn start_engine<F: Future<Output: Send> + Send + 'static>(
    socket: &Path,
    serve: impl FnOnce(FakeEngine) -> F + Send + 'static,
) -> JoinHandle<F::Output> {
    let listener = UnixListener::bind(socket).unwrap();
    tokio::spawn(async move {
        let mut engine = FakeEngine::accept(&listener).await;
        engine.greet("web1").await;
        serve(engine).await
    })
}

#[tokio::test]
async fn requests_are_answered_in_order_on_one_connection() {
    let dir = TempDir::new().unwrap();
    let (client, socket) = start(&dir).await;
    let engine = start_engine(&socket, |mut engine| async move {
        let first = engine.serve().await;
        let second = engine.request().await;
        let failure = Failure { code: RequestCode::Behind, reason: String::new() };
        engine.reply(second.id, Body::Failed(failure)).await;
        first
    });
    assert!(matches!(client.write(write("forge"), || ()).await, EngineReply::Written(_)));
    let EngineReply::Failed(failure) = client.write(write("blog"), || ()).await else { panic!("it failed") };
    assert_eq!(failure.code, RequestCode::Behind);
    assert_eq!(engine.await.unwrap(), ("forge".to_owned(), b"a\0b".to_vec()));
}

#[tokio::test]
async fn many_modules_share_the_connection_and_none_waits_for_another_to_ask() {
    let dir = TempDir::new().unwrap();
    let (client, socket) = start(&dir).await;
    let engine = start_engine(&socket, |mut engine| async move {
        // All requests arrive before the first response.
        let mut ids = Vec::new();
        for _ in 0..20 {
            ids.push(engine.request().await.id);
        }
        for id in ids {
            engine.reply(id, Body::Written(Written::default())).await;
        }
    });
    let asks = (0..20).map(|at| {
        let client = Arc::clone(&client);
        async move { client.write(write(&at.to_string()), || ()).await }
    });
    let answers = futures::future::join_all(asks).await;
    assert!(answers.iter().all(|answer| matches!(answer, EngineReply::Written(_))));
    engine.await.unwrap();
}

#[tokio::test]
async fn an_engine_that_is_not_there_is_away_until_it_is() {
    let dir = TempDir::new().unwrap();
    let (client, socket) = start(&dir).await;
    assert!(matches!(client.write(write("forge"), || ()).await, EngineReply::Unavailable));
    let engine = start_engine(&socket, |mut engine| async move {
        engine.serve().await;
    });
    assert!(matches!(client.write(write("forge"), || ()).await, EngineReply::Written(_)));
    engine.await.unwrap();
    // The connection and the listener are closed together with the engine.
    assert!(matches!(client.write(write("forge"), || ()).await, EngineReply::Unavailable));
}

#[tokio::test]
async fn an_engine_that_goes_away_leaves_nobody_without_an_answer() {
    let dir = TempDir::new().unwrap();
    let (client, socket) = start(&dir).await;
    let engine = start_engine(&socket, |mut engine| async move {
        for _ in 0..3 {
            engine.request().await;
        }
    });
    let asks = (0..3).map(|_| client.write(write("forge"), || ()));
    let answers = futures::future::join_all(asks).await;
    assert!(answers.iter().all(|answer| matches!(answer, EngineReply::Unavailable)));
    engine.await.unwrap();
}

#[tokio::test]
async fn an_engine_of_another_machine_or_that_talks_nonsense_is_not_used() {
    for nonsense in [
        "{\"id\":1,\"ok\":{\"protocol\":1,\"node\":\"web2\"}}\n",
        "{\"id\":1,\"ok\":{\"protocol\":2,\"node\":\"web1\"}}\n",
        "{\"id\":1,\"ok\":{\"files\":[]}}\n",
        "hello\n",
    ] {
        let dir = TempDir::new().unwrap();
        let (client, socket) = start(&dir).await;
        let listener = UnixListener::bind(&socket).unwrap();
        let engine = tokio::spawn(async move {
            let mut engine = FakeEngine::accept(&listener).await;
            engine.request().await;
            engine.write.write_all(nonsense.as_bytes()).await.unwrap();
            // No request follows.
            engine.lines.next_line().await.ok().flatten()
        });
        assert!(matches!(client.write(write("forge"), || ()).await, EngineReply::Unavailable), "{nonsense}");
        assert_eq!(engine.await.unwrap(), None, "{nonsense}");
    }
}

#[tokio::test]
async fn an_answer_to_what_was_not_asked_ends_the_connection() {
    let dir = TempDir::new().unwrap();
    let (client, socket) = start(&dir).await;
    let engine = start_engine(&socket, |mut engine| async move {
        let request = engine.request().await;
        engine.reply(request.id + 7, Body::Written(Written::default())).await;
        assert!(engine.lines.next_line().await.ok().flatten().is_none());
    });
    assert!(matches!(client.write(write("forge"), || ()).await, EngineReply::Unavailable));
    engine.await.unwrap();
}

#[tokio::test]
async fn a_request_that_is_longer_than_the_sockets_buffers_goes_through() {
    let dir = TempDir::new().unwrap();
    let (client, socket) = start(&dir).await;
    let engine = start_engine(&socket, |mut engine| async move { engine.serve().await.1.len() });
    let mut long = write("forge");
    long.files[0].content = vec![7; 4 * 1024 * 1024];
    assert!(matches!(client.write(long, || ()).await, EngineReply::Written(_)));
    assert_eq!(engine.await.unwrap(), 4 * 1024 * 1024);
}

#[tokio::test]
async fn caller_learns_that_its_request_is_sent_before_the_reply() {
    let dir = TempDir::new().unwrap();
    let (client, socket) = start(&dir).await;
    let unsent = client.write(write("forge"), || panic!("no engine is running")).await;
    assert!(matches!(unsent, EngineReply::Unavailable));

    let (sent, is_sent) = oneshot::channel();
    start_engine(&socket, |mut engine| async move {
        is_sent.await.unwrap();
        engine.serve().await
    });
    let reply =
        timeout(Duration::from_mins(1), client.write(write("forge"), || sent.send(()).unwrap())).await;
    assert!(matches!(reply, Ok(EngineReply::Written(_))));
}
