//! Tests what an operator sees of a failed step, and that a retry runs its corrected provider.

use quartermaster_test_support::files::write_program;
use quartermaster_test_support::require;
use serde_json::{Value, json};

use crate::slow::runbooks::scene::Scene;

const SECRET: &str = "made-up-7391";

/// `reply` is the Python expression for the reply to a call.
fn install_provider(scene: &Scene, reply: &str) {
    let text = format!(
        r#"#!{} -Ss
import json, sys
SCHEMA = dict(name="dns", version="1", protocol="1", actions=dict(add=dict(attrs=dict(key=dict(type="string")))))
if sys.argv[1:] == ["schema"]: sys.exit(print(json.dumps(SCHEMA)))
for request in map(json.loads, sys.stdin):
    reply = dict(result=dict(schema=SCHEMA) if request["method"] == "describe" else {{}})
    if request["method"] == "execute":
        key = request["params"]["attrs"]["key"]
        print("asking ns1 with", key, file=sys.stderr, flush=True)
        reply = {reply}
    print(json.dumps(dict(reply, id=request["id"])), flush=True)
"#,
        require::python().display()
    );
    write_program(scene.path("new.py"), text);
    std::fs::rename(scene.path("new.py"), scene.path("dns.py")).unwrap();
}

fn scene_with(steps: &str) -> Scene {
    let scene = Scene::plain();
    let reply = json!({"configuration": {"plugin.choria.server.provision": "false", "dns.key": SECRET}});
    scene.write("mood", &format!("echo '{reply}'; exit"));
    scene.set(&format!("renewal: {{enabled: false}}\nretry: {{first: 10m, cap: 10m}}\n{steps}"));
    scene
}

fn page(scene: &Scene, path: &str) -> String {
    scene.process().get(path).unwrap().1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn failed_step_explains_itself_and_a_retry_loads_its_correction() {
    let mut scene = scene_with(
        r#"providers: {dns: {source: "exec:DIR/dns.py"}}
steps: {before: [{name: record, provider: dns, action: add, attrs: {key: "${helper.configuration[\"dns.key\"]}"}}]}"#,
    );
    install_provider(
        &scene,
        r#"dict(error=dict(code="denied", message="refused", detail="<b>zone</b> for " + key))"#,
    );
    let machine = scene.boot(|_| {}).await;
    scene.reports("step").await;
    scene.restart("").await;

    let json: Value =
        serde_json::from_str(&page(&scene, &format!("/api/v1/hosts/{}", machine.name))).unwrap();
    let expected = json!([{"step": "steps.record", "detail": "<b>zone</b> for ***", "stderr": ["[dns] asking ns1 with ***"]}]);
    assert_eq!(json["history"][0]["failed_steps"], expected, "{json:#}");
    let shown = scene.run(&format!("quartermaster host {}", machine.name)).await;
    shown.says("| <b>zone</b> for ***");
    shown.says("last line on standard error: [dns] asking ns1 with ***");
    assert!(!shown.has(SECRET) && !json.to_string().contains(SECRET));
    assert!(page(&scene, &format!("/hosts/{}", machine.name)).contains("&lt;b&gt;zone&lt;/b&gt; for ***"));

    // This starts a process with the old code again.
    scene.retry("step").await;
    scene.until("it has failed again", || scene.host(&machine)["failures"] == 1).await;
    let revision = scene.process().status()["rollout"]["revision"].take();
    install_provider(&scene, "dict(result={})");
    let said = scene.run_status("quartermaster status").await;
    said.says("dns.py has changed, but ");
    said.says("has not loaded the new version");

    scene.retry("step").await;
    scene.serves(&machine, 1).await;
    let status = scene.process().status();
    assert!(!status.to_string().contains("not loaded"), "{status:#}");
    assert_eq!(status["rollout"]["revision"], revision);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn failed_program_shows_its_standard_error_but_never_its_output() {
    let mut scene = scene_with(
        r"providers: {run: {source: builtin/exec}}
steps: {before: [{name: join, provider: run, action: run, attrs: {command: [sh, DIR/join.sh]}}]}",
    );
    // Both programs run at once, so only the provider knows whose line it is.
    scene.write(
        "join.sh",
        r#"touch "$0.$$"; until [ "$(ls "$0".* | wc -l)" -ge 2 ]; do sleep 0.05; done
echo token=printed; echo "realm is down" >&2; exit 3"#,
    );
    let machines = [scene.boot(|_| {}).await, scene.boot(|_| {}).await];

    for machine in &machines {
        scene.until("it has failed", || scene.host(machine)["state"] == "retrying").await;
        let json = page(&scene, &format!("/api/v1/hosts/{}", machine.name));
        assert!(json.contains(r#""stderr":["realm is down"]"#) && !json.contains("printed"), "{json}");

        let is_its_line = |line: &str| line.contains("[run] realm is down") && line.contains(&machine.name);
        scene.until("its log line names it", || scene.process().log().lines().any(is_its_line)).await;
    }
    assert!(!scene.process().log().contains("printed"));
}
