//! Parses broker addresses, and finds the brokers to try in a list of addresses or in SRV records. `connecting.rs`
//! calls [`candidates`] before each round of connection attempts.
//!
//! As in NATS, the *server* in these type names is a broker. The link adds the names that it finds to
//! [`ReservedNames`], so that no provisioned machine gets a certificate with which it could pose as a broker.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;

const DEFAULT_PORT: u16 = 4222;
/// How many characters of an invalid address its error shows.
const MAX_QUOTED: usize = 200;

/// Where to find the brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Servers {
    List(Vec<ServerAddress>),
    /// SRV records `<service>.<domain>`. The first service with any records is used. If there are none, or no
    /// name server responds, this round uses `fallback`.
    Srv {
        /// Without a leading dot. If it is empty, the resolver is asked for the domain of this machine in
        /// each round.
        domain: String,
        /// In order of preference, for example `_mcollective-server._tcp`.
        services: Vec<String>,
        fallback: Vec<ServerAddress>,
    },
}

/// A broker address: scheme, host and port.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServerAddress {
    host: String,
    port: u16,
    scheme: Scheme,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Scheme {
    Nats,
    Tls,
    Ws,
    Wss,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a valid broker address: {reason}")]
pub struct ServerAddressError {
    text: String,
    reason: &'static str,
}

impl ServerAddress {
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port, scheme: Scheme::Nats }
    }

    /// Parses `[scheme://]host:port`. The scheme is `nats` (default), `choria`, `tls`, `ws` or `wss`, and an
    /// IPv6 address needs brackets. The default port is 4222, except for `ws` (80) and `wss` (443).
    pub fn parse(text: &str) -> Result<Self, ServerAddressError> {
        let fault = |reason| ServerAddressError { text: redacted_for_error(text), reason };

        let trimmed = text.trim();
        let with_scheme =
            if trimmed.contains("://") { trimmed.to_owned() } else { format!("nats://{trimmed}") };
        let url = url::Url::parse(&with_scheme).map_err(|_| fault("write it as scheme://host:port"))?;

        let scheme = match url.scheme() {
            "nats" | "choria" => Scheme::Nats,
            "tls" => Scheme::Tls,
            "ws" => Scheme::Ws,
            "wss" => Scheme::Wss,
            _ => return Err(fault("the scheme must be nats, tls, ws or wss")),
        };
        if !url.username().is_empty() || url.password().is_some() {
            return Err(fault("it must not contain user and password"));
        }
        if !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some() {
            return Err(fault("it must not have a path, query or fragment"));
        }

        let host = url.host_str().unwrap_or_default();
        if host.is_empty() {
            return Err(fault("it has no host"));
        }

        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Ok(Self { host, port: url.port_or_known_default().unwrap_or(DEFAULT_PORT), scheme })
    }

    /// The host name or IP address; an IPv6 address has no brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub const fn port(&self) -> u16 {
        self.port
    }

    /// True if the scheme is `tls` or `wss`.
    pub const fn wants_tls(&self) -> bool {
        matches!(self.scheme, Scheme::Tls | Scheme::Wss)
    }

    /// True if the scheme is `ws` or `wss`.
    pub const fn is_websocket(&self) -> bool {
        matches!(self.scheme, Scheme::Ws | Scheme::Wss)
    }

    /// Turns `ws` into `wss`, on the same port. The other schemes negotiate TLS after the broker's greeting.
    pub(super) fn with_websocket_tls(self) -> Self {
        if self.is_websocket() { Self { scheme: Scheme::Wss, ..self } } else { self }
    }

    /// Parses an address that this broker advertises. Such an address has no scheme, and brokers advertise their
    /// WebSocket ports to WebSocket clients.
    pub(super) fn advertised(&self, text: &str) -> Option<Self> {
        let scheme = if self.is_websocket() { self.scheme } else { Scheme::Nats };
        Some(Self { scheme, ..Self::parse(text).ok()? })
    }
}

/// What an error may show of an invalid address. Anything before the last `@` may be a password or token.
fn redacted_for_error(text: &str) -> String {
    let shown = match text.rsplit_once('@') {
        Some((_, host)) => format!("[redacted]@{host}"),
        None => text.to_owned(),
    };
    shown.chars().take(MAX_QUOTED).collect()
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.scheme {
            Scheme::Nats => "nats",
            Scheme::Tls => "tls",
            Scheme::Ws => "ws",
            Scheme::Wss => "wss",
        };
        let is_ipv6 = self.host.contains(':');
        if is_ipv6 {
            write!(f, "{scheme}://[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{scheme}://{}:{}", self.host, self.port)
        }
    }
}

/// Names for which no server may get a certificate: those of this provisioner and of all brokers found so
/// far. Clones share one set.
#[derive(Debug, Clone, Default)]
pub struct ReservedNames {
    reserved: Arc<Mutex<BTreeSet<String>>>,
    /// The exceptions that the operator has configured.
    allowed: Arc<[String]>,
}

fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Compares two normalized names. If only one of them has a domain, the domain is ignored.
fn is_same_host(left: &str, right: &str) -> bool {
    match (left.split_once('.'), right.split_once('.')) {
        (None, Some((host, _))) => host == left,
        (Some((host, _)), None) => host == right,
        _ => left == right,
    }
}

impl ReservedNames {
    /// An empty set in which these names never count as reserved.
    pub fn except(allowed: &[String]) -> Self {
        Self { reserved: Arc::default(), allowed: allowed.iter().map(|name| normalize(name)).collect() }
    }

    /// Adds a host name or IP address.
    pub fn add(&self, name: &str) {
        self.reserved.lock().insert(normalize(name));
    }

    /// Checks whether `name` is reserved, ignoring case. A name without a domain matches its host in every
    /// domain, because clients may know a broker by either name.
    pub fn contains(&self, name: &str) -> bool {
        let name = normalize(name);
        if self.allowed.contains(&name) {
            return false;
        }

        let reserved = self.reserved.lock();
        reserved.iter().any(|reserved| is_same_host(reserved, &name))
    }
}

/// One SRV record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SrvTarget {
    /// Without the trailing dot.
    pub host: String,
    pub port: u16,
    /// Lower values are tried first.
    pub priority: u16,
    /// Relative weight among records of the same priority.
    pub weight: u16,
}

/// A failed SRV lookup. A name without records is not an error, but an empty result.
#[derive(Debug, Clone, thiserror::Error)]
#[error("could not look up the SRV records of {name}: {reason}")]
pub struct SrvError {
    pub name: String,
    pub reason: String,
}

/// Looks up SRV records and addresses, and reads the greetings of brokers. Tests use a fake.
///
/// `addresses` and `greeting` are for `broker_probe.rs`, which tests for preflight checks whether a broker is
/// reachable.
pub trait SrvResolver: Send + Sync + 'static {
    /// Returns all records of `name`, in any order; empty if there are none.
    fn srv(&self, name: String) -> BoxFuture<'static, Result<Vec<SrvTarget>, SrvError>>;

    /// The domain of this machine, if it can be found now.
    fn own_domain(&self) -> BoxFuture<'static, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// The addresses of a host and port; empty if the lookup fails.
    fn addresses(&self, name: (String, u16)) -> BoxFuture<'static, Vec<SocketAddr>> {
        Box::pin(async { tokio::net::lookup_host(name).await.map_or_default(Iterator::collect) })
    }

    /// The first line that a server at this address sends to whoever connects.
    fn greeting(&self, address: SocketAddr) -> BoxFuture<'static, Option<String>> {
        Box::pin(super::broker_probe::first_line(address))
    }
}

/// The brokers to try in one round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Candidates {
    /// In the order to try, without duplicates.
    pub addresses: Vec<ServerAddress>,
    /// Why the fallback is used: DNS has no records or did not respond.
    pub dns_problem: Option<String>,
}

/// Finds the brokers for one round. `random` determines their order; it must be uniform over all of `u32`.
pub(crate) async fn candidates(
    servers: &Servers,
    resolver: &dyn SrvResolver,
    random: &dyn Fn() -> u32,
) -> Candidates {
    candidates_generic(servers, resolver, &random).await
}

/// Like [`candidates`], but generic, so that its future is `Send` if `random` is `Sync`. `broker_probe.rs` calls this
/// form directly.
pub(super) async fn candidates_generic(
    servers: &Servers,
    resolver: &dyn SrvResolver,
    random: &impl Fn() -> u32,
) -> Candidates {
    let (domain, services, fallback) = match servers {
        Servers::List(list) => return Candidates { addresses: shuffled(list, random), dns_problem: None },
        Servers::Srv { domain, services, fallback } => (domain, services, fallback),
    };

    let domain = if domain.is_empty() { resolver.own_domain().await } else { Some(domain.clone()) };
    let Some(domain) = domain else {
        let dns_problem = Some(
            "the domain of this machine is unknown, so the SRV records for brokers cannot be looked up"
                .to_owned(),
        );
        return Candidates { addresses: shuffled(fallback, random), dns_problem };
    };

    let mut dns_problem = format!("domain {domain} has no SRV records for brokers");
    for service in services {
        match resolver.srv(format!("{service}.{domain}")).await {
            Ok(targets) if targets.is_empty() => {}
            Ok(targets) => return Candidates { addresses: in_srv_order(targets, random), dns_problem: None },
            Err(error) => dns_problem = error.to_string(),
        }
    }

    Candidates { addresses: shuffled(fallback, random), dns_problem: Some(dns_problem) }
}

fn shuffled(list: &[ServerAddress], random: &dyn Fn() -> u32) -> Vec<ServerAddress> {
    let mut with_random_keys: Vec<_> = list.iter().map(|address| (random(), address.clone())).collect();
    with_random_keys.sort_by_key(|(key, _)| *key);
    without_repeats(with_random_keys.into_iter().map(|(_, address)| address))
}

/// Sorts by priority, and randomly by weight within one priority, as in RFC 2782.
fn in_srv_order(mut targets: Vec<SrvTarget>, random: &dyn Fn() -> u32) -> Vec<ServerAddress> {
    targets.sort_by_key(|target| target.priority);

    let mut addresses = Vec::with_capacity(targets.len());
    while let Some(priority) = targets.first().map(|target| target.priority) {
        let same_priority = targets.iter().take_while(|target| target.priority == priority);
        // One is added, so that a target with the weight 0 has a chance too.
        let weights: Vec<u64> = same_priority.map(|target| u64::from(target.weight) + 1).collect();

        let chosen = weighted_index(&weights, random());
        let target = targets.remove(chosen);
        addresses.push(ServerAddress::new(target.host, target.port));
    }

    without_repeats(addresses.into_iter())
}

/// Picks an index with a probability that is proportional to its weight.
fn weighted_index(weights: &[u64], random: u32) -> usize {
    let total: u64 = weights.iter().sum();
    let mut draw = u64::from(random) % total.max(1);

    for (index, &weight) in weights.iter().enumerate() {
        if draw < weight {
            return index;
        }
        draw -= weight;
    }
    0
}

fn without_repeats(addresses: impl Iterator<Item = ServerAddress>) -> Vec<ServerAddress> {
    let mut seen = std::collections::HashSet::new();
    addresses.filter(|address| seen.insert(address.clone())).collect()
}
