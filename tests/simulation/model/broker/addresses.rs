//! Where addresses lead, and how programs connect. All host names have one address, so brokers differ in their ports.

use std::future::ready;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use quartermaster::daemon::NetworkAccess;
use quartermaster_actors::broker::{
    Attempt, Broker, ConnectFault, Session, SrvError, SrvResolver, SrvTarget,
};
use quartermaster_common::clock;
use tokio::time::sleep;

use super::{Brokers, ModelSession, Network, instance_of};
use crate::stage::{BrokerNetwork, Dialler, Fault};

/// The last digit of a port is the number of its broker.
const PORTS: usize = 4000;
const OLD_PORTS: usize = 4010;
const INSTANCE_PORTS: usize = 4020;
const HANDSHAKE: Duration = Duration::from_millis(10);
/// async-nats hangs up when its third ping in a row is due.
const MISSED_PINGS: u32 = 3;

enum Listener {
    Nobody,
    Ours(usize),
    Stranger,
}

fn broker_at(port: u16) -> usize {
    usize::from(port) % 10
}

pub(super) const fn network_of(broker: usize) -> BrokerNetwork {
    match broker {
        8 => BrokerNetwork::East,
        9 => BrokerNetwork::West,
        _ => BrokerNetwork::Main,
    }
}

impl Network {
    pub fn urls(&self, dialler: Dialler) -> Vec<String> {
        let first = match dialler {
            Dialler::Anybody => PORTS,
            Dialler::OldImage => OLD_PORTS,
            Dialler::Instance(_) => INSTANCE_PORTS + 10 * self.renamed,
        };
        (first..first + self.count).map(|port| format!("nats://broker.example.net:{port}")).collect()
    }

    fn listener(&self, port: u16) -> Listener {
        let broker = broker_at(port);
        let is_old = usize::from(port) - broker == OLD_PORTS;

        if is_old && self.faults.contains(&Fault::OldAddressesReused) {
            return Listener::Stranger;
        }
        let is_closed = is_old && self.faults.contains(&Fault::OldAddressesClosed);
        let outages = [Fault::BrokerDown(broker), Fault::NetworkDown(network_of(broker))];
        if is_closed || outages.iter().any(|fault| self.faults.contains(fault)) {
            Listener::Nobody
        } else {
            Listener::Ours(broker)
        }
    }

    /// Notes a program's attempt to connect. Returns false if a partition swallows it.
    fn visit(&mut self, name: &str, port: u16) -> bool {
        let network = network_of(broker_at(port));
        self.visited.insert(network);

        instance_of(name).is_none_or(|instance| {
            !self.faults.contains(&Fault::CutOff(instance))
                && !self.faults.contains(&Fault::NetworkCutOff(network))
        })
    }
}

impl Brokers {
    /// The network as the program with this name sees it.
    pub fn access(&self, name: &str) -> NetworkAccess {
        let socket = Arc::new(Socket { brokers: self.clone(), name: name.to_owned() });
        NetworkAccess { broker: Arc::<Socket>::clone(&socket), resolver: socket }
    }

    /// `None` if none of our brokers listens there.
    pub fn dial(
        &self,
        name: &str,
        port: u16,
        inbox_prefix: String,
        patience: Duration,
    ) -> Option<ModelSession> {
        let mut network = self.lock();
        let Listener::Ours(broker) = network.listener(port) else { return None };
        Some(ModelSession {
            brokers: self.clone(),
            client: network.connect(name, broker, patience),
            inbox_prefix,
        })
    }
}

#[derive(Clone)]
struct Socket {
    brokers: Brokers,
    name: String,
}

fn has_expired_certificate(tls: &rustls::ClientConfig) -> bool {
    tls.client_auth_cert_resolver.resolve(&[], &[rustls::SignatureScheme::RSA_PSS_SHA256]).is_some_and(
        |own| {
            let (_, certificate) = x509_parser::parse_x509_certificate(&own.cert[0]).unwrap();
            certificate.validity().not_after.timestamp() < clock::now().seconds()
        },
    )
}

impl Broker for Socket {
    fn connect(&self, attempt: Attempt) -> BoxFuture<'static, Result<Arc<dyn Session>, ConnectFault>> {
        let Self { brokers, name } = self.clone();
        Box::pin(async move {
            sleep(HANDSHAKE).await;
            if !brokers.lock().visit(&name, attempt.address.port()) {
                sleep(attempt.timeout).await;
                return Err(ConnectFault::TimedOut(attempt.timeout));
            }
            if attempt.tls.as_deref().is_some_and(has_expired_certificate) {
                return Err(ConnectFault::TlsDefect(
                    "the broker requires a different client certificate".to_owned(),
                ));
            }

            let patience = MISSED_PINGS * attempt.ping_interval;
            match brokers.dial(&name, attempt.address.port(), attempt.inbox_prefix, patience) {
                Some(session) => Ok(Arc::new(session) as _),
                None => Err(ConnectFault::Network("connection refused".to_owned())),
            }
        })
    }
}

impl SrvResolver for Socket {
    fn srv(&self, _: String) -> BoxFuture<'static, Result<Vec<SrvTarget>, SrvError>> {
        ready(Ok(Vec::new())).boxed()
    }

    fn addresses(&self, (_, port): (String, u16)) -> BoxFuture<'static, Vec<SocketAddr>> {
        ready(vec![(Ipv4Addr::LOCALHOST, port).into()]).boxed()
    }

    fn greeting(&self, address: SocketAddr) -> BoxFuture<'static, Option<String>> {
        let mut network = self.brokers.lock();
        if !network.visit(&self.name, address.port()) {
            return std::future::pending().boxed();
        }

        let is_main = network_of(broker_at(address.port())) == BrokerNetwork::Main;
        let cluster = (is_main && network.count > 1).then_some("site");
        let info = match network.listener(address.port()) {
            Listener::Nobody => None,
            Listener::Ours(broker) => {
                Some(serde_json::json!({"server_id": format!("broker{broker}"), "cluster": cluster}))
            }
            Listener::Stranger => Some(serde_json::json!({"server_id": "stranger"})),
        };
        sleep(HANDSHAKE).map(|()| info.map(|info| format!("INFO {info}"))).boxed()
    }
}
