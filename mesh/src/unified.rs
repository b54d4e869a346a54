//! Unified diffs, in the form that `patch -p1` reads.

use std::collections::HashSet;

use diffy::DiffOptions;

/// Unchanged lines around a change.
pub(crate) const CONTEXT: usize = 3;

/// The search for the shortest diff takes quadratic time. With more changed lines, the whole text is
/// replaced.
const MAX_CHANGED: usize = 5_000;

/// `None` is a file that doesn't exist. Equal texts have an empty diff.
pub(crate) fn unified(path: &str, old: Option<&str>, new: Option<&str>, context: usize) -> String {
    let old_text = old.unwrap_or_default();
    let new_text = new.unwrap_or_default();
    if old_text == new_text {
        return String::new();
    }

    // A tab ends a name that has spaces.
    let end = if path.contains(' ') { "\t" } else { "" };
    let name =
        |side: &str, exists: bool| if exists { format!("{side}{path}{end}") } else { "/dev/null".to_owned() };
    let header = format!("--- {}\n+++ {}\n", name("a", old.is_some()), name("b", new.is_some()));

    if is_rewritten(old_text, new_text) {
        return header + &replacement(old_text, new_text);
    }
    let printed = DiffOptions::new().set_context_len(context).create_patch(old_text, new_text).to_string();
    header + printed.splitn(3, '\n').nth(2).unwrap_or_default()
}

/// Pairs of neighboring lines are compared, so that another order counts too.
fn is_rewritten(old: &str, new: &str) -> bool {
    fn pairs(text: &str) -> HashSet<(&str, &str)> {
        text.lines().zip(text.lines().skip(1)).collect()
    }

    let is_long = old.lines().count().min(new.lines().count()) > MAX_CHANGED;
    is_long && pairs(old).symmetric_difference(&pairs(new)).count() > 2 * MAX_CHANGED
}

fn replacement(old: &str, new: &str) -> String {
    let mut hunk = format!("@@ -1,{} +1,{} @@\n", old.lines().count(), new.lines().count());
    for (sign, text) in [("-", old), ("+", new)] {
        hunk.extend(text.split_inclusive('\n').flat_map(|line| [sign, line]));
        if !text.ends_with('\n') {
            hunk.push_str("\n\\ No newline at end of file\n");
        }
    }
    hunk
}
