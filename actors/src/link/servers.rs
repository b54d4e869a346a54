//! Finds the brokers to connect to before each connection round: in a list of addresses or in SRV records.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;

/// Where to find the brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Servers {
    List(Vec<ServerAddress>),
    /// SRV records `<service>.<domain>`. The first service with any records is used. If there are none, or no name
    /// server responds, this round uses `fallback`.
    Srv {
        /// Without a leading dot.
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
    tls: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a valid broker address: {reason}")]
pub struct ServerAddressError {
    text: String,
    reason: &'static str,
}

impl ServerAddress {
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port, tls: false }
    }

    /// Parses `[scheme://]host:port`. The scheme is `nats` (default), `choria` or `tls`, an IPv6 address needs
    /// brackets, and the default port is 4222.
    pub fn parse(text: &str) -> Result<Self, ServerAddressError> {
        let fault = |reason| ServerAddressError { text: text.chars().take(200).collect(), reason };
        let trimmed = text.trim();
        let with_scheme =
            if trimmed.contains("://") { trimmed.to_owned() } else { format!("nats://{trimmed}") };
        let url = url::Url::parse(&with_scheme).map_err(|_| fault("write it as scheme://host:port"))?;
        let tls = match url.scheme() {
            "nats" | "choria" => false,
            "tls" => true,
            _ => return Err(fault("the scheme must be nats or tls")),
        };
        if !url.username().is_empty() || url.password().is_some() {
            return Err(fault("it must not contain user and password"));
        }
        if !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some() {
            return Err(fault("it must end after the port"));
        }
        match url.host_str() {
            Some(host) if !host.is_empty() => {
                let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
                Ok(Self { host, port: url.port().unwrap_or(4222), tls })
            }
            _ => Err(fault("it has no host")),
        }
    }

    /// The host name or IP address; an IPv6 address has no brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub const fn port(&self) -> u16 {
        self.port
    }

    /// True if the scheme is `tls`.
    pub const fn wants_tls(&self) -> bool {
        self.tls
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "tls" } else { "nats" };
        if self.host.contains(':') {
            write!(f, "{scheme}://[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{scheme}://{}:{}", self.host, self.port)
        }
    }
}

/// Names for which no server may get a certificate: those of this provisioner and of all brokers found so far. Clones
/// share one set.
#[derive(Debug, Clone, Default)]
pub struct ReservedNames(Arc<Mutex<BTreeSet<String>>>);

impl ReservedNames {
    /// Adds a host name or IP address.
    pub fn add(&self, name: &str) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(name.trim_end_matches('.').to_ascii_lowercase());
    }

    /// Checks whether `name` is reserved, ignoring case. A name without a domain matches its host in every domain,
    /// because clients may know a broker by either name.
    pub fn contains(&self, name: &str) -> bool {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let reserved = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reserved.iter().any(|reserved| match (reserved.split_once('.'), name.split_once('.')) {
            (None, Some((host, _))) => host == reserved,
            (Some((host, _)), None) => host == name,
            _ => *reserved == name,
        })
    }
}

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

/// Looks up SRV records. Tests use a fake.
pub trait SrvResolver: Send + Sync + 'static {
    /// Returns all records of `name`, in any order; empty if there are none.
    fn srv(&self, name: String) -> BoxFuture<'static, Result<Vec<SrvTarget>, SrvError>>;
}

/// The brokers to try in one round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidates {
    /// In the order to try, without duplicates.
    pub addresses: Vec<ServerAddress>,
    /// Why the fallback is used: DNS has no records or did not respond.
    pub trouble: Option<String>,
}

/// Finds the brokers for one round. `random` determines their order; it must be uniform over all of `u32`.
pub async fn candidates(
    servers: &Servers,
    resolver: &dyn SrvResolver,
    random: &dyn Fn() -> u32,
) -> Candidates {
    let (domain, services, fallback) = match servers {
        Servers::List(list) => return Candidates { addresses: shuffled(list, random), trouble: None },
        Servers::Srv { domain, services, fallback } => (domain, services, fallback),
    };
    let mut trouble = format!("domain {domain} has no SRV records for brokers");
    for service in services {
        match resolver.srv(format!("{service}.{domain}")).await {
            Ok(targets) if targets.is_empty() => {}
            Ok(targets) => return Candidates { addresses: ordered(targets, random), trouble: None },
            Err(error) => trouble = error.to_string(),
        }
    }
    Candidates { addresses: shuffled(fallback, random), trouble: Some(trouble) }
}

fn shuffled(list: &[ServerAddress], random: &dyn Fn() -> u32) -> Vec<ServerAddress> {
    let mut keyed: Vec<_> = list.iter().map(|address| (random(), address.clone())).collect();
    keyed.sort_by_key(|(key, _)| *key);
    without_repeats(keyed.into_iter().map(|(_, address)| address))
}

/// Sorts by priority, and randomly by weight within one priority, as in RFC 2782.
fn ordered(mut targets: Vec<SrvTarget>, random: &dyn Fn() -> u32) -> Vec<ServerAddress> {
    targets.sort_by_key(|target| target.priority);
    let mut addresses = Vec::with_capacity(targets.len());
    while let Some(priority) = targets.first().map(|target| target.priority) {
        let same = targets.iter().take_while(|target| target.priority == priority);
        let total: u64 = same.clone().map(|target| u64::from(target.weight) + 1).sum();
        let mut draw = u64::from(random()) % total.max(1);
        let mut chosen = 0;
        for (index, target) in same.enumerate() {
            let share = u64::from(target.weight) + 1;
            if draw < share {
                chosen = index;
                break;
            }
            draw -= share;
        }
        let target = targets.remove(chosen);
        addresses.push(ServerAddress::new(target.host, target.port));
    }
    without_repeats(addresses.into_iter())
}

fn without_repeats(addresses: impl Iterator<Item = ServerAddress>) -> Vec<ServerAddress> {
    let mut seen = std::collections::HashSet::new();
    addresses.filter(|address| seen.insert(address.clone())).collect()
}

/// Timeout of a lookup, including retries.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for a name server before retrying.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Uses the name servers in `/etc/resolv.conf`. The file is read again for each query, because the network may be
/// configured after this process starts. Nothing is cached.
#[derive(Debug, Clone, Default)]
pub struct SystemResolver {
    only: Option<SocketAddr>,
}

impl SystemResolver {
    /// Uses only this name server, over UDP.
    #[cfg(test)]
    pub const fn asking(server: SocketAddr) -> Self {
        Self { only: Some(server) }
    }

    fn resolver(&self) -> Result<TokioResolver, NetError> {
        let mut builder = match self.only {
            None => TokioResolver::builder_tokio()?,
            Some(server) => {
                let mut config = NameServerConfig::udp(server.ip());
                for connection in &mut config.connections {
                    connection.port = server.port();
                }
                let config = ResolverConfig::from_parts(None, Vec::new(), vec![config]);
                TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
            }
        };
        let options = builder.options_mut();
        options.cache_size = 0;
        options.timeout = ATTEMPT_TIMEOUT;
        builder.build()
    }
}

impl SrvResolver for SystemResolver {
    fn srv(&self, name: String) -> BoxFuture<'static, Result<Vec<SrvTarget>, SrvError>> {
        let me = self.clone();
        async move {
            let fault = |reason: String| SrvError { name: name.clone(), reason };
            let resolver = me.resolver().map_err(|error| fault(error.to_string()))?;
            // A trailing dot disables the DNS search list.
            let asked = format!("{}.", name.trim_end_matches('.'));
            match tokio::time::timeout(LOOKUP_TIMEOUT, resolver.srv_lookup(asked)).await {
                Err(_) => Err(fault("no name server responded in time".to_owned())),
                Ok(Err(error)) if error.is_no_records_found() => Ok(Vec::new()),
                Ok(Err(error)) => Err(fault(error.to_string())),
                Ok(Ok(lookup)) => {
                    Ok(lookup.answers().iter().filter_map(|record| target(&record.data)).collect())
                }
            }
        }
        .boxed()
    }
}

fn target(data: &RData) -> Option<SrvTarget> {
    let RData::SRV(srv) = data else { return None };
    let host = srv.target.to_utf8();
    let host = host.trim_end_matches('.');
    // The target `.` means that the service is not available (RFC 2782).
    (!host.is_empty()).then(|| SrvTarget {
        host: host.to_owned(),
        port: srv.port,
        priority: srv.priority,
        weight: srv.weight,
    })
}
