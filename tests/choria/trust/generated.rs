//! Compares our verdicts with those of Go on hierarchies of CAs that lab/chains.go generates from seeds.
use quartermaster_common::clock;
use quartermaster_proto::choria::authority::{Authority, CertificateTerms, CertificateUse};
use quartermaster_proto::choria::certificate::{CERTIFICATE, blocks};
use quartermaster_proto::choria::trust::{NameCoverage, SignerScope, verify};
use serde::Deserialize;
use serde_json::{Value, json};

use super::ask_go;
use crate::support::folder::Folder;

#[derive(Deserialize)]
struct Hierarchy {
    name: String,
    roots: String,
    signer: String,
    key: String,
    plain: String,
    rich: String,
}

struct Verdict {
    about: &'static str,
    /// For Go.
    question: Value,
    refusal: Option<String>,
}

fn our_verdicts(case: &Hierarchy) -> Vec<Verdict> {
    let terms = CertificateTerms { now: clock::now(), seconds: 3600, random: [1; 16] };
    let now = terms.now.seconds();
    let roots = blocks(&case.roots, CERTIFICATE);
    let refusal = |chain: &str, usage| {
        verify(&blocks(chain, CERTIFICATE), &roots, usage, now).err().map(|why| why.to_string())
    };

    let mut verdicts = Vec::new();
    let mut add = |about, chain: &str, usage: &str, refusal| {
        verdicts.push(Verdict { about, question: json!([chain, case.roots, usage]), refusal });
    };
    add("a helper's", &case.rich, "client", refusal(&case.rich, CertificateUse::Client));
    add("a broker's", &case.rich, "broker", refusal(&case.rich, CertificateUse::Broker));

    let scope = SignerScope::of(&blocks(&case.signer, CERTIFICATE), &roots, now)
        .and_then(SignerScope::without_policies);
    if let Ok(scope) = &scope
        && case.name.contains("example")
    {
        let is_covered = scope.coverage(&case.name) == NameCoverage::All;
        add("coverage", &case.plain, "client", (!is_covered).then(String::new));
    }
    let predicted = scope.and_then(|scope| scope.check_name(&case.name)).err().map(|why| why.to_string());
    add("the prediction", &case.plain, "client", predicted.clone());

    match Authority::from_pem(&case.signer, &case.key).and_then(|ca| ca.try_signing(&case.name, terms)) {
        Ok(ours) => {
            add("our own", &ours, "client", refusal(&ours, CertificateUse::Client));
            add("our own, predicted", &ours, "client", predicted);
        }
        // Signing goes by the CA's own file, even if the broker knows a better certificate of that CA.
        Err(_) if !case.signer.ends_with(&case.roots) => {}
        Err(error) => add("signing", &case.plain, "client", Some(error.to_string())),
    }
    verdicts
}

#[test]
#[ignore = "long: many generated certificates"]
fn verdicts_agree_with_go() {
    let folder = Folder::new();
    let count = std::env::var("QM_CA_SEEDS").map_or(600, |count| count.parse::<u32>().unwrap());

    let mut verdicts = Vec::new();
    for (seed, answer) in ask_go(&folder, "seed", &(0..count).collect()).iter().enumerate() {
        let case = Hierarchy::deserialize(&answer["value"]).unwrap();
        verdicts.extend(our_verdicts(&case).into_iter().map(|verdict| (seed, verdict)));
    }

    let questions = verdicts.iter().map(|(_, verdict)| verdict.question.clone()).collect();
    let answers = ask_go(&folder, "chain", &questions);
    assert_eq!(answers.len(), verdicts.len());
    for ((seed, Verdict { about, refusal, .. }), go) in verdicts.iter().zip(&answers) {
        assert_eq!(
            refusal.is_some(),
            go["error"].is_string(),
            "seed {seed}, {about}: {refusal:?}, but Go says {go}"
        );
    }

    let errors: Vec<_> = answers.iter().filter_map(|answer| answer["error"].as_str()).collect();
    println!("Go refuses {} of {}", errors.len(), answers.len());
    assert!((answers.len() / 5..answers.len() * 4 / 5).contains(&errors.len()));
    for kind in [
        "not permitted",
        "excluded",
        "key usage",
        "policies",
        "path length",
        "expired",
        "critical",
        "insecure",
    ] {
        assert!(errors.iter().any(|error| error.contains(kind)), "no case of {kind}");
    }
}

#[test]
fn patterns_are_compared() {
    for (pattern, allowed, expected) in [
        ("web*.PROD.example.net", "*.example.net", NameCoverage::All),
        ("*.example.net", "*.prod.example.net", NameCoverage::Part),
        ("*.example.net", "db.example.net", NameCoverage::Part),
        ("web*", "*.example.net", NameCoverage::Part),
        ("*example.net", "*.example.net", NameCoverage::Part),
        ("web*.example.net", "db*.example.net", NameCoverage::None),
        ("*.example.net", "example.net", NameCoverage::None),
        ("example.net", "*.example.net", NameCoverage::None),
    ] {
        assert_eq!(NameCoverage::of(pattern, &[allowed.to_owned()]), expected, "{pattern} in {allowed}");
    }
}
