//! Every key of the two configuration files.

use std::fmt::Write as _;

use quartermaster::config::choria_cfg::{CfgKind, SETTINGS};
use quartermaster::config::keys::{HEADINGS, KEYS};
use regex::Regex;

use super::check_page;

const INTRODUCTION: &str = "# Configuration keys

This page describes every key in Quartermaster's YAML file and in choria.cfg, with its type and default. \
[Configuration files](configuration-files.md) explains their syntax and where they are read from. \
`quartermaster check --print-default` prints a YAML file with all keys and their defaults.

(+) marks a key or section that Quartermaster adds. The other keys also exist in Choria Provisioner.
";

#[test]
fn configuration() {
    let link = Regex::new(r"((?:docs|actors|src|providers)/[A-Za-z/-]+\.md)((?:#[a-z0-9-]+)?)").unwrap();
    let mut page = INTRODUCTION.to_owned();
    for key in KEYS.iter() {
        if let Some((_, heading)) = HEADINGS.iter().find(|(first, _)| *first == key.path) {
            write!(page, "\n## {heading}\n").unwrap();
        }
        let text = link
            .replace_all(&key.description, "[$1](../../$1$2)")
            .replace("[docs/", "[")
            .replace("../../docs/", "../");
        write!(page, "\n### `{}`\n\n{text}\n", key.path).unwrap();
        // Otherwise, it is a map with keys of its own.
        if !key.kind.is_empty() {
            let range = if key.range.is_empty() { String::new() } else { format!(", {}", key.range) };
            write!(page, "\nType: {}{range}.", key.kind).unwrap();
            if let Some(default) = key.default_text() {
                write!(page, " Default: `{default}`.").unwrap();
            }
            if !key.example.is_empty() {
                write!(page, " Example: `{}`.", key.example).unwrap();
            }
            page.push('\n');
        }
    }
    page.push_str("\n## choria.cfg\n");
    for (name, kind, variable, text) in SETTINGS {
        let kind = match kind {
            CfgKind::Text => "text",
            CfgKind::Secret => "secret text",
            CfgKind::Path => "path",
            CfgKind::Bool => "boolean",
            CfgKind::Int => "number",
            CfgKind::Duration => "duration",
            CfgKind::List => "comma-separated list",
        };
        write!(page, "\n### `{name}`\n\n{text}\n\nType: {kind}.").unwrap();
        if let Some(variable) = variable {
            write!(page, " The environment variable `{variable}` overrides the value in the file.").unwrap();
        }
        page.push('\n');
    }
    check_page("configuration", &page);
}
