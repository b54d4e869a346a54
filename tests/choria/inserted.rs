//! Inserts generated facts with rules. What they let through must be one value to Choria, NATS and OPA.
use quartermaster_actors::rules::{Rules, RulesSite};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::dropin::ask_go;

const PIECES: &[&str] = &[
    ",",
    ":",
    ".",
    "*",
    ">",
    " ",
    "\t",
    "\n",
    "\r",
    "\"",
    "'",
    "`",
    "\\",
    "/",
    "#",
    "=",
    "|",
    "(",
    ")",
    "{",
    "$",
    "?",
    "\0",
    "\u{85}",
    "\u{a0}",
    "\u{2028}",
    "\u{feff}",
    "/./",
    ".*",
    "...",
    " eve ",
    "\\u0041",
    "\nallow\t*\t*\t*\t*\n",
    "\nb := 1\n#",
];
const WORDS: &[&str] = &["a", "Z9", "ö", "_", "-"];

/// The kind of text, the text with `§` for the fact, and what its reader must find or allow.
const CASES: &[(&str, &str, &[&str])] = &[
    ("collectives", "choria,site_§_1", &["choria", "site_§_1"]),
    ("libdir", "/a:/b/§.d", &["/a", "/b/§.d"]),
    ("subject", "metrics.§", &["metrics.§"]),
    ("policy", "# owner §\npolicy default deny\nallow\tann\t*\t*\t*\n", &["ann"]),
    ("policy", "policy default deny\nallow\t§\t*\t*\t*\n", &["§"]),
    ("policy", "policy default deny\nallow\tann choria=§\tping\t*\t*\n", &["ann", "choria=§"]),
    ("policy", "policy default deny\nallow\t/^§$/\t*\t*\t*\n", &["§"]),
    ("rego", "package a\na := \"§\"\nc := \"\\\"§\"", &["§", "\"§"]),
    ("rego", "package a\n# \"\na := `§`", &["§"]),
    ("rego", "package a\na := \"`\" # §\n", &["`"]),
];

fn facts(seed: u64) -> Vec<String> {
    let mut random = StdRng::seed_from_u64(seed);
    let generated = (0..300).map(|number| {
        let pieces = (0..number % 5).map(|_| {
            let pool = if random.random_bool(0.4) { PIECES } else { WORDS };
            pool[random.random_range(0..pool.len())]
        });
        pieces.collect::<String>()
    });
    generated.chain(PIECES.iter().map(ToString::to_string)).collect()
}

/// Rules with this text, and a JSON pointer to it in their reply.
fn rules(kind: &str, text: &str) -> (Value, String) {
    let text = text.replace('§', "${server.facts.v}");
    let (all, pointer) = match kind {
        "subject" => {
            (json!({"server_claims": {"pub_subjects": [text]}}), "/server_claims/pub_subjects/0".into())
        }
        "policy" => (json!({"action_policies": {"a.policy": text}}), "/action_policies/a.policy".into()),
        "rego" => (json!({"opa_policies": {"a.rego": text}}), "/opa_policies/a.rego".into()),
        setting => (json!({"configuration": {setting: text}}), format!("/configuration/{setting}")),
    };
    (json!({"all": all, "rules": [{"names": ["*"]}]}), pointer)
}

#[tokio::test]
async fn facts_stay_one_value() {
    let seed = std::env::var("QM_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut questions = Vec::new();

    for (kind, text, expected) in CASES {
        let (written, pointer) = rules(kind, text);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), written.to_string()).unwrap();
        let rules = Rules::open(file.path(), RulesSite::default()).0.unwrap();

        for fact in facts(seed) {
            let input = json!({"identity": "web1", "inventory": json!({"facts": {"v": fact}}).to_string()});
            let Ok(reply) = rules.decide(input.to_string().as_bytes()).await.reply else {
                let has_syntax = fact.is_empty() || PIECES.iter().any(|piece| fact.contains(piece));
                assert!(has_syntax, "QM_SEED={seed}: {fact:?} is refused in {text:?}");
                continue;
            };

            let reply: Value = serde_json::from_str(&reply.value.to_json()).unwrap();
            let expected: Vec<_> = expected.iter().map(|item| item.replace('§', &fact)).collect();
            let probes = [expected.clone(), vec!["eve".into(), "metrics.eve".into()]].concat();
            questions.push(json!({"kind": kind, "text": reply.pointer(&pointer), "probes": probes, "expected": expected}));
        }
    }

    for (question, answer) in questions.iter().zip(ask_go("inserted", &json!(questions))) {
        assert_eq!(answer["value"], question["expected"], "QM_SEED={seed}: {question} {answer}");
    }
}
