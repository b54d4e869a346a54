//! The brokers of the real month, and the relays through which instances and brokers reach them.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::LazyLock;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_testkit::broker::{Broker, BrokerOptions, free_port};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The relays have a thread of their own, or the network would stand still while the emulator makes an RSA key.
static RELAYS: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Node {
    Instance(usize),
    Broker(usize),
}

/// Forwards connections from a node to a broker.
struct Relay {
    ends: [Node; 2],
    port: u16,
    is_open: watch::Sender<bool>,
    hang_up: watch::Sender<()>,
    _task: JoinSet<()>,
}

impl Relay {
    async fn start(ends: [Node; 2], target: u16) -> Self {
        let listener = RELAYS.spawn(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).await.unwrap().unwrap();
        let port = listener.local_addr().unwrap().port();
        let (is_open, gate) = watch::channel(true);
        let (hang_up, mut orders) = watch::channel(());

        let serve = async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => {
                        connections.spawn(forward(accepted.unwrap().0, target, gate.clone()));
                    }
                    Ok(()) = orders.changed() => connections.abort_all(),
                    Some(_) = connections.join_next() => {}
                }
            }
        };
        let mut task = JoinSet::new();
        task.spawn_on(serve, RELAYS.handle());
        Self { ends, port, is_open, hang_up, _task: task }
    }

    fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }
}

async fn forward(mut client: TcpStream, target: u16, mut gate: watch::Receiver<bool>) -> Option<()> {
    gate.wait_for(|is_open| *is_open).await.ok()?;
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await.ok()?;
    client.set_nodelay(true).ok()?;
    server.set_nodelay(true).ok()?;

    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::select! {
        end = carry(from_client, to_server, gate.clone()) => end,
        end = carry(from_server, to_client, gate) => end,
    }
}

/// As with TCP, data and the end of a connection arrive when the partition is over.
async fn carry(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, mut gate: watch::Receiver<bool>) -> Option<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let length = from.read(&mut buffer).await.unwrap_or(0);
        gate.wait_for(|is_open| *is_open).await.ok()?;
        if length == 0 {
            return None;
        }
        to.write_all(&buffer[..length]).await.ok()?;
    }
}

pub struct Network {
    pub brokers: Vec<Broker>,
    relays: Vec<Relay>,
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
                network.relays.push(Relay::start(ends, broker.port()).await);
            }
            network.brokers.push(broker);
        }

        network
    }

    /// Starts a broker's relays to its peers, and returns its cluster settings.
    async fn route_to_peers(&mut self, number: usize, routes: &[u16]) -> String {
        let own = Node::Broker(number);
        for (peer, port) in routes.iter().enumerate().filter(|(peer, _)| *peer != number) {
            self.relays.push(Relay::start([own, Node::Broker(peer)], *port).await);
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
        self.relays.iter().filter(|relay| relay.ends[0] == node).map(Relay::url).collect()
    }

    /// The addresses for machines and operators.
    pub fn urls(&self) -> Vec<String> {
        self.brokers.iter().map(Broker::url).collect()
    }

    /// Separates an instance from all brokers, or a broker from its peers, or ends that.
    pub fn set_cut_off(&self, node: Node, is_cut_off: bool) {
        for relay in &self.relays {
            let [from, to] = relay.ends;
            let is_route = matches!(from, Node::Broker(_));
            if from == node || (is_route && to == node) {
                relay.is_open.send_replace(!is_cut_off);
            }
        }
    }

    /// Makes all instances log in again.
    pub fn hang_up_instances(&self) {
        for relay in self.relays.iter().filter(|relay| matches!(relay.ends[0], Node::Instance(_))) {
            relay.hang_up.send_replace(());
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
