//! Parses the rules file into a [`RuleSet`]. `Rules` does that at startup and after each change, and so does `check`.
//!
//! The file is YAML with three sections: `lookup` names an inventory, `all` has the keys that all rules share, and
//! `rules` lists the rules in the order in which they are tried. A rule's keys have the form of a helper's response.
//!
//! Anything that isn't understood is an error with its line, and rejects the whole file, because a rule that is half
//! understood may match too much.

use std::collections::BTreeSet;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use quartermaster_common::config::setting::{Map, SettingType, join};
use quartermaster_common::config::yaml::{self, YamlNode, YamlValue};
use quartermaster_common::config::{ConfigSchema, Faults, Severity};
use quartermaster_kit::provider::{Members, Segment, ValidationError, Value};
use quartermaster_proto::helper::HelperReply;
use quartermaster_providers::steps::StepTemplate;
use serde_json::Value as Json;

use super::evaluate::refers_to;
use super::lookup::{LookupSettings, RowLookup};
use super::table::CellAudit;
use super::text::read_text;
use super::{RulesSources, TrackedFiles, fleet, typos};

/// Maximum size of the file, in bytes.
// limit: a rules file: {bytes}
const MAX_FILE: u64 = 4 << 20;
/// An empty value of these would change what a rule does without saying so.
const NEVER_EMPTY: [&str; 4] = ["names", "when", "defer", "shutdown"];

/// One parsed version of the rules file, with its inventory.
pub(super) struct RuleSet {
    /// SHA-256 of the file's text, followed by `operators`.
    pub digest: Vec<u8>,
    pub operators: fleet::OperatorFields,
    pub lookup: Option<RowLookup>,
    pub rules: Vec<Rule>,
    /// Whether any expression refers to `fleet`.
    pub reads_fleet: bool,
}

pub(super) struct Rule {
    /// The rule's key in the file, such as `rules[0]`.
    pub key: String,
    /// For messages, such as `rule 1 (line 4)`.
    pub title: String,
    /// Patterns for the server's name. An empty list matches every name.
    pub names: Vec<String>,
    /// A condition that a server must meet besides its name.
    pub when: Option<StepTemplate>,
    /// Has only those of the two keys that the rule sets.
    pub defer_and_shutdown: Vec<(&'static str, StepTemplate)>,
    /// The parts of the section `all` that this rule doesn't replace.
    pub inherited_keys: StepTemplate,
    /// The keys of the reply that this rule sets itself.
    pub own_keys: StepTemplate,
}

/// A rule as it is written.
struct RuleKeys {
    key: String,
    names: Option<Vec<String>>,
    when: Option<Value>,
    defer_and_shutdown: Vec<(&'static str, Value)>,
    reply: ReplyKeys,
}

/// The keys of a reply as they are written, in a rule or in `all`.
#[derive(Default)]
struct ReplyKeys(Members);

impl SettingType for ReplyKeys {
    // Empty for a map with keys of its own.
    const KIND: &'static str = "";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let mut map = Map::open(key, node, faults)?;
        let keys = Self::read_keys(&mut map);
        map.close();
        keys
    }

    fn read_keys(map: &mut Map<'_>) -> Option<Self> {
        let mut members = Members::new();
        for key in HelperReply::CONTENT_KEYS {
            if let Some(value) = map.read(key) {
                members.insert(key.to_owned(), value);
            }
        }
        Some(Self(members))
    }

    fn show(&self) -> Json {
        Json::Null
    }
}

impl SettingType for RuleKeys {
    const KIND: &'static str = "";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        if node.value == YamlValue::Map(Vec::new()) {
            return faults.reject(
                key,
                "the rule is empty",
                "remove it, or write `names: ['*']` for every server",
            );
        }

        let mut map = Map::open(key, node, faults)?;
        let names = map.read("names");
        let when = map.read("when");
        let defer_and_shutdown = HelperReply::DEFER_AND_SHUTDOWN_KEYS
            .into_iter()
            .filter_map(|key| Some((key, map.read(key)?)))
            .collect();
        // The keys of the reply stand in the same map, not below a key of their own.
        let reply = map.read("").unwrap_or_default();
        map.close();

        Some(Self { key: key.to_owned(), names, when, defer_and_shutdown, reply })
    }

    fn show(&self) -> Json {
        Json::Null
    }
}

impl RuleSet {
    /// Reads and checks the rules file and its inventory.
    ///
    /// Returns no rules if there are errors. The files that were read are returned in any case, so that the caller
    /// notices when they are corrected.
    pub(super) fn read(path: &Path, sources: &RulesSources) -> (Option<Self>, Faults, TrackedFiles) {
        let schema = ConfigSchema {
            unknown_key_help: "remove it; docs/rules.md lists the keys",
            ..ConfigSchema::default()
        };
        let mut faults = Faults::of(schema, path, Path::new(""));
        // Unknown, repeated and differently capitalized keys are errors instead of warnings.
        faults.strict = true;
        let mut tracked_files = TrackedFiles::default();
        tracked_files.add(path);

        let set = Self::parse(path, sources, &mut faults, &mut tracked_files);
        if let Some(set) = &set {
            set.check(&sources.steps, &mut faults);
        }
        faults.sort();

        let set = if faults.may_start() { set } else { None };
        (set, faults, tracked_files)
    }

    fn parse(
        path: &Path,
        sources: &RulesSources,
        faults: &mut Faults,
        tracked_files: &mut TrackedFiles,
    ) -> Option<Self> {
        let RulesSources { table, steps, .. } = sources;
        let text = read_text(path, MAX_FILE, faults)?;
        let mut root = parse_yaml(path, &text, yaml::parse(&text), faults)?;
        check_keys_and_preserve_text(&mut root, &text, path, faults);

        let mut map = Map::open("", root, faults)?;
        let mut lookup: Option<LookupSettings> = map.read("lookup");
        let all: ReplyKeys = map.read("all").unwrap_or_default();
        let rule_keys: Vec<RuleKeys> = map.read("rules").unwrap_or_default();
        map.close();

        if rule_keys.is_empty() && faults.may_start() {
            faults.error(
                "rules",
                "there are no rules",
                "add one, such as `rules: [{names: ['*.example.net']}]`",
            );
        }

        if let Some(table) = table {
            let Some(file) = lookup.as_mut().and_then(|keys| keys.file.as_mut()) else {
                return faults.reject(
                    "lookup",
                    "these rules do not use an inventory file",
                    "set `lookup.file`, or leave out --table",
                );
            };
            table.clone_into(file);
        }

        // Without a lookup, `row` is an unknown name.
        let roots: &[&str] = if lookup.is_some() {
            &["server", "machine", fleet::ROOT, "row"]
        } else {
            &["server", "machine", fleet::ROOT]
        };
        let all = template("all", &all.0.into(), roots, faults);

        let mut rules = Vec::new();
        for (keys, number) in rule_keys.into_iter().zip(1..) {
            let mut rule = keys.parse(number, &all, roots, faults);
            // Make conditions read the inventory's values by their meaning, such as the text `yes` as true.
            rule.rewrite_cell_expressions();
            rules.push(rule);
        }

        // While the inventory is read, the audit tries the rules' conditions on its values, and warns of those that
        // they may misread.
        let mut audit = CellAudit::of(rules.iter().flat_map(Rule::templates).chain(steps));
        for reply in rules.iter().flat_map(|rule| [&rule.inherited_keys, &rule.own_keys]) {
            audit.check_insertions(reply);
        }

        let directory = path.parent().unwrap_or(path);
        let lookup = match lookup {
            Some(keys) => Some(keys.open(directory, audit, sources.skips_secrets, faults, tracked_files)?),
            None if steps.iter().any(|template| refers_to(template, "row")) => {
                return faults.reject(
                    "lookup",
                    "this section is missing, but a step reads `row`",
                    "see docs/inventories.md",
                );
            }
            None => None,
        };

        // The caller IDs of the operators are a part of the digest, so that a change of them is rolled out like a change
        // of the rules.
        let operators = fleet::read_operators(&rules, sources.operators.as_ref(), faults, tracked_files);
        let mut hash = Context::new(&SHA256);
        hash.update(text.as_bytes());
        hash.update(operators.admins.as_bytes());
        if !operators.readers.is_empty() {
            hash.update(b"\n");
            hash.update(operators.readers.as_bytes());
        }

        let set =
            Self { digest: hash.finish().as_ref().to_vec(), operators, lookup, rules, reads_fleet: false };
        let reads_fleet = set.templates().any(|template| refers_to(template, fleet::ROOT));
        Some(Self { reads_fleet, ..set })
    }
}

impl RuleKeys {
    fn parse(self, number: usize, all: &StepTemplate, roots: &[&str], faults: &mut Faults) -> Rule {
        let Self { key, names, when, defer_and_shutdown, reply } = self;
        let line = faults.place(&key).map_or(0, |(_, place)| place.line);
        let own_keys = template(&key, &reply.0.into(), roots, faults);

        let mut part = |name: &str, value: &Value| template(&join(&key, name), value, roots, faults);
        Rule {
            title: format!("rule {number} (line {line})"),
            names: names.unwrap_or_default(),
            when: when.map(|when| part("when", &when)),
            defer_and_shutdown: defer_and_shutdown
                .iter()
                .map(|(name, value)| (*name, part(name, value)))
                .collect(),
            inherited_keys: without_overridden(all, &own_keys).unwrap_or(StepTemplate::Literal(Value::Null)),
            own_keys,
            key,
        }
    }
}

impl Rule {
    /// Those of `when`, `defer` and `shutdown` that the rule sets.
    pub(super) fn conditions(&self) -> impl Iterator<Item = &StepTemplate> {
        self.when.iter().chain(self.defer_and_shutdown.iter().map(|(_, template)| template))
    }

    pub(super) fn templates(&self) -> impl Iterator<Item = &StepTemplate> {
        self.conditions().chain([&self.inherited_keys, &self.own_keys])
    }
}

/// The parts of `below` (from `all`) that still count when `above` (from a rule) is merged over it. `None` if `above`
/// replaces all of it. A replaced value is thus never evaluated, so it can't fail.
fn without_overridden(below: &StepTemplate, above: &StepTemplate) -> Option<StepTemplate> {
    match (below, above) {
        (StepTemplate::Object(below), StepTemplate::Object(above)) => {
            let left = below.iter().filter_map(|(name, part)| {
                let kept = match above.get(name) {
                    Some(replacement) => without_overridden(part, replacement)?,
                    None => part.clone(),
                };
                Some((name.clone(), kept))
            });
            Some(StepTemplate::Object(left.collect()))
        }
        // Only one of them is written as a map. The other may be an expression that yields a map too, and the two
        // would then be merged, so `below` has to stay.
        (StepTemplate::Object(_), _) | (_, StepTemplate::Object(_)) => Some(below.clone()),
        _ => None,
    }
}

/// Parses the `${…}` in a value, which may use the names in `roots`. An invalid one is reported and becomes
/// null, so that reading continues and finds further errors.
pub(super) fn template(key: &str, value: &Value, roots: &[&str], faults: &mut Faults) -> StepTemplate {
    StepTemplate::read_with(value, roots).unwrap_or_else(|errors| {
        report(key, errors, faults);
        StepTemplate::Literal(Value::Null)
    })
}

/// Adds errors in the value of `key`, each at the line of its part.
pub(super) fn report(key: &str, errors: Vec<ValidationError>, faults: &mut Faults) {
    for ValidationError { path, message } in errors {
        let key = path.0.iter().fold(key.to_owned(), |key, segment| match segment {
            Segment::Key(name) => join(&key, name),
            Segment::Index(index) => format!("{key}[{index}]"),
        });

        if !faults.errors().any(|known| known.key.as_ref() == Some(&key)) {
            faults.error(&key, message, "see docs/rules.md#expressions");
        }
    }
}

/// Reports repeated and empty keys at any depth.
fn check_keys_and_preserve_text(node: &mut YamlNode, text: &str, file: &Path, faults: &mut Faults) {
    match &mut node.value {
        YamlValue::List(items) => {
            for item in items {
                check_keys_and_preserve_text(item, text, file, faults);
            }
        }
        YamlValue::Map(entries) => {
            let mut names = BTreeSet::new();
            for (key, node) in entries {
                let name = key.text.as_str();
                let mut refuse =
                    |what, help| faults.about_file(Severity::Error, file, Some(key.place), what, help);

                if !names.insert(name.to_owned()) {
                    refuse(
                        format!("`{name}` is set twice"),
                        "remove one of the two; a new rule begins with `- `",
                    );
                }

                let is_empty = [YamlValue::Null, YamlValue::List(Vec::new()), YamlValue::Text(String::new())]
                    .contains(&node.value);
                if is_empty && NEVER_EMPTY.contains(&name) {
                    refuse(format!("`{name}` is empty"), "give it a value, or remove it");
                }

                if name == "configuration" || HelperReply::TEXT_KEYS.contains(&name) {
                    // Values that YAML would change, such as `1.10`, `0640` and `no`, become text.
                    node.keep_as_written(text);
                }
                check_keys_and_preserve_text(node, text, file, faults);
            }
        }
        _ => {}
    }
}

/// The only document of a file.
fn parse_yaml(
    file: &Path,
    text: &str,
    parsed: Result<yaml::YamlDocument, yaml::YamlError>,
    faults: &mut Faults,
) -> Option<YamlNode> {
    let (what, place, help) = match parsed {
        Ok(yaml::YamlDocument { root: Some(root), second: None }) if root.value != YamlValue::Null => {
            return Some(root);
        }
        Ok(yaml::YamlDocument { second: place @ Some(_), .. }) => {
            ("a second YAML document starts here".to_owned(), place, "keep one document in the file")
        }
        Ok(_) => ("the file is empty".to_owned(), None, "see docs/rules.md"),
        Err(error)
            if text
                .lines()
                .nth(error.place.line.saturating_sub(1))
                .is_some_and(typos::has_placeholder_in_braces) =>
        {
            (error.what, Some(error.place), typos::BRACES_HELP)
        }
        Err(yaml::YamlError { what, place, help: Some(help) }) => (what, Some(place), help),
        Err(error) if text.contains("${") => {
            (error.what, Some(error.place), "indent with spaces, and put values with `${…}` or `*` in quotes")
        }
        Err(error) => (
            error.what,
            Some(error.place),
            "indent with spaces, close all brackets, and put values with `*` in quotes",
        ),
    };

    faults.about_file(Severity::Error, file, place, what, help);
    None
}
