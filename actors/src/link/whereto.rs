//! Where a list of broker addresses leads, as seen from this machine. It logs in nowhere, and sends nothing.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::servers::candidates_with;
use super::{ServerAddress, Servers, SrvResolver};

/// Timeout of each look-up and connection.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of names, and of addresses, that are followed for one list.
const MAX_ADDRESSES: usize = 32;
/// Maximum size of a broker's greeting, in bytes.
const MAX_GREETING: u64 = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// One of our brokers, under any name.
    Ours,
    /// Only brokers that are not ours and belong to no cluster.
    OtherBroker,
    /// Its names have no address, while those of our brokers have.
    NoAddress,
    /// Nothing answers there, while our brokers do.
    NoAnswer,
    /// A broker that may be in a cluster with ours, or we can't see our own either.
    Unclear,
}

/// What a NATS broker says to everybody who connects.
#[derive(Deserialize)]
struct Greeting {
    server_id: String,
    cluster: Option<String>,
}

pub async fn destination(theirs: &Servers, ours: &Servers, resolver: &dyn SrvResolver) -> Destination {
    let (theirs, ours) = tokio::join!(names(theirs, resolver), names(ours, resolver));
    if theirs.iter().any(|name| ours.contains(name)) {
        return Destination::Ours;
    }

    let (theirs, ours) = tokio::join!(addresses(&theirs), addresses(&ours));
    if ours.is_empty() {
        return Destination::Unclear;
    }
    if theirs.is_empty() {
        return Destination::NoAddress;
    }
    if theirs.iter().any(|address| ours.contains(address)) {
        return Destination::Ours;
    }

    let (theirs, ours) = tokio::join!(greetings(&theirs), greetings(&ours));
    let is_ours = |broker: &Greeting| ours.iter().any(|own| own.server_id == broker.server_id);
    if theirs.iter().any(is_ours) {
        Destination::Ours
    } else if ours.is_empty() || theirs.iter().any(|broker| broker.cluster.is_some()) {
        Destination::Unclear
    } else if theirs.is_empty() {
        Destination::NoAnswer
    } else {
        Destination::OtherBroker
    }
}

async fn names(servers: &Servers, resolver: &dyn SrvResolver) -> Vec<(String, u16)> {
    let found = timeout(TIMEOUT, candidates_with(servers, resolver, &|| 0)).await;
    let addresses = found.map(|found| found.addresses).unwrap_or_default();

    let name = |address: &ServerAddress| (address.host().to_ascii_lowercase(), address.port());
    addresses.iter().take(MAX_ADDRESSES).map(name).collect()
}

async fn addresses(names: &[(String, u16)]) -> Vec<SocketAddr> {
    let lookups: Vec<_> = names.iter().map(|name| timeout(TIMEOUT, lookup_host(name.clone()))).collect();
    let found = join_all(lookups).await.into_iter().filter_map(|found| found.ok()?.ok());
    found.flatten().take(MAX_ADDRESSES).collect()
}

async fn greetings(addresses: &[SocketAddr]) -> Vec<Greeting> {
    let connections: Vec<_> = addresses.iter().map(|address| timeout(TIMEOUT, greeting(*address))).collect();
    join_all(connections).await.into_iter().filter_map(|greeting| greeting.ok()?).collect()
}

async fn greeting(address: SocketAddr) -> Option<Greeting> {
    let stream = TcpStream::connect(address).await.ok()?;
    let mut line = String::new();
    BufReader::new(stream.take(MAX_GREETING)).read_line(&mut line).await.ok()?;

    serde_json::from_str(line.strip_prefix("INFO ")?).ok()
}
