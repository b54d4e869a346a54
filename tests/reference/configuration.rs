//! Every key of the two configuration files, and their syntax.

use std::fmt::Write as _;

use quartermaster::config::choria_cfg::{CfgKind, SETTINGS};
use quartermaster::config::keys::{HEADINGS, KEYS};
use quartermaster_common::config::setting::KeyDefinition;
use regex::Regex;

use super::check_page;

const INTRODUCTION: &str = r"# Configuration

Quartermaster reads two files: provisioner.yaml and [choria.cfg](#choriacfg). `quartermaster check --print-default` prints a YAML file with all keys, their defaults and examples.

## The YAML file

Without `--config`, commands use `provisioner/provisioner.yaml` under the working directory, if you own that file. The syntax is that of Choria Provisioner:

- `null` or an empty value selects the default.
- Unquoted `yes`, `on`, `no` and `off` are booleans too. Quote strings that look like numbers or booleans, but never numbers.
- Keys are case-insensitive, and the last duplicate wins. Both cause a warning.
- Anchors, aliases and merge keys work. Only the first document is read.
- Durations use the units `ns us ms s m h d w M y`, as in `1h30m`. `M` is 30 days, and `y` is 365 days.

The tables give each key's default, or else its type, followed by any range. (+) marks a key or section that Choria Provisioner lacks. A path† is relative to the YAML file.
";

const CHORIA_CFG: &str = "
## choria.cfg

This Choria client configuration sets the instance's identity, brokers and credentials. Each line is `key = value`, and the value includes any quotes and comments. Lines that start with `#` are skipped, and invalid ones cause a warning. `1 yes true y t` are true, and `0 no false n f` are false. Durations without a unit are seconds, lists are comma-separated, and `~` is the home directory.

Later values override earlier ones, in this order:

1. The file of `--choria-config` or `choria_cfg`, or else the first that exists of `~/.choriarc`, `~/.mcollective`, `/etc/choria/client.conf`, `/usr/local/etc/choria/client.conf` and `/etc/puppetlabs/mcollective/client.cfg`.
2. `plugin.d/choria.cfg` next to that file, unless it is under the home directory. Its keys get the prefix `plugin.choria.`.
3. Every `choria.conf` from `/` down to the working directory.
";

const END: &str = "
### Certificate name

`MCOLLECTIVE_CERTNAME` sets the name of the client certificate. The default is the `identity` for root, and otherwise `$USER.mcollective`. If a `file` certificate lacks the default name, Quartermaster uses the `identity` if the certificate has it, or else its first name that ends in `.mcollective` or `.choria`.

## Checks

As root, [`quartermaster check`](../production.md#change-the-configuration) uses the user, groups, capabilities, environment and configuration files of the installed `quartermaster.service`. If the default file was generated for that service, `check` examines the installed copy. It also warns about insecure settings, such as secrets that other users can read.

## Exit codes

| Code | Meaning |
|---|---|
| 0 | Success, possibly with warnings. |
| 1 | Failure. |
| 2 | The command line is invalid. |
| 78 | `quartermaster run`, or the mesh's `node`, `engine` or `vault`, can't start because of its configuration. |

The reason goes to standard error, even if a service logs to a file. systemd doesn't restart a service after 2 or 78.
";

const TABLE: &str = "\n| Key | Default/type | Description |\n|---|---|---|\n";
/// The tables have a mark for this sentence.
const RELATIVE: &str = " The path is relative to this file.";
/// Maps without a row, because the rows of their keys say everything.
const UNLISTED: [&str; 5] = [".NAME", ".timeouts", ".env", ".restart", "features"];

/// The description, with the paths of pages turned into links.
fn description(key: &KeyDefinition) -> String {
    let link = Regex::new(r"docs/([A-Za-z/-]+\.md)((?:#[a-z0-9-]+)?)").unwrap();
    let text = link.replace_all(&key.description, "[$1](../$1$2)");
    text.replace(RELATIVE, "").replace("relative to this file", "relative to the YAML file")
}

fn row(key: &KeyDefinition) -> String {
    let mut text = description(key);
    // The default of a map is in the rows of its keys. One that depends on other keys is in the description.
    let default = key
        .default_text()
        .filter(|_| !key.kind.is_empty() && !key.description.contains(" Default: "))
        .map(|default| format!("`{}`", default.trim_matches('\'')));

    let is_named =
        |value: &str| text.contains(&format!("`{value}`")) || default == Some(format!("`{value}`"));
    let is_choice = key.kind.starts_with('`');
    if is_choice && !key.kind.split('`').skip(1).step_by(2).all(is_named) {
        write!(text, " Values: {}.", key.kind).unwrap();
    }
    // The type doesn't tell the form of their items.
    if default.is_none() && ["list", "map"].contains(&key.kind) && key.example.len() > "[]".len() {
        write!(text, " Example: `{}`.", key.example).unwrap();
    }

    let mut value = default.unwrap_or_else(|| match key.kind {
        "" => "map".to_owned(),
        _ if is_choice => "text".to_owned(),
        _ if key.description.contains(RELATIVE) => "path†".to_owned(),
        kind => kind.to_owned(),
    });
    if !key.range.is_empty() {
        let range = key.range.replace("between ", "").replace(" and ", "–").replace("at least ", "≥");
        write!(value, " ({range})").unwrap();
    }
    format!("| `{}` | {value} | {text} |\n", key.path)
}

/// The keys below one heading: first those at the top level, then each section with a heading of its own.
fn group(keys: &[KeyDefinition]) -> String {
    let top_level = |key: &KeyDefinition| key.path.split('.').next().unwrap().to_owned();
    let (mut rows, mut sections) = (String::new(), String::new());

    for family in keys.chunk_by(|a, b| top_level(a) == top_level(b)) {
        let (first, members) = family.split_first().unwrap();
        let is_listed = |key: &&KeyDefinition| {
            !key.kind.is_empty() || !UNLISTED.iter().any(|ending| key.path.ends_with(ending))
        };
        if members.is_empty() || first.path == "features" {
            rows.extend(family.iter().filter(is_listed).map(row));
        } else {
            write!(sections, "\n### `{}`\n\n{}\n{TABLE}", first.path, description(first)).unwrap();
            sections.extend(members.iter().filter(is_listed).map(row));
        }
    }
    format!("{TABLE}{rows}{sections}")
}

fn choria_cfg() -> String {
    let mut table = "\n| Key | Type | Description |\n|---|---|---|\n".to_owned();
    for (name, kind, variable, text) in SETTINGS {
        let kind = match kind {
            CfgKind::Text => "text",
            CfgKind::Secret => "secret text",
            CfgKind::Path => "path",
            CfgKind::Bool => "boolean",
            CfgKind::Int => "number",
            CfgKind::Duration => "duration",
            CfgKind::List => "list",
        };
        let variable = variable.map_or_default(|name| format!(" `${name}` overrides it."));
        writeln!(table, "| `{name}` | {kind} | {text}{variable} |").unwrap();
    }
    table
}

#[test]
fn configuration() {
    let mut page = INTRODUCTION.to_owned();
    let groups = KEYS.chunk_by(|_, next| !HEADINGS.iter().any(|(first, _)| *first == next.path));
    for (keys, (first, heading)) in groups.zip(HEADINGS) {
        assert_eq!(keys[0].path, first);
        write!(page, "\n## {heading}\n{}", group(keys)).unwrap();
    }
    check_page("configuration", &format!("{page}{CHORIA_CFG}{}{END}", choria_cfg()));
}
