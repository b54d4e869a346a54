//! Drills for who may have a name: clones, admission, and names that get no certificate.

use std::time::Duration;

use super::advice::{ADMISSION, Advice};
use super::machine::Machine;
use super::preflight::is_spared;
use super::scene::Scene;
use crate::admission::single::showing;

pub async fn unexpected_return(scene: &mut Scene) {
    // By default, a machine without a host key would be pending.
    scene.restart("duplicates: allow").await;
    let machine = scene.serving().await;
    machine.start_in_provisioning_mode();
    let runbook = scene.alerts("UnexpectedReturns").await;
    scene.serves(&machine, 2).await;

    scene.run(&runbook.command("pause")).await;
    let waiting = scene.boot(|_| ()).await;
    let runbook = scene.alerts("PausedForLong").await;
    scene.run(&runbook.command("status")).await.says("paused by");
    assert_eq!(waiting.configures(), 0);

    scene.run(&runbook.command("resume")).await;
    scene.recovers(&waiting, 1).await;
}

pub async fn conflict(scene: &mut Scene) {
    // Both must listen before the first call, and neither may get far ahead of the other.
    let delay = Duration::from_millis(200);
    scene.stop().await;
    let machine = scene.boot_as("web.example.net", |settings| settings.reply_delay = delay).await;
    let clone = scene
        .boot_as(&machine.name, |settings| {
            settings.reply_delay = delay;
            settings.seed = 2;
        })
        .await;
    scene.until("both listen", || machine.fleet.stats().down + clone.fleet.stats().down == 0).await;
    scene.start().await;

    scene.alerts("ReplyConflict").await.says("reasons.md#conflict");
    scene.reports("conflict").await.says("rename the clone");
    clone.fleet.stop().await;
    let renamed = scene.boot(|settings| settings.seed = 2).await;

    scene.retry("conflict").await;
    scene.serves(&renamed, 1).await;
    scene.recovers(&machine, 1).await;
}

pub async fn duplicate(scene: &mut Scene) {
    scene.restart("duplicates: wait").await;
    let machine = scene.serving().await;
    let clone = scene.boot_as(&machine.name, |settings| settings.seed = 2).await;
    scene.run("quartermaster discover --reason drill").await;

    scene.alerts("Duplicates").await.says("`reject`");
    let fix = scene.reports("duplicate").await;
    scene.run(&fix.command("reject")).await;

    scene.until("the clone is shut down", || clone.fleet.stats().stopped == 1).await;
    scene.recovers(&machine, 1).await;
    assert_eq!(clone.configures(), 0);
}

pub async fn cloned(scene: &mut Scene) {
    scene.restart("duplicates: allow").await;
    let machine = scene.serving().await;
    let clone = scene.boot_as(&machine.name, |settings| settings.seed = 2).await;
    scene.run("quartermaster discover --reason drill").await;
    scene.serves(&clone, 1).await;

    // Each start begins with a fleet scan.
    scene.restart("").await;
    is_spared(scene, &machine, "cloned").await.says("switch the clones off");

    clone.fleet.stop().await;
    scene.restart("").await;
    scene.recovers(&machine, 2).await;
}

pub async fn pending(scene: &mut Scene) {
    scene.restart("admission: {new: invited}").await;
    let machine = scene.boot(showing(1, None)).await;

    let fix = scene.reports("pending").await;
    scene.run(&fix.command("accept")).await;
    scene.recovers(&machine, 1).await;
}

async fn admitted(scene: &mut Scene) -> Machine {
    scene.restart("admission: {new: anyone}").await;
    let machine = scene.boot(showing(1, None)).await;
    scene.serves(&machine, 1).await;
    machine
}

pub async fn not_admitted(scene: &mut Scene) {
    let machine = admitted(scene).await;
    let own_key = scene.host(&machine)["machine"]["key"].take();
    let other_key = format!("SHA256:{}", "A".repeat(43));
    scene.run(&format!("quartermaster accept {} --key {other_key} --reason mistake", machine.name)).await;

    let fix = is_spared(scene, &machine, "not_admitted").await;
    scene.run(&fix.command("host")).await.says(&other_key);

    let accept = Advice::runbook("not_admitted").about(&machine.name).command("accept");
    scene.run(&accept.replace("KEY", own_key.as_str().unwrap())).await;
    scene.recovers(&machine, 2).await;
}

pub async fn labels_unknown(scene: &mut Scene) {
    scene.use_rules("rules: [{configuration: {plugin.site.role: '${machine.labels.role}'}}]");
    scene.restart("admission: {new: invited}").await;
    let machine = scene.boot(showing(1, None)).await;
    scene.until("it is pending", || scene.host(&machine)["state"] == "pending").await;
    let accept = scene.run(&format!("quartermaster host {}", machine.name)).await.command("accept");
    scene.run(&format!("{accept} --label role=web")).await;
    scene.serves(&machine, 1).await;
    let key = scene.host(&machine)["machine"]["key"].take();

    scene.lose_state().await;
    let accept = is_spared(scene, &machine, "labels_unknown").await.command("accept");
    scene.run(&accept.replace("KEY", key.as_str().unwrap()).replace("NAME=VALUE", "role=web")).await;
    scene.recovers(&machine, 2).await;
}

pub async fn pending_after_call(scene: &mut Scene) {
    // No rehearsal can know that the machine has a new host key.
    let machine = admitted(scene).await;
    scene.restart("renewal: {enabled: true, rate: 600, max_failures: 1}").await;
    machine.fleet.alter(|settings| settings.seed = 2);
    scene.run(&format!("quartermaster reprovision {} --reason drill", machine.name)).await;

    scene.alerts("PendingAfterCall").await.says("admission.md#pending-machines");
    for alert in ["RenewalHeld", "RenewalStopped"] {
        let runbook = scene.alerts(alert).await;
        scene.run(&runbook.command("status")).await.says(&machine.name);
    }

    let section = Advice::new(ADMISSION.split_once("## Pending machines").unwrap().1);
    let listed = scene.run(&section.command("hosts")).await;
    scene.run(&listed.command("accept")).await;
    scene.recovers(&machine, 2).await;
}

pub async fn csr(scene: &mut Scene) {
    scene.restart("cert_deny_list: ['^web']").await;
    let machine = scene.boot(|_| ()).await;

    scene.reports("csr").await.says("change `cert_deny_list`");
    scene.restart("cert_deny_list: []").await;
    scene.retry("csr").await;
    scene.recovers(&machine, 1).await;
}

pub async fn name_refused(scene: &mut Scene) {
    let machine = scene.serving().await;

    scene.restart("cert_deny_list: ['^web']").await;
    is_spared(scene, &machine, "name_refused").await.says("`cert_deny_list`");
    scene.restart("cert_deny_list: []").await;
    scene.recovers(&machine, 2).await;

    scene.certify("db*.example.net", "90d");
    scene.restart("").await;
    is_spared(scene, &machine, "name_refused").await.says("`certificates.names`");
    scene.certify("*.example.net", "90d");
    scene.restart("").await;
    scene.recovers(&machine, 3).await;
}
