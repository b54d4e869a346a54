//! Drills for credentials that expire, or whose expiry is unknown.

use super::scene::{DAY, Scene, after};

pub async fn signer_expires(scene: &mut Scene) {
    scene.replace_signer(10 * DAY);
    let machine = scene.serving().await;
    let runbook = scene.alerts("IssuerExpires").await;
    assert!(machine.expires() <= after(10 * DAY));
    let status = scene.exits_with(1, "quartermaster status --fail-on renewal").await;
    status.says("the next renewal is blocked for 1 server: a new token would not last longer");

    runbook.says("replace the file in `jwt_signing_token`; no restart is needed");
    scene.replace_signer(700 * DAY);

    let dry_run = runbook.command("reprovision");
    scene.run(&dry_run).await;
    runbook.says("run it without `--dry-run`");
    scene.run(dry_run.strip_suffix(" --dry-run").unwrap()).await;
    scene.recovers(&machine, 2).await;
    assert!(machine.expires() > after(300 * DAY));
}

pub async fn expiry_unknown(scene: &mut Scene) {
    let machine = scene.serving().await;
    scene.lose_state().await;

    let runbook = scene.alerts("ExpiryUnknown").await;
    scene.exits_with(1, "quartermaster status --fail-on renewal").await;
    scene.exits_with(1, "quartermaster diff --exit-code").await.says("no server could be compared");
    scene
        .exits_with(1, "quartermaster reprovision --outdated --reason drill")
        .await
        .says("could be compared");
    scene.run(&runbook.command("reprovision")).await;
    scene.recovers(&machine, 2).await;
}

/// A server's token shows its expiry, but the server is not renewed while its provisioning.jwt is unknown.
pub async fn jwt_unknown(scene: &mut Scene) {
    let machine = scene.serving().await;
    scene.lose_state().await;
    scene.reports("facts_unknown").await;
    assert_eq!(scene.host(&machine)["credential"]["expires"], machine.expires());

    let runbook = scene.consult("ExpiryUnknown");
    scene.run(&runbook.command("reprovision")).await;
    scene.recovers(&machine, 2).await;
}

pub async fn stranded(scene: &mut Scene) {
    scene.restart("renewal: {enabled: false}\nserver_jwt_validity: 5s").await;
    let machines = [scene.serving().await, scene.serving().await, scene.serving().await];
    let [connected, disconnected, retired] = &machines;
    scene.restart("server_jwt_validity: 365d").await;
    scene.until("all have expired", || retired.expires() < after(0)).await;
    disconnected.switch_off();
    retired.switch_off();

    let runbook = scene.alerts("ServersStranded").await.about(&retired.name);
    let listed = scene.run(&runbook.command("hosts")).await;
    for machine in &machines {
        listed.says(&machine.name);
    }

    scene.run(&runbook.command("reprovision")).await;
    scene.serves(connected, 2).await;

    runbook.says("restart Choria");
    disconnected.start_in_provisioning_mode();
    scene.run(&runbook.command("forget")).await;
    scene.recovers(disconnected, 2).await;
}

pub async fn late(scene: &mut Scene) {
    scene.restart("renewal: {enabled: false, between: [1%, 2%]}\nserver_jwt_validity: 200s").await;
    let machine = scene.serving().await;

    let runbook = scene.alerts("RenewalIsLate").await;
    scene.run(&runbook.command("hosts")).await.says(&machine.name);

    runbook.says("check that `renewal.enabled` is set");
    scene.restart("renewal: {enabled: true, between: [1%, 2%]}\nserver_jwt_validity: 365d").await;
    scene.recovers(&machine, 2).await;
}

pub async fn locked_out(scene: &mut Scene) {
    scene.certify("*.example.net", "1m");
    scene.set("renewal: {enabled: false}");
    let machine = scene.serving().await;
    let gone = scene.serving().await;
    machine.switch_off();
    gone.switch_off();

    // Censuses follow each other faster with a short time for confirmation.
    scene.certify("*.example.net", "90d");
    scene.restart("renewal: {enabled: true}\nstaging: {confirm_within: 3s}").await;

    // A census that nobody answers makes no server absent.
    let _running = scene.serving().await;
    scene.until("both have expired", || gone.expires() < after(0)).await;
    let runbook = scene.alerts("ServersLockedOut").await.about(&gone.name);
    let listed = scene.run(&runbook.command("hosts")).await;
    listed.says(&machine.name);
    listed.says(&gone.name);

    runbook.says("set `plugin.choria.server.provision = true` in its configuration, and restart Choria");
    machine.start_in_provisioning_mode();
    scene.run(&runbook.command("forget")).await;
    scene.recovers(&machine, 2).await;
    assert!(machine.expires() > after(80 * DAY));
}
