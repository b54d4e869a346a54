//! The *details* of a server: the facts that it reported and the configuration that it was sent, with secrets
//! redacted. Provisioning attempts save the details, and they are only displayed to operators; no decision depends
//! on them.
//!
//! The journal keeps one value for each server, and limits both its size and the total. Facts that the journal also has
//! in the server's encrypted snapshot are left out here, and `snapshot/in_journal.rs` adds them when the details are
//! read.

use std::collections::{BTreeMap, VecDeque};

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::agents::ConfigureInput;
use quartermaster_proto::choria::identity::Identity;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;
use zeroize::Zeroizing;

use super::value::StoredValue;
use super::{Journal, JournalHandle};
use crate::model::redaction::{REDACTED, is_displayable_setting, is_secret_name, looks_secret};

/// The prefix of the keys among the journal's values. The server's name follows.
const KEY_PREFIX: &str = "details.";
/// Maximum size of the facts of one server, and of what it was sent, in bytes.
const MAX_LIST_BYTES: usize = 8 << 10;
const MAX_TEXT_CHARS: usize = 200;
/// The details of all servers are cut to this size, in bytes, whenever a further [`CHECK_EVERY_BYTES`] were written.
const MAX_TOTAL_BYTES: usize = 28 << 20;
const CHECK_EVERY_BYTES: usize = 4 << 20;

/// What a host has reported and what it was sent. Secrets read `[redacted]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServerDetails {
    /// When the host reported version and facts, as Unix time in seconds.
    pub at: i64,
    /// Version of Choria.
    pub version: String,
    /// Its facts, with dots between the parts of a name.
    pub facts: BTreeMap<String, String>,
    /// Number of facts that were left out, because the others fill 8 KiB.
    pub more_facts: usize,
    /// When the host accepted `sent`, as Unix time in seconds. Null if it has not been configured.
    pub sent_at: Option<i64>,
    /// Its settings. Names in brackets stand for the other parts of `configure`, such as `(certificate)`.
    pub sent: BTreeMap<String, String>,
}

impl ServerDetails {
    /// Details with only the version and the time of the report, in Unix seconds.
    pub(crate) fn reported(version: &str, at: i64) -> Self {
        Self { at, version: escape_bounded(version, MAX_TEXT_CHARS), ..Self::default() }
    }

    /// Flattens the facts into dotted names, and redacts those that may be secret. `inventory` is the JSON response
    /// of Choria's RPC action of that name.
    pub(crate) fn with_facts(self, inventory: &str) -> Self {
        #[derive(Deserialize)]
        struct Outputs {
            facts: serde_json::Map<String, Value>,
        }

        let outputs = serde_json::from_str::<Outputs>(inventory);
        let mut queue: VecDeque<_> = outputs.map_or_default(|outputs| outputs.facts).into_iter().collect();
        let mut details = self;
        let mut room = MAX_LIST_BYTES;

        // Level by level, because deeply nested facts matter least.
        while let Some((name, value)) = queue.pop_front() {
            if room == 0 {
                details.more_facts += 1;
                continue;
            }

            let text = match value {
                _ if is_secret_name(&name) => REDACTED.to_owned(),
                // A pair such as `{"name": "DB_PASSWORD", "value": …}`.
                Value::Object(fields)
                    if fields.get("name").and_then(Value::as_str).is_some_and(is_secret_name) =>
                {
                    REDACTED.to_owned()
                }
                Value::Object(fields) => {
                    let name = escape_bounded(&name, MAX_TEXT_CHARS);
                    queue.extend(fields.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)));
                    continue;
                }
                Value::Array(items) if items.iter().any(|item| item.is_object() || item.is_array()) => {
                    let name = escape_bounded(&name, MAX_TEXT_CHARS);
                    queue.extend(
                        items.into_iter().enumerate().map(|(at, item)| (format!("{name}.{at}"), item)),
                    );
                    continue;
                }
                Value::String(text) => text,
                other => other.to_string(),
            };
            add(&mut details.facts, &mut room, &name, &text);
        }
        details
    }

    /// Summarizes a `configure` request: the sizes of credentials, the names of policies, and the settings.
    pub(crate) fn sent(input: &ConfigureInput<'_>) -> BTreeMap<String, String> {
        let mut sent = BTreeMap::new();
        let mut room = MAX_LIST_BYTES;

        let parts = [
            ("(CA)", &input.ca),
            ("(certificate)", &input.certificate),
            ("(private key)", &input.key),
            ("(server token)", &input.server_jwt),
        ];
        for (name, text) in parts.into_iter().filter(|(_, text)| !text.is_empty()) {
            add(&mut sent, &mut room, name, &format!("{} bytes", text.len()));
        }

        let policies =
            [("(action policies)", &input.action_policies), ("(OPA policies)", &input.opa_policies)];
        for (name, files) in policies {
            if !files.is_empty() {
                add(&mut sent, &mut room, name, &files.keys().cloned().collect::<Vec<_>>().join(" "));
            }
        }

        let settings: BTreeMap<String, &serde_json::value::RawValue> =
            serde_json::from_str(&input.config).unwrap_or_default();
        for (name, value) in settings {
            let value = serde_json::from_str::<String>(value.get()).ok().map(Zeroizing::new);
            let shown = value.as_deref().filter(|value| is_displayable_setting(&name, value));
            add(&mut sent, &mut room, &name, shown.map_or(REDACTED, String::as_str));
        }
        sent
    }
}

/// Adds an entry if there is room, and redacts its value if that looks secret.
fn add(list: &mut BTreeMap<String, String>, room: &mut usize, name: &str, text: &str) {
    if *room == 0 {
        return;
    }

    let name = escape_bounded(name, MAX_TEXT_CHARS);
    let text = escape_bounded(if looks_secret(text) { REDACTED } else { text }, MAX_TEXT_CHARS);
    *room = room.saturating_sub(name.len() + text.len());
    list.insert(name, text);
}

/// When these details were reported, and the length of their text.
fn time_and_size(value: &StoredValue) -> (i64, usize) {
    match value {
        StoredValue::Text(text) => {
            // Each text begins with its time.
            let at = text.strip_prefix(r#"{"at":"#).and_then(|rest| rest.split_once(',')?.0.parse().ok());
            (at.unwrap_or_default(), text.len())
        }
        StoredValue::OnDisk { at, bytes } => (*at, *bytes),
        StoredValue::Binary(bytes) => (0, bytes.len()),
    }
}

/// Frees the memory of a value that has been written to the file, if it holds the details of a server. Its time and
/// size stay in memory, so that `limit_details` doesn't have to read the file.
pub(super) fn release_details(key: &str, value: &mut StoredValue) {
    if key.starts_with(KEY_PREFIX) {
        let (at, bytes) = time_and_size(value);
        *value = StoredValue::OnDisk { at, bytes };
    }
}

impl Journal {
    pub(super) fn forget_details(&mut self, host: &Identity) {
        self.set_value(format!("{KEY_PREFIX}{host}"), None);
    }

    /// Removes the oldest details until the others fit.
    fn limit_details(&mut self, max_bytes: usize) {
        let all_details =
            || self.values.range(KEY_PREFIX.to_owned()..).take_while(|(key, _)| key.starts_with(KEY_PREFIX));
        let mut size: usize = all_details().map(|(_, value)| time_and_size(value).1).sum();
        if size <= max_bytes {
            return;
        }

        let mut oldest: Vec<_> = all_details().map(|(key, value)| (time_and_size(value), key)).collect();
        oldest.sort_unstable();

        let mut surplus = Vec::new();
        for ((_, bytes), key) in oldest {
            if size <= max_bytes {
                break;
            }
            size -= bytes;
            surplus.push(key.clone());
        }

        for key in surplus {
            self.set_value(key, None);
        }
    }
}

impl JournalHandle {
    /// The details as they are stored, without the facts that are only in the server's snapshot.
    pub(crate) fn stored_details(&self, host: &Identity) -> Option<ServerDetails> {
        serde_json::from_str(&self.text(&format!("{KEY_PREFIX}{host}"))?).ok()
    }

    /// Saves what an attempt to provision the host has learned.
    ///
    /// The attempt may have ended before `configure`, or have resumed an earlier one without asking for facts, so
    /// the part that `new` lacks keeps its stored value.
    pub(crate) fn save_details(&self, host: &Identity, new: ServerDetails) {
        // `at` stays 0 if the attempt has not asked the server for its facts.
        let has_facts = new.at != 0;
        let is_complete = has_facts && new.sent_at.is_some();
        let old = if is_complete { None } else { self.stored_details(host) };

        let details = match old {
            Some(old) if !has_facts => ServerDetails { sent: new.sent, sent_at: new.sent_at, ..old },
            Some(old) => ServerDetails { sent: old.sent, sent_at: old.sent_at, ..new },
            None => new,
        };
        let Ok(text) = serde_json::to_string(&details) else { return };

        self.change(|journal| {
            // The check has to visit all servers, so it is rare.
            journal.details_bytes_until_check = journal.details_bytes_until_check.saturating_sub(text.len());
            journal.set_value(format!("{KEY_PREFIX}{host}"), Some(text));
            if journal.details_bytes_until_check == 0 {
                journal.details_bytes_until_check = CHECK_EVERY_BYTES;
                journal.limit_details(MAX_TOTAL_BYTES);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn reported(facts: &Value, at: i64) -> ServerDetails {
        ServerDetails::reported("0.29.4", at).with_facts(&json!({"facts": facts}).to_string())
    }

    #[test]
    fn facts_hide_what_looks_like_a_secret() {
        let facts = json!({
            "os": {"name": "Debian\u{9b}"}, "cores": 2, "user-data": "s3", "env": [{"name": "DB_PASSWORD", "value": "s3"}], "args": ["--token=s3"], "db": {"Password": {"a": "s3"}, "url": "postgres://u:s3@db/x"},
            "users": [{"name": "ann", "api_token": "s3"}], "pem": "-----BEGIN PRIVATE KEY-----s3",
        });
        let shown = reported(&facts, 1).facts;
        assert!(!format!("{shown:?}").contains("s3") && !shown["os.name"].contains('\u{9b}'), "{shown:?}");
        assert_eq!([&shown["cores"], &shown["users.0.name"], &shown["db.url"]], ["2", "ann", REDACTED]);
    }

    #[test]
    fn the_facts_of_one_server_and_of_all_are_bounded() {
        let many: Value = (0..5000).map(|n| (format!("fact{n}"), json!("x".repeat(300)))).collect();
        let (journal, host) =
            (JournalHandle::in_memory(), |n: i64| Identity::parse(&format!("web{n}")).unwrap());
        for n in 0..10 {
            let details = reported(&many, 1_700_000_009 - n);
            assert!(details.facts.len() < 50 && details.facts.len() + details.more_facts == 5000);
            journal.save_details(&host(n), details);
        }
        journal.change(|journal| journal.limit_details(4 * MAX_LIST_BYTES));
        let kept: Vec<_> = (0..10).filter(|n| journal.stored_details(&host(*n)).is_some()).collect();
        assert_eq!(kept, [0, 1, 2]);
        journal.forget(&host(1));
        assert_eq!(journal.stored_details(&host(1)), None);
    }
}
