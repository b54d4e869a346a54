//! Tests what `diff` says and runs when the helper keeps running.

use quartermaster_test_support::files::write_program;
use quartermaster_test_support::require;
use serde_json::Value;

use crate::slow::runbooks::scene::Scene;

const SIGN: &str = r#", "dry_run": {"type": "bool"}"#;

/// Notes the kind of each run in the file `runs`.
const DECIDE: &str = r#"
def decide(server):
    with open(os.path.dirname(os.path.abspath(__file__)) + "/runs", "a") as runs:
        runs.write("dry " if server.get("dry_run") else "real ")
    return {
        "configuration": {"identity": server["identity"], "plugin.choria.server.provision": "false", "loglevel": LEVEL},
        "action_policies": {"choria_provision.policy": "policy default allow\n"},
    }
"#;

const SERVE: &str = r#"
if sys.argv[1:] == ["schema"]:
    print(json.dumps(SCHEMA))
    sys.exit()
for line in sys.stdin:
    request = json.loads(line)
    result = {"schema": SCHEMA} if request["method"] == "describe" else {}
    if request["method"] == "execute":
        result = {"outputs": decide(request["params"]["attrs"])}
    print(json.dumps({"id": request["id"], "result": result}), flush=True)
    if request["method"] == "shutdown":
        break
"#;

fn install(scene: &Scene, name: &str, level: &str, rest: &str) {
    let python = require::python().display();
    let new = scene.path("replacement");
    write_program(&new, format!("#!{python} -Ss\nimport json, os, sys\nLEVEL = '{level}'\n{DECIDE}\n{rest}"));
    std::fs::rename(new, scene.path(name)).unwrap();
}

fn install_provider(scene: &Scene, level: &str, more_attrs: &str) {
    let action = format!(
        r#"{{"attrs": {{"identity": {{"type": "string"}}{more_attrs}}}, "outputs": {{"type": "any"}}}}"#
    );
    let schema = format!(
        r#"{{"name": "site", "version": "1", "protocol": "1", "actions": {{"provision": {action}}}}}"#
    );
    install(scene, "site.py", level, &format!("SCHEMA = {schema}\n{SERVE}"));
}

fn scene_with(command: &str) -> Scene {
    let scene = Scene::plain();
    scene.set(&format!("helper: {command}\nhelper_protocol: provider\nhelper_dry_run: true\nworkers: 2"));
    scene.set("renewal: {enabled: false}");
    scene
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn changed_provider_is_not_loaded() {
    let mut scene = scene_with("DIR/site.py");
    install_provider(&scene, "warn", SIGN);
    let _machine = scene.serving().await;

    install_provider(&scene, "warn", SIGN);
    scene.run("quartermaster diff --exit-code").await.says("up to date");

    let revision = |scene: &Scene| scene.process().status()["rollout"]["revision"].take();
    let loaded = revision(&scene);
    install_provider(&scene, "debug", SIGN);
    for command in ["diff --exit-code", "hosts --outdated", "reprovision --outdated --reason test"] {
        let said = scene.exits_with(1, &format!("quartermaster {command}")).await;
        said.says("site.py has changed, but ");
        said.says("has not loaded the new version");
        said.says("restart that instance");
        assert!(!said.has("up to date"));
    }

    assert_eq!(revision(&scene), loaded);

    scene.restart("").await;
    assert_ne!(revision(&scene), loaded);
    let said = scene.exits_with(1, "quartermaster diff --exit-code").await;
    said.says("loglevel");
    assert!(!said.has("not loaded"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reprovision_loads_a_changed_helper() {
    let mut scene = scene_with("DIR/site.py");
    install_provider(&scene, "warn", SIGN);
    let machine = scene.serving().await;

    install_provider(&scene, "debug", SIGN);
    scene.run(&format!("quartermaster reprovision {} --reason test", machine.name)).await;
    scene.serves(&machine, 2).await;

    scene.run("quartermaster diff --exit-code").await.says("up to date");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn provider_without_the_sign_gets_no_dry_run() {
    let mut scene = scene_with("DIR/site.py");
    install_provider(&scene, "warn", "");
    let _machine = scene.serving().await;

    let candidate = format!("diff --exit-code --helper {}", scene.path("site.py").display());
    for command in ["diff --exit-code", &candidate] {
        let said = scene.exits_with(1, &format!("quartermaster {command}")).await;
        said.says("does not declare the attribute `dry_run`");
        assert!(!said.has("would fail"));
    }
    assert_eq!(scene.read("runs"), "real ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn candidate_runs_in_the_wrapper() {
    const ONCE: &str = "print(json.dumps(decide(json.load(sys.stdin))))";
    let wrapper =
        format!("{} {}/packaging/preload.py", require::python().display(), env!("CARGO_MANIFEST_DIR"));
    let mut scene = scene_with(&format!("{wrapper} DIR/old.py"));
    install(&scene, "old.py", "warn", ONCE);
    install(&scene, "new.py", "debug", ONCE);
    install(&scene, "broken.py", "debug", "sys.exit('no such rack')");
    let _machine = scene.serving().await;

    let [new, broken] = ["new.py", "broken.py"].map(|name| scene.path(name).display().to_string());
    for candidate in
        [new.clone(), format!("{wrapper} {new}"), format!("{} {new}", require::python().display())]
    {
        scene.run(&format!("quartermaster diff --helper '{candidate}'")).await.says("loglevel");
    }
    assert_eq!(scene.read("runs").matches("real").count(), 1);

    let said = scene.run(&format!("quartermaster diff --helper {broken}")).await;
    said.says(&format!("helper `{broken}`"));
    said.says("no such rack");
    assert!(!said.has("preload.py"));

    // The wrapper reads the helper for each run.
    install(&scene, "old.py", "debug", ONCE);
    let said = scene.run("quartermaster diff").await;
    said.says("loglevel");
    assert!(!said.has("not loaded"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn provider_as_candidate_is_told_to_use_a_copy_of_the_configuration() {
    const ONCE: &str = "print(json.dumps(decide(json.load(sys.stdin))))";
    const HINT: &str = "`--config COPY`";
    let python = require::python().display();
    let wrapper = format!("{python} {}/packaging/preload.py", env!("CARGO_MANIFEST_DIR"));
    let mut scene = scene_with(&format!("{wrapper} DIR/old.py"));
    install(&scene, "old.py", "warn", ONCE);
    install_provider(&scene, "debug", SIGN);
    let _machine = scene.serving().await;
    let [old, provider] = ["old.py", "site.py"].map(|name| scene.path(name).display().to_string());

    // The first runs in the wrapper, and the second without it.
    for candidate in [provider.clone(), format!("{python} {provider}")] {
        scene.run(&format!("quartermaster diff --helper '{candidate}'")).await.says(HINT);
    }
    for candidate in [old.clone(), format!("{wrapper} {provider}")] {
        assert!(!scene.run(&format!("quartermaster diff --helper '{candidate}'")).await.has(HINT));
    }

    let in_use = scene.read("../provisioner/provisioner.yaml");
    scene.write("copy.yaml", &in_use.replace(&format!("{wrapper} {old}"), &provider));
    let copy = scene.path("copy.yaml");
    let said =
        scene.run(&format!("quartermaster diff --helper {provider} --config {}", copy.display())).await;
    said.says("loglevel");
    assert!(!said.has(HINT));
    assert_eq!(scene.read("runs").matches("real").count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn dry_test_has_a_throwaway_key() {
    let mut scene = scene_with("DIR/site.py");
    install_provider(&scene, "warn", SIGN);
    let machine = scene.serving().await;

    let key = async |option: &str| {
        let line = format!("quartermaster helper test --json --identity {} {option}", machine.name);
        let report: Value = serde_json::from_str(&scene.try_run(&line).await.out).unwrap();
        assert!(report["input_from"].as_str().unwrap().starts_with("the server's real input"));
        report["input"]["ed25519_pubkey"]["public_key"].as_str().unwrap().to_owned()
    };
    assert_ne!(key("").await, key("--real").await);
    assert_eq!(scene.read("runs").matches("real").count(), 2);
}
