//! Tests removal and ephemeral names with emulated machines.

use std::time::Duration;

use quartermaster_test_support::wait::eventually_equals;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::cluster::bucket;
use super::single::{TOKEN, command, host, is_pending, secret_of, serve, showing, start};
use crate::cluster::shared::{share, site};
use crate::cluster::site::{Member, members};
use crate::fleet::canary::{FLEET_LOGIN, FLEET_PATIENCE};
use crate::support::eventually_within;
use crate::support::site::{Process, Site};

const WEB1: &str = "web1.example.net";

async fn order(site: &Site, line: &str) -> String {
    let ran = command(site, &format!("{line} --timeout 30s")).await;
    assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
    ran.out
}

async fn until(what: &str, is: impl FnMut() -> bool) {
    eventually_within(FLEET_PATIENCE, what, is).await;
}

async fn serves(process: &Process, name: &str) {
    until(&format!("{name} serves"), || host(process, name)["state"] == "serving").await;
}

/// A machine with the name of a known server is only noticed by a discovery.
async fn discovering<T>(site: &Site, wait: impl Future<Output = T>) -> T {
    tokio::pin!(wait);
    loop {
        if let Ok(result) = tokio::time::timeout(Duration::from_secs(3), &mut wait).await {
            return result;
        }
        command(site, "discover --reason test").await;
    }
}

async fn pending(site: &Site, process: &Process, name: &str, reason: &str) -> Value {
    discovering(site, is_pending(process, name, reason)).await
}

async fn hears_removed(process: &Process) {
    until("a census has heard it", || process.status()["advice"].to_string().contains("still answers")).await;
}

fn pair(yaml: &str) -> (Site, TempDir, Vec<Member>) {
    let (site, dir) = site();
    std::fs::write(dir.path().join("key"), "only the instances know this").unwrap();
    let shared =
        "cluster: {mode: shared, ttl: 6s}\nstate_dir: OWN.state\nadmission: {new: invited, key_file: key}";
    let members = members(&site, &dir, 2, &format!("{shared}\n{FLEET_LOGIN}\n{yaml}"));
    (site, dir, members)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_command_brings_it_back() {
    let site = Site::new();
    let process = start(&site, &format!("{FLEET_LOGIN}\nadmission: {{new: invited}}")).await;
    let secret = secret_of(&order(&site, "invite 'web*' --uses 9").await);
    let stolen = site.servers("web", 1, showing(1, Some(&secret))).await;
    serves(&process, "web1").await;
    let key = host(&process, "web1")["machine"]["key"].take();

    order(&site, "pause --reason test").await;
    order(&site, "reprovision --all --force --reason stored").await;
    order(&site, &format!("remove {WEB1} --reason stolen")).await;
    drop(process);
    let process = start(&site, "").await;
    order(&site, "resume --reason test").await;
    hears_removed(&process).await;

    order(&site, "forget 'web*' --reason test").await;
    for selection in [WEB1, "'web*'", "--all", "--expiry-unknown", "--expires-within 10y"] {
        let ran = command(&site, &format!("reprovision {selection} --force --reason test --json")).await;
        assert_eq!(ran.json()["answers"][0]["reprovision"]["hosts"], 0, "{ran:?}");
    }
    assert_eq!(host(&process, "web1"), Value::Null);
    assert_eq!(stolen.stats().configures, 1);

    let reset = site.servers("web", 1, showing(1, Some(&secret))).await;
    pending(&site, &process, "web1", "no invitation that was created after the removal").await;
    for line in ["hosts", &format!("host {WEB1}")] {
        let shown = format!("{:?}", command(&site, line).await);
        assert!(shown.contains(WEB1) && !shown.contains("quartermaster accept"), "{shown}");
    }

    // While the machine also runs with its old configuration, the reset one would be a duplicate.
    stolen.stop().await;
    order(&site, &format!("accept {WEB1} --key {key} --label role=db --reason found")).await;
    serve(&reset).await;
    assert_eq!(host(&process, "web1")["machine"]["labels"], json!({"role": "db"}));
    assert_eq!(order(&site, "removed").await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn renamed_server_loses_both_names() {
    let site = Site::new();
    site.helper_also("identity=db1.example.net");
    let process = start(&site, &format!("{FLEET_LOGIN}\nadmission: {{new: anyone}}")).await;
    let _stolen = site.servers("web", 1, showing(1, None)).await;
    serves(&process, "web1").await;

    order(&site, &format!("forget {WEB1} --reason test")).await;
    let removed = order(&site, &format!("remove {WEB1} --reason stolen")).await;
    assert!(removed.ends_with("removed 2 servers\n  db1.example.net\n  web1.example.net\n"), "{removed}");

    drop(process);
    let process = start(&site, "").await;
    hears_removed(&process).await;
    assert_eq!(order(&site, "hosts").await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn replaced_machine_is_removed_by_its_key() {
    let site = Site::new();
    let process = start(&site, &format!("{FLEET_LOGIN}\nadmission: {{new: anyone}}")).await;
    let _stolen = site.servers("web", 1, showing(1, None)).await;
    serves(&process, "web1").await;
    let key = host(&process, "web1")["machine"]["key"].take();

    let next = format!("SHA256:{}", "A".repeat(43));
    order(&site, &format!("accept {WEB1} --key {next} --reason replaced")).await;
    order(&site, &format!("remove {WEB1} --key {key} --revoke --reason stolen")).await;
    assert_eq!(host(&process, "web1"), Value::Null);

    let _reset = site.servers("web", 1, showing(1, None)).await;
    assert_eq!(pending(&site, &process, "web1", "revoked").await["machine"]["key"], next);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn revoked_name_is_closed_to_a_new_key() {
    let site = Site::new();
    let process = start(&site, "admission: {new: anyone}").await;
    order(&site, &format!("remove {WEB1} --key SHA256:{} --revoke --reason stolen", "A".repeat(43))).await;

    let thief = site.servers("web", 1, showing(2, None)).await;
    pending(&site, &process, "web1", "invitation that was created after the removal").await;
    assert_eq!(thief.stats().configures, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn patterns_and_keys_select_machines() {
    let site = Site::new();
    let process = start(&site, "admission: {new: invited}").await;
    let key = |number: u8| format!("SHA256:{number}{}", "A".repeat(42));
    for (name, number) in [("web1", 1), ("WEB2", 2), ("other-name", 2), ("db1", 3)] {
        order(&site, &format!("accept {name} --key {} --reason test", key(number))).await;
    }
    assert_eq!(order(&site, "remove 'web*' --dry-run").await, "would remove 2 servers\n  web1\n  web2\n");

    order(&site, "invite 'web*'").await;
    let body = json!({"who": "ann", "why": "stolen", "revoke": true}).to_string();
    let (_, reply) = process.post("/api/v1/hosts/web*/remove", TOKEN, &body).unwrap();
    let reply: Value = serde_json::from_str(&reply).unwrap();
    assert_eq!(reply["removed"]["names"], json!(["other-name", "web1", "web2"]));
    assert!(reply["warning"].as_str().unwrap().contains("quartermaster uninvite"));

    order(&site, &format!("remove db1 --key {} --revoke --reason replaced", key(4))).await;
    assert!(order(&site, "removed 'db*'").await.starts_with(&format!("db1\t{}\trevoked\t", key(4))));
    assert_eq!(order(&site, "remove '*' --dry-run").await, "would remove 1 server\n  db1\n");

    order(&site, "accept db1 --label role=db --reason test").await;
    for wrong in
        ["accept web1 --label a=b", "remove 'a b*'", "remove db9", &format!("remove '*' --key {}", key(3))]
    {
        assert_eq!(command(&site, &format!("{wrong} --reason test")).await.code, Some(1), "{wrong}");
    }

    for name in ["db1", "db9"] {
        order(&site, &format!("remove {name} --key unknown --reason restored")).await;
    }
    let listed = order(&site, "removed").await;
    assert!(listed.contains("db9\tunknown") && !listed.contains("db1\tunknown"), "{listed}");
    assert!(listed.contains("other-name\t") && listed.contains("web2\t"), "{listed}");

    let audit = std::fs::read_to_string(site.path("state/audit.log")).unwrap();
    assert!(audit.contains("revoke, removed other-name web1 web2") && audit.contains("role=db"), "{audit}");
    assert!(!audit.contains("dry run"), "{audit}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn accepted_key_wins_against_a_running_server() {
    let site = Site::new();
    let process =
        start(&site, &format!("{FLEET_LOGIN}\nadmission: {{new: anyone}}\nduplicates: shutdown")).await;
    let old = site.servers("web", 1, showing(1, None)).await;
    serves(&process, "web1").await;

    // The old machine answers every ping first.
    let new = site.servers("web", 1, showing(2, None)).await;
    new.alter(|settings| settings.reply_delay = Duration::from_millis(100));
    let key =
        pending(&site, &process, "web1", "has a different host key").await["machine"]["pending_key"].take();
    order(&site, &format!("accept {WEB1} --key {key} --reason replaced")).await;
    serve(&new).await;
    serves(&process, "web1").await;

    order(&site, &format!("reprovision {WEB1} --reason test")).await;
    until("it is renewed", || new.stats().configures == 2).await;
    assert_eq!(old.stats().configures, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn impostor_does_not_hold_up_renewal() {
    let site = Site::new();
    let process = start(&site, &format!("{FLEET_LOGIN}\nadmission: {{new: anyone}}")).await;
    let owner = site.servers("web", 1, showing(1, None)).await;
    serves(&process, "web1").await;
    let impostor = site.servers("web", 1, showing(2, None)).await;
    pending(&site, &process, "web1", "has a different host key").await;

    order(&site, &format!("reprovision {WEB1} --reason test")).await;
    until("it is renewed", || owner.stats().configures == 2).await;
    assert_eq!(impostor.stats().configures, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn removal_ends_the_attempt_of_another_instance() {
    let (site, _dir, mut members) = pair("");
    let [entered, gate] = ["entered", "gate"].map(|name| site.path(name));
    site.helper_also(&format!(
        "touch {}; until [ -e {} ]; do sleep 0.1; done",
        entered.display(),
        gate.display()
    ));
    share(&mut members).await;
    let machine = site.servers("web", 1, showing(1, None)).await;
    let key =
        pending(&site, members[0].process(), "web1", "presented no invitation").await["machine"]["pending_key"].take();
    order(&site, &format!("accept {WEB1} --key {key} --reason test")).await;
    until("the helper runs", || entered.exists()).await;

    let idle = usize::from(members[0].process().status()["fleet"]["own"]["provisioning"] == 1);
    order(&site, &format!("remove {WEB1} --revoke --reason stolen --instance {}", members[idle].identity))
        .await;
    std::fs::write(gate, "").unwrap();
    pending(&site, members[0].process(), "web1", "revoked").await;
    assert_eq!(machine.stats().configures, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn old_copies_do_not_bring_it_back() {
    let (site, _dir, mut members) = pair("");
    share(&mut members).await;
    let secret = secret_of(&order(&site, "invite 'web*'").await);
    let stolen = site.servers("web", 1, showing(1, Some(&secret))).await;
    serves(members[0].process(), "web1").await;

    let store = bucket(&site).await.unwrap();
    let [name, record] = ["admission.name", "credential"].map(|kind| format!("{kind}.{WEB1}"));
    let get = async |key: &str| store.get(key).await.unwrap().unwrap_or_default();
    let old = [(&name, get(&name).await), (&record, get(&record).await)];

    members[0].kill();
    order(&site, &format!("remove {WEB1} --reason stolen --instance p2.example.net")).await;
    let removed = get(&name).await;
    eventually_equals(true, async || get(&record).await.is_empty()).await;
    for (key, value) in old {
        store.put(key, value).await.unwrap();
    }
    eventually_equals(removed, async || get(&name).await).await;
    eventually_equals(true, async || get(&record).await.is_empty()).await;

    members[0].start();
    members[0].process().ready().await;
    let process = members[0].process();
    hears_removed(process).await;
    until("it is not listed", || host(process, "web1").is_null()).await;
    assert_eq!(stolen.stats().configures, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn autoscaling_leaves_no_records() {
    let (site, _dir, mut members) =
        pair("duplicates: wait\nstaging: {confirm_within: 1s, pause_at: 100%}\nretry: {first: 1s, cap: 2s}");
    share(&mut members).await;
    let secret = secret_of(&order(&site, "invite 'web*' --ephemeral").await);
    assert!(order(&site, "invitations").await.contains("ephemeral"));
    let first = site.servers("web", 3, showing(1, Some(&secret))).await;
    serve(&first).await;
    order(&site, "accept web3.example.net --label stays=yes --reason test").await;

    let next = site.servers("web", 1, showing(2, Some(&secret))).await;
    pending(&site, members[0].process(), "web1", "has a different host key").await;
    first.stop().await;
    discovering(&site, serve(&next)).await;
    next.stop().await;

    let store = bucket(&site).await.unwrap();
    for name in ["web2.example.net", WEB1] {
        let process = members[0].process();
        until("it is forgotten", || process.get(&format!("/api/v1/hosts/{name}")).unwrap().0 == 404).await;
        for kind in ["admission.name", "credential"] {
            eventually_equals(None, async || store.get(format!("{kind}.{name}")).await.unwrap()).await;
        }
    }
    assert_eq!(order(&site, "remove '*' --dry-run").await, "would remove 1 server\n  web3.example.net\n");
}
