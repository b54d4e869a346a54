//! The CAs and the Vault of a company, judged by Go's verifier, a real broker and a real Vault.
mod authorities;
mod generated;
pub mod vault;

use serde_json::Value;

use crate::support::folder::Folder;
use crate::support::lab::lab;

const CONFIG: &str = "provisioner/provisioner.yaml";
const INIT: &str = "quartermaster init --broker choria.example.net --names '*.example.net'";
const NEW_CA: &str = "openssl req -x509 -utf8 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650";
const BELOW_ROOT: &str = "-subj /CN=issuing -CA offline/ca.pem -CAkey offline/ca.key";

/// The answers of `lab read`.
fn ask_go(folder: &Folder, question: &str, inputs: &Value) -> Vec<Value> {
    std::fs::write(folder.file("inputs.json"), inputs.to_string()).unwrap();
    let lab = lab().program().display();
    serde_json::from_str(&folder.run(&format!("'{lab}' read {question} < inputs.json"))).unwrap()
}

/// Whether it succeeds, and its output with single spaces.
fn outcome(folder: &Folder, script: &str) -> (bool, String) {
    let output = folder.attempt(script);
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.success(), text.split_whitespace().collect::<Vec<_>>().join(" "))
}

#[track_caller]
fn fails(folder: &Folder, script: &str, words: &str) {
    let (is_success, text) = outcome(folder, script);
    assert!(!is_success && text.contains(words), "{script}\nshould fail with `{words}`:\n{text}");
}

#[track_caller]
fn says(folder: &Folder, script: &str, words: &str) {
    let (is_success, text) = outcome(folder, script);
    assert!(is_success && text.contains(words), "{script}\nshould succeed with `{words}`:\n{text}");
}
