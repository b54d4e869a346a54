//! Tests replayed assignments, and a vault and a broker restored from a backup: old data is reported but not
//! applied, and new changes arrive.

use std::fs;
use std::time::Duration;

use async_nats::HeaderMap;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest};
use quartermaster_mesh_proto::signature::{HEADER, sign};
use quartermaster_mesh_proto::vault::GetReply;
use rustix::process::Signal;
use serde_json::json;

use crate::support::{Fleet, Ready, Site, Team, ask_vault, eventually, eventually_equals, never};

/// An unsigned removal has no effect. An old assignment that is replayed after a removal is rejected: no file
/// comes back, and the vault doesn't return secrets that only the old plan names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_assignment_stays_removed() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/forge/old", b"t25-old-secret");
    let old = site.web1().module("forge").file("a", "${secret:old}").secret("old");
    let serial = site.next_serial() + 1;
    site.assign(&old).await;
    site.says("web1", "forge", "applied a=written").await;
    site.assign(&site.web1().module("forge").file("a", "new")).await;
    site.web1().holds("a", "new").await;
    // The vault follows the assignments by itself, and must have seen the new one before it is stopped.
    eventually_equals(true, || async {
        matches!(site.get("web1", "own/forge/old").await, GetReply::Refused { .. })
    })
    .await;

    let subject = key::kv_subject(key::ASSIGNMENTS, "web1.forge");
    let value = old.assignment().to_string();
    let mut again = HeaderMap::new();
    again.insert(HEADER, sign(&[7; 32], serial, &subject, value.as_bytes()).as_str());
    for is_removed in [false, true] {
        let refused = |site: &Site| site.web1().log().matches("is lower than the last one seen").count();
        let before = refused(&site);
        if is_removed {
            site.unassign("web1", "forge").await;
            eventually("the files are gone", || site.web1().files().is_empty().then_some(())).await;
        } else {
            site.connection.delete(key::ASSIGNMENTS, "web1.forge").await;
        }
        site.connection.publish(&subject, again.clone(), value.clone().into()).await;
        eventually("the client refuses it", || (refused(&site) > before).then_some(())).await;
        // Restarted programs only know what they stored.
        site.stop_vault().await;
        site.start_vault().await;
        site.web1_mut().engine = None;
        site.web1_mut().start_engine().await;
        let before = refused(&site);
        site.web1_mut().restart_client();
        eventually("the next one refuses it", || (refused(&site) > before).then_some(())).await;
        let reply = site.get("web1", "own/forge/old").await;
        assert!(matches!(reply, GetReply::Refused { .. }), "{reply:?}");
        let expected = if is_removed { vec![] } else { vec!["new".to_owned()] };
        never(Duration::from_secs(2), || {
            let files: Vec<String> = site.web1().files().into_values().collect();
            (files != expected).then(|| format!("{files:?}"))
        })
        .await;
        if !is_removed {
            let said = site.is("web1", "forge", "failed").await;
            assert!(said.contains("its assignment disappeared from the broker"), "{said}");
        }
    }
    site.assign(&site.web1().module("forge").file("a", "again")).await;
    site.web1().holds("a", "again").await;
    site.check_secrets();
}

/// A vault restored from a backup reports it. A client that starts afterwards keeps the newer secret in its
/// file. New values arrive, also at clients that were running all the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_vault_does_not_revive_old_secrets() {
    let mut site = Site::running(&["web1", "web2"], 1).await;
    site.store("own/forge/pw", b"t25-first");
    for machine in &site.machines {
        site.assign(&machine.module("forge").file("a", "${secret:pw}").secret("pw")).await;
        machine.holds("a", "t25-first").await;
    }
    site.stop_vault().await;
    fs::copy(site.at("store"), site.at("store.old")).unwrap();
    site.start_vault().await;
    let version = site.store("own/forge/pw", b"t25-second");
    for machine in &site.machines {
        machine.holds("a", "t25-second").await;
    }
    eventually("the client has saved the version", || {
        let seen = fs::read(site.web1().state().join("seen.json")).ok()?;
        let seen: serde_json::Value = serde_json::from_slice(&seen).ok()?;
        (seen["secrets"]["own/forge/pw"].as_u64()? >= version).then_some(())
    })
    .await;
    site.stop_vault().await;
    fs::copy(site.at("store.old"), site.at("store")).unwrap();
    site.start_vault().await;
    eventually("the vault says so", || {
        site.vault().unwrap().log().contains("the vault's store was restored from a backup").then_some(())
    })
    .await;
    site.web1_mut().restart_client();
    site.says("web1", "forge", "waiting secret pw outdated").await;
    assert_eq!(site.web1().read("a").unwrap(), "t25-second");
    assert!(
        site.web1()
            .log()
            .contains("the vault withholds a secret, or sent a version older than the one in use")
    );
    site.store("own/forge/pw", b"t25-third");
    for machine in &site.machines {
        machine.holds("a", "t25-third").await;
    }
    site.check_secrets();
}

/// With a broker restored from a backup, removed modules and old plans and values don't come back, no matter
/// whether a program was running or is started afterwards. Each is reported, and new changes arrive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_broker_does_not_revive_old_modules_or_values() {
    let mut site = Site::running(&["web1", "web2"], 1).await;
    for machine in &site.machines {
        let name = machine.name.clone();
        site.config(&name, "value", "a", "\"old\"").await;
        site.assign(&machine.module("value").file("value", "${config:a}")).await;
        site.assign(&machine.module("plan").file("plan", "old")).await;
        site.assign(&machine.module("gone").file("gone", "x")).await;
        site.says(&name, "gone", "applied gone=written").await;
        machine.holds("plan", "old").await;
        machine.holds("value", "old").await;
    }
    site.broker.kill();
    site.broker.back_up();
    site.broker.start_again();
    for machine in &site.machines {
        site.config(&machine.name, "value", "a", "\"new\"").await;
        site.assign(&machine.module("plan").file("plan", "new")).await;
        site.unassign(&machine.name, "gone").await;
        machine.holds("plan", "new").await;
        machine.holds("value", "new").await;
        eventually("the file is gone", || machine.read("gone").is_none().then_some(())).await;
    }
    eventually("the client has saved what it has seen", || {
        let seen = fs::read(site.web1().state().join("seen.json")).ok()?;
        let seen: serde_json::Value = serde_json::from_slice(&seen).ok()?;

        // The two old values have the first revisions, and the removal is the last assignment.
        let has_value = seen["buckets"][key::CONFIG]["entries"]["web1.value.a"][0].as_u64()? > 2;
        (has_value && seen["removed"].as_array()?.contains(&"web1.gone".into())).then_some(())
    })
    .await;
    site.broker.kill();
    site.broker.restore();
    site.broker.start_again();
    // Restart the programs of web1; those of web2 keep running.
    site.web1_mut().engine = None;
    site.web1_mut().start_engine().await;
    site.web1_mut().restart_client();
    site.says("web1", "value", "waiting config a outdated").await;
    let said = site.is("web1", "plan", "failed").await;
    assert!(said.contains("its assignment disappeared from the broker"), "{said}");
    for machine in &site.machines {
        eventually("it is said", || machine.log().contains("restored from a backup").then_some(())).await;
    }
    never(Duration::from_secs(2), || {
        let files = site.machines.iter().map(|machine| machine.files().into_values().collect::<Vec<_>>());
        let files: Vec<_> = files.collect();
        files.iter().any(|files| *files != ["new", "new"]).then(|| format!("{files:?}"))
    })
    .await;
    for machine in &site.machines {
        site.config(&machine.name, "value", "a", "\"newer\"").await;
        site.assign(&machine.module("plan").file("plan", "newer")).await;
        machine.holds("value", "newer").await;
        machine.holds("plan", "newer").await;
    }
}

/// Revisions start again after a total loss, so the backup has a higher one for its older value.
#[tokio::test]
async fn backup_from_before_a_total_loss_is_outdated_slow() {
    let mut team = Team::running("").await;
    team.write_app("site", "${config:title}", serde_json::Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    for number in 1..=9 {
        team.ok(&format!("config set @web app title old{number}")).await;
    }
    let machine = team.machines("web1", "old9").await;

    team.kill("broker");
    team.sh("mv mesh/broker backup");
    team.start_brokers();
    team.wait_for(Ready::Services).await;
    team.ok("config set @web app title new").await;
    Fleet::all_have(&machine, "new").await;

    team.kill("");
    team.sh("rm -r mesh/broker; mv backup mesh/broker");
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
    never(Duration::from_secs(6), || machine.files().into_iter().find(|file| file != "new")).await;

    team.start("serve", "serve --state-dir serve");
    team.ok("config set @web app title newer").await;
    Fleet::all_have(&machine, "newer").await;
}

/// `None` if the vault doesn't answer.
async fn count_staged(team: &Team) -> Option<usize> {
    match ask_vault(&team.broker(), ServiceRequest::ListStaged).await? {
        ServiceReply::Staged(secrets, _) => Some(secrets.len()),
        _ => None,
    }
}

/// Neither a new machine nor a rollout that was under way during the backup brings an old secret back.
#[tokio::test]
async fn restored_vault_gives_nobody_an_old_secret_slow() {
    let mut team = Team::running("").await;
    team.write_app("site", "${secret:key}", json!({"max_parallel": 1, "min_healthy_time": "1h"}));
    team.write_site("web[1-3]", "unused");
    team.ok("vault set own/app/key < first").await;
    team.ok("apply site").await;
    let old = team.machines("web[1-2]", "first").await;

    team.ok("vault set own/app/key < staged").await;
    eventually("the rollout has begun", || old.count("staged") == 1).await;
    team.programs["vault"].signal(Signal::STOP);
    team.sh("cp mesh/vault/store backup");
    team.programs["vault"].signal(Signal::CONT);

    team.ok("vault set own/app/key --now < second").await;
    Fleet::all_have(&old, "second").await;
    team.kill("vault");
    team.sh("cp backup mesh/vault/store");
    team.start("vault", "vault");
    team.logged("vault", "restored from a backup").await;

    let new = team.machines_in("machines", "web3", "").await;
    let has_answer = async || team.run("report web3").await.out.contains("outdated") || new.files() != [""];
    Fleet::until(true, has_answer).await;
    assert_eq!([old.files(), new.files()].concat(), ["second", "second", ""]);
    assert_eq!(count_staged(&team).await, Some(0));

    // A restart of the vault doesn't take the replacement for a part of the backup.
    team.ok("vault set own/app/key < third").await;
    team.start("vault", "vault");
    Fleet::until(true, async || count_staged(&team).await.is_some()).await;
    assert_eq!(count_staged(&team).await, Some(1));

    team.ok("vault set own/app/key --now < fourth").await;
    Fleet::all_have(&old, "fourth").await;
    Fleet::all_have(&new, "fourth").await;
}
