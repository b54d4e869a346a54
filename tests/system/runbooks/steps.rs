//! Drills for provider steps. After each, the server must have everything exactly once.

use quartermaster_test_support::files::set_mode;
use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::advice::Advice;
use super::machine::Machine;
use super::preflight::is_spared;
use super::scene::Scene;
use crate::support::replace;

/// Starts the example's provider with an empty registry. It can't look up the outcome of a call, and has the
/// faults that the file `faults` names.
async fn boot_with_faults(scene: &mut Scene, faults: &str) -> Machine {
    require::programs(&["python3"]);
    scene.write("faults", faults);
    scene.write("registry.json", "{}");

    let program = scene.path("registry.py");
    if !program.exists() {
        scene.write("registry.py", include_str!("../../../examples/steps/registry.py"));
        set_mode(&program, 0o755);
        replace(&program, r#", "lookup": True"#, "");
        replace(&program, r#"hold("before", action)"#, REFUSE);
        replace(&program, r#"hold("after", action)"#, r#"if "crash" in faults: sys.exit(1)"#);
    }

    let config = json!({"file": scene.path("registry.json")});
    let provider =
        json!({"source": format!("exec:{}", program.display()), "cwd": scene.path(""), "config": config});
    let name = "${server.identity}";
    let steps = json!([
        {"name": "record", "provider": "registry", "action": "record_create", "once": false, "attrs": {"name": name}},
        {"name": "entry", "provider": "registry", "action": "enter", "once": false, "attrs": {"name": name, "certificate": "1"}},
    ]);
    scene.set(&format!("providers: {{registry: {provider}}}\nsteps: {{before: {steps}}}"));
    scene.boot(|_| ()).await
}

const REFUSE: &str = r#"faults = open("faults").read().split()
    if action in faults: return {"error": {"code": "denied", "message": "no right to " + action}}"#;

fn registered(scene: &Scene) -> Vec<String> {
    let registry: Value = serde_json::from_str(&scene.read("registry.json")).unwrap();
    let things = registry.as_object().unwrap().values();

    let mut kinds: Vec<_> = things.map(|thing| thing["kind"].as_str().unwrap().to_owned()).collect();
    kinds.sort();
    kinds
}

async fn recovers(scene: &mut Scene, machine: &Machine) {
    scene.recovers(machine, 1).await;
    assert_eq!(registered(scene), ["enter", "record_create"]);
}

pub async fn step(scene: &mut Scene) {
    let machine = boot_with_faults(scene, "enter").await;
    let fix = scene.reports("step").await;
    scene.run(&fix.command("host")).await.says("no right to enter");

    scene.write("faults", "");
    scene.retry("step").await;
    recovers(scene, &machine).await;
}

pub async fn undo(scene: &mut Scene) {
    let machine = boot_with_faults(scene, "enter remove").await;
    let fix = scene.reports("undo").await;
    let runbook = scene.alerts("StepsLeft").await;
    scene.run(&runbook.command("status")).await.says("undo");
    scene.run(&fix.command("host")).await.says("no right to remove");

    scene.write("faults", "");
    scene.retry("undo").await;
    recovers(scene, &machine).await;
}

pub async fn step_unknown(scene: &mut Scene) {
    let machine = boot_with_faults(scene, "crash").await;
    let fix = scene.reports("step_unknown").await;
    scene.write("faults", "");

    Advice::runbook("step_unknown").says("undo the step there if it was done");
    assert_eq!(registered(scene), ["record_create"]);
    scene.write("registry.json", "{}");

    scene.run(&fix.command("retry")).await;
    recovers(scene, &machine).await;
}

pub async fn journal(scene: &mut Scene) {
    let machine = boot_with_faults(scene, "enter remove").await;
    scene.reports("undo").await;
    scene.stop().await;
    damage_row(scene, &machine.name);
    scene.write("faults", "");
    scene.start().await;

    let fix = scene.reports("journal").await;
    assert_eq!(registered(scene), ["record_create"]);
    scene.run(&fix.command("retry")).await;
    recovers(scene, &machine).await;
}

pub async fn provider_down(scene: &mut Scene) {
    scene.stop().await;
    let machine = boot_with_faults(scene, "").await;
    scene.serves(&machine, 1).await;

    // Its process ends in a call, and the program has been replaced by then.
    let program = scene.path("registry.py");
    replace(&program, r#""record_create": {"#, r#""extra": {"attrs": {}}, "record_create": {"#);
    scene.write("faults", "crash");
    let other = scene.boot(|_| ()).await;
    scene.until("the call has failed", || scene.host(&other)["failures"].as_u64() > Some(0)).await;
    scene.write("faults", "");

    scene.exits_with(1, &format!("quartermaster reprovision {} --wait --reason drill", machine.name)).await;
    let fix = is_spared(scene, &machine, "provider_down").await;

    fix.says("repair the provider");
    replace(&program, r#""extra": {"attrs": {}}, "#, "");
    scene.restart("").await;
    scene.recovers(&machine, 2).await;
}

fn damage_row(scene: &Scene, host: &str) {
    let database = redb::Database::open(scene.path("state/journal.redb")).unwrap();
    let transaction = database.begin_write().unwrap();

    let roster = redb::TableDefinition::<&str, &str>::new("roster");
    transaction.open_table(roster).unwrap().insert(host, "{").unwrap();
    transaction.commit().unwrap();
}
