//! Tests `quartermaster site`. Only `running`, `regions` and `git` start brokers and servers.
mod adopt;
mod files;
mod git;
mod messages;
mod networks;
mod regions;
mod running;

use base64::Engine as _;
use serde_json::Value;

use super::support::folder::Folder;

const CONFIG: &str = "provisioner/provisioner.yaml";
const RULES: &str = "provisioner/rules.yaml";

#[track_caller]
fn has(text: &str, words: &str) {
    assert!(text.contains(words), "no {words:?} in:\n{text}");
}

#[track_caller]
fn lacks(text: &str, words: &str) {
    assert!(!text.contains(words), "{words:?} in:\n{text}");
}

/// Returns the output of a script that has to fail.
#[track_caller]
fn fails(folder: &Folder, script: &str) -> String {
    let output = folder.attempt(script);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success(), "{script}\n{text}");
    text
}

/// The checksums of all files.
fn snapshot(folder: &Folder) -> String {
    folder.run("find . -type f -exec cksum {} + | sort -k 3")
}

#[track_caller]
fn refuses(folder: &Folder, arguments: &str, words: &str) {
    let before = snapshot(folder);
    has(&fails(folder, &format!("quartermaster site {arguments}")), words);
    assert_eq!(snapshot(folder), before, "{arguments}");
}

fn claims(folder: &Folder, token: &str) -> Value {
    let text = folder.text(token);
    let json = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(text.split('.').nth(1).unwrap());
    serde_json::from_slice(&json.unwrap()).unwrap()
}
