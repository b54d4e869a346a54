//! Tests servers that can't be provisioned now: another client holds their lock, or they don't come back.

use std::time::Duration;

use serde_json::json;

use super::endings::settings;
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;
use super::support::site::Site;

/// A server's lock can't be released early; it expires after two minutes.
#[test]
#[ignore = "long: waits for the two minutes after which a server gives up a lock"]
fn a_stranger_with_a_lock_and_a_server_that_never_returns_delay_nobody_else() {
    let lab = lab();
    let (locked, free, lost) = ("web1.example.net", "web2.example.net", "lost.example.net");
    let mut network = Network::prepare(lab, Kind::Plain, &[locked, free, lost]);
    let site = Site::open(network.path());
    for name in [locked, free, lost] {
        site.answer(name, &json!({"configuration": settings(&network, name)}));
        network.start_server(name);
    }
    let answer = network.client("provisioning", &format!("req choria_provision jwt token=guess -I {locked}"));
    let answer = String::from_utf8(answer.stdout).unwrap();
    assert!(
        answer.contains("Incorrect provision token supplied"),
        "the stranger needs no token for the lock: {answer}"
    );

    // The default is as long as the lock lasts, and as long as `says` waits.
    Provisioner::configure(&network, "short.yaml", |yaml| yaml + "staging: {confirm_within: 1m}\n");
    let mut provisioner = Provisioner::start_with(&network, "short.yaml");
    network.tap().answer(lost, "restart", 1);
    network.cut_power(lost);
    network.tap().startup(free, "server", 1);
    provisioner.says(&[locked, "holds the lock"]);
    assert!(site.received(locked).is_empty(), "a helper run was wasted on a server that is busy");

    // Reported after about a minute, while the other server is still locked.
    provisioner.says(&[lost, "was not seen as a server after its restart"]);

    network.tap().within(Duration::from_secs(230), "the locked server to be provisioned", 1, |h| {
        h.subject == "choria.lifecycle.event.startup.server" && h.data.contains(locked)
    });
    assert_eq!(site.received(locked).len(), 1, "calls of the helper about the locked server");
    let asked = network.tap().requests(locked, "jwt");
    let ours = asked.iter().filter(|h| h.sender == "provisioner.example.net").count();
    assert!(ours <= 8, "the provisioner asked the busy server {ours} times");
    provisioner.stop();
}
