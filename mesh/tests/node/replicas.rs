//! A broker that is still catching up with its cluster doesn't hide entries from commands and `serve`.

use futures::future::join_all;
use quartermaster_mesh::broker::BrokerConnection;
use quartermaster_mesh::broker::entries::read_entries;
use quartermaster_mesh_proto::key::{MEMBERS, kv_subject};
use tokio::time::{Duration, Instant};

use crate::support::{Ready, Team};

const READERS: usize = 4;

async fn put(connection: &BrokerConnection, key: &str, size: usize) {
    let context = async_nats::jetstream::new(connection.client().clone());
    let stored = context.publish(kv_subject(MEMBERS, key), vec![b'x'; size].into()).await.unwrap();
    stored.await.unwrap();
}

/// Whether the bucket's leader says that both other brokers have all entries.
async fn has_caught_up(connection: &BrokerConnection) -> bool {
    let context = async_nats::jetstream::new(connection.client().clone());
    let Ok(stream) = context.get_stream(format!("KV_{MEMBERS}")).await else { return false };
    let replicas = &stream.cached_info().cluster.as_ref().unwrap().replicas;
    replicas.iter().filter(|replica| replica.current && !replica.offline).count() == 2
}

#[tokio::test]
async fn reads_are_whole_on_every_broker() {
    let mut team = Team::init(3, "").await;
    team.start_brokers();
    team.start("serve", "serve");
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    team.wait_for(Ready::Services).await;
    team.kill("broker2");
    team.wait_for(Ready::FailedOver).await;
    team.kill("serve");

    let connection = team.broker().service().connect(false).await.unwrap().state;
    assert!(read_entries(&connection, MEMBERS, "removed.*").await.unwrap().is_empty());

    // The broker needs some time for the large entries, and gets the one that matters last.
    for number in 0..200 {
        put(&connection, &format!("filler.{number}"), 256 * 1024).await;
    }
    put(&connection, "removed.web1", 1).await;
    team.sh("rm -rf mesh/broker-2");
    team.start_broker(2);

    let deadline = Instant::now() + Duration::from_mins(2);
    let read_until_caught_up = async |_| loop {
        let found = read_entries(&connection, MEMBERS, "removed.*").await.unwrap();
        let keys: Vec<_> = found.iter().map(|entry| entry.key.as_str()).collect();
        assert_eq!(keys, ["removed.web1"]);

        if has_caught_up(&connection).await {
            return;
        }
        assert!(Instant::now() < deadline, "the broker has not caught up");
    };
    join_all((0..READERS).map(read_until_caught_up)).await;
}
