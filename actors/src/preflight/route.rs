//! The preflight check of connectivity: does a server's provisioning.jwt still lead to a broker on which we listen?
//!
//! If it doesn't, a reprovisioned server never arrives. A *route* is the path from the broker addresses in that token
//! to a broker, and a *probe* resolves and connects to those addresses from this instance. Provisioning stores the
//! probe's result in the server's snapshot (`note`), and preflight checks compare it with a new one (`check`).
//!
//! Servers may use other DNS servers and networks than we do, so a failed probe means nothing by itself. But a route
//! that we could verify once has to be verified again before the server is reprovisioned.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, join_all};
use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::threads::spawn;
use quartermaster_proto::choria::token::ProvisioningClaims;
use tokio::time::Instant;

use super::{AT_ONCE, Problem};
use crate::broker::{
    Destination, LinkHandle, ProvisioningConnection, ServerAddress, Servers, SrvResolver, destination,
};
use crate::model::PreflightReason;
use crate::snapshot::{RouteNote, short_digest};

/// The SRV records in which servers look for provisioning brokers.
const SERVICE: &str = "_choria-provisioner._tcp";
/// How long provisioning reuses a probe. A probe may take seconds, and provisioning only stores its result.
const KEPT_FOR_PROVISIONING: Duration = Duration::from_mins(10);
/// How long a probe is reused if it may have failed for a temporary reason.
const KEPT_IF_DOUBTFUL: Duration = Duration::from_secs(30);
/// How long preflight checks reuse a probe. They decide whether a server is reprovisioned, so they need a fresh
/// result.
const KEPT_FOR_PREFLIGHT: Duration = Duration::from_secs(1);
/// Maximum number of remembered probes. Deployments have one provisioning.jwt for each kind of server.
const MAX_PROBES: usize = 256;

/// A probe that several callers can await. It gives its result and the time at which it ended.
type RouteProbe = Shared<BoxFuture<'static, (Destination, Instant)>>;

/// Probes broker addresses, and caches the results. The maps are keyed by the text from `describe`.
pub(super) struct Routes {
    own_brokers: Servers,
    /// The digest of `own_brokers`, which shows whether they have changed since a server arrived.
    digest: u64,
    resolver: Arc<dyn SrvResolver>,
    /// Our own connection to the provisioning broker. `None` in a CLI command.
    connection: Option<Arc<ProvisioningConnection>>,
    probes: Mutex<HashMap<String, RouteProbe>>,
    /// The addresses that preflight checks have probed, and where they led then.
    watched: Mutex<HashMap<String, (Servers, Destination)>>,
    /// The addresses at which this process has found our brokers. They count as verified for all servers, because the
    /// probe in one server's note may have failed for a temporary reason.
    verified_addresses: Mutex<HashSet<String>>,
}

impl Routes {
    pub(super) fn new(
        own_brokers: Servers,
        resolver: Arc<dyn SrvResolver>,
        link: Option<LinkHandle>,
    ) -> Self {
        let digest = short_digest(describe(&own_brokers).as_bytes());
        Self {
            own_brokers,
            digest,
            resolver,
            connection: link.map(ProvisioningConnection::new).map(Arc::new),
            probes: Mutex::default(),
            watched: Mutex::default(),
            verified_addresses: Mutex::default(),
        }
    }

    /// Probes the route of a server that has just arrived by it, to record whether we can verify a route that is
    /// known to work.
    pub(super) async fn note(&self, claims: &ProvisioningClaims) -> RouteNote {
        let destination = self.probe(brokers_of(claims), KEPT_FOR_PROVISIONING).await;
        RouteNote { brokers: self.digest, was_verified: destination == Destination::Ours }
    }

    /// Compares where a server's `brokers` lead now with the `note` from its last arrival. Returns why it
    /// would not or might not arrive now.
    pub(super) async fn check(&self, brokers: Servers, note: RouteNote) -> Option<Problem> {
        let names = describe(&brokers);
        // A probe of the server's addresses may have reached our brokers for another server.
        let have_moved = note.brokers != self.digest;
        let was_verified = note.was_verified || self.verified_addresses().contains(&names);
        // The route worked although we could not see that, and our brokers are still the same.
        if !have_moved && !was_verified {
            return None;
        }

        let destination = self.probe(brokers.clone(), KEPT_FOR_PREFLIGHT).await;
        self.watch(&names, brokers, destination);

        let (reason, what) = match destination {
            Destination::Ours => return None,
            Destination::NoAddress if was_verified => (PreflightReason::BrokerGone, "no longer resolves"),
            Destination::OtherBroker if was_verified => {
                (PreflightReason::BrokerGone, "now leads to a broker that Quartermaster does not use")
            }
            // Silence may be an outage. It only counts if we have moved to other brokers too.
            Destination::NoAnswer if was_verified && have_moved => {
                (PreflightReason::BrokerGone, "Quartermaster no longer uses, and which does not answer")
            }
            Destination::NoAnswer if was_verified => (PreflightReason::BrokerSilent, "does not answer"),
            _ if was_verified => {
                (PreflightReason::BrokerSilent, "can no longer be verified as one of Quartermaster's brokers")
            }
            _ => (PreflightReason::RouteUnknown, "cannot be verified as one of Quartermaster's brokers"),
        };
        Some((reason, format!("the server's provisioning.jwt points to {names}, which {what}")))
    }

    /// Remembers where these addresses led when they were first checked, for `recheck_watched`.
    fn watch(&self, names: &str, brokers: Servers, destination: Destination) {
        let mut watched = self.watched.lock();
        if watched.len() < MAX_PROBES && !watched.contains_key(names) {
            watched.insert(names.to_owned(), (brokers, destination));
        }
    }

    /// Whether any watched address leads elsewhere than when it was checked. If so, the list is cleared, and the next
    /// checks fill it again.
    ///
    /// The renewal forecast asks this periodically, and repeats all preflight checks if the result is true.
    pub(crate) async fn recheck_watched(&self) -> bool {
        let watched = || self.watched.lock();
        let known: Vec<_> = watched().values().cloned().collect();

        for chunk in known.chunks(AT_ONCE) {
            let probes: Vec<_> =
                chunk.iter().map(|(brokers, _)| self.probe(brokers.clone(), KEPT_FOR_PREFLIGHT)).collect();
            let found = join_all(probes).await;

            if chunk.iter().zip(found).any(|((_, before), now)| *before != now) {
                watched().clear();
                return true;
            }
        }
        false
    }

    /// Where these addresses lead. Reuses a result that is younger than `kept_for`.
    async fn probe(&self, brokers: Servers, kept_for: Duration) -> Destination {
        let names = describe(&brokers);
        let (found, _) = self.shared_probe(brokers, kept_for).await;

        let mut verified_addresses = self.verified_addresses();
        if found == Destination::Ours && verified_addresses.len() < MAX_PROBES {
            verified_addresses.insert(names);
        }
        found
    }

    fn verified_addresses(&self) -> MutexGuard<'_, HashSet<String>> {
        self.verified_addresses.lock()
    }

    /// Returns the running or recent probe of these brokers, or starts one.
    fn shared_probe(&self, brokers: Servers, kept_for: Duration) -> RouteProbe {
        let name = describe(&brokers);
        let mut probes = self.probes.lock();
        if probes.len() >= MAX_PROBES {
            probes.clear();
        }

        let is_stale = probes.get(&name).and_then(RouteProbe::peek).is_some_and(|(found, ended)| {
            let is_doubtful = matches!(found, Destination::NoAddress | Destination::Unclear);
            ended.elapsed() > kept_for || (is_doubtful && ended.elapsed() > KEPT_IF_DOUBTFUL)
        });
        if is_stale {
            probes.remove(&name);
        }

        probes.entry(name).or_insert_with(|| self.start_probe(brokers)).clone()
    }

    /// Starts a probe in its own task, so that it finishes even if its caller is canceled.
    fn start_probe(&self, brokers: Servers) -> RouteProbe {
        let own_brokers = self.own_brokers.clone();
        let resolver = Arc::clone(&self.resolver);
        let connection = self.connection.clone();
        let probe = async move {
            // The socket addresses of our own connection. They can verify a route even if a new connection fails.
            let connected = match connection {
                Some(connection) => connection.addresses(resolver.as_ref()).await,
                None => Vec::new(),
            };
            let found = destination(&brokers, &own_brokers, &connected, resolver.as_ref()).await;
            (found, Instant::now())
        };

        let probe = probe.boxed().shared();
        spawn(probe.clone());
        probe
    }
}

/// The brokers that a provisioning.jwt names. Choria prefers the list, `chu`, to the SRV domain, `chsrv`.
pub(super) fn brokers_of(claims: &ProvisioningClaims) -> Servers {
    if claims.brokers.is_empty() && !claims.srv_domain.is_empty() {
        let services = vec![SERVICE.to_owned()];
        return Servers::Srv { domain: claims.srv_domain.clone(), services, fallback: Vec::new() };
    }

    Servers::List(claims.brokers.split(',').filter_map(address_without_credentials).collect())
}

/// Parses a broker URL, and drops any user name and password in it.
fn address_without_credentials(url: &str) -> Option<ServerAddress> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("nats", url));
    ServerAddress::parse(&format!("{scheme}://{}", rest.rsplit('@').next()?.trim())).ok()
}

/// The addresses as text, sorted, for messages and as a cache key.
fn describe(servers: &Servers) -> String {
    match servers {
        Servers::Srv { domain, .. } => format!("the SRV domain {domain}"),
        Servers::List(addresses) => {
            let mut names: Vec<_> =
                addresses.iter().map(|one| format!("{}:{}", one.host(), one.port())).collect();
            names.sort();
            names.join(",")
        }
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_test_support::authority::Authority;
    use quartermaster_test_support::broker::{BrokerOptions, free_port};
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    use super::*;
    use crate::broker::{SrvError, SrvTarget};

    /// Only `example.net` has a record, with this port.
    struct OneRecord(u16);

    impl SrvResolver for OneRecord {
        fn srv(&self, name: String) -> BoxFuture<'static, Result<Vec<SrvTarget>, SrvError>> {
            let target = SrvTarget { host: "localhost".to_owned(), port: self.0, priority: 0, weight: 0 };
            if name.ends_with(".down.example.net") {
                return Box::pin(async { Err(SrvError { name, reason: "timed out".to_owned() }) });
            }
            let exists = name == "_choria-provisioner._tcp.example.net";
            Box::pin(async move { Ok(Vec::from_iter(exists.then_some(target))) })
        }
    }

    async fn load_balancer(broker: u16) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut broker = TcpStream::connect(("127.0.0.1", broker)).await.unwrap();
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut broker).await });
            }
        });
        port
    }

    #[tokio::test]
    async fn only_a_change_is_a_failure() {
        use PreflightReason::{BrokerGone, BrokerSilent, RouteUnknown};
        let ours = BrokerOptions::new().start();
        let other = BrokerOptions::new().start();
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();

        let at = |port| Servers::List(vec![ServerAddress::new("127.0.0.1", port)]);
        let srv = |domain: &str| Servers::Srv {
            domain: domain.to_owned(),
            services: vec![SERVICE.to_owned()],
            fallback: Vec::new(),
        };
        let routes = Routes::new(at(ours.port()), Arc::new(OneRecord(ours.port())), None);
        let histories = [(true, 0), (true, routes.digest), (false, 0), (false, routes.digest)];

        for (theirs, expected) in [
            (at(ours.port()), [None; 4]),
            (Servers::List(vec![ServerAddress::new("localhost", ours.port())]), [None; 4]),
            (srv("example.net"), [None; 4]),
            (at(load_balancer(ours.port()).await), [None; 4]),
            (srv("down.example.net"), [Some(BrokerSilent), Some(BrokerSilent), Some(RouteUnknown), None]),
            (srv("old.example.net"), [Some(BrokerGone), Some(BrokerGone), Some(RouteUnknown), None]),
            (at(other.port()), [Some(BrokerGone), Some(BrokerGone), Some(RouteUnknown), None]),
            (
                at(closed.local_addr().unwrap().port()),
                [Some(BrokerGone), Some(BrokerSilent), Some(RouteUnknown), None],
            ),
        ] {
            for ((was_verified, brokers), expected) in histories.into_iter().zip(expected) {
                let found = routes.check(theirs.clone(), RouteNote { brokers, was_verified }).await;
                assert_eq!(found.map(|(reason, _)| reason), expected, "{theirs:?} {was_verified} {brokers}");
            }
        }
    }

    #[tokio::test]
    async fn websocket_addresses_are_probed() {
        let directory = tempfile::tempdir().unwrap();
        let (certificate, key) = (directory.path().join("cert.pem"), directory.path().join("key.pem"));
        let issued = Authority::new("ca").server();
        std::fs::write(&certificate, issued.certificate).unwrap();
        std::fs::write(&key, issued.key).unwrap();

        let start = |tls: &str| {
            let port = free_port();
            let lines = format!("websocket {{ listen: \"127.0.0.1:{port}\", {tls} }}");
            (BrokerOptions::new().extra(&lines).start(), port)
        };
        let (secure, secure_port) = start(&format!(
            "tls {{ cert_file: \"{}\", key_file: \"{}\" }}",
            certificate.display(),
            key.display()
        ));
        let (plain, plain_port) = start("no_tls: true");

        for (theirs, ours, expected) in [
            (format!("wss://user:pass@127.0.0.1:{secure_port}"), secure.url(), Destination::Ours),
            (format!("ws://127.0.0.1:{secure_port}"), secure.url(), Destination::Ours),
            (format!("ws://127.0.0.1:{plain_port}"), plain.url(), Destination::Ours),
            (secure.url(), format!("wss://127.0.0.1:{secure_port}"), Destination::Ours),
            (format!("wss://127.0.0.1:{secure_port}"), plain.url(), Destination::OtherBroker),
            (format!("wss://127.0.0.1:{plain_port}"), plain.url(), Destination::NoAnswer),
        ] {
            let list = |url: &str| Servers::List(vec![address_without_credentials(url).unwrap()]);
            let found = destination(&list(&theirs), &list(&ours), &[], &OneRecord(0)).await;
            assert_eq!(found, expected, "{theirs} {ours}");
        }
    }

    #[tokio::test]
    async fn connection_only_vouches_for_its_own_address() {
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let same = closed.local_addr().unwrap();
        let other = ([127, 0, 0, 2], same.port()).into();
        let brokers = Servers::List(vec![ServerAddress::new("127.0.0.1", same.port())]);

        for (connected, is_ours) in
            [(&[same][..], true), (&[], false), (&[other], false), (&[same, other], false)]
        {
            let found = destination(&brokers, &brokers, connected, &OneRecord(0)).await;
            assert_eq!(found == Destination::Ours, is_ours, "{connected:?}");
        }
    }

    #[tokio::test]
    async fn equal_name_proves_nothing() {
        let running = BrokerOptions::new().start();
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let [up, down] = [running.port(), closed.local_addr().unwrap().port()]
            .map(|port| ServerAddress::new("127.0.0.1", port));

        let routes = Routes::new(Servers::List(vec![down.clone(), up.clone()]), Arc::new(OneRecord(0)), None);
        let note = RouteNote { brokers: routes.digest, was_verified: true };

        let found = routes.check(Servers::List(vec![down.clone()]), note).await;
        assert_eq!(found.map(|(reason, _)| reason), Some(PreflightReason::BrokerSilent));
        assert_eq!(routes.check(Servers::List(vec![down, up]), note).await, None);
    }
}
