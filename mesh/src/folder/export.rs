//! Writes a declaration as a folder that reads back as exactly the same.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quartermaster_runtime::config::yaml::{YamlValue, parse};
use serde_json::value::RawValue;

use super::read::json_of;
use super::{ARCHIVE, FILE, MODULES, TEMPLATES};
use crate::archive;
use crate::bus::Bus;
use crate::error::MeshError;
use crate::fetch::Fetcher;
use crate::offline::MODULE;
use crate::operator::bundle;
use crate::state::{DeclaredState, ModuleSetting, read_plan};
use crate::wire::esc;
use crate::wire::join::NamePattern;
use crate::wire::message::decode;
use crate::wire::plan::{Plan, Reference};
use crate::wire::value::Json;

/// Longer values get a file of their own.
const MAX_INLINE: usize = 200;

/// Lines of YAML by target and module.
type Section = BTreeMap<String, BTreeMap<String, Vec<String>>>;

/// The contents of the folder's files, by their paths in it.
#[derive(Default)]
struct Export {
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// The folders in `modules`, by module and plan.
    folders: BTreeMap<(String, String), String>,
}

/// Returns the files of the folder. The archives of the templates come from the broker.
pub(crate) async fn export(
    bus: &Bus,
    declared: &DeclaredState,
    secrets: &BTreeSet<String>,
) -> Result<BTreeMap<PathBuf, Vec<u8>>, MeshError> {
    let mut export = Export::default();
    let mut sections: [Section; 3] = Default::default();
    for (setting @ ModuleSetting { module, config }, values) in &declared.values {
        for (target, text) in values {
            let [assignments, values, files] = &mut sections;
            let (section, lines) = match config {
                None => (assignments, export.assignment(bus, declared, module, text).await?),
                Some(name) if is_inline(text) => (values, vec![format!("{}: {text}", key(name))]),
                Some(name) => {
                    (files, vec![format!("{}: {}", key(name), export.value_file(setting, target, text))])
                }
            };
            section.entry(target.clone()).or_default().entry(module.clone()).or_default().extend(lines);
        }
    }
    let mut lines = vec!["# See `quartermaster-mesh diff DIR` and `apply`.".to_owned(), "groups:".to_owned()];
    for (name, group) in declared.ordered_groups() {
        lines.push(format!("  {}:", key(name.trim_start_matches('@'))));
        lines.extend((group.priority != 0).then(|| format!("    priority: {}", group.priority)));
        lines.push("    machines:".to_owned());
        lines.extend(
            NamePattern::covering(&group.machines).iter().map(|names| format!("      - {}", key(names))),
        );
    }
    for (name, section) in ["assignments", "values", "value_files"]
        .into_iter()
        .zip(sections)
        .filter(|(_, section)| !section.is_empty())
    {
        lines.push(format!("{name}:"));
        for (target, modules) in section {
            lines.push(format!("  {}:", key(&target)));
            for (module, inner) in modules {
                lines.push(format!("    {}:", key(&module)));
                lines.extend(inner.iter().map(|line| format!("      {line}")));
            }
        }
    }
    lines.extend((!secrets.is_empty()).then(|| "secrets:".to_owned()));
    lines.extend(secrets.iter().map(|name| format!("  - {}", key(name))));
    export.files.insert(FILE.into(), (lines.join("\n") + "\n").into_bytes());
    Ok(export.files)
}

/// What YAML makes of a text, as JSON.
fn read_back(text: &str) -> Option<String> {
    let mut root = parse(text).ok()?.root?;
    root.keep_as_written(text);
    json_of(&root.value).ok().filter(|_| root.value != YamlValue::Null)
}

fn is_inline(json: &str) -> bool {
    json.len() <= MAX_INLINE && read_back(json).as_deref() == Some(json)
}

/// A text in YAML, with quotes if it needs them.
fn key(text: &str) -> String {
    let quoted = Json::string(text).get().to_owned();
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte))
        && parse(text)
            .ok()
            .and_then(|document| document.root)
            .is_some_and(|root| matches!(root.value, YamlValue::Text(_)));
    if is_plain { text.to_owned() } else { quoted }
}

impl Export {
    /// Returns the entry for `value_files`.
    fn value_file(&mut self, setting: &ModuleSetting, target: &str, json: &str) -> String {
        let part = |name: &str| esc(name).replace('/', "=2F").replace("=40", "@");
        let path = format!("files/{}/{}/{}", part(target), part(&setting.module), part(setting.name()));
        // A byte order mark would be lost when the file is read.
        let text = decode::<String>(json.as_bytes())
            .ok()
            .filter(|text| Json::string(text).get() == json && !text.contains(['\u{feff}', '\0']));
        let entry =
            if text.is_some() { key(&path) } else { format!("{{json: {}}}", Json::string(&path).get()) };
        self.files.insert(path.into(), text.unwrap_or_else(|| format!("{json}\n")).into_bytes());
        entry
    }

    /// Writes the folder of a plan if it is new, and returns the options of its assignment.
    async fn assignment(
        &mut self,
        bus: &Bus,
        declared: &DeclaredState,
        module: &str,
        text: &str,
    ) -> Result<Vec<String>, MeshError> {
        let Some(plan) = read_plan(text) else { return Ok(vec!["plan: false".to_owned()]) };
        let whole: BTreeMap<String, Box<RawValue>> = decode(text.as_bytes())?;
        let mut members: BTreeMap<String, Box<RawValue>> =
            decode(whole.get("provisioning").map_or("", |plan| plan.get()).as_bytes())?;
        let mut options = Vec::new();
        if let Some(placement) = members
            .get("placement")
            .map(|placement| placement.get().to_owned())
            .filter(|placement| is_inline(placement))
        {
            members.remove("placement");
            options.extend((placement != "{}").then(|| format!("placement: {placement}")));
        }
        let identity = (module.to_owned(), serde_json::to_string(&members).unwrap_or_default());
        if !self.folders.contains_key(&identity) {
            let is_free = |name: &String| {
                let is_other_module =
                    name != module && declared.values.keys().any(|setting| setting.module == *name);
                !is_other_module
                    && name != "."
                    && name != ".."
                    && !self.folders.values().any(|taken| taken == name)
            };
            let mut names = std::iter::once(module.to_owned())
                .chain((2..=u32::MAX).map(|number| format!("{module}-{number}")));
            let name = names.find(is_free).unwrap_or_default();
            self.module(bus, &Path::new(MODULES).join(&name), &plan, members).await?;
            self.folders.insert(identity.clone(), name);
        }
        options.extend(
            self.folders
                .get(&identity)
                .filter(|name| *name != module)
                .map(|name| format!("from: {}", key(name))),
        );
        Ok(options)
    }

    async fn module(
        &mut self,
        bus: &Bus,
        dir: &Path,
        plan: &Plan,
        mut members: BTreeMap<String, Box<RawValue>>,
    ) -> Result<(), MeshError> {
        if let reference @ Reference::NatsObject { .. } = &plan.templates.reference {
            let fetched = Fetcher::new(Some(bus.clone())).fetch(reference).await;
            let bytes = fetched
                .map_err(|source| MeshError::Templates { reference: reference.to_string(), source })?;
            if let Some(templates) = archive::read(&bytes)
                .ok()
                .filter(|templates| bundle(templates).is_ok_and(|packed| packed == bytes))
            {
                members.remove("templates");
                self.files.extend(
                    templates
                        .iter()
                        .map(|(name, content)| (dir.join(TEMPLATES).join(name), content.to_vec())),
                );
            } else {
                self.files.insert(dir.join(ARCHIVE), bytes);
            }
        }
        // Placement values keep their text; the rest is indented.
        let member = |name: &String, value: &RawValue| {
            let parsed =
                serde_json::from_str::<serde_json::Value>(value.get()).ok().filter(|_| name != "placement");
            let text = parsed
                .map_or_else(|| value.get().to_owned(), |value| format!("{value:#}").replace('\n', "\n  "));
            format!("  \"{name}\": {text}")
        };
        let text = format!(
            "{{\n{}\n}}\n",
            members.iter().map(|(name, value)| member(name, value)).collect::<Vec<_>>().join(",\n")
        );
        self.files.insert(dir.join(MODULE), text.into_bytes());
        Ok(())
    }
}
