//! Probes whether a list of broker addresses leads to our own brokers, as seen from this machine. The preflight
//! check (`preflight/route.rs`) passes the addresses to which a server will connect when it is reprovisioned. If
//! they don't lead to one of our brokers, the server never comes back.
//!
//! Only a broker that answers counts, because a broker with the right name may be down. A broker is ours if it has
//! one of our addresses, or if its greeting (the NATS `INFO` line that every client receives) has the ID of one of
//! ours. The probe never authenticates, and sends nothing except the handshakes that a WebSocket port needs.
//!
//! A broker logs each probe as a failed handshake, so an address to which we already have a connection is not
//! probed.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::servers::candidates_generic;
use super::{LinkHandle, LinkState, ServerAddress, Servers, SrvResolver, websocket};

/// Timeout of each lookup and connection.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of names, and of addresses, that are followed for one list.
const MAX_ADDRESSES: usize = 32;
/// Maximum size of a broker's greeting, in bytes.
const MAX_GREETING: u64 = 16 << 10;

/// What is found at a list of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    /// One of our brokers, under any name.
    Ours,
    /// Only brokers that are not ours and belong to no cluster.
    OtherBroker,
    /// The names in the list have no address, although lookups work.
    NoAddress,
    /// Nothing answers there, while our brokers do.
    NoAnswer,
    /// A broker that may be in a cluster with ours, or our own brokers don't answer either.
    Unclear,
}

/// The `INFO` line that a NATS broker sends to every client that connects.
#[derive(Deserialize)]
struct Greeting {
    server_id: String,
    cluster: Option<String>,
}

/// One of the socket addresses of a broker.
struct Endpoint {
    broker: ServerAddress,
    socket: SocketAddr,
}

/// The provisioning connection, on which we listen for servers in provisioning mode.
pub(crate) struct ProvisioningConnection {
    link: LinkHandle,
    /// The link's count of connections, and the addresses that were first found for the broker of that connection.
    /// They are kept until the link reconnects, because the broker's name may resolve to other addresses while the
    /// connection stays open.
    resolved: Mutex<(u64, Vec<SocketAddr>)>,
}

impl ProvisioningConnection {
    pub(crate) fn new(link: LinkHandle) -> Self {
        Self { link, resolved: Mutex::default() }
    }

    /// The addresses of the connected broker, one of which the connection uses. Empty while there is no connection.
    pub(crate) async fn addresses(&self, resolver: &dyn SrvResolver) -> Vec<SocketAddr> {
        let (resolved_at_connect, addresses) = &mut *self.resolved.lock().await;
        let link = self.link.snapshot();
        let LinkState::Connected { server, .. } = &link.state else { return Vec::new() };
        let Ok(broker) = ServerAddress::parse(server) else { return Vec::new() };

        if *resolved_at_connect != link.connects || addresses.is_empty() {
            *addresses = endpoints(&[broker], resolver).await.iter().map(|found| found.socket).collect();
            *resolved_at_connect = link.connects;
        }
        addresses.clone()
    }
}

/// Where `servers` leads, compared with the brokers in `our_servers`. The first of these steps that has a result
/// decides:
///
/// 1. `servers` includes the broker to which we are connected. We only know that the connection uses one of the
///    addresses in `connected`, so `servers` has to include all of them.
/// 2. One of the two lists resolves to no address.
/// 3. A broker answers at an address that is in both lists.
/// 4. The greetings from both lists are compared, which recognizes our brokers under other addresses.
pub(crate) async fn destination(
    servers: &Servers,
    our_servers: &Servers,
    connected: &[SocketAddr],
    resolver: &dyn SrvResolver,
) -> Destination {
    let (their_names, our_names) =
        tokio::join!(broker_addresses(servers, resolver), broker_addresses(our_servers, resolver));

    let began = Instant::now();
    let (their_addresses, our_addresses) =
        tokio::join!(endpoints(&their_names, resolver), endpoints(&our_names, resolver));
    if !connected.is_empty() && connected.iter().all(|socket| has_socket(&their_addresses, *socket)) {
        return Destination::Ours;
    }
    if our_addresses.is_empty() {
        return Destination::Unclear;
    }
    if their_addresses.is_empty() {
        // The system doesn't say whether a name is unknown or its lookup has failed. DNS evidently works if our own
        // brokers are given by name and were resolved, and no lookup has timed out. Otherwise, ask DNS directly.
        let are_our_brokers_named = our_names.iter().all(|broker| broker.host().parse::<IpAddr>().is_err());
        let lookups_work = are_our_brokers_named && !their_names.is_empty() && began.elapsed() < TIMEOUT;
        let has_no_address = lookups_work || name_server_answers(servers, resolver).await;
        return if has_no_address { Destination::NoAddress } else { Destination::Unclear };
    }

    let common_endpoints =
        their_addresses.iter().filter(|endpoint| has_socket(&our_addresses, endpoint.socket));
    let mut greetings_in_flight: FuturesUnordered<_> =
        common_endpoints.map(|endpoint| greeting(endpoint, resolver)).collect();
    while let Some(found) = greetings_in_flight.next().await {
        if found.is_some() {
            return Destination::Ours;
        }
    }

    let (their_brokers, our_brokers) =
        tokio::join!(greetings(&their_addresses, resolver), greetings(&our_addresses, resolver));
    compare_greetings(&their_brokers, &our_brokers)
}

fn has_socket(endpoints: &[Endpoint], socket: SocketAddr) -> bool {
    endpoints.iter().any(|endpoint| endpoint.socket == socket)
}

fn compare_greetings(found: &[Greeting], our_greetings: &[Greeting]) -> Destination {
    let is_our_broker = |broker: &Greeting| our_greetings.iter().any(|own| own.server_id == broker.server_id);
    let may_share_cluster = found.iter().any(|broker| broker.cluster.is_some());

    if found.iter().any(is_our_broker) {
        Destination::Ours
    } else if our_greetings.is_empty() || may_share_cluster {
        Destination::Unclear
    } else if found.is_empty() {
        Destination::NoAnswer
    } else {
        Destination::OtherBroker
    }
}

/// Whether DNS answers a query for the first name, even if it has no records.
async fn name_server_answers(servers: &Servers, resolver: &dyn SrvResolver) -> bool {
    let name = match servers {
        Servers::List(addresses) => addresses.first().map(|address| address.host().to_owned()),
        Servers::Srv { domain, services, .. } => {
            services.first().map(|service| format!("{service}.{domain}"))
        }
    };
    let Some(name) = name else { return false };

    matches!(timeout(TIMEOUT, resolver.srv(name)).await, Ok(Ok(_)))
}

/// The listed brokers, or those in the SRV records.
async fn broker_addresses(servers: &Servers, resolver: &dyn SrvResolver) -> Vec<ServerAddress> {
    let fixed_order = || 0;
    let found = timeout(TIMEOUT, candidates_generic(servers, resolver, &fixed_order)).await;

    let mut brokers = found.map_or_default(|found| found.addresses);
    brokers.truncate(MAX_ADDRESSES);
    brokers
}

/// Resolves all names at once, and skips those whose lookup fails or times out.
async fn endpoints(brokers: &[ServerAddress], resolver: &dyn SrvResolver) -> Vec<Endpoint> {
    let lookups: Vec<_> = brokers.iter().map(|broker| resolve(broker, resolver)).collect();
    join_all(lookups).await.into_iter().flatten().take(MAX_ADDRESSES).collect()
}

async fn resolve(broker: &ServerAddress, resolver: &dyn SrvResolver) -> Vec<Endpoint> {
    let name = (broker.host().to_ascii_lowercase(), broker.port());
    let sockets = timeout(TIMEOUT, resolver.addresses(name)).await.unwrap_or_default();
    sockets.into_iter().map(|socket| Endpoint { broker: broker.clone(), socket }).collect()
}

/// The greetings of the brokers that answer in time.
async fn greetings(endpoints: &[Endpoint], resolver: &dyn SrvResolver) -> Vec<Greeting> {
    let connections: Vec<_> = endpoints.iter().map(|endpoint| greeting(endpoint, resolver)).collect();
    join_all(connections).await.into_iter().flatten().collect()
}

async fn greeting(endpoint: &Endpoint, resolver: &dyn SrvResolver) -> Option<Greeting> {
    let Endpoint { broker, socket } = endpoint;
    let line = if broker.is_websocket() {
        timeout(TIMEOUT, websocket::first_message(broker, *socket)).await
    } else {
        timeout(TIMEOUT, resolver.greeting(*socket)).await
    };

    serde_json::from_str(line.ok()??.strip_prefix("INFO ")?).ok()
}

/// Reads the greeting of a NATS port. This is the default implementation of `SrvResolver::greeting`.
pub(super) async fn first_line(address: SocketAddr) -> Option<String> {
    let stream = TcpStream::connect(address).await.ok()?;
    let mut line = String::new();
    BufReader::new(stream.take(MAX_GREETING)).read_line(&mut line).await.ok()?;
    Some(line)
}
