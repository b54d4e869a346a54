//! Status polls in simulated time. Each machine is in a situation for which the manual names a state.
//!
//! Replies are delayed, missing or repeated.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::status_poll::{DENIED, StatusPollReply};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use super::PolledState::{Applied, Behind, Failed, Offline, Unchecked, Unknown, Waiting};
use super::ask::{GRACE, collect};
use super::judge::{Expected, ExpectedModule};
use super::question::PolledDeclaration;
use super::services::ServiceStates;
use super::{MemberState, MeshStatus, PolledState};
use crate::control::seeds;
use crate::control::state::{ModuleRevisions, PLAN, RevisionRole};

const SECRET: &str = "own/app/key";
/// Reasons contain the texts of templates and commands, which can say anything.
const MISLEADING: &str = "it waits; its assignment disappeared, restored from a backup";

/// Each situation, its state, and whether sending something again can help.
const SITUATIONS: [(&str, PolledState, bool); 25] = [
    ("current", Applied, false),
    ("before its turn", Behind, false),
    ("disconnected", Offline, false),
    ("frozen", Offline, false),
    ("cloned", Failed, false),
    ("no surveys", Unknown, false),
    ("no module", Behind, true),
    ("old plan", Behind, true),
    ("old value", Behind, true),
    ("deleted value", Behind, true),
    ("old secret", Behind, true),
    ("denied secret", Failed, true),
    ("writing", Behind, false),
    ("no provider", Waiting, false),
    ("partial revision", Waiting, true),
    ("unknown cause", Behind, true),
    ("broken", Failed, false),
    ("broken, missed the fix", Failed, true),
    ("dead unit", Failed, false),
    ("stopped unit", Unchecked, false),
    ("stopped unit, old secret", Behind, true),
    ("unobserved unit", Behind, false),
    ("lost assignment", Failed, true),
    ("missed removal", Behind, true),
    ("failed removal", Failed, false),
];

fn assignment(node: &str) -> String {
    let digest = Digest::of(b"");
    format!(
        r#"{{"node":"{node}","module":"app","provisioning":{{"templates":{{"reference":"file:/t","digest":"{digest}"}}}}}}"#
    )
}

/// What arrives from a machine in this situation.
fn messages(node: &str, situation: &str) -> Vec<Option<Value>> {
    let (health, causes) = match situation {
        "writing" => (json!({"pending": MISLEADING}), json!({})),
        "no provider" => (json!({"pending": "…"}), json!({"app": "missing"})),
        "partial revision" => (json!({"pending": "…"}), json!({"app": "partial-revision"})),
        "unknown cause" => (json!({"pending": "…"}), json!({"app": "from-the-future"})),
        "broken" | "broken, missed the fix" => (json!({"failed": MISLEADING}), json!({})),
        "dead unit" => (json!({"failed": "…"}), json!({"app": "programs"})),
        "stopped unit" | "stopped unit, old secret" => {
            (json!({"incomplete": "…"}), json!({"app": "programs"}))
        }
        "unobserved unit" => (json!({"pending": "…"}), json!({"app": "programs"})),
        "lost assignment" => (json!({"failed": "…"}), json!({"app": "lost-assignment"})),
        "failed removal" => (json!({"failed": "…"}), json!({"app": "removing"})),
        _ => (json!({"applied": {"units": {}}}), json!({})),
    };
    let plan = ShortDigest::of(assignment(node));
    let mut app = json!({"plan": plan, "values": {"port": ShortDigest::of("80")}, "secrets": {SECRET: 7}, "health": health});
    match situation {
        "old plan" => app["plan"] = json!(1),
        "old value" | "before its turn" | "broken, missed the fix" => app["values"]["port"] = json!(1),
        "deleted value" => app["values"]["debug"] = json!(1),
        "old secret" | "stopped unit, old secret" => app["secrets"][SECRET] = json!(6),
        _ => {}
    }

    let reply = |modules: Value| Some(json!({"run": "r", "pins": [], "modules": modules, "causes": causes}));
    match situation {
        "frozen" => Vec::new(),
        "disconnected" => vec![None],
        "no surveys" => vec![Some(json!({"pending": "…"}))],
        "no module" => vec![reply(json!({}))],
        "cloned" => vec![reply(json!({"app": app})); 3],
        _ => vec![reply(json!({"app": app}))],
    }
}

/// Machines reply one after the other, with gaps as under a heavy load.
async fn status_poll(machines: &BTreeMap<String, &str>, has_vault: bool, random: &mut StdRng) -> MeshStatus {
    let mut arrivals = Vec::new();
    let mut at = Instant::now();
    for (node, situation) in machines {
        for (number, body) in messages(node, situation).into_iter().enumerate() {
            at += Duration::from_millis(random.random_range(0..if number == 0 { 2_900 } else { 40 }));
            arrivals.push((at, node.clone(), body));
        }
    }
    let arrivals = stream::iter(arrivals).then(async |(at, node, body)| {
        sleep_until(at).await;
        (node, body.map(|body| serde_json::from_value::<StatusPollReply>(body).ok()))
    });
    let names = machines.keys().cloned().collect();
    let mut replies =
        collect(names, async |_| Ok(()), arrivals.chain(stream::pending()), GRACE).await.unwrap();

    let has_frozen = machines.values().any(|situation| *situation == "frozen");
    assert!(at.elapsed() <= Duration::from_millis(if has_frozen { 3_010 } else { 60 }));

    let mut revisions = ModuleRevisions::default();
    let plan = revisions.intern(&assignment("_"));
    let inputs = BTreeMap::from([(PLAN.to_owned(), plan), ("port".to_owned(), revisions.intern("80"))]);
    let declared = machines.keys().filter(|node| !machines[*node].ends_with("removal"));
    revisions.target.machines = declared.map(|node| (node.clone(), inputs.clone().into())).collect();

    let question = PolledDeclaration([("app", (&revisions, RevisionRole::Target))].into());
    for (node, own) in &mut replies {
        for reply in own.iter_mut().flatten() {
            reply.shorten(&question.request(node).declared);
            assert!(machines[node] != "current" || reply.modules.is_empty());

            // A module that was declared otherwise meanwhile is described again, and must fare the same.
            let nothing = PolledDeclaration(BTreeMap::new());
            question.carry_over(if random.random_bool(0.5) { &question } else { &nothing }, node, reply);
        }
    }

    let queue = machines.keys().filter(|node| machines[*node] == "before its turn").cloned().collect();
    let queue = Some(("1".to_owned(), queue));
    let module = ExpectedModule {
        name: "app",
        revisions: &revisions,
        role: RevisionRole::Target,
        awaiting_turn: queue,
        direct: BTreeMap::new(),
    };
    let version = |node: &String| if machines[node] == "denied secret" { DENIED } else { 7 };
    let versions = machines.keys().map(|node| ((node.clone(), SECRET.to_owned()), version(node)));
    let expected = Expected { modules: vec![module], versions: has_vault.then(|| versions.collect()) };

    let view = |node: &String| expected.view(node, replies.get(node).map_or(&[], Vec::as_slice), Some(0));
    let views = machines.keys().map(|node| (node.clone(), view(node))).collect();
    let members = machines.keys().map(|node| (node.clone(), MemberState::Member)).collect();
    MeshStatus::new(views, &members, 0, Vec::new(), ServiceStates::default(), 0)
}

#[tokio::test(start_paused = true)]
async fn states_and_verdict_are_true() {
    for seed in seeds(100) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut fleet = BTreeMap::new();
        for number in 0..random.random_range(1..12) {
            // Most machines are well, so that one fault often decides the verdict.
            let choices = if random.random_bool(0.6) { 2 } else { SITUATIONS.len() };
            fleet.insert(format!("web{number}"), SITUATIONS[random.random_range(0..choices)]);
        }
        let machines = fleet.iter().map(|(node, (situation, ..))| (node.clone(), *situation)).collect();

        let status = status_poll(&machines, true, &mut random).await;
        for (node, (situation, state, is_repaired)) in &fleet {
            let found = &status.views[node].modules["app"];
            assert_eq!((found.state, found.repair.is_some()), (*state, *is_repaired), "{situation}");
        }
        assert_eq!(status.ok, machines.values().all(|one| ["current", "before its turn"].contains(one)));
        assert_eq!(status.modules.values().sum::<usize>(), fleet.len());

        let without_vault = status_poll(&machines, false, &mut random).await;
        assert_eq!(without_vault.modules[&Applied], 0);
    }
}

#[tokio::test(start_paused = true)]
async fn chatter_does_not_prolong_a_survey() {
    let chatter = stream::iter(["web1", "stranger"].repeat(100)).then(async |node| {
        sleep(Duration::from_millis(100)).await;
        (node.to_owned(), Some(()))
    });

    let began = Instant::now();
    let replies = collect(["web1".to_owned(), "web2".to_owned()].into(), async |_| Ok(()), chatter, GRACE)
        .await
        .unwrap();
    assert_eq!(replies, [("web1".to_owned(), vec![(); 2])].into());
    assert!(began.elapsed() < Duration::from_secs(4));
}

#[tokio::test(start_paused = true)]
async fn few_replies_wait_at_once() {
    let (sender, receiver) = futures::channel::mpsc::unbounded();
    let waiting = Cell::new(0);
    let ask = async |node: String| {
        if node.starts_with("web") {
            waiting.set(waiting.get() + 1);
            assert!(waiting.get() <= 256);
            sender.unbounded_send((node, Some(()))).unwrap();
        }
        Ok(())
    };
    let messages = receiver.inspect(|_| waiting.set(waiting.get() - 1));

    // The frozen machines are asked first, and must not hide the others.
    let names = (0..2_000).flat_map(|number| [format!("frozen{number}"), format!("web{number}")]);
    let began = Instant::now();
    assert_eq!(collect(names.collect(), ask, messages, GRACE).await.unwrap().len(), 2_000);
    assert!(began.elapsed() < Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn frozen_machines_free_their_places() {
    let (sender, receiver) = futures::channel::mpsc::unbounded::<(Instant, String)>();
    let ask = async |node: String| {
        if node.starts_with("web") {
            sender.unbounded_send((Instant::now() + Duration::from_millis(50), node)).unwrap();
        }
        Ok(())
    };
    let messages = receiver.then(async |(at, node): (Instant, String)| {
        sleep_until(at).await;
        (node, Some(()))
    });

    let frozen = (0..255).map(|number| format!("frozen{number}"));
    let names = frozen.chain((0..1_000).map(|number| format!("web{number}")));
    let began = Instant::now();
    assert_eq!(collect(names.collect(), ask, messages, GRACE).await.unwrap().len(), 1_000);
    assert!(began.elapsed() < Duration::from_secs(5));
}
