//! Where a list of broker addresses leads, as seen from this machine. It logs in nowhere, and sends nothing.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, timeout};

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
    /// Its names have no address, although look-ups work.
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

pub async fn destination(servers: &Servers, ours: &Servers, resolver: &dyn SrvResolver) -> Destination {
    let (their_names, our_names) = tokio::join!(names(servers, resolver), names(ours, resolver));
    if their_names.iter().any(|name| our_names.contains(name)) {
        return Destination::Ours;
    }

    let began = Instant::now();
    let (theirs, ours) = tokio::join!(addresses(&their_names), addresses(&our_names));
    if ours.is_empty() {
        return Destination::Unclear;
    }
    if theirs.is_empty() {
        // The system doesn't say whether a name is unknown or its look-up has failed.
        let has_found_a_name = our_names.iter().all(|(host, _)| host.parse::<IpAddr>().is_err());
        let lookups_work = has_found_a_name && !their_names.is_empty() && began.elapsed() < TIMEOUT;
        let is_gone = lookups_work || name_server_answers(servers, resolver).await;
        return if is_gone { Destination::NoAddress } else { Destination::Unclear };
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
