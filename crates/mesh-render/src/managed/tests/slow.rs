//! Checks edits and secrets with readers that aren't ours. `mesh/tests/readers/judge.py` makes the cases and
//! judges the answers.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use quartermaster_mesh_proto::plan::{Format, Managed, MergeMode};
use quartermaster_test_support::{repository, require};
use serde_json::{Value as Json, json};

use super::{FileClaims, ManagedError, merge, withdraw};
use crate::check::tests::render_secret;

fn bytes(text: &Json) -> Vec<u8> {
    text.as_str().unwrap().chars().map(|c| u8::try_from(c).unwrap()).collect()
}

fn latin(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

fn edit(request: &Json) -> Result<Json, ManagedError> {
    let format = Format::from_name(request["format"].as_str().unwrap()).unwrap();
    let managed = Managed { merge: Some(MergeMode::Path), ..format.into() };
    let (mut text, mut ours, mut last) = (bytes(&request["target"]), FileClaims::default(), Vec::new());
    for fragment in request["fragments"].as_array().unwrap() {
        ours.is_changed = !last.is_empty();
        last = bytes(fragment);
        let merged = merge(&managed, "m", Some(&text), &last, &ours)?;
        (text, ours) = (merged.content, merged.ours);
    }
    ours.is_changed = false;
    // An error from here on is a fault, not a refusal.
    let shown = |result: Result<_, ManagedError>| {
        result.map_or_else(|error| error.to_string(), |text: Vec<u8>| latin(&text))
    };
    let again = shown(merge(&managed, "m", Some(&text), &last, &ours).map(|again| again.content));
    Ok(
        json!({"merged": latin(&text), "again": again, "withdrawn": shown(withdraw(&managed, "m", &text, &ours))}),
    )
}

fn answer(request: &Json) -> Json {
    let result = match request["template"].as_str() {
        Some(template) => {
            render_secret(request["format"].as_str().unwrap(), template, &bytes(&request["secret"]))
                .map(|text| json!({"filled": latin(&text)}))
        }
        None => edit(request).map_err(|error| error.to_string()),
    };
    result.unwrap_or_else(|error| json!({"error": error}))
}

/// Expects no fault, and at most this percentage of refusals.
fn judge(arguments: &[&str], refused: u64) {
    require::programs(&["/usr/bin/python3", "git", "java", "javac", "systemd-analyze"]);
    let imports = Command::new("/usr/bin/python3").args(["-c", "import tomllib, yaml"]).output().unwrap();
    if !imports.status.success() {
        require::skip("needs Python 3.11 with PyYAML");
    }
    let mut judge = Command::new("/usr/bin/python3");
    judge.arg("-B").arg(repository().join("mesh/tests/readers/judge.py")).args(arguments);
    judge.env(
        "PHP",
        require::debian_tool("php8.2-cli", "php8.2", &["libargon2-1", "libsodium23", "libedit2", "libxml2"]),
    );
    judge.env("MY_PRINT_DEFAULTS", require::debian_tool("mariadb-client-core", "my_print_defaults", &[]));
    let mut judge = judge.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut answers, mut verdict) = (judge.stdin.take().unwrap(), Json::Null);
    for line in BufReader::new(judge.stdout.take().unwrap()).lines() {
        verdict = serde_json::from_str(&line.unwrap()).unwrap();
        if verdict.get("format").is_some() {
            answers.write_all(format!("{}\n", answer(&verdict)).as_bytes()).unwrap();
        }
    }
    assert!(judge.wait().unwrap().success());
    let [faults, refusals] = ["faults", "refusals"].map(|name| {
        let mut all: Vec<&str> =
            verdict[name].as_array().unwrap().iter().map(|one| one.as_str().unwrap()).collect();
        all.sort_by_key(|one| one.len());
        (all.len() as u64, all.into_iter().take(4).collect::<Vec<_>>().join("\n"))
    });
    let count = verdict["count"].as_u64().unwrap();
    println!(
        "{arguments:?}: {count} cases, {} faults, {} refusals\n{}\n{}",
        faults.0, refusals.0, faults.1, refusals.1
    );
    assert!(count >= 50 && faults.0 == 0 && refusals.0 * 100 <= count * refused);
}

macro_rules! formats {
    ($($format:ident)*) => {$(
        mod $format {
            #[test]
            fn only_our_keys_change_and_are_given_back() {
                let seed = std::env::var("QM_SEED").unwrap_or_else(|_| "1".to_owned());
                super::judge(&["edits", stringify!($format), &seed, if std::env::var_os("QM_LONG").is_some() { "1000" } else { "60" }], 4);
            }

            #[test]
            fn secrets_arrive_or_are_refused() {
                super::judge(&["secrets", stringify!($format)], 0);
            }
        }
    )*};
}

formats!(json toml yaml systemd mysql php git python env properties);

#[test]
fn final_newline_of_a_secret_is_not_read() {
    judge(&["newlines"], 0);
}

#[test]
fn plain_ini_makes_clear_edits() {
    judge(&["plain"], 0);
}

#[test]
#[ignore = "downloads Debian packages"]
fn every_key_of_debian_files() {
    judge(&["debian"], 2);
}
