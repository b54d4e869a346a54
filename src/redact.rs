//! Removes secrets from JSON that people get to see.

use serde_json::Value;

/// Keys whose values are always secret: token and password in the claims, and our token and the private key in requests.
const SECRET_KEYS: [&str; 4] = ["cht", "chpwd", "token", "key"];

/// If the last part of a key contains one of these words, its value is a secret, unless it is a path.
const SECRET_WORDS: [&str; 4] = ["passw", "secret", "token", "credential"];

pub const REDACTED: &str = "(secret, use --show-secrets)";

/// Replaces all secrets in `value`, at any depth.
pub(crate) fn redact(value: &mut Value) {
    match value {
        Value::Object(members) => {
            for (key, member) in members {
                if is_secret(key, member) {
                    *member = REDACTED.into();
                } else {
                    redact(member);
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::String(text) if holds_private_key(text) => *value = REDACTED.into(),
        Value::String(text) => {
            if let Some(without) = nested(text) {
                *text = without;
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Redacts JSON inside a string, such as the inventory and the configuration. `None` if there is nothing to redact.
fn nested(text: &str) -> Option<String> {
    let before: Value = text.starts_with('{').then(|| serde_json::from_str(text).ok()).flatten()?;
    let mut after = before.clone();
    redact(&mut after);
    (after != before).then(|| after.to_string())
}

fn is_secret(key: &str, value: &Value) -> bool {
    let Value::String(text) = value else { return false };
    if text.is_empty() || text.starts_with('(') {
        return false;
    }
    if SECRET_KEYS.contains(&key) {
        return true;
    }
    let last = key.rsplit('.').next().unwrap_or(key).to_ascii_lowercase();
    let is_path = text.starts_with('/') || last.ends_with("_file");
    !is_path && (last == "pass" || SECRET_WORDS.iter().any(|word| last.contains(word)))
}

fn holds_private_key(text: &str) -> bool {
    text.contains("PRIVATE KEY-----")
}
