//! A command survives the loss of a single request to a healthy broker.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{self, AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::support::Team;

/// Passes a connection on to the broker, except for the first request to this part of JetStream's API.
async fn forward(mut client: TcpStream, port: u16, api: &str, is_lost: Arc<AtomicBool>) -> io::Result<()> {
    let mut broker = TcpStream::connect(("127.0.0.1", port)).await?;
    broker.set_nodelay(true)?;
    let (from_client, mut to_client) = client.split();
    let (mut from_broker, mut to_broker) = broker.split();

    let requests = async {
        let start = format!("PUB $JS.API.{api}.");
        let mut lines = BufReader::new(from_client).split(b'\n');
        while let Some(mut line) = lines.next_segment().await? {
            if line.starts_with(start.as_bytes()) && !is_lost.swap(true, Ordering::Relaxed) {
                let _body = lines.next_segment().await?;
            } else {
                line.push(b'\n');
                to_broker.write_all(&line).await?;
            }
        }
        to_broker.shutdown().await
    };
    tokio::try_join!(requests, io::copy(&mut from_broker, &mut to_client)).map(drop)
}

#[tokio::test]
async fn remove_survives_a_lost_request() {
    let team = Team::running("").await;
    for (name, api) in [("web1", "STREAM.PURGE"), ("web2", "STREAM.MSG.GET"), ("web3", "STREAM.INFO")] {
        let invitation = team.ok(&format!("invite {name}")).await;
        team.ok(&format!("join --dir machines/{name} < {invitation}")).await;

        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let is_lost = Arc::new(AtomicBool::new(false));
        let accept = async {
            while let Ok((client, _)) = proxy.accept().await {
                tokio::spawn(forward(client, team.ports[0], api, Arc::clone(&is_lost)));
            }
        };
        let remove = format!("remove {name} --server {}", proxy.local_addr().unwrap());
        tokio::select! {
            _ = team.ok(&remove) => {}
            () = accept => panic!("the proxy has stopped"),
        }

        assert!(is_lost.load(Ordering::Relaxed), "{api} was not used");
        assert_eq!(team.may_log_in(name, "machines").await, [false]);
    }
}
