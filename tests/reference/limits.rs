//! The limits of all inputs, from the constants that enforce them.
//!
//! A comment `// limit: INPUT: TEXT` marks the constant or field below it. In the text, `{}` stands for its
//! value, and `{bytes}` for that as a size.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::process::Command;

use quartermaster_test_support::{repository, require};

use super::check_page;

const MARKER: &str = "// limit: ";
const INTRODUCTION: &str = "# Limits

An input that exceeds a limit is rejected with an error that names the limit. Other servers and requests are not \
affected. Only the state that Quartermaster writes for itself has no limit.

- At their limits, a new HTTP request replaces the oldest one, and a new session the least recently used one.
- An oversized host key attestation is treated as malformed, and an oversized invitation is ignored.
- The limits on numbers apply to a server's facts, messages from providers, `--server`, `--helper` and \
`--config @FILE`.
- In Jinja, `range` returns at most 100,000 numbers.

| input | limits |
|---|---|
";

/// The value in a line such as `const MAX: usize = 16 << 20;` or `depth: 64,`.
fn value(line: &str) -> u64 {
    let (_, expression) = line.split_once(" = ").or_else(|| line.split_once(": ")).expect(line);
    let expression =
        expression.trim_start_matches("Duration::from_secs(").split([';', ',', ')']).next().unwrap();

    let product = |factors: &str| -> u64 {
        factors.split('*').map(|factor| factor.trim().replace('_', "").parse::<u64>().expect(line)).product()
    };
    match expression.split_once("<<") {
        Some((base, shift)) => product(base) << product(shift),
        None => product(expression),
    }
}

fn with_commas(number: u64) -> String {
    if number < 1_000 {
        number.to_string()
    } else {
        format!("{},{:03}", with_commas(number / 1_000), number % 1_000)
    }
}

fn size(bytes: u64) -> String {
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "bytes")];
    let (unit, name) = units.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap();
    format!("{} {name}", with_commas(bytes / unit))
}

#[test]
fn values_are_read_and_shown() {
    assert_eq!(size(value("const MAX: usize = 16 << 20;")), "16 MiB");
    assert_eq!(size(value("    bytes: 3 * 512,")), "1,536 bytes");
    assert_eq!(with_commas(value("const WAIT: Duration = Duration::from_secs(1_000_020);")), "1,000,020");
}

#[test]
fn limits() {
    let mut search = Command::new("git");
    search.current_dir(repository()).args(["grep", "-lF", MARKER, "--", "*src/*.rs"]);

    let mut limits: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for file in require::success("git", &mut search).lines() {
        let source = fs::read_to_string(repository().join(file)).unwrap();
        let mut lines = source.lines().map(str::trim_start);

        while let Some(marked) = lines.find_map(|line| line.strip_prefix(MARKER)) {
            let (input, text) = marked.split_once(": ").expect(marked);
            let value = value(lines.clone().find(|line| !line.starts_with(['/', '#'])).unwrap());
            let texts = limits.entry(input.to_owned()).or_default();
            let at = if text == "{bytes}" { 0 } else { texts.len() };
            let text = text.replace("{bytes}", &size(value)).replace("{}", &with_commas(value));
            texts.insert(at, text);
        }
    }

    let mut rows = Vec::from_iter(limits);
    rows.sort_by_key(|(input, _)| input.replace('`', "").to_lowercase());
    let mut page = INTRODUCTION.to_owned();
    for (input, texts) in rows {
        writeln!(page, "| {input} | {} |", texts.join("; ")).unwrap();
    }
    check_page("limits", &page);
}
