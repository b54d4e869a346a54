//! Unified diffs between the policies that a server has and those that it would get, which `diff` shows to admins.
//!
//! The texts come from [`SentParts`], which has already redacted them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use diffy::DiffOptions;

use super::SentParts;
use crate::model::PartChange;

const CONTEXT_LINES: usize = 3;
const HEADER: &str = "--- current\n+++ new\n";

/// Makes the diffs of a batch of servers. Most have the same policies, and so share one text in memory.
#[derive(Default)]
pub(crate) struct PolicyDiffs(HashMap<[Option<String>; 2], Arc<str>>);

impl PolicyDiffs {
    /// The diff of each policy among the `changes` from `old` to `new`, by the name of its change.
    pub(crate) fn of(
        &mut self,
        changes: &[PartChange],
        old: &SentParts,
        new: &SentParts,
    ) -> BTreeMap<String, Arc<str>> {
        let policies = changes.iter().filter(|change| change.is_policy());
        let diffs = policies.map(|PartChange { name, .. }| {
            let texts = [old, new].map(|parts| parts.policy_text(name).map(str::to_owned));
            let diff = self
                .0
                .entry(texts)
                .or_insert_with_key(|[old, new]| unified(old.as_deref(), new.as_deref()).into());
            (name.clone(), Arc::clone(diff))
        });
        diffs.collect()
    }
}

/// `None` is a text that is not stored. A line that begins with `\` is a remark, as in the output of `diff -u`.
fn unified(old: Option<&str>, new: Option<&str>) -> String {
    match (old, new) {
        (Some(old), Some(new)) if old == new => "\\ Only a redacted part differs\n".to_owned(),
        (Some(old), Some(new)) => {
            let patch = DiffOptions::new().set_context_len(CONTEXT_LINES).create_patch(old, new).to_string();
            // The library's own header has two lines.
            [HEADER, patch.splitn(3, '\n').nth(2).unwrap_or_default()].concat()
        }
        (None, Some("")) => "\\ The current text is not stored\n".to_owned(),
        (None, Some(new)) => {
            let lines: String = new.lines().flat_map(|line| [" ", line, "\n"]).collect();
            format!("\\ The current text is not stored. The new text is:\n{lines}")
        }
        (_, None) => "\\ The new policies are too large to show\n".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_proto::helper::HelperReply;

    use super::*;
    use crate::snapshot::{RollbackConfiguration, ServerSnapshot};

    fn reply(interval: &str, policy: Option<&str>) -> HelperReply {
        HelperReply {
            configuration: [("registerinterval".to_owned(), interval.to_owned())].into(),
            action_policies: policy
                .map(|text| ("a.policy".to_owned(), text.to_owned()))
                .into_iter()
                .collect(),
            ..HelperReply::default()
        }
    }

    /// The changes, and then their diffs.
    fn shown(old: &SentParts, new: &HelperReply) -> String {
        let new = SentParts::of(new);
        let changes = old.changes_to(&new);
        let diffs = PolicyDiffs::default().of(&changes, old, &new);
        changes
            .iter()
            .map(|change| format!("{change}\n"))
            .chain(diffs.values().map(ToString::to_string))
            .collect()
    }

    #[test]
    fn each_kind_of_change_is_shown() {
        let large = "#".repeat(17 << 10);
        for (old, new, expected) in [
            (Some("#a\n#b\n"), Some("#a\n#c\n"), "--- current\n+++ new\n@@ -1,2 +1,2 @@\n #a\n-#b\n+#c\n"),
            (None, Some("#a\n"), "--- current\n+++ new\n@@ -0,0 +1 @@\n+#a\n"),
            (Some("#a\n"), None, "--- current\n+++ new\n@@ -1 +0,0 @@\n-#a\n"),
            (Some("# token=a\n"), Some("# token=b\n"), "\\ Only a redacted part differs\n"),
            (Some(&large), Some("#a\n"), "\\ The current text is not stored. The new text is:\n #a\n"),
            (Some("#a\n"), Some(&large), "\\ The new policies are too large to show\n"),
        ] {
            let shown = shown(&SentParts::of(&reply("1", old)), &reply("1", new));
            assert_eq!(shown.split_once('\n').unwrap().1, expected);
        }
    }

    /// Release 0.6.0 stored only the digests of these parts.
    #[test]
    fn digests_are_compared_and_resolved_from_the_rollback_configuration() {
        let old = reply("300", Some("#a\n"));
        let digest = |text: &str| crate::snapshot::short_digest(text.as_bytes());
        let stored =
            serde_json::json!({"hidden": {"registerinterval": digest("300"), "(a.policy)": digest("#a\n")}});
        let mut snapshot = ServerSnapshot::default();
        snapshot.sent = serde_json::from_value(stored).unwrap();

        assert_eq!(shown(&snapshot.sent, &old), "");
        let new = reply("600", Some("#b\n"));
        assert!(
            shown(&snapshot.sent_with_texts(), &new)
                .contains("registerinterval: [redacted] → 600\n\\ The current")
        );

        snapshot.reply = Some(RollbackConfiguration::new(&old, 0, 0));
        let shown = shown(&snapshot.sent_with_texts(), &new);
        assert!(shown.contains("registerinterval: 300 → 600\n") && shown.ends_with("-#a\n+#b\n"), "{shown}");
    }
}
