//! Tests of broker addresses, the order in which brokers are tried, and reserved names.

use futures::future::BoxFuture;

use crate::broker::fake::FakeResolver;
use crate::broker::servers::candidates;
use crate::broker::{ReservedNames, ServerAddress, Servers, SrvTarget};

fn check_address(text: &str, shown: &str) {
    assert_eq!(ServerAddress::parse(text).unwrap().to_string(), shown);
}

fn check_no_address(text: &str, why: &str) {
    let error = ServerAddress::parse(text).unwrap_err().to_string();
    assert!(error.contains(why), "`{error}` should say `{why}`");
}

#[test]
fn the_default_scheme_is_nats() {
    check_address("broker.example.net:4222", "nats://broker.example.net:4222");
}

#[test]
fn a_missing_port_is_4222() {
    check_address("broker.example.net", "nats://broker.example.net:4222");
}

#[test]
fn the_scheme_can_require_tls() {
    let address = ServerAddress::parse("tls://broker.example.net:4223").unwrap();
    assert!(address.wants_tls());
    assert_eq!(address.port(), 4223);
}

#[test]
fn websocket_addresses_keep_their_scheme() {
    check_address("WSS://broker.example.net:4333", "wss://broker.example.net:4333");
    check_address("wss://broker.example.net", "wss://broker.example.net:443");
    check_address("ws://[::1]:80/", "ws://[::1]:80");

    let secured = ServerAddress::parse("ws://a:80").unwrap().with_websocket_tls();
    assert_eq!(secured.to_string(), "wss://a:80");
    assert_eq!(secured.advertised("10.0.0.2:4333").unwrap().to_string(), "wss://10.0.0.2:4333");
    assert_eq!(ServerAddress::new("a", 1).advertised("ws://b:2").unwrap().to_string(), "nats://b:2");
}

#[test]
fn ipv4_and_ipv6_addresses_are_parsed() {
    check_address(" nats://10.0.0.1:4222 ", "nats://10.0.0.1:4222");
    check_address("nats://[::1]:4222", "nats://[::1]:4222");
    check_address("[::1]:4222", "nats://[::1]:4222");
}

#[test]
fn invalid_addresses_are_explained() {
    check_no_address("", "host");
    check_no_address("http://broker.example.net", "scheme");
    check_no_address("nats://user:pass@broker.example.net:4222", "user and password");
    check_no_address("broker.example.net:4222/path", "must not have a path");
    check_no_address("broker.example.net:port", "write it as");
}

#[test]
fn errors_hide_credentials() {
    for login in ["nats://ann:hunter2", "http://ann:hunter2", "hunter2", "ann:a/b@hunter2"] {
        let error = ServerAddress::parse(&format!("{login}@broker:4222")).unwrap_err().to_string();
        assert!(error.starts_with("`[redacted]@broker:4222`") && !error.contains("hunter2"), "{error}");
    }
}

fn list(names: &[&str]) -> Vec<ServerAddress> {
    names.iter().map(|name| ServerAddress::new(*name, 4222)).collect()
}

fn target(host: &str, priority: u16, weight: u16) -> SrvTarget {
    SrvTarget { host: host.to_owned(), port: 4222, priority, weight }
}

fn srv() -> Servers {
    Servers::Srv {
        domain: "example.net".to_owned(),
        services: vec!["_mcollective-server._tcp".to_owned(), "_x-puppet-mcollective._tcp".to_owned()],
        fallback: list(&["puppet"]),
    }
}

fn hosts(addresses: &[ServerAddress]) -> Vec<&str> {
    addresses.iter().map(ServerAddress::host).collect()
}

#[tokio::test]
async fn a_list_is_shuffled_without_duplicates() {
    let servers = Servers::List(list(&["a", "b", "c", "a"]));
    let mut firsts = std::collections::HashSet::new();
    for _ in 0..200 {
        let found = candidates(&servers, &FakeResolver::default(), &rand::random).await;
        assert_eq!(found.addresses.len(), 3);
        firsts.insert(found.addresses[0].host().to_owned());
    }
    assert_eq!(firsts.len(), 3, "each of them comes first at some time");
}

#[tokio::test]
async fn srv_records_are_ordered_by_priority_and_weight() {
    let resolver = FakeResolver::default();
    resolver.set(Some(vec![target("late", 20, 0), target("heavy", 10, 90), target("light", 10, 9)]));
    let mut heavy_first = 0;
    for _ in 0..1000 {
        let found = candidates(&srv(), &resolver, &rand::random).await;
        assert_eq!(found.addresses.last().map(ServerAddress::host), Some("late"));
        heavy_first += usize::from(hosts(&found.addresses)[0] == "heavy");
    }
    assert!((800..1000).contains(&heavy_first), "about nine of ten, but not all: {heavy_first}");
}

#[tokio::test]
async fn without_a_dns_response_the_fallback_is_used_and_the_reason_reported() {
    let resolver = FakeResolver::default();
    let found = candidates(&srv(), &resolver, &rand::random).await;
    assert_eq!(hosts(&found.addresses), ["puppet"]);
    assert!(found.dns_problem.unwrap().contains("_x-puppet-mcollective._tcp.example.net"));
    resolver.set(Some(vec![target("broker", 0, 0)]));
    let found = candidates(&srv(), &resolver, &rand::random).await;
    assert_eq!((hosts(&found.addresses), found.dns_problem.clone()), (vec!["broker"], None));
}

#[tokio::test]
async fn a_domain_without_records_is_reported() {
    let resolver = FakeResolver::default();
    resolver.set(Some(Vec::new()));
    let found = candidates(&srv(), &resolver, &rand::random).await;
    assert!(found.dns_problem.unwrap().contains("no SRV records"));
}

#[test]
fn reserved_names_match_with_and_without_domain() {
    let names = ReservedNames::default();
    names.add("nats");
    names.add("Prov1.example.net");
    for reserved in ["nats", "NATS.example.net", "prov1.example.net", "prov1"] {
        assert!(names.contains(reserved), "{reserved}");
    }
    for free in ["nats1", "web1.example.net", "prov1.example.org", "prov1.example.net.org", "example"] {
        assert!(!names.contains(free), "{free}");
    }
}

#[test]
fn allowed_name_is_not_reserved() {
    let names = ReservedNames::except(&["Broker1.example.net.".to_owned()]);
    names.add("broker1");
    assert!(!names.contains("broker1.example.net"));
    assert!(names.contains("broker1.example.org"));
}

/// Knows the domain of the machine from the second lookup on.
#[derive(Default)]
struct LateDomain(std::sync::atomic::AtomicBool);

impl crate::broker::SrvResolver for LateDomain {
    fn srv(
        &self,
        host: String,
    ) -> BoxFuture<'static, Result<Vec<SrvTarget>, crate::broker::servers::SrvError>> {
        Box::pin(async { Ok(vec![SrvTarget { host, port: 1, priority: 0, weight: 0 }]) })
    }

    fn own_domain(&self) -> BoxFuture<'static, Option<String>> {
        let is_known = self.0.swap(true, std::sync::atomic::Ordering::SeqCst);
        Box::pin(async move { is_known.then(|| "example.net".to_owned()) })
    }
}

#[tokio::test]
async fn unknown_domain_is_looked_up_again() {
    let fallback = vec![ServerAddress::new("puppet", 1)];
    let (servers, resolver) = (
        Servers::Srv { domain: String::new(), services: vec!["s".to_owned()], fallback },
        LateDomain::default(),
    );
    for expected in ["puppet", "s.example.net"] {
        assert_eq!(candidates(&servers, &resolver, &|| 0).await.addresses[0].host(), expected);
    }
}
