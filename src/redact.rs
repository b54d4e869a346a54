//! Removes secrets from JSON before it is displayed, such as in the report of `helper test`. The daemon and the
//! commands both use it.
//!
//! The JSON has no schema, so a secret is recognized by the name of its field, or as a private key in PEM format.

use serde_json::Value;

/// Keys whose values are always secret: the provisioning token (`cht`) and the broker's password (`chpwd`) in
/// the claims of a server's JWT, and our token and the private key in requests to servers.
const SECRET_KEYS: [&str; 4] = ["cht", "chpwd", "token", "key"];

/// If the last part of a key contains one of these words, its value is a secret, unless it is a path.
const SECRET_WORDS: [&str; 4] = ["passw", "secret", "token", "credential"];

/// Endings of keys that may name a file or directory. The value alone can't tell: a password may begin with `/`.
const PATH_ENDINGS: [&str; 5] = ["file", "path", "dir", "directory", "credentials"];

/// Stands for the private key in the requests that a report shows.
pub(crate) const KEY_PLACEHOLDER: &str = "(the private key, encrypted for this server)";

pub(crate) const REDACTED: &str = "(secret, use --show-secrets)";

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
        Value::Array(items) => {
            for item in items {
                redact(item);
            }
        }
        Value::String(text) if holds_private_key(text) => *value = REDACTED.into(),
        Value::String(text) => {
            if let Some(redacted) = redact_nested(text) {
                *text = redacted;
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Redacts JSON inside a string, such as the inventory and the configuration. `None` if there is nothing to
/// redact.
fn redact_nested(text: &str) -> Option<String> {
    if !text.starts_with('{') {
        return None;
    }

    let before: Value = serde_json::from_str(text).ok()?;
    let mut after = before.clone();
    redact(&mut after);
    (after != before).then(|| after.to_string())
}

fn is_secret(key: &str, value: &Value) -> bool {
    let Value::String(text) = value else { return false };

    if text.is_empty() || text == KEY_PLACEHOLDER {
        return false;
    }
    // The address of a broker may begin with a password or a token.
    let is_address =
        key == "chu" || key.ends_with("middleware_hosts") || (text.contains("://") && !text.starts_with('{'));
    // A helper may spell its keys in any case.
    let is_secret_key = SECRET_KEYS.iter().any(|secret| key.eq_ignore_ascii_case(secret));
    if is_secret_key || (is_address && text.contains('@')) {
        return true;
    }

    let last = key.rsplit('.').next().unwrap_or(key).to_ascii_lowercase();
    let may_be_path = PATH_ENDINGS.iter().any(|ending| last.ends_with(ending));
    let is_path = last.ends_with("_file") || (may_be_path && text.starts_with('/'));
    !is_path && (last == "pass" || SECRET_WORDS.iter().any(|word| last.contains(word)))
}

fn holds_private_key(text: &str) -> bool {
    text.contains("PRIVATE KEY-----")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn key_is_secret_in_any_case() {
        let mut value = json!({"Key": "MIIEvQ"});
        redact(&mut value);
        assert_eq!(value, json!({"Key": REDACTED}));
    }

    #[test]
    fn address_with_a_login_is_secret() {
        let mut value = json!({"chu": "T0KEN@a:1", "x.middleware_hosts": "a:1", "url": "https://u:p,w@a"});
        redact(&mut value);
        assert_eq!(value, json!({"chu": REDACTED, "x.middleware_hosts": "a:1", "url": REDACTED}));
    }
}
