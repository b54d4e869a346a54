//! Drills for faults in what new servers are given.

use super::advice::Advice;
use super::machine::fault;
use super::scene::{GOOD_RULES, Scene};

pub async fn helper(scene: &mut Scene) {
    scene.write("mood", "echo 'the inventory is down' >&2; exit 3");
    let machine = scene.boot(|_| ()).await;
    let test = scene.reports("helper").await.command("helper test");

    scene.alerts("HelperFails").await.says("reasons.md#helper");
    let runbook = scene.alerts("ManyFailures").await;
    scene.run_status(&runbook.command("status")).await.says("the inventory is down");
    scene.exits_with(1, &test).await.says("the inventory is down");

    scene.write("mood", "");
    scene.run(&test).await;
    scene.retry("helper").await;
    scene.recovers(&machine, 1).await;
}

pub async fn unfit_reply(scene: &mut Scene) {
    // Only the facts of this server bring the mistake out.
    scene.write("mood", r#"case $request in *mainframe*) echo '{"configuration": {}}'; exit ;; esac"#);
    let machine = scene.boot(|settings| settings.facts = r#"{"role": "mainframe"}"#.to_owned()).await;
    let test = scene.reports("unfit_reply").await.command("helper test");
    scene.exits_with(1, &test).await.says("`configuration` is empty");

    scene.write("mood", "");
    scene.run(&test).await;
    scene.retry("unfit_reply").await;
    scene.recovers(&machine, 1).await;
}

pub async fn slow_helper(scene: &mut Scene) {
    scene.write("mood", "sleep 600");
    scene.restart("helper_timeout: 200ms").await;
    let machine = scene.boot(|_| ()).await;
    scene.reports("helper").await;

    scene.consult("HelperIsSlow").says("`helper_timeout` if the helper needs that long");
    // This still exceeds the old timeout.
    scene.write("mood", "sleep 2");
    scene.restart("helper_timeout: 1m").await;
    scene.retry("helper").await;
    scene.recovers(&machine, 1).await;
    scene.write("mood", "");
}

pub async fn signing(scene: &mut Scene) {
    let key = scene.read("signer.seed");
    scene.write("signing.seed", &key);
    scene.restart("jwt_signing_key: DIR/signing.seed").await;
    scene.write("signing.seed", "half a key");
    let machine = scene.boot(|_| ()).await;

    let check = scene.reports("signing").await.command("check");
    scene.exits_with(1, &check).await.says("signing.seed");

    scene.write("signing.seed", &key);
    scene.run(&check).await;
    scene.retry("signing").await;
    scene.recovers(&machine, 1).await;
}

pub async fn update(scene: &mut Scene) {
    scene.use_rules("rules: [{names: ['*.example.net'], upgrade: 0.30.0}]");
    scene.set("features: {jwt: true, ed25519: true, upgrades: true}");
    scene.restart("upgrades_repository: https://releases.invalid").await;
    let machine = scene
        .boot(|settings| {
            settings.network = settings.network.clone().with(None, true);
            fault("fail_update")(settings);
        })
        .await;

    // An emulated server downloads nothing: its fault stands for the missing release.
    scene
        .reports("update")
        .await
        .says("check that provisioning.jwt allows upgrades, and that `upgrades_repository` has the version");
    machine.repair();
    scene.retry("update").await;
    scene.recovers(&machine, 1).await;
    assert_eq!(machine.fleet.stats().updates, 1);
}

pub async fn unconfirmed(scene: &mut Scene) {
    let mistake = "all: {configuration: {plugin.choria.middleware_hosts: 'nats://dead.invalid:4222'}}";
    scene.write("rules.yaml", &format!("{mistake}\n{GOOD_RULES}"));
    let lost = scene.boot(|_| ()).await;
    let gone = scene.boot(|_| ()).await;
    let runbook = scene.alerts("PausedAutomatically").await.about(&lost.name);
    let waiting = scene.boot(|_| ()).await;

    for advice in [&scene.reports("unconfirmed").await, &scene.alerts("ServersUnconfirmed").await, &runbook] {
        scene.run(&advice.command("hosts")).await.says(&lost.name);
    }
    assert!(lost.log().contains("brokers"));
    scene.run(&runbook.command("helper test")).await.says("dead.invalid");
    assert_eq!(waiting.configures(), 0);

    let revision = || scene.process().status()["rollout"]["revision"].take();
    let faulty = revision();
    scene.write("rules.yaml", GOOD_RULES);
    scene.until("the rules are read", || revision() != faulty).await;
    scene.run(&runbook.command("resume")).await;
    scene.serves(&waiting, 1).await;

    scene.run(&Advice::runbook("unconfirmed").about(&gone.name).command("forget")).await;
    runbook.says("set `plugin.choria.server.provision = true` in their configuration, and restart Choria");
    lost.start_in_provisioning_mode();
    scene.until("it has returned", || scene.host(&lost)["state"] != "unconfirmed").await;
    scene.run(&runbook.command("retry")).await;
    scene.recovers(&lost, 2).await;
}
