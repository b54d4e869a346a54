//! Rollouts of whole revisions, and changes that overlap.
#![expect(clippy::disallowed_types, reason = "compares the times of files")]

use quartermaster_lab::mesh::fleet::EmulatedMachines;
use quartermaster_mesh_proto::accounts::kv_stream;
use quartermaster_mesh_proto::key::CONFIG;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::rollout::{ExpectedInput, HealthRequest};
use serde_json::{Value, json};

use crate::support::{Fleet, Ready, Team, never};

/// Four machines with `app`, which change one at a time.
async fn four(team: &Team, healthy: &str) -> EmulatedMachines {
    let policy = json!({"max_parallel": "25%", "min_healthy_time": healthy, "offline_timeout": "2s"});
    team.write_app("site", "${config:title} ${secret:cert} ${secret:key}", policy);
    team.write_site("web[1-40]", "first");
    team.write("one", "one");
    team.ok("apply site --secret own/app/cert=one --secret own/app/key=one").await;
    team.machines("web[1-4]", "first one one").await
}

#[tokio::test]
async fn template_values_and_secrets_change_together() {
    let team = Team::running("").await;
    let machines = four(&team, "1s").await;
    team.copy_keys("other");
    team.write("two", "two");
    team.write("three", "three");
    let mut seen = std::collections::BTreeSet::new();
    let change = async {
        team.ok("vault set --file own/app/cert=two --file own/app/key=two --wait --site other").await;
        team.write_app(
            "site",
            "new ${config:title} ${secret:cert} ${secret:key}",
            json!({"max_parallel": 2, "min_healthy_time": "1s", "offline_timeout": "1s"}),
        );
        team.write_site("web[1-40]", "second");
        team.ok("apply site --secret own/app/key=three --wait --site other").await;
    };
    let watch = async {
        loop {
            seen.extend(machines.files());
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    tokio::select! { () = change => {} () = watch => {} }
    assert_eq!(Vec::from_iter(seen), ["first one one", "first two two", "new second two three"]);
    assert_eq!(machines.count("new second two three"), 4);
}

#[tokio::test]
async fn a_revision_that_was_rolled_back_needs_retry() {
    let team = Team::running("").await;
    let machines = four(&team, "1s").await;
    team.write_site("web[1-40]", "bad");
    team.fails("apply site --wait", "rolled-back").await;
    let (id, since) = (team.json("rollout status app").await["id"].clone(), std::time::SystemTime::now());
    team.fails("apply site", "--retry").await;
    assert_eq!(team.json("rollout status app").await["id"], id);
    team.fails("apply site --retry --wait", "rolled-back").await;
    assert_ne!(team.json("rollout status app").await["id"], id);
    Fleet::all_have(&machines, "first one one").await;
    assert_eq!(machines.written_after(since).len(), 1);
}

#[tokio::test]
async fn a_change_replaces_the_target_of_a_rollout() {
    let team = Team::running("").await;
    let machines = four(&team, "1h").await;
    let first = team.run("config set @web app title bad --wait");
    Fleet::until(1, async || machines.count("bad one one")).await;
    let canary = machines.files().iter().position(|file| file.starts_with("bad")).unwrap();
    team.ok("config set @web app title second").await;
    let first = first.await;
    assert!(first.code == Some(1) && first.out.contains("replaced"), "{first:?}");
    Fleet::until("second one one".to_owned(), async || machines.files().remove(canary)).await;
    assert_eq!(machines.count("first one one"), 3);

    // Machines enter and leave meanwhile, and `--now` works.
    team.ok("group add web web41").await;
    let new = team.machines_in("machines", "web41", "").await;
    Fleet::until(true, async || new.files()[0].ends_with("one one")).await;
    team.ok("group remove web web41").await;
    Fleet::all_have(&new, "").await;
    team.ok("config set @web app title third --now").await;
    Fleet::all_have(&machines, "third one one").await;
}

#[tokio::test]
async fn waiting_survives_a_failover_and_machines_that_are_off() {
    let mut team = Team::init(3, "").await;
    team.start_brokers();
    team.start("serve", "serve");
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    team.wait_for(Ready::Services).await;
    let machines = four(&team, "2s").await;
    drop(team.machines("web5", "first one one").await);
    let waiting = team.run("config set @web app title second --wait");
    Fleet::until(true, async || machines.count("second one one") > 0).await;
    for number in 1..=3 {
        team.kill(&format!("broker{number}"));
        // A broker may be silent for five seconds. The last one leads all streams.
        tokio::time::sleep(std::time::Duration::from_secs(6)).await;
        Fleet::until(true, async || {
            let status = team.run("status --fail-on services").await;
            assert_eq!(status.code, Some(1), "broker {number} is down: {status:?}");
            status.out.contains("is not current")
        })
        .await;
        team.start_broker(number);
        team.wait_for(Ready::Services).await;
    }
    let ran = waiting.await;
    assert_eq!((ran.code, machines.count("second one one")), (Some(0), 4), "{ran:?}");
    team.machines("web5", "second one one").await;
}

#[tokio::test]
async fn so_does_one_with_secrets() {
    let team = Team::running("").await;
    let machines = four(&team, "1s").await;
    team.write("bad", "bad");
    for (title, secret) in [("first", "bad"), ("bad", "one")] {
        team.write_site("web[1-40]", title);
        let line = format!("apply site --secret own/app/key={secret} --wait");
        team.fails(&line, "rolled-back").await;
        team.fails(&line, "--retry").await;
        team.fails(&format!("{line} --now"), "--retry").await;
    }
    Fleet::all_have(&machines, "first one one").await;
}

#[tokio::test]
async fn a_fix_during_a_rollback_keeps_its_secret() {
    let mut team = Team::running("").await;
    let machines = four(&team, "1h").await;
    team.write("two", "two");
    team.write_site("web[1-40]", "second");
    team.ok("apply site --secret own/app/key=two").await;
    Fleet::until(1, async || machines.count("second one two")).await;
    team.kill("serve");
    team.ok("rollout undo app").await;
    team.write_app(
        "site",
        "${config:title} ${secret:cert} ${secret:key}",
        json!({"max_parallel": 2, "min_healthy_time": "1s"}),
    );
    team.write_site("web[1-40]", "third");
    team.ok("apply site --secret own/app/key=two").await;
    team.start("serve", "serve --state-dir serve");
    Fleet::all_have(&machines, "third one two").await;
}

#[tokio::test]
async fn machines_that_get_the_module_in_a_rollout_get_its_secrets_in_their_turn() {
    let team = Team::running("").await;
    let _web = four(&team, "1h").await;
    let db = team.machines_in("machines", "db[1-3]", "").await;
    // If the rollout finds no db machine online, web1 takes its only place for an hour.
    Fleet::until(7, async || {
        let listed = team.json("machine list").await;
        listed.as_array().unwrap().iter().filter(|machine| machine["online"] == true).count()
    })
    .await;
    team.write("two", "two");
    team.write("site/mesh.yaml", "groups: {web: ['web[1-40]'], db: ['db[1-3]']}\nassignments: {'@web': [app], '@db': [app]}\nvalues: {'@web': {app: {title: second}}, '@db': {app: {title: db}}}\n");
    team.ok("apply site --secret own/app/key=two").await;
    Fleet::until(1, async || db.count("db one two")).await;
    never(std::time::Duration::from_secs(3), || (db.count("") < 2).then(String::new)).await;
    team.ok("rollout resume app --max-parallel 7").await;
    Fleet::all_have(&db, "db one two").await;
}

#[tokio::test]
async fn a_rollback_brings_back_a_group_that_was_pruned() {
    let team = Team::running("").await;
    let machines = four(&team, "1s").await;
    team.write("site/mesh.yaml", "groups: {front: ['web[1-40]']}\nassignments: {'@front': [app]}\nvalues: {'@front': {app: {title: bad}}}\n");
    team.fails("apply site --prune --wait", "rolled-back").await;
    team.ok("export exported").await;
    assert_eq!(team.ok("apply exported --prune --wait").await, "no changes");
    assert_eq!(machines.count("first one one"), 4);
}

#[tokio::test]
async fn values_do_not_overtake_their_secret() {
    let mut team = Team::running("").await;
    let machines = four(&team, "0s").await;
    team.kill("serve");
    team.write_site("web[1-40]", "second");
    team.write("two", "two");
    team.ok("apply site --secret own/app/key=two").await;

    // It is the turn of web1, but its secret isn't available. `apply` writes the entries that it finds
    // missing.
    team.kill("vault");
    team.start("serve", "serve --state-dir serve");
    team.logged("serve", "could not update a machine in a rollout, will retry machine=web1").await;
    team.ok("apply site").await;

    let connections = team.broker().service().connect(false).await.unwrap();
    let jetstream = async_nats::jetstream::new(connections.mesh.client().clone());
    let values = jetstream.get_stream(kv_stream(CONFIG)).await.unwrap();
    let title =
        values.get_last_raw_message_by_subject(&format!("$KV.{CONFIG}.web1.app.title")).await.unwrap();
    assert_eq!(title.payload, r#""first""#);

    team.start("vault", "vault");
    Fleet::all_have(&machines, "second one two").await;
}

/// The test plays a rollout whose entry arrives after its secret. The client's own tests cover a long delay.
#[tokio::test]
async fn secret_waits_for_a_late_value() {
    let mut team = Team::running("").await;
    let machines = four(&team, "0s").await;
    // It knows of no rollout, so it would help the machine to its new secret.
    team.kill("serve");

    let request = HealthRequest { module: "app".to_owned(), wants_verdict: true, ..HealthRequest::default() };
    team.ask_machine("web1", &HealthRequest { hold: true, ..request.clone() }).await.unwrap();
    team.ok("vault set own/app/key --now < two").await;

    let title = ExpectedInput::Entry {
        config: Some("title".to_owned()),
        sha256: Some(Digest::of(br#""second""#).hex()),
    };
    let request = HealthRequest { expected: vec![title], ..request };
    let survey = HealthRequest { status_poll: true, ..HealthRequest::default() };
    Fleet::until((3, true), async || {
        team.ask_machine("web1", &request).await.unwrap();
        let mut versions = Vec::new();
        let changed = machines.count("first one two");
        for node in ["web1", "web2"] {
            let reply = team.ask_machine(node, &survey).await.unwrap();
            versions
                .push(serde_json::from_slice::<Value>(&reply).unwrap()["modules"]["app"]["secrets"].take());
        }
        (changed, versions[0].is_object() && versions[0] == versions[1])
    })
    .await;
    team.ask_machine("web1", &request).await.unwrap();
    assert_eq!(machines.files()[0], "first one one");

    team.ok("config set @web app title second --now").await;
    Fleet::until(4, async || {
        team.ask_machine("web1", &request).await;
        machines.count("second one two")
    })
    .await;
}
