//! Compares what we expect of a reply's policies with Choria's own authorisation.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quartermaster_proto::helper::{HelperReply, PolicyCaller, ReprovisionAuthority, policy_findings};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::dropin::ask_go;

const CALLER: &str = "choria=qm";
const CASES: usize = 2000;

/// One of the choices between `|`. The first is the most frequent.
fn pick(random: &mut StdRng, choices: &'static str) -> &'static str {
    let choices: Vec<_> = choices.split('|').collect();
    choices[if random.random_bool(0.6) { 0 } else { random.random_range(0..choices.len()) }]
}

fn line(random: &mut StdRng) -> String {
    if random.random_bool(0.25) {
        let lines = "policy default allow|policy default deny|policy\tdefault allow;|policy default allowed| policy default allow|# allow|";
        return format!("{}\n", pick(random, lines));
    }

    let fields = [
        "allow|deny|deny|deny| allow|Allow",
        "\t|\t|\t\t| ",
        "choria=qm|*|choria=ann|choria=ann choria=qm|choria=ann,choria=qm|admins|/=q/|/^qm/|/ choria=qm|/(/ choria=qm|* choria=ann",
        "\t*|\treprovision|\tping reprovision|\tping|\tping,reprovision|\t* ",
        "\t*|\trole=web|\trole=db|\trole|\trole=web or role=db|\t!role=db|\t(x)|\trole=|",
        "\t*|\tweb|\tdb|\trole=web|\tnot db|\tdb\t*|\t* # why|",
        "\n|\n|\r\n| \n|\t\n",
    ];
    fields.map(|choices| pick(random, choices)).concat()
}

fn reply(random: &mut StdRng) -> HelperReply {
    let mut reply = HelperReply::default();
    for (key, values) in [
        ("rpcauthorization", "-|1|Yes|true|0|on|"),
        ("rpcauthprovider", "-|action_policy|Action_Policy|aaasvc|aaasvc_policy|other|"),
        ("plugin.actionpolicy.enable_default", "true|-|on|0"),
        ("plugin.actionpolicy.default_name", "-|rpcutil|"),
        ("plugin.actionpolicy.allow_unconfigured", "-|y|1|on"),
    ] {
        let value = pick(random, values);
        reply.configuration.extend((value != "-").then(|| (key.to_owned(), value.to_owned())));
    }

    for _ in 0..random.random_range(1..3) {
        let file = pick(random, "choria_provision.policy|default.policy|default.policy|rpcutil.policy");
        let policy = (0..random.random_range(0..4)).map(|_| line(random)).collect();
        reply.action_policies.insert(file.to_owned(), policy);
    }
    reply
}

fn for_go(reply: &HelperReply, agents: &[String], role: &str) -> Value {
    let written = reply.action_policies.iter().filter(|(_, policy)| !policy.is_empty());
    let mut files: BTreeMap<_, _> =
        written.map(|(name, policy)| (format!("policies/{name}"), policy.clone())).collect();
    files.insert("facts.json".to_owned(), json!({"role": role}).to_string());
    files.insert("classes.txt".to_owned(), role.to_owned());

    let claims = json!({"purpose": "choria_client_id", "callerid": CALLER, "agents": agents});
    let token =
        [json!({"alg": "EdDSA"}), claims, json!(0)].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let settings: Vec<_> =
        reply.configuration.iter().map(|(key, value)| format!("{key}={value}\n")).collect();
    json!({"Settings": settings.concat(), "Files": files, "Caller": CALLER, "Token": token.join(".")})
}

#[test]
fn generated_replies_allow_what_choria_allows() {
    let mut random = StdRng::seed_from_u64(1);
    let mut ours = Vec::new();
    let mut cases = Vec::new();
    for _ in 0..CASES {
        let reply = reply(&mut random);
        let agents = pick(
            &mut random,
            "rpcutil.ping choria_provision.reprovision|*|choria_provision.*|rpcutil.*|rpcutil *|",
        );
        let agents: Vec<_> = agents.split_whitespace().map(str::to_owned).collect();

        cases.push(for_go(&reply, &agents, pick(&mut random, "web|db")));
        ours.push(
            ReprovisionAuthority::of(&reply)
                .allows(&PolicyCaller { agents: Some(agents), ..PolicyCaller::named(CALLER) }),
        );
    }

    for ((theirs, ours), case) in ask_go("calls", &json!(cases)).iter().zip(&ours).zip(&cases) {
        assert!(ours.is_none_or(|allows| theirs["value"] == allows), "Choria says {theirs} to {case}");
    }
    let count = |result| ours.iter().filter(|ours| **ours == result).count();
    assert!(count(None) < CASES / 5 && count(Some(true)).min(count(Some(false))) > CASES / 5);
}

#[test]
fn misread_lines_and_closed_servers_are_found() {
    let findings = |file: &str, policy: &str| {
        let action_policies = [(file.to_owned(), policy.to_owned())].into();
        policy_findings(&HelperReply { action_policies, ..HelperReply::default() }).join("\n")
    };
    let good = "# Who may ask.\nallow\tchoria=ann /^up=/\tping get_fact\trole=web\tbase::web\n";
    assert_eq!(findings("rpcutil.policy", good), "");
    assert!(findings("choria_provision.policy", good).contains("allow no operator"));
    assert!(findings("default.policy", good).contains("enable_default"));

    for (line, words) in [
        ("deny choria=bob * * *", "skipped"),
        (" deny\t*\t*\t*\t*", "skipped"),
        ("deny\t*\t*\ta=1 or b=2\t*", "skipped"),
        ("allow\t*\t*\t*", "denies every caller"),
        ("deny\t*\t*\t*\t* ", "remove the trailing text"),
        ("deny\t*\t*\t*\t*\t# why", "remove the trailing text"),
        ("deny\tguests\t*\t*\t*", "matches no client"),
        ("deny\tchoria=a,choria=b\t*\t*\t*", "matches no client"),
        ("deny\t*\tping,inventory\t*\t*", "matches nothing"),
        ("policy default Allow", "counts as"),
    ] {
        let found = findings("rpcutil.policy", &format!("{good}{line}"));
        assert!(found.starts_with("line 3 of `rpcutil.policy`") && found.contains(words), "{line}: {found}");
    }
}
