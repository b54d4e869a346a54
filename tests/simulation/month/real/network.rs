//! The brokers of the real month, and the relays through which instances and brokers reach them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_test_support::broker::{Broker, BrokerOptions, free_port};
use quartermaster_test_support::relay::Relay;
use tokio::time::timeout;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Node {
    Instance(usize),
    Broker(usize),
}

pub struct Network {
    pub brokers: Vec<Broker>,
    /// Each forwards connections from a node to a broker.
    relays: Vec<([Node; 2], Relay)>,
}

impl Network {
    /// `tls` is added to the configuration of the brokers.
    pub async fn start(brokers: usize, instances: usize, tls: &str) -> Self {
        let mut network = Self { brokers: Vec::new(), relays: Vec::new() };
        let routes: Vec<_> = (0..brokers).map(|_| free_port()).collect();

        for number in 0..brokers {
            let mut options = BrokerOptions::new().jetstream().extra(tls);
            if brokers > 1 {
                options = options.extra(&network.route_to_peers(number, &routes).await);
            }
            let broker = options.start();
            for instance in 0..instances {
                let ends = [Node::Instance(instance), Node::Broker(number)];
                network.relays.push((ends, Relay::start(broker.port()).await));
            }
            network.brokers.push(broker);
        }

        network
    }

    /// Starts a broker's relays to its peers, and returns its cluster settings.
    async fn route_to_peers(&mut self, number: usize, routes: &[u16]) -> String {
        let own = Node::Broker(number);
        for (peer, port) in routes.iter().enumerate().filter(|(peer, _)| *peer != number) {
            self.relays.push(([own, Node::Broker(peer)], Relay::start(*port).await));
        }

        // Brokers tell each other of their peers. With the real port, they would bypass the relays.
        let unused = free_port();
        format!(
            "server_name: broker{number}\ncluster {{ name: month, listen: \"127.0.0.1:{}\", no_advertise: true, \
             advertise: \"127.0.0.1:{unused}\", routes: {:?} }}",
            routes[number],
            self.urls_for(own)
        )
    }

    /// The addresses at which this node reaches the brokers.
    pub fn urls_for(&self, node: Node) -> Vec<String> {
        let own = self.relays.iter().filter(|([from, _], _)| *from == node);
        own.map(|(_, relay)| format!("nats://127.0.0.1:{}", relay.port())).collect()
    }

    /// The addresses for machines and operators.
    pub fn urls(&self) -> Vec<String> {
        self.brokers.iter().map(Broker::url).collect()
    }

    /// Separates an instance from all brokers, or a broker from its peers, or ends that.
    pub fn set_cut_off(&self, node: Node, is_cut_off: bool) {
        for &([from, to], ref relay) in &self.relays {
            let is_route = matches!(from, Node::Broker(_));
            if from == node || (is_route && to == node) {
                relay.set_open(!is_cut_off);
            }
        }
    }

    /// Makes all instances log in again.
    pub fn hang_up_instances(&self) {
        for (_, relay) in self.relays.iter().filter(|([from, _], _)| matches!(from, Node::Instance(_))) {
            relay.hang_up();
        }
    }

    /// Whether messages from its peer reach this broker within half a second.
    pub async fn hears_peer(&self, number: usize) -> bool {
        let connect = async |number: usize| {
            let options = async_nats::ConnectOptions::new().connection_timeout(Duration::from_secs(30));
            options.connect(self.brokers[number % self.brokers.len()].url()).await.unwrap()
        };
        let (own, peer) = tokio::join!(connect(number), connect(number + 1));
        let mut messages = own.subscribe("month.probe").await.unwrap();

        for _ in 0..5 {
            peer.publish("month.probe", "".into()).await.unwrap();
            if timeout(Duration::from_millis(100), messages.next()).await.is_ok() {
                return true;
            }
        }
        false
    }

    /// The names of the instances and machines that are connected to this broker, as it reports them.
    pub fn clients_of(&self, number: usize) -> BTreeSet<String> {
        let report = self.brokers[number].monitor("/connz?subs=1");
        let mut names = BTreeSet::new();
        for connection in report["connections"].as_array().unwrap() {
            let subjects = connection["subscriptions_list"].as_array().into_iter().flatten();
            let machines =
                subjects.filter_map(|subject| subject.as_str()?.strip_prefix("provisioning.node."));
            names.extend(machines.chain(connection["name"].as_str()).map(str::to_owned));
        }
        names
    }
}
