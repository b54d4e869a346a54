//! Drills for running servers whose call would fail. Each must keep serving, and be renewed after the remedy.

use quartermaster_emulator::emulate::FaultPlan;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::advice::Advice;
use super::machine::{Machine, image};
use super::scene::{DAY, GOOD_RULES, Scene, after};
use crate::support::free_port;

/// Waits for the reason, and requests a call that must not be sent. Returns the remedy.
pub async fn is_spared(scene: &mut Scene, machine: &Machine, reason: &'static str) -> Advice {
    let restarts = machine.fleet.stats().restarts;
    let fix = scene.reports(reason).await;

    scene.exits_with(1, &format!("quartermaster reprovision {} --reason drill", machine.name)).await;
    assert!(machine.is_serving());
    assert_eq!(machine.fleet.stats().restarts, restarts);
    fix
}

pub async fn would_defer(scene: &mut Scene) {
    let table = "identity,site\nweb.example.net,london\n";
    scene.write("hosts.csv", table);
    scene.use_rules(
        "lookup: {file: hosts.csv}\n\
         rules: [{when: '${row == null}', defer: not in the inventory}, {names: ['*.example.net']}]",
    );
    scene.restart("").await;
    let machine = scene.boot_as("web.example.net", |_| ()).await;
    scene.serves(&machine, 1).await;

    scene.write("hosts.csv", "identity,site\n");
    let fix = is_spared(scene, &machine, "would_defer").await;
    scene
        .exits_with(1, "quartermaster reprovision --outdated --wait --reason drill")
        .await
        .says("not in the inventory");
    let runbook = scene.alerts("RenewalWouldFail").await;
    let listed = scene.run(&runbook.command("diff")).await;
    scene.run(&listed.command("helper test")).await.says("not in the inventory");

    fix.says("correct the rules, their lookup table or the helper");
    scene.write("hosts.csv", table);
    scene.recovers(&machine, 2).await;
}

/// The remedy must lead to the `finding` that shows the mistake in this configuration.
async fn correct_rules(scene: &mut Scene, reason: &'static str, configuration: &str, problem: &str) {
    scene.use_rules(GOOD_RULES);
    scene.restart("").await;
    let machine = scene.serving().await;

    scene.write("rules.yaml", &format!("all: {{configuration: {configuration}}}\n{GOOD_RULES}"));
    let test = is_spared(scene, &machine, reason).await.command("helper test");
    scene.exits_with(1, &test).await.says(problem);

    scene.write("rules.yaml", GOOD_RULES);
    scene.recovers(&machine, 2).await;
    scene.run(&test).await;
}

pub async fn rules_fail(scene: &mut Scene) {
    let problem = "`server.facts.level`: this value does not exist; `try(VALUE, DEFAULT)` allows";
    correct_rules(scene, "rules_fail", "{loglevel: '${server.facts.level}'}", problem).await;
}

pub async fn reply_unfit(scene: &mut Scene) {
    let configuration = "{plugin.security.provider: '${server.facts.role}'}";
    correct_rules(scene, "reply_unfit", configuration, "plugin.security.provider").await;
}

pub async fn facts_changed(scene: &mut Scene) {
    let all = r#"all: {action_policies: {rpcutil.policy: "allow\t*\tinventory\t*\t*\n"}}"#;
    scene.use_rules(&format!(
        "{all}\nrules: [{{names: ['*.example.net'], when: '${{server.facts.cores < 4}}'}}]"
    ));
    scene.restart("").await;
    let machine = scene.serving().await;

    machine.fleet.alter(|settings| settings.facts = json!({"cores": 8}).to_string());
    scene.exits_with(1, "quartermaster diff --exit-code").await.says("the server's facts have changed");
    let fix = is_spared(scene, &machine, "facts_changed").await;

    fix.says("correct the server's facts");
    machine.fleet.alter(|settings| settings.facts = json!({"cores": 2}).to_string());
    scene.run(&fix.command("diff")).await;
    scene.recovers(&machine, 2).await;
}

/// Has a row for every server, until the result is shut down.
async fn inventory(address: &str) -> JoinSet<()> {
    let listener = TcpListener::bind(address).await.unwrap();
    let answer = b"HTTP/1.0 200 OK\r\n\r\n{\"site\": \"london\"}";

    let mut inventory = JoinSet::new();
    inventory.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            drop(client.read(&mut [0; 4096]).await);
            drop(client.write_all(answer).await);
        }
    });
    inventory
}

pub async fn lookup_failed(scene: &mut Scene) {
    let address = format!("127.0.0.1:{}", free_port());
    let mut first = inventory(&address).await;
    let rules = "rules: [{configuration: {plugin.site.name: '${row.site}'}}]";
    scene.use_rules(&format!("lookup: {{url: 'http://{address}/{{key}}', format: row}}\n{rules}"));
    let machine = scene.serving().await;

    first.shutdown().await;
    scene.exits_with(1, "quartermaster reprovision --outdated --reason drill").await;
    let fix = is_spared(scene, &machine, "lookup_failed").await;
    scene.exits_with(1, &fix.command("helper test")).await.says("the inventory lookup failed");

    fix.says("check the inventory");
    let _second = inventory(&address).await;
    scene.run(&Advice::runbook("lookup_failed").about(&machine.name).command("diff")).await;
    scene.recovers(&machine, 2).await;
}

pub async fn helper_fails(scene: &mut Scene) {
    scene.set("helper_dry_run: true");
    let machine = scene.serving().await;

    scene.write("mood", "echo 'the database is down' >&2; exit 1");
    scene.exits_with(1, "quartermaster diff --exit-code").await.says("the database is down");
    let fix = is_spared(scene, &machine, "helper_fails").await;
    scene.exits_with(1, &fix.command("helper test")).await.says("the database is down");

    fix.says("correct the helper");
    scene.write("mood", "");
    scene.recovers(&machine, 2).await;
}

pub async fn rollback(scene: &mut Scene) {
    scene.set("renewal: {enabled: true, rate: 600, put_back: true}\nstaging: {confirm_within: 1h}");
    let machine = scene.serving().await;

    scene.write("mood", "echo 'the database is down' >&2; exit 1");
    let call = format!("quartermaster reprovision {} --wait --reason drill", machine.name);
    scene.exits_with(1, &call).await.says("the database is down");
    let fix = scene.reports("put_back").await;
    scene.serves(&machine, 2).await;

    fix.says("correct the error of its last attempt");
    scene.write("mood", "");
    scene.run(&fix.command("reprovision")).await;
    scene.recovers(&machine, 3).await;
}

pub async fn call_refused(scene: &mut Scene) {
    let machine = scene.serving().await;
    machine.replace_jwt(&scene.reissue("provisioning.jwt", &json!({"cht": "another"}), "issuer.seed"));
    scene.run(&format!("quartermaster reprovision {} --reason drill", machine.name)).await;

    let fix = scene.reports("call_refused").await;
    fix.says("correct the server's provisioning.jwt");
    machine.replace_jwt(&scene.read("provisioning.jwt"));
    scene.run(&fix.command("reprovision")).await;
    scene.recovers(&machine, 2).await;
}

pub async fn caller_denied(scene: &mut Scene) {
    let login = scene.read("fleet.jwt");
    let renamed = scene.reissue("fleet.jwt", &json!({"callerid": "choria=renamed"}), "issuer.seed");
    let authorization = "{rpcauthorization: true, rpcauthprovider: action_policy}";
    scene.use_rules(&format!("all: {{configuration: {authorization}}}\n{GOOD_RULES}"));
    scene.restart("").await;
    let machine = scene.serving().await;

    scene.write("fleet.jwt", &renamed);
    scene.restart("").await;
    is_spared(scene, &machine, "caller_denied")
        .await
        .says("the client identity that the server's policy allows");
    scene.write("fleet.jwt", &login);
    scene.restart("").await;
    scene.recovers(&machine, 2).await;

    scene.write("fleet.jwt", &renamed);
    scene.restart("").await;
    let fix = is_spared(scene, &machine, "caller_denied").await;
    machine.fleet.alter(|settings| settings.faults = FaultPlan::parse("allows_calls=all").unwrap());
    scene.run(&fix.command("reprovision")).await;
    scene.recovers(&machine, 3).await;
}

pub async fn other_token(scene: &mut Scene) {
    let machine = scene.serving().await;

    scene.restart("token: another").await;
    is_spared(scene, &machine, "other_token").await.says("revert `token`");
    scene.restart("token: s3cret").await;
    scene.recovers(&machine, 2).await;

    scene.restart("token: another").await;
    let fix = is_spared(scene, &machine, "other_token").await;
    fix.says("replace the server's provisioning.jwt, restart Choria");
    machine.replace_jwt(&scene.reissue("provisioning.jwt", &json!({"cht": "another"}), "issuer.seed"));
    machine.restart_choria();
    scene.run(&fix.command("reprovision")).await;
    scene.recovers(&machine, 3).await;
    assert_eq!(machine.fleet.stats().token_refusals, 0);

    scene.restart("token: third").await;
    is_spared(scene, &machine, "other_token").await.says("add the old value as `previous_token`");
    scene.restart("previous_token: another").await;
    scene.recovers(&machine, 4).await;
}

pub async fn cannot_sign(scene: &mut Scene) {
    let machine = scene.serving().await;
    scene.replace_signer(-1);

    let fix = is_spared(scene, &machine, "cannot_sign").await;
    let runbook = scene.alerts("Blocked").await;
    scene.run(&runbook.command("status")).await.says("jwt_signing_token");
    let problem = "signing.jwt`: the token expired";
    scene.exits_with(1, &fix.command("check")).await.says(problem);

    scene.replace_signer(700 * DAY);
    assert!(!scene.run(&runbook.command("check")).await.has(problem));
    scene.recovers(&machine, 2).await;
}

pub async fn provisioning_jwt(scene: &mut Scene) {
    scene.start().await;
    let expires = after(20);
    let jwt = scene.reissue("provisioning.jwt", &json!({"exp": expires}), "issuer.seed");
    let machine = scene.boot(image(&jwt)).await;
    scene.serves(&machine, 1).await;
    scene.until("it has expired", || expires < after(-1)).await;

    let fix = is_spared(scene, &machine, "provisioning_jwt").await;
    fix.says("replace the server's provisioning.jwt");
    machine.replace_jwt(&scene.read("provisioning.jwt"));
    scene.run(&fix.command("reprovision")).await;
    scene.recovers(&machine, 2).await;
}

pub async fn facts_unknown(scene: &mut Scene) {
    let machine = scene.serving().await;
    scene.lose_state().await;

    let fix = scene.reports("facts_unknown").await;
    scene.run(&fix.command("reprovision")).await;
    scene.recovers(&machine, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn retired_server_is_absent() {
    let mut scene = Scene::tokens();
    scene.set("staging: {confirm_within: 10m}");
    let machine = scene.serving().await;

    scene.write("rules.yaml", "rules: [{shutdown: true}]");
    scene.until("the rules are read", || scene.process().status()["outlook"]["outdated"] == 1).await;
    let command = format!("quartermaster reprovision {} --wait --reason drill", machine.name);
    scene.run(&command).await.says("1 server shut down");

    scene.until("it is absent", || scene.process().status()["fleet"]["absent"] == 1).await;
    assert_eq!(scene.host(&machine)["state"], "absent");
    assert_eq!(scene.process().status()["fleet"]["deferred"], 0);
}

pub async fn would_refuse(scene: &mut Scene) {
    scene.restart("renewal: {enabled: true}").await;
    let machine =
        scene.boot(|settings| settings.faults = FaultPlan::parse("denies_calls=all").unwrap()).await;
    let fix = scene.reports("would_refuse").await;

    fix.says("allow `reprovision` for the fleet connection in the server's action policy");
    machine.fleet.alter(|settings| settings.faults = FaultPlan::default());
    scene.run(&fix.command("diff")).await;
    scene.recovers(&machine, 1).await;
}

pub async fn step_fails(scene: &mut Scene) {
    let steps = |value: &str| {
        let step = json!({"name": "note", "provider": "run", "action": "run", "once": false, "attrs": {"command": ["echo", value]}});
        format!("providers: {{run: {{source: builtin/exec}}}}\nsteps: {{before: [{step}]}}")
    };
    let machine = scene.serving().await;
    scene.restart(&steps("${server.facts.rack}")).await;
    let fix = is_spared(scene, &machine, "step_fails").await;

    fix.says("correct the step and restart Quartermaster");
    scene.restart(&steps(r#"${try(server.facts.rack, "none")}"#)).await;
    scene.serves(&machine, 2).await;
    scene.run(&fix.command("diff")).await;
    scene.recovers(&machine, 2).await;
}
