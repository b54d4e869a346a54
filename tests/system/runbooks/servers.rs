//! Drills for faults of new servers and of their images.

use std::time::Duration;

use serde_json::json;

use super::advice::Advice;
use super::machine::{fault, image};
use super::scene::{DAY, Scene, after};

pub async fn image_with_other_token(scene: &mut Scene) {
    let running = scene.serving().await;
    let jwt = scene.reissue("provisioning.jwt", &json!({"cht": "another"}), "signer.seed");
    let machine = scene.boot(image(&jwt)).await;

    scene.reports("wrong_token").await.says("replace the servers' provisioning.jwt");
    machine.replace_jwt(&scene.read("provisioning.jwt"));
    scene.retry("wrong_token").await;
    scene.recovers(&machine, 1).await;

    // The remedy must not cost the other servers their renewal.
    scene.run(&format!("quartermaster reprovision {} --reason drill", running.name)).await;
    scene.serves(&running, 2).await;
}

pub async fn mistyped_token(scene: &mut Scene) {
    scene.restart("token: s3cert").await;
    let machine = scene.boot(|_| ()).await;

    scene.reports("wrong_token").await.says("revert `token`");
    scene.restart("token: s3cret").await;
    scene.retry("wrong_token").await;
    scene.recovers(&machine, 1).await;
}

pub async fn expired_jwt(scene: &mut Scene) {
    let jwt = scene.reissue("provisioning.jwt", &json!({"exp": after(-DAY)}), "signer.seed");
    let machine = scene.boot(image(&jwt)).await;
    let fix = scene.reports("expired_jwt").await;
    let runbook = scene.alerts("ServersRefused").await;
    scene.run_status(&runbook.command("status")).await.says("expired");

    fix.says("replace provisioning.jwt in the image and on the servers; restart Choria");
    machine.replace_jwt(&scene.read("provisioning.jwt"));
    machine.restart_choria();
    scene.retry("expired_jwt").await;
    scene.recovers(&machine, 1).await;
}

pub async fn invalid_jwt(scene: &mut Scene) {
    let jwt = scene.reissue("provisioning.jwt", &json!({}), "../issuer/issuer.seed");
    let machine = scene.boot(image(&jwt)).await;

    scene
        .reports("invalid_jwt")
        .await
        .says("sign the servers' provisioning.jwt with the key of `jwt_verify_cert`");
    machine.replace_jwt(&scene.reissue("provisioning.jwt", &json!({}), "signer.seed"));
    scene.retry("invalid_jwt").await;
    scene.recovers(&machine, 1).await;
}

/// The remedy must lead to the `finding` that shows what to repair on the server.
async fn repair_on_server(scene: &mut Scene, reason: &'static str, defect: &str, problem: &str) {
    let machine = scene.boot(fault(defect)).await;
    let fix = scene.reports(reason).await;
    scene.run(&fix.command("host")).await.says(problem);

    machine.repair();
    scene.retry(reason).await;
    scene.recovers(&machine, 1).await;
}

pub async fn key_proof(scene: &mut Scene) {
    repair_on_server(scene, "key_proof", "signature_wrong", "signature").await;
}

pub async fn invalid_reply(scene: &mut Scene) {
    repair_on_server(scene, "invalid_reply", "wrong_types/jwt", "invalid reply").await;
}

pub async fn refused(scene: &mut Scene) {
    repair_on_server(scene, "refused", "abort_configure:100", "no space left on device").await;
}

pub async fn came_back(scene: &mut Scene) {
    let machine = scene.boot(fault("relapse:100")).await;
    scene.until("it has restarted", || machine.fleet.stats().relapses > 0).await;
    scene.run("quartermaster discover --reason drill").await;

    scene.alerts("ServersComeBack").await.says("reasons.md#came_back");
    let fix = scene.reports("came_back").await;
    scene.run(&fix.command("host")).await.says("still in provisioning mode");

    machine.repair();
    scene.retry("came_back").await;
    scene.recovers(&machine, 2).await;
}

pub async fn no_reply(scene: &mut Scene) {
    let machine = scene.boot(fault("silence/inventory")).await;
    let gone = scene.boot(fault("vanish/inventory")).await;
    scene.until("both have failed", || scene.process().fleet("retrying") == 2).await;
    let fix = scene.reports("no_reply").await;
    let runbook = scene.alerts("CallsFail").await;
    scene.run_status(&runbook.command("status")).await.says("no reply");

    fix.says("check that they are running");
    machine.repair();
    scene.run(&format!("quartermaster retry {} --reason drill", machine.name)).await;
    scene.serves(&machine, 1).await;

    scene.run(&fix.command("forget")).await;
    scene.recovers(&machine, 1).await;
    assert!(scene.host(&gone).is_null());
}

pub async fn busy(scene: &mut Scene) {
    const LOCK: Duration = Duration::from_secs(15);
    let machine = scene.boot(fault(&format!("lock:{}s", LOCK.as_secs()))).await;

    scene.reports("busy").await.says("wait");
    Advice::runbook("busy").says("when the lock has expired");
    tokio::time::sleep(LOCK).await;

    // The instance would wait for the two minutes that the lock of a real server lasts.
    scene.retry("busy").await;
    scene.recovers(&machine, 1).await;
}
