//! Reads `mesh.yaml`. It reports all mistakes at once, each with its line.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use quartermaster_runtime::config::TextPosition;
use quartermaster_runtime::config::yaml::{YamlKey, YamlNode, YamlValue, parse_up_to};
use quartermaster_runtime::file::{DATA_FILE, read_text};
use quartermaster_runtime::suggest::{hint, near};

use super::{FILE, FolderAssignment, SiteFolder};
use crate::error::MeshError;
use crate::state::{ALL, MachineGroup, ModuleSetting};
use crate::wire::join::NamePattern;
use crate::wire::plan::Placement;
use crate::wire::value::Json;
use crate::wire::vault::SecretName;
use crate::wire::{Kind, is_bucket_name, is_name};

/// Maximum number of values in the file, and of machines in all its groups.
const MAX_NODES: usize = 1_000_000;
const MAX_FAULTS: usize = 50;

type Entries = Vec<(YamlKey, YamlNode)>;

struct Reader {
    folder: SiteFolder,
    faults: Vec<String>,
    names: usize,
}

impl SiteFolder {
    pub fn read(dir: &Path) -> Result<Self, MeshError> {
        let path = dir.join(FILE);
        let text = read_text(&path, 4 * DATA_FILE).map_err(MeshError::read(&path))?;
        let mut reader =
            Reader { folder: Self { dir: dir.to_owned(), ..Self::default() }, faults: Vec::new(), names: 0 };
        match parse_up_to(&text, MAX_NODES) {
            Ok(document) => {
                document.second.into_iter().for_each(|place| {
                    reader.fault(place, "a second document begins here: remove the line `---`");
                });
                // With --prune, an empty file would remove everything.
                match document.root.filter(|root| root.value != YamlValue::Null) {
                    Some(mut root) => {
                        root.keep_as_written(&text);
                        reader.root(root);
                    }
                    None => reader.faults.push(format!(
                        "{} is empty: write `{{}}` for a mesh without modules",
                        path.display()
                    )),
                }
            }
            Err(error) => {
                let line = text.lines().nth(error.place.line.saturating_sub(1)).unwrap_or_default();
                let quote = line
                    .trim_start()
                    .starts_with('@')
                    .then_some("put quotes around the name of a group, as in \"@web\"");
                let help = quote.or(error.help).map(|help| format!("; {help}")).unwrap_or_default();
                reader.fault(error.place, &format!("{error}{help}"));
            }
        }
        reader.faults.truncate(MAX_FAULTS);
        if reader.faults.is_empty() { Ok(reader.folder) } else { Err(MeshError::Refused(reader.faults)) }
    }
}

/// A value as compact JSON, with the members in the order of the file.
pub(super) fn json_of(value: &YamlValue) -> Result<String, &'static str> {
    let all = |items: Vec<Result<String, _>>| {
        items.into_iter().collect::<Result<Vec<_>, _>>().map(|items| items.join(","))
    };
    Ok(match value {
        YamlValue::Null => "null".to_owned(),
        YamlValue::Bool(flag) => flag.to_string(),
        YamlValue::Integer(number) => number.to_string(),
        YamlValue::Float(number) => {
            serde_json::Number::from_f64(*number).ok_or("is not a finite number")?.to_string()
        }
        YamlValue::Text(text) => Json::string(text).get().to_owned(),
        YamlValue::List(items) => {
            format!("[{}]", all(items.iter().map(|item| json_of(&item.value)).collect())?)
        }
        YamlValue::Map(entries)
            if entries.iter().map(|(key, _)| &key.text).collect::<BTreeSet<_>>().len() < entries.len() =>
        {
            return Err("has a key twice");
        }
        YamlValue::Map(entries) => {
            let member = |(key, node): &(YamlKey, YamlNode)| {
                Ok(format!("{}:{}", Json::string(&key.text).get(), json_of(&node.value)?))
            };
            format!("{{{}}}", all(entries.iter().map(member).collect())?)
        }
    })
}

impl Reader {
    fn fault(&mut self, place: TextPosition, what: &str) {
        self.faults.push(format!("{}:{}: {what}", self.folder.dir.join(FILE).display(), place.line));
    }

    /// The entries of a map. With `known` keys, others are mistakes.
    fn map(&mut self, node: YamlNode, what: &str, known: &[&str]) -> Entries {
        let mut entries = match node.value {
            YamlValue::Map(entries) => entries,
            YamlValue::Null => Vec::new(),
            other => {
                self.fault(node.place, &format!("{what} must be a map, not {}", other.kind()));
                Vec::new()
            }
        };
        let mut seen = BTreeSet::new();
        entries.retain(|(YamlKey { text, place }, _)| {
            let fault = if !known.is_empty() && !known.contains(&text.as_str()) {
                format!(
                    "`{text}` is not a key of {what}, which has {}{}",
                    known.join(", "),
                    hint(near(text, known.iter().copied()))
                )
            } else if !seen.insert(text.clone()) {
                format!("`{text}` is set twice in {what}")
            } else {
                return true;
            };
            self.fault(*place, &fault);
            false
        });
        entries
    }

    fn text(&mut self, node: YamlNode, what: &str) -> Option<String> {
        match node.value {
            YamlValue::Text(text) => Some(text),
            YamlValue::Integer(number) => Some(number.to_string()),
            other => {
                self.fault(node.place, &format!("{what} must be text, not {}", other.kind()));
                None
            }
        }
    }

    /// A list of texts, or a single one.
    fn texts(&mut self, node: YamlNode, what: &str) -> Vec<(String, TextPosition)> {
        let items = match node.value {
            YamlValue::List(items) => items,
            YamlValue::Null => Vec::new(),
            _ => vec![node],
        };
        items
            .into_iter()
            .filter_map(|item| Some((item.place, self.text(item, what)?)))
            .map(|(place, text)| (text, place))
            .collect()
    }

    fn root(&mut self, root: YamlNode) {
        let mut entries =
            self.map(root, "the file", &["groups", "assignments", "values", "value_files", "secrets"]);
        entries.sort_by_key(|(key, _)| key.text != "groups");
        for (YamlKey { text: section, .. }, node) in entries {
            if section == "secrets" {
                for (name, place) in self.texts(node, "the name of a secret") {
                    if name.parse::<SecretName>().is_err() {
                        self.fault(place, "this is not the name of a secret, such as own/MODULE/NAME; its value belongs into the vault");
                    }
                    self.folder.secrets.insert(name);
                }
                continue;
            }
            for (key, node) in self.map(node, &format!("`{section}`"), &[]) {
                match section.as_str() {
                    "groups" => self.group(&key, node),
                    _ if !self.is_target(&key) => {}
                    "assignments" => self.assignments(&key.text, node),
                    _ => self.values(&key.text, node, section == "value_files"),
                }
            }
        }
    }

    fn group(&mut self, key: &YamlKey, node: YamlNode) {
        let (name, mut group) = (key.text.strip_prefix('@').unwrap_or(&key.text), MachineGroup::default());
        let mut machines = Some(node);
        if let Some(node) = machines.take_if(|node| matches!(node.value, YamlValue::Map(_))) {
            for (key, node) in self.map(node, "a group", &["machines", "priority"]) {
                match (key.text.as_str(), &node.value) {
                    ("machines", _) => machines = Some(node),
                    (_, YamlValue::Integer(number)) if i32::try_from(*number).is_ok() => {
                        group.priority = i32::try_from(*number).unwrap_or_default();
                    }
                    _ => self.fault(key.place, "`priority` must be a whole number"),
                }
            }
        }
        for (text, place) in
            machines.map(|node| self.texts(node, "the name of a machine")).unwrap_or_default()
        {
            match text.parse::<NamePattern>() {
                Ok(_) if self.names > MAX_NODES => {
                    return self.fault(place, "the groups have more than a million machines");
                }
                Ok(pattern) => {
                    self.names += pattern.names().count();
                    group.machines.extend(pattern.names());
                }
                Err(why) => self.fault(place, &format!("`{text}`: {why}")),
            }
        }
        if !is_bucket_name(name) {
            self.fault(key.place, "the name of a group may only have letters, digits, `_` and `-`");
        } else if self.folder.declared.groups.insert(format!("@{name}"), group).is_some() {
            self.fault(key.place, &format!("the group {name} is listed twice"));
        }
    }

    fn is_target(&mut self, YamlKey { text, place }: &YamlKey) -> bool {
        let groups = &self.folder.declared.groups;
        let fault = if text.starts_with('@') && text != ALL && !groups.contains_key(text) {
            format!("`groups` has no group {text}{}", hint(near(text, groups.keys().map(String::as_str))))
        } else if groups.get(&format!("@{text}")).is_some()
            && !groups.values().any(|group| group.machines.contains(text))
        {
            format!("`{text}` would be a machine: write \"@{text}\" for the group")
        } else if !is_name(text) || text.contains(['[', '*']) {
            format!("`{text}` is not the name of a machine; for several machines, use a group")
        } else {
            return true;
        };
        self.fault(*place, &fault);
        false
    }

    fn is_module(&mut self, name: &str, place: TextPosition) -> bool {
        let is_good = is_name(name) && name != "." && name != "..";
        if !is_good {
            self.fault(place, &format!("`{name}` is not a valid name for a module"));
        }
        is_good
    }

    /// A list of modules, or a map of modules with their options.
    fn assignments(&mut self, target: &str, node: YamlNode) {
        let modules: Vec<_> = if matches!(node.value, YamlValue::Map(_)) {
            self.map(node, target, &[])
                .into_iter()
                .map(|(key, node)| (key.text, key.place, Some(node)))
                .collect()
        } else {
            self.texts(node, "the name of a module")
                .into_iter()
                .map(|(module, place)| (module, place, None))
                .collect()
        };
        for (module, place, options) in modules {
            let mut one = FolderAssignment {
                target: target.to_owned(),
                from: Some(module.clone()),
                module,
                placement: Placement::new(),
            };
            let mut has_plan = true;
            for (key, node) in options
                .map(|node| self.map(node, "an assignment", &["from", "placement", "plan"]))
                .unwrap_or_default()
            {
                match (key.text.as_str(), &node.value) {
                    ("from", _) => {
                        one.from = self.text(node, "`from`").filter(|from| self.is_module(from, key.place));
                    }
                    ("placement", _) => one.placement = self.placement(node),
                    (_, YamlValue::Bool(flag)) => has_plan = *flag,
                    _ => self.fault(key.place, "`plan` must be true or false"),
                }
            }
            if self.is_module(&one.module, place) {
                self.folder.assignments.push(FolderAssignment { from: one.from.filter(|_| has_plan), ..one });
            }
        }
    }

    fn placement(&mut self, node: YamlNode) -> Placement {
        let mut placement = Placement::new();
        for (kind, node) in self.map(node, "`placement`", &Kind::PLACEMENT.map(Kind::name)) {
            for (key, node) in self.map(node, &kind.text, &[]) {
                if let (Some(kind), Some(value)) =
                    (Kind::from_name(&kind.text), self.value(&key, &node).and_then(|text| Json::read(&text)))
                {
                    placement.entry(kind).or_default().insert(key.text, value);
                }
            }
        }
        placement
    }

    fn value(&mut self, key: &YamlKey, node: &YamlNode) -> Option<String> {
        let value = if node.value == YamlValue::Null {
            Err("has no value: remove it, or write \"\"")
        } else {
            json_of(&node.value)
        };
        value.map_err(|why| self.fault(key.place, &format!("`{}` {why}", key.text))).ok()
    }

    fn values(&mut self, target: &str, node: YamlNode, are_files: bool) {
        for (module, node) in self.map(node, target, &[]) {
            let is_module = self.is_module(&module.text, module.place);
            for (key, node) in self.map(node, &format!("the values of {}", module.text), &[]) {
                let setting = ModuleSetting { module: module.text.clone(), config: Some(key.text.clone()) };
                let value = if are_files { self.file(&key, node) } else { self.value(&key, &node) };
                if let Err(fault) = setting.key(target) {
                    self.fault(key.place, &fault.to_string());
                } else if self.folder.declared.get(&setting, target).is_some() {
                    self.fault(
                        key.place,
                        &format!("`{}` is set in both `values` and `value_files`", key.text),
                    );
                } else if is_module {
                    self.folder.declared.set(&setting, target, value.as_deref());
                }
            }
        }
    }

    /// `PATH` for the text in a file, or `{json: PATH}` for its JSON.
    fn file(&mut self, key: &YamlKey, node: YamlNode) -> Option<String> {
        let is_json = matches!(node.value, YamlValue::Map(_));
        let node = if is_json {
            self.map(node, "a file", &["json"]).pop().map(|(_, node)| node)
        } else {
            Some(node)
        };
        let path = node.and_then(|node| self.text(node, "the path of a file"));
        let path = path.filter(|path| {
            Path::new(path).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
        });
        // Also through links, so that a change in git can't send other files of this machine to the mesh.
        let inside = |path: &String| {
            self.folder
                .dir
                .join(path)
                .canonicalize()
                .ok()
                .zip(self.folder.dir.canonicalize().ok())
                .is_none_or(|(file, dir)| file.starts_with(dir))
        };
        let value = match path.filter(inside) {
            Some(path) => Json::from_file(&self.folder.dir.join(path), is_json)
                .map_err(|error| quartermaster_runtime::text::causes(&error)),
            None => Err("needs the path of a file inside of the folder".to_owned()),
        };
        value
            .map(|value| value.get().to_owned())
            .map_err(|why| self.fault(key.place, &format!("`{}`: {why}", key.text)))
            .ok()
    }
}

impl Json {
    /// The text of a file as a string, or its JSON.
    pub(crate) fn from_file(path: &Path, is_json: bool) -> Result<Self, MeshError> {
        let text = read_text(path, DATA_FILE).map_err(MeshError::read(path))?;
        let value = if is_json {
            Self::read(text.trim()).filter(|value| value.get() != "null")
        } else {
            Some(Self::string(&text))
        };
        value.ok_or_else(|| MeshError::refused(format!("{} does not contain a JSON value", path.display())))
    }
}
