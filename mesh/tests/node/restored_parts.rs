//! Restores broker, `serve` and vault in each combination, after a user name has changed with its password.
//!
//! web1 runs all the time, web2 restarts after the restore, and web3 is off from the backup until then.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_lab::mesh::fleet::EmulatedMachines;
use quartermaster_mesh::vault::SecretValue;
use quartermaster_mesh::vault::service::{AdminClient, AdminReply, AdminRequest};
use serde_json::{Value, json};

use crate::support::{Fleet, Ready, Team};

const BROKER: &str = "mesh/broker";
/// The operator's copy of the state would repair the broker just as that of `serve` does.
const SERVE: &str = "serve mesh/copy";
const VAULT: &str = "mesh/vault";

/// The user name, the password, and a secret that never changes.
const OLD: &str = "old old cert";
const NEW: &str = "new new cert";
const APPLY: &str = "apply site --secret own/app/key=key --wait";
const SET_AGAIN: &str = "apply DIR --now --secret own/app/key=FILE";
const APPLY_NOW: &str = "apply DIR --now`";
const WITH_OLD_VALUES: &str = "with the outdated values from the backup";
/// The subject on which `serve` lists the machines that it has not heard from, and that of its record.
const UNHEARD: &str = "_INBOX_mesh-state.service.unheard-machines";
const RECORD: &str = "$KV.mesh-service_rollouts.losses";

struct Restore {
    team: Team,
    machines: [Option<EmulatedMachines>; 3],
}

impl Restore {
    /// All machines have the old revision, and there is a backup of all services.
    async fn backed_up(policy: Value) -> Self {
        let mut site = Self { team: Team::running("").await, machines: [None, None, None] };
        site.team.write_app("site", "${config:title} ${secret:key} ${secret:cert}", policy);
        site.team.write("cert", "cert");
        site.write("old");
        site.team.ok("apply site --secret own/app/key=key --secret own/app/cert=cert").await;
        for number in 1..=3 {
            site.boot(number).await;
        }
        site.team.wait_for(Ready::Everything).await;
        site.has([OLD; 3]).await;

        site.back_up().await;
        site
    }

    async fn back_up(&mut self) {
        self.machines[2] = None;
        self.team.kill("");
        self.team
            .sh(&format!("rm -rf backup; mkdir backup; cp -a --parents {BROKER} {SERVE} {VAULT} backup"));

        self.start_services().await;
        self.team.wait_for(Ready::Services).await;
        self.shows(&["applied 2"]).await;
    }

    /// Writes the user name into the folder, and the password into the file `key`.
    fn write(&self, word: &str) {
        self.team.write_site("web[1-3]", word);
        self.team.write("key", word);
    }

    async fn change_both(&self) {
        self.write("new");
        self.team.ok(&format!("{APPLY} --allow-offline")).await;
        self.has([NEW, NEW, OLD]).await;
    }

    async fn boot(&mut self, number: usize) {
        let token = format!("token{number}");
        if !self.team.at(&token).exists() {
            self.team.write(&token, self.team.ok(&format!("invite web{number}")).await);
            self.team.sh("mkdir -p machines");
        }

        let token = std::fs::read_to_string(self.team.at(&token)).unwrap();
        let machine = EmulatedMachines::start(&self.team.at("machines"), &token, &[format!("web{number}")]);
        self.machines[number - 1] = Some(machine.unwrap());
    }

    async fn start_services(&mut self) {
        self.team.start_brokers();
        self.team.wait_for(Ready::Brokers).await;
        self.team.start("serve", "serve --state-dir serve");
        self.team.start("vault", "vault");
    }

    /// The machines start together with the services, so that they may ask before anything is repaired.
    async fn restore(&mut self, parts: &[&str]) {
        self.machines[1] = None;
        self.team.kill("");
        let parts = parts.join(" ");
        self.team.sh(&format!("rm -r {parts}; cd backup; cp -a --parents {parts} .."));

        self.start_services().await;
        self.boot(2).await;
        self.boot(3).await;
    }

    fn files(&self) -> [String; 3] {
        [1, 2, 3].map(|number| crate::support::file_of(&self.team.at(&format!("machines/web{number}"))))
    }

    async fn has(&self, files: [&str; 3]) {
        Fleet::until(files.map(str::to_owned), async || self.files()).await;
    }

    /// Waits until `status` has all these texts.
    async fn shows(&self, texts: &[&str]) {
        Fleet::until(None, async || {
            let status = self.team.run("status").await;
            texts.iter().any(|text| !status.out.contains(text)).then(|| status.out + &status.err)
        })
        .await;
    }

    /// Waits until exactly these machines wait with this fix, and all others are applied. No file may
    /// change meanwhile.
    async fn keeps(&self, files: [&str; 3], waiting: &[&str], fix: &str) {
        let expected = (json!(waiting), json!(3 - waiting.len()));

        Fleet::until((expected, String::new()), async || {
            assert_eq!(self.files(), files);
            let ran = self.team.run("status --json").await;
            let status: Value = serde_json::from_str(&ran.out).unwrap_or_default();

            let findings = status["findings"].as_array().into_iter().flatten();
            let (named, others): (Vec<_>, Vec<_>) =
                findings.partition(|found| found["reason"].as_str().unwrap().contains(fix));
            let named = named.iter().flat_map(|found| found["machines"].as_array().unwrap());
            let machines = json!(named.filter_map(Value::as_str).collect::<BTreeSet<_>>());
            let others = others.iter().map(ToString::to_string).collect();
            ((machines, status["modules"]["applied"].clone()), others)
        })
        .await;

        self.team.fails("status --fail-on any", fix).await;
        assert_eq!(self.files(), files);
    }

    /// Runs a fix as it is printed.
    async fn recovers(&self, fix: &str, content: &str) {
        self.team.ok(&fix.replace("DIR", "site").replace("FILE", "key").replace('`', "")).await;
        self.has([content; 3]).await;
        self.team.wait_for(Ready::Everything).await;
    }
}

fn policy() -> Value {
    json!({"max_parallel": 3, "min_healthy_time": "0s"})
}

#[tokio::test]
async fn all_three() {
    let mut site = Restore::backed_up(policy()).await;
    site.change_both().await;
    site.restore(&[BROKER, SERVE, VAULT]).await;
    site.keeps([NEW, NEW, OLD], &["web1", "web2"], SET_AGAIN).await;

    site.team.fails("vault set own/app/key < new", "with the outdated values from the backup").await;

    // The folder of the backup alone changes no file, and neither does a single value.
    site.write("old");
    site.team.fails("apply site --now --wait --timeout 2s", SET_AGAIN).await;
    site.team.fails("config set @web app title old --now --wait", SET_AGAIN).await;
    assert_eq!(site.files(), [NEW, NEW, OLD]);

    // web3 would take each half of the newer revision.
    site.write("new");
    for half in [
        "apply site --now",
        "apply site --secret own/app/cert=cert",
        "config set @web app title new --now",
        "vault set own/app/key --now < new",
    ] {
        site.team.fails(half, "refused: a restore from a backup has lost").await;
    }
    site.keeps([NEW, NEW, OLD], &["web1", "web2"], SET_AGAIN).await;

    site.team.ok(APPLY).await;
    assert_eq!(site.files(), [NEW; 3]);
    site.team.wait_for(Ready::Everything).await;
}

#[tokio::test]
async fn broker_and_serve() {
    let mut site = Restore::backed_up(Value::Null).await;
    site.change_both().await;
    site.restore(&[BROKER, SERVE]).await;

    site.keeps([NEW, NEW, OLD], &["web1", "web2", "web3"], SET_AGAIN).await;
    site.team.fails("vault set own/app/key < new", "with the outdated values from the backup").await;
    site.recovers(SET_AGAIN, NEW).await;
}

#[tokio::test]
async fn broker_and_serve_after_two_commands() {
    let mut site = Restore::backed_up(Value::Null).await;
    site.team.ok("vault set own/app/key < new").await;
    site.team.ok("config set @web app title new --wait").await;
    site.has([NEW, NEW, OLD]).await;
    site.restore(&[BROKER, SERVE]).await;

    site.keeps([NEW, NEW, OLD], &["web1", "web2", "web3"], SET_AGAIN).await;
    site.recovers(SET_AGAIN, OLD).await;
}

#[tokio::test]
async fn broker_and_vault() {
    let mut site = Restore::backed_up(policy()).await;
    site.change_both().await;
    site.restore(&[BROKER, VAULT]).await;

    site.keeps([NEW, NEW, OLD], &["web1", "web2", "web3"], SET_AGAIN).await;
    site.team.fails("config set @web app title staged --wait", SET_AGAIN).await;
    assert_eq!(site.files(), [NEW, NEW, OLD]);
    site.recovers(SET_AGAIN, NEW).await;
}

/// Otherwise all machines would get the change at once, and apply it unchecked when the secret arrives.
#[tokio::test]
async fn rollout_waits_for_a_withheld_secret() {
    let mut site = Restore::backed_up(json!({"max_parallel": 1, "min_healthy_time": "0s"})).await;
    site.change_both().await;
    site.restore(&[VAULT]).await;
    site.keeps([NEW, NEW, OLD], &["web1", "web2", "web3"], SET_AGAIN).await;

    site.team.ok("config set @web app title staged").await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    site.team.ok("vault set own/app/key --now < new").await;

    let progress = site.team.ok("rollout status app --watch").await;
    assert!(progress.contains("done; 3 healthy"), "{progress}");
    site.has(["staged new cert"; 3]).await;
}

#[tokio::test]
async fn serve_and_vault() {
    let mut site = Restore::backed_up(Value::Null).await;
    site.change_both().await;
    site.restore(&[SERVE, VAULT]).await;

    site.keeps([NEW, NEW, OLD], &["web1", "web2", "web3"], SET_AGAIN).await;
    site.recovers(SET_AGAIN, NEW).await;
}

#[tokio::test]
async fn broker_alone_needs_no_operator() {
    let mut site = Restore::backed_up(Value::Null).await;
    site.change_both().await;
    site.restore(&[BROKER]).await;

    site.has([NEW; 3]).await;
    site.team.wait_for(Ready::Everything).await;
}

#[tokio::test]
async fn newer_value_alone_is_kept() {
    let mut site = Restore::backed_up(Value::Null).await;
    site.team.ok("config set @web app title new --wait").await;
    site.restore(&[BROKER, SERVE, VAULT]).await;

    site.keeps(["new old cert", "new old cert", OLD], &["web1", "web2"], APPLY_NOW).await;
    site.recovers(APPLY_NOW, OLD).await;
}

#[tokio::test]
async fn recorded_revision_refuses_routine_changes() {
    const KEPT: &str = "new old cert";
    let mut site = Restore::backed_up(Value::Null).await;
    site.team.ok("config set @web app title new --wait").await;
    site.restore(&[BROKER, SERVE, VAULT]).await;
    site.team.logged("serve", "a backup was restored that lacks the module's newest revision").await;

    // From here on, only the record on the broker shows the loss.
    site.machines = [None, None, None];
    site.team.start("serve", "serve --state-dir serve");
    site.team.wait_for(Ready::Services).await;

    // A removal works, and doesn't pass for the recovery.
    site.team.ok("group remove web web3").await;
    site.team.write_site("web[1-2]", "old");
    for change in [
        "vault set own/app/cert < renewed",
        "vault set own/app/cert/web1 < renewed",
        "vault rotate own/app/key",
        "vault set own/app/cert --socket mesh/vault/admin.sock < renewed",
        "vault set own/app/cert --socket mesh/vault/admin.sock --site none < renewed",
        "config set web1 app other value",
        "group add web web4",
        "apply site --secret own/app/cert=key",
    ] {
        site.team.fails(change, WITH_OLD_VALUES).await;
    }

    // Machines also keep their values if a secret gets past the check.
    let value = SecretValue::new(b"renewed".to_vec());
    let request = AdminRequest::Set { name: "own/app/cert".to_owned(), value, at_once: false };
    let reply = AdminClient::connect(&site.team.at("mesh/vault/admin.sock")).unwrap().ask(&request).unwrap();
    assert!(matches!(reply, AdminReply::Version(_)), "{reply:?}");
    for number in 1..=3 {
        site.boot(number).await;
    }
    site.has([KEPT, KEPT, ""]).await;
    site.shows(&["waiting 2", APPLY_NOW]).await;
    assert_eq!(site.files(), [KEPT, KEPT, ""]);

    site.team.write_site("web[1-2]", "new");
    site.team.ok("apply site --now").await;
    site.team.ok("vault set own/app/cert < later").await;
    site.has(["new old later", "new old later", ""]).await;
}

#[tokio::test]
async fn recorded_secret_refuses_an_apply_without_it() {
    let mut site = Restore::backed_up(Value::Null).await;
    site.change_both().await;
    site.restore(&[BROKER, SERVE, VAULT]).await;
    site.team.logged("serve", "a backup was restored that lacks the newest value of a secret").await;
    site.keeps([NEW, NEW, OLD], &["web1", "web2"], SET_AGAIN).await;

    site.machines[0] = None;
    site.machines[1] = None;
    for title in ["old", "new"] {
        site.write(title);
        site.team.fails("apply site --now", "with the outdated secrets from the backup").await;
    }

    site.team.ok("unassign @web app").await;
    site.has([NEW, NEW, ""]).await;
    site.team.ok("remove web[1-2]").await;
    site.team.ok("apply site").await;
    site.has([NEW, NEW, "new old cert"]).await;
}

#[tokio::test]
async fn command_asks_the_machines_that_serve_has_not_heard() {
    const CHANGE: &str = "vault set own/app/cert < renewed";
    let mut site = Restore::backed_up(Value::Null).await;
    site.team.ok("config set web1 app title new --wait").await;
    site.restore(&[BROKER, SERVE, VAULT]).await;
    site.keeps(["new old cert", OLD, OLD], &["web1"], APPLY_NOW).await;

    let state = site.team.broker().service().connect(false).await.unwrap().state;
    let client = state.client();
    Fleet::until(true, async || {
        let Ok(reply) = client.request(UNHEARD, r#"{"modules":["app"]}"#.into()).await else { return false };
        let unheard = String::from_utf8_lossy(&reply.payload);
        unheard.starts_with(r#"{"machines":["#) && !unheard.contains("web2") && !unheard.contains("web3")
    })
    .await;

    // Neither an older `serve` nor one that is down answers, or keeps a record.
    site.team.kill("serve");
    let store_record = async |record: &'static str| {
        state.jetstream().publish(RECORD, record.into()).await.unwrap().await.unwrap();
    };
    store_record("").await;
    site.team.fails(CHANGE, WITH_OLD_VALUES).await;

    let mut requests = client.subscribe(UNHEARD).await.unwrap();
    let mut change_with_unheard = async |machines: Value| {
        let answer = async {
            let reply_to = requests.next().await.unwrap().reply.unwrap();
            client.publish(reply_to, json!({"machines": machines}).to_string().into()).await.unwrap();
        };
        tokio::join!(site.team.run(CHANGE), answer).0
    };
    for (record, unheard, is_refused) in [
        ("", json!(["web1"]), true),
        ("", Value::Null, true),
        ("damaged", json!([]), true),
        ("", json!(["web2"]), false),
    ] {
        store_record(record).await;
        let ran = change_with_unheard(unheard).await;
        assert_eq!(
            (ran.err.contains(WITH_OLD_VALUES), ran.code),
            (is_refused, Some(is_refused.into())),
            "{ran:?}"
        );
    }
}

#[tokio::test]
async fn newer_plan_is_kept() {
    let mut site = Restore::backed_up(Value::Null).await;
    site.team.write_app("other", "changed", Value::Null);
    site.team.sh("cp site/mesh.yaml other");
    site.team.ok("apply other --wait --allow-offline").await;
    site.restore(&[BROKER, SERVE, VAULT]).await;

    site.keeps(["changed", "changed", OLD], &["web1", "web2"], APPLY_NOW).await;
    site.team.fails("config set @web app title new", WITH_OLD_VALUES).await;
    site.recovers(APPLY_NOW, OLD).await;
}

/// Nothing that the broker has shows this loss to a machine that keeps running.
#[tokio::test]
async fn newer_secret_alone_is_kept_and_removals_act() {
    let mut site = Restore::backed_up(Value::Null).await;
    site.team.ok("vault set own/app/key --wait < new").await;
    site.restore(&[BROKER, SERVE, VAULT]).await;
    site.keeps(["old new cert", "old new cert", OLD], &["web1", "web2"], SET_AGAIN).await;

    site.team.ok("group remove web web1 --wait").await;
    assert_eq!(site.files(), ["", "old new cert", OLD]);
    site.team.write_site("web2", "old");
    site.team.ok("apply site --prune").await;
    site.has(["", "old new cert", ""]).await;
    site.team.ok("remove web2").await;
    assert_eq!(site.team.may_log_in("web2", "machines").await, [false]);
}

/// The versions that machines see also rise with the values of other groups.
#[tokio::test]
async fn secret_of_one_machine_is_not_replaced_by_the_shared_one() {
    let mut site = Restore::backed_up(Value::Null).await;
    site.team.ok("vault set own/app/key/web1 --wait < own").await;
    site.back_up().await;
    site.team.ok("vault set own/app/key/web1 --wait < newer").await;
    site.restore(&[BROKER, SERVE, VAULT]).await;

    let fix = "--secret own/app/key/web1=FILE";
    site.keeps(["old newer cert", OLD, OLD], &["web1"], fix).await;
    site.team.fails("vault set own/app/key --wait < shared", fix).await;
    site.keeps(["old newer cert", "old shared cert", "old shared cert"], &["web1"], fix).await;
}

#[tokio::test]
async fn module_that_the_backup_lacks_can_be_removed() {
    let mut site = Restore::backed_up(Value::Null).await;
    let file = json!({"path": "/etc/late", "template": "late", "owner-at-runtime": "owned"});
    site.team.write("late/module.json", json!({"files": [file]}).to_string());
    site.team.write("late/templates/late", "late");
    site.team.ok("assign @web late --module late/module.json --templates late/templates --wait").await;
    site.restore(&[BROKER, SERVE, VAULT]).await;
    site.shows(&["applied 3", "unassign NODE late --now"]).await;

    for node in ["web1", "web2"] {
        let file = site.team.at(&format!("machines/{node}/root/etc/late"));
        assert!(file.exists());
        site.team.ok(&format!("unassign {node} late --now --wait")).await;
        assert!(!file.exists());
    }
    site.team.wait_for(Ready::Everything).await;
}
