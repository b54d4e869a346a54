//! The routes between the brokers, and their partitions.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::relay::Relay;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::Team;

/// Longer than the brokers need for an election, and than the leases of `serve` and the vault last.
const PARTITION: Duration = Duration::from_secs(20);
/// `init` gives a broker's routes its port plus this.
const ROUTE_OFFSET: u16 = 2_000;

pub struct Network {
    /// Each leads from one broker to another. The first broker has the number 1.
    routes: Vec<([usize; 2], Arc<Relay>)>,
    partitions: JoinSet<()>,
}

impl Network {
    /// Puts relays into the routes of the brokers' files.
    pub async fn new(team: &Team) -> Self {
        let mut routes = Vec::new();
        for from in 1..=team.ports.len() {
            let path = team.at(&format!("mesh/nats-{from}.conf"));
            let mut text = fs::read_to_string(&path).unwrap();

            for (to, port) in (1..).zip(&team.ports).filter(|(to, _)| *to != from) {
                let relay = Relay::start(port + ROUTE_OFFSET).await;
                let direct = format!("@127.0.0.1:{}\"", port + ROUTE_OFFSET);
                assert!(text.contains(&direct), "{text}");
                text = text.replace(&direct, &format!("@127.0.0.1:{}\"", relay.port()));
                routes.push(([from, to], Arc::new(relay)));
            }

            // Brokers tell each other of their peers. With the real port, they would bypass the relays.
            let hidden = format!("cluster {{\n  advertise: \"127.0.0.1:{}\"", free_port());
            fs::write(path, text.replace("cluster {", &hidden)).unwrap();
        }
        Self { routes, partitions: JoinSet::new() }
    }

    /// Separates a broker from its peers for a while. Its clients stay connected to it.
    pub fn cut_off(&mut self, broker: usize) {
        for (_, relay) in self.routes.iter().filter(|(ends, _)| ends.contains(&broker)) {
            let relay = Arc::clone(relay);
            relay.set_open(false);
            self.partitions.spawn(async move {
                sleep(PARTITION).await;
                relay.set_open(true);
            });
        }
    }

    pub async fn healed(&mut self) {
        while self.partitions.join_next().await.is_some() {}
    }
}
