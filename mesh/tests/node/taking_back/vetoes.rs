//! What a `validate` command can refuse, and what it can only object to.

use quartermaster_mesh_proto::rollout::HealthRequest;

use super::*;

/// Once the program has had bad files, it refuses everything.
const STUBBORN: &str = "! grep -qs bad ../../reloads || { echo no way back >&2; exit 1; }";

impl OneMachineMesh {
    /// `port` contributes the value `word` to the file `wall`, and has it in a file of its own.
    fn write_collection(&self, mut wall: Value) {
        let items = json!([{"collection": "rules", "template": "own"}]);
        self.module("port", &[("own", "${config:word}")], json!({"items": items}));

        wall["collections"] = json!([{"collection": "rules", "comment": "#"}]);
        self.module("wall", &[("wall", "${collected:rules}")], wall);
        let values = "values: {web1: {port: {word: one}}}";
        self.0.write("site/mesh.yaml", format!("assignments: {{web1: [port, wall]}}\n{values}\n"));
    }

    /// Gives the module `web` a file that only has its secret, which is `good`.
    async fn apply_secret(&self, mut plan: Value) {
        plan["secrets"] = json!([{"name": "pw"}]);
        self.module("web", &[("a", "${secret:pw}")], plan);
        self.assign("web");
        self.0.ok("vault set own/web/pw < good").await;
        self.0.ok("apply site --now --wait").await;
    }

    /// Kills client and engine, and waits until the new ones have the files of all modules.
    async fn restart(&mut self, modules: usize) {
        self.0.kill("web1");
        self.start();

        let poll = HealthRequest { status_poll: true, ..HealthRequest::default() };
        Fleet::until(Some(modules), async || {
            let reply = self.0.ask_machine("web1", &poll).await?;
            let answer: serde_json::Value = serde_json::from_slice(&reply).ok()?;
            Some(
                answer["modules"]
                    .as_object()?
                    .values()
                    .filter(|one| one["health"]["applied"].is_object())
                    .count(),
            )
        })
        .await;
    }

    pub(super) async fn has_files(&self, expected: &str) {
        Fleet::until(expected.to_owned(), async || self.files()).await;
    }
}

/// A rollout that goes on until the test ends it.
fn long_rollout() -> Value {
    json!({"rollout": {"min_healthy_time": "1h"}})
}

#[tokio::test]
async fn rollback_cannot_be_refused_slow() {
    let site = OneMachineMesh::new().await;
    site.command("valid", STUBBORN);
    let mut plan = staged();
    plan["secrets"] = json!([{"name": "pw"}]);
    let write = |word: &str| {
        site.module("web", &[("a", &format!("{word} ${{config:v}} ${{secret:pw}}"))], plan.clone());
    };

    write("one");
    site.0.write("site/mesh.yaml", "assignments: {web1: [web]}\nvalues: {web1: {web: {v: two}}}\n");
    site.0.ok("vault set own/web/pw < three").await;
    site.0.ok(APPLY).await;

    write("bad");
    for change in ["config set web1 web v bad --wait", "vault set own/web/pw --wait < bad", APPLY] {
        site.0.write("web1/reloads", "");
        site.0.fails(change, "rolled").await;
        site.has_files("one two three packaged").await;
        assert_eq!(site.reloads().len(), 2, "{change}");
        site.report_with("changed although validation with valid failed").await;
    }

    // The next change is validated again.
    site.0.fails("config set web1 web v other --now --wait", "no way back").await;
    site.has_files("one two three packaged").await;
}

#[tokio::test]
async fn rollback_of_a_secret_that_breaks_the_reload_cannot_be_refused_slow() {
    let site = OneMachineMesh::new().await;
    site.command("valid", STUBBORN);
    site.command("reload", "echo $(cat *) >> ../../reloads; ! grep -q bad a");
    site.apply_secret(staged()).await;

    site.0.fails("vault set own/web/pw --wait < bad", "rolled").await;
    site.has_files("good packaged").await;
    site.report_with("changed although validation with valid failed").await;
}

/// The second bad secret is refused, so the module has failed when the rollback comes.
#[tokio::test]
async fn rollback_of_two_secrets_cannot_be_refused_slow() {
    for restarts in [false, true] {
        let mut site = OneMachineMesh::new().await;
        site.command("valid", STUBBORN);
        site.apply_secret(long_rollout()).await;

        site.0.ok("vault set own/web/pw < bad").await;
        site.reloaded(&["good packaged", "bad packaged"]).await;
        if restarts {
            site.restart(1).await;
        }
        site.0.fails("vault set own/web/pw --wait < worse", "rolled").await;
        site.has_files("good packaged").await;
    }
}

#[tokio::test]
async fn rollback_of_items_cannot_be_refused_after_a_restart_slow() {
    let mut site = OneMachineMesh::new().await;
    site.command("valid", r#"[ "${1##*/}" != wall ] || ! grep -qs bad wall"#);
    site.write_collection(long_rollout());
    site.0.ok("apply site --now --wait").await;
    site.has_files("packaged one # port one").await;

    site.0.ok("config set web1 port word bad").await;
    site.has_files("packaged bad # port bad").await;
    site.restart(2).await;
    site.0.fails("config set web1 port word worse --wait", "rolled").await;
    site.has_files("packaged one # port one").await;
}

#[tokio::test]
async fn secret_is_validated_after_a_rollback_that_changed_nothing_slow() {
    let site = OneMachineMesh::new().await;
    site.apply_secret(staged()).await;
    site.0.ok("vault set own/web/pw --wait < better").await;

    site.command("valid", r#"grep -q better "$1""#);
    site.0.fails("vault set own/web/pw --wait < typo", "rolled").await;
    site.0.fails("vault set own/web/pw --now --wait < good", "validation").await;
    assert_eq!(site.reloads(), ["good packaged", "better packaged"]);
}

#[tokio::test]
async fn rollback_to_a_refused_secret_brings_back_the_files_slow() {
    let site = OneMachineMesh::new().await;
    site.apply_secret(staged()).await;
    site.0.fails("vault set own/web/pw --now --wait < typo", "validation").await;

    site.0.fails("vault set own/web/pw --wait < bad", "rolled").await;
    site.reloaded(&["good packaged", "bad packaged", "good packaged"]).await;

    // Outside of a rollback, a refusal leaves the files as they are.
    site.0.ok("vault set own/web/pw --now --wait < better").await;
    site.0.fails("vault set own/web/pw --now --wait < typo", "validation").await;
    site.has_files("better packaged").await;
}

#[tokio::test]
async fn item_follows_its_files_both_ways_slow() {
    let site = OneMachineMesh::new().await;
    site.write_collection(staged());
    site.0.ok(APPLY).await;
    site.has_files("packaged one # port one").await;

    // Only the contributor's own file is refused.
    site.command("valid", r#"[ "${1##*/}" != own ] || ! grep typo "$1""#);
    site.0.fails("config set web1 port word typo --now --wait", "validation").await;
    site.0.ok("config set web1 port word two --now --wait").await;
    site.has_files("packaged two # port two").await;
    assert!(site.reloads().iter().all(|files| !files.contains("typo")), "{:?}", site.reloads());

    site.command("valid", "! grep -q bad wall");
    site.0.fails("config set web1 port word bad --wait", "rolled").await;
    site.has_files("packaged two # port two").await;

    // A rollback doesn't bring an item that the collector has refused.
    site.command("valid", r#"[ "${1##*/}" != wall ] || ! grep typo "$1""#);
    site.0.fails("config set web1 port word typo --now --wait", "validation").await;
    site.0.fails("config set web1 port word bad --wait", "rolled").await;
    site.has_files("packaged typo # port two").await;
}

#[tokio::test]
async fn lost_module_goes_and_the_objection_is_shown() {
    let site = OneMachineMesh::new().await;
    site.module("web", &[("a", "one"), ("b", "two")], json!({}));
    site.assign("web");
    site.0.ok(APPLY).await;

    site.command("valid", "! grep -q '/b\t$' || { echo b is missing >&2; exit 1; }");
    site.0.fails("unassign web1 web --wait", "b is missing").await;
    assert_eq!(site.files(), "packaged");

    site.command("valid", "true");
    site.0.ok(APPLY).await;
    assert_eq!(site.0.states().await, ["applied"]);
}
