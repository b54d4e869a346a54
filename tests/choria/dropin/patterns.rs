//! Patterns of `cert_deny_list`.

use serde_json::json;

use super::{ask_go, assert_none};

const NAMES: [&str; 9] = ["web-1.example.net", "a.mcollective", "db_2", "x", "aa", "a-b", "1.2", "a{", "[&]"];
const PATTERNS: [&str; 20] = [
    r"\.mcollective$",
    r"^[\w-.]+$",
    r"^[\d-z]+$",
    r"^[^\w-.]",
    r"^[.-\w]+$",
    r"^[a-z\d-.]+$",
    r"^[[:alpha:]-.]+$",
    r"^[\pL-.]+$",
    r"^[\p{L}-.]+$",
    r"a{",
    r"^a{2}$",
    r"^a{,2}$",
    r"{web}",
    r"[[]",
    r"[]a]{2}",
    r"\Qa.m\E",
    r"(?P<n>db)_\d",
    r"^(web",
    r"[z-a]",
    r"(?=a)",
];

#[test]
fn patterns_match_as_in_go() {
    let inputs: Vec<_> = PATTERNS.iter().map(|pattern| [&[*pattern], &NAMES[..]].concat()).collect();
    let folder = tempfile::tempdir().unwrap();
    let (yaml, cfg) = (folder.path().join("p.yaml"), folder.path().join("c.cfg"));
    std::fs::write(&cfg, "identity = p\nplugin.choria.middleware_hosts = b:1\n").unwrap();
    let mut problems = Vec::new();
    for (pattern, go) in PATTERNS.iter().zip(ask_go("regexp", &json!(inputs))) {
        let text = json!({"helper": "/bin/cat", "choria_insecure": true, "features": {"pki": true}, "cert_deny_list": [pattern]});
        std::fs::write(&yaml, text.to_string()).unwrap();
        let loaded =
            quartermaster::config::load(&yaml, Some(&cfg), &quartermaster::environment::system_context());
        let ours = loaded.usable().ok().map(|(config, _)| {
            json!(NAMES.iter().filter(|name| config.cert_deny_list[0].0.is_match(name)).collect::<Vec<_>>())
        });
        if ours.as_ref() != go.get("value") {
            problems.push(format!("{pattern}: Go {go}, ours {ours:?}"));
        }
    }
    assert_none(&problems);
}
