//! Every event that the provisioner logs, read from the source code of its recorder.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use regex::{Captures, Regex};

use super::check_page;

const INTRODUCTION: &str = "# Log lines

These are the provisioner's [log](../troubleshooting.md#the-log) events. Their wording is stable. Capitals stand \
for values, which are escaped and truncated at 8 KiB. *Calling back* means reprovisioning, and a *cycle* is a \
provisioning attempt.
";

#[test]
fn log_lines() {
    let event = Regex::new(r#"log_event!\(\s*self,\s*(\w+),[^;]*;\s*"((?:[^"\\]|\\.)*)""#).unwrap();
    let variable = Regex::new(r"\{(\w+)\}").unwrap();
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/actors/src/metrics")).unwrap();
    let code: String = files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let (mut page, mut count) = (INTRODUCTION.to_owned(), 0);
    for (level, title) in
        [("error", "Errors"), ("warn", "Warnings"), ("info", "Information"), ("debug", "Debugging")]
    {
        let found = event.captures_iter(&code).filter(|found| &found[1] == level);
        let upper = |name: &Captures<'_>| name[1].to_uppercase();
        let lines: Vec<_> = found.map(|found| variable.replace_all(&found[2], upper).into_owned()).collect();
        count += lines.len();
        let lines: Vec<_> = BTreeSet::from_iter(lines).into_iter().collect();
        writeln!(page, "\n## {title}\n\n```text\n{}\n```", lines.join("\n")).unwrap();
    }
    assert_eq!(count, code.matches("log_event!(").count(), "an event has a form that is not recognized");
    check_page("log", &page);
}
