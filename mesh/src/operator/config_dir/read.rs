//! Reads `mesh.yaml`, the file in which an operator declares groups of machines, their modules and values,
//! and the names of secrets.
//!
//! The reader continues after a mistake, so that it can report all of them at once, each with its line.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use quartermaster_common::config::TextPosition;
use quartermaster_common::config::yaml::{YamlKey, YamlNode, YamlValue, parse_data};
use quartermaster_common::file::{DATA_FILE, read_text};
use quartermaster_common::suggest::{hint, near};
use quartermaster_mesh_proto::join::NamePattern;
use quartermaster_mesh_proto::plan::{FilePlan, Placement, read_module_file};
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_proto::vault::SecretName;
use quartermaster_mesh_proto::{Kind, is_bucket_name, is_name};
use quartermaster_mesh_render::offline::{MODULE, read_document};
use quartermaster_mesh_render::yaml_value::{respelled_number, stored_text};

use super::migrate::earlier_merges;
use super::{ConfigDir, DirectoryAssignment, FILE, MODULES};
use crate::control::state::{ALL, MachineGroup, ModuleSetting};
use crate::error::MeshError;

/// Maximum number of values in the file, and of machines in all its groups.
const MAX_NODES: usize = 1_000_000;
/// Maximum number of mistakes that are reported.
const MAX_FAULTS: usize = 50;
/// For [`Reader::map`]: the operator chooses the keys.
const ANY_KEYS: &[&str] = &[];

type Entries = Vec<(YamlKey, YamlNode)>;

/// Walks through the YAML document. A method that finds a mistake records it and skips that part.
struct Reader<'a> {
    source: &'a str,
    directory: ConfigDir,
    faults: Vec<String>,
    /// Number of machines in the groups so far, with their ranges expanded.
    machine_count: usize,
}

impl ConfigDir {
    pub(crate) fn read(dir: &Path) -> Result<Self, MeshError> {
        let path = dir.join(FILE);
        let text = read_text(&path, 4 * DATA_FILE).map_err(MeshError::read(&path))?;
        let mut reader = Reader {
            source: &text,
            directory: Self {
                dir: dir.to_owned(),
                earlier_merges: earlier_merges(&text, MAX_NODES),
                ..Self::default()
            },
            faults: Vec::new(),
            machine_count: 0,
        };

        match parse_data(&text, MAX_NODES) {
            Ok(document) => {
                if let Some(place) = document.second {
                    reader.add_fault(place, "a second YAML document starts here: remove the line `---`");
                }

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
                let help = if line.trim_start().starts_with('@') {
                    Some("put quotes around the name of a group, as in \"@web\"")
                } else {
                    error.help
                };
                let help = help.map_or_default(|help| format!("; {help}"));
                reader.add_fault(error.place, &format!("{error}{help}"));
            }
        }

        reader.faults.truncate(MAX_FAULTS);
        if reader.faults.is_empty() { Ok(reader.directory) } else { Err(MeshError::Refused(reader.faults)) }
    }
}

impl Reader<'_> {
    fn add_fault(&mut self, place: TextPosition, what: &str) {
        self.faults.push(self.with_place(place, what));
    }

    fn with_place(&self, place: TextPosition, what: &str) -> String {
        format!("{}:{}: {what}", self.directory.dir.join(FILE).display(), place.line)
    }

    /// Returns the entries of a map, without duplicates and keys that are not `known`. `what` names the map
    /// in messages.
    fn map(&mut self, node: YamlNode, what: &str, known: &[&str]) -> Entries {
        let entries = match node.value {
            YamlValue::Map(entries) => entries,
            YamlValue::Null => Vec::new(),
            other => {
                self.add_fault(node.place, &format!("{what} must be a mapping, not {}", other.kind()));
                Vec::new()
            }
        };

        let mut keys_so_far = BTreeSet::new();
        let mut valid = Vec::new();
        for (key, value) in entries {
            let text = &key.text;
            let is_unknown = !known.is_empty() && !known.contains(&text.as_str());
            if is_unknown {
                let fault = format!(
                    "`{text}` is not a valid key in {what}; the valid keys are {}{}",
                    known.join(", "),
                    hint(near(text, known.iter().copied()))
                );
                self.add_fault(key.place, &fault);
            } else if keys_so_far.insert(text.clone()) {
                valid.push((key, value));
            } else {
                self.add_fault(key.place, &format!("`{text}` is set twice in {what}"));
            }
        }
        valid
    }

    fn text(&mut self, node: YamlNode, what: &str) -> Option<String> {
        match node.value {
            YamlValue::Text(text) => Some(text),
            YamlValue::Integer(number) => Some(number.to_string()),
            other => {
                self.add_fault(node.place, &format!("{what} must be text, not {}", other.kind()));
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

        let mut texts = Vec::new();
        for item in items {
            let place = item.place;
            if let Some(text) = self.text(item, what) {
                texts.push((text, place));
            }
        }
        texts
    }

    fn root(&mut self, root: YamlNode) {
        let mut entries =
            self.map(root, "the file", &["groups", "assignments", "values", "value_files", "secrets"]);

        // Targets refer to groups, and the checks of values depend on the assignments.
        entries.sort_by_key(|(key, _)| match key.text.as_str() {
            "groups" => 0,
            "values" | "value_files" => 2,
            _ => 1,
        });

        for (YamlKey { text: section, .. }, node) in entries {
            if section == "secrets" {
                self.secrets(node);
                continue;
            }

            for (key, node) in self.map(node, &format!("`{section}`"), ANY_KEYS) {
                if section == "groups" {
                    self.group(&key, node);
                } else if self.check_target(&key) {
                    match section.as_str() {
                        "assignments" => self.assignments(&key.text, node),
                        _ => self.values(&key.text, node, section == "value_files"),
                    }
                }
            }
        }
    }

    fn secrets(&mut self, node: YamlNode) {
        for (name, place) in self.texts(node, "the name of a secret") {
            if name.parse::<SecretName>().is_err() {
                self.add_fault(
                    place,
                    "expected the name of a secret, such as own/MODULE/NAME; the secret's value belongs in the vault",
                );
            }
            self.directory.secrets.insert(name, place.line);
        }
    }

    /// Reads a group, which is a list of machines, or a map with `machines` and `priority`.
    fn group(&mut self, key: &YamlKey, node: YamlNode) {
        let name = key.text.strip_prefix('@').unwrap_or(&key.text);
        let mut group = MachineGroup::default();

        let mut machines = None;
        if matches!(node.value, YamlValue::Map(_)) {
            for (key, node) in self.map(node, "a group", &["machines", "priority"]) {
                if key.text == "machines" {
                    machines = Some(node);
                } else if let YamlValue::Integer(number) = node.value
                    && let Ok(priority) = i32::try_from(number)
                {
                    group.priority = priority;
                } else {
                    self.add_fault(key.place, "`priority` must be an integer");
                }
            }
        } else {
            machines = Some(node);
        }

        let patterns = match machines {
            Some(node) => self.texts(node, "the name of a machine"),
            None => Vec::new(),
        };
        for (text, place) in patterns {
            match text.parse::<NamePattern>() {
                Ok(_) if self.machine_count > MAX_NODES => {
                    self.add_fault(place, "the groups have more than a million machines");
                    return;
                }
                Ok(pattern) => {
                    self.machine_count += pattern.names().count();
                    group.machines.extend(pattern.names());
                }
                Err(why) => self.add_fault(place, &format!("`{text}`: {why}")),
            }
        }

        if !is_bucket_name(name) {
            self.add_fault(key.place, "the name of a group may only have letters, digits, `_` and `-`");
            return;
        }

        let earlier = self.directory.declared.groups.insert(format!("@{name}"), group);
        if earlier.is_some() {
            self.add_fault(key.place, &format!("the group {name} is listed twice"));
        }
    }

    /// Returns whether a key names a machine or a declared group, and records a fault if not.
    fn check_target(&mut self, YamlKey { text, place }: &YamlKey) -> bool {
        let groups = &self.directory.declared.groups;
        let is_unknown_group = text.starts_with('@') && text != ALL && !groups.contains_key(text);
        let lacks_at_sign = groups.contains_key(&format!("@{text}"))
            && !groups.values().any(|group| group.machines.contains(text));

        let fault = if is_unknown_group {
            format!("`groups` has no group {text}{}", hint(near(text, groups.keys().map(String::as_str))))
        } else if lacks_at_sign {
            format!("`{text}` would be treated as a machine name: write \"@{text}\" for the group")
        } else if !is_name(text) || text.contains(['[', '*']) {
            format!("`{text}` is not the name of a machine; for several machines, use a group")
        } else {
            return true;
        };

        self.add_fault(*place, &fault);
        false
    }

    /// Returns whether a module and its directory can have this name, and records a fault if not.
    fn check_module_name(&mut self, name: &str, place: TextPosition) -> bool {
        let is_valid = is_name(name) && name != "." && name != "..";
        if !is_valid {
            self.add_fault(place, &format!("`{name}` is not a valid name for a module"));
        }
        is_valid
    }

    /// A list of modules, or a map of modules with their options.
    fn assignments(&mut self, target: &str, node: YamlNode) {
        if matches!(node.value, YamlValue::Map(_)) {
            for (key, node) in self.map(node, target, ANY_KEYS) {
                let options = self.map(node, "an assignment", &["from", "placement", "plan"]);
                self.assignment(target, key.text, key.place, options);
            }
        } else {
            for (module, place) in self.texts(node, "the name of a module") {
                self.assignment(target, module, place, Entries::new());
            }
        }
    }

    /// With `plan: false`, the module is assigned without a plan, and so needs no directory.
    fn assignment(&mut self, target: &str, module: String, place: TextPosition, options: Entries) {
        let mut from = Some(module.clone());
        let mut placement = Placement::new();
        let mut has_plan = true;
        for (key, node) in options {
            match (key.text.as_str(), &node.value) {
                ("from", _) => from = self.module_directory(node, key.place),
                ("placement", _) => placement = self.placement(node),
                ("plan", YamlValue::Bool(flag)) => has_plan = *flag,
                _ => self.add_fault(key.place, "`plan` must be true or false"),
            }
        }

        // Marks record the YAML type of a scalar such as `no`. Jinja needs it, but a plan doesn't keep it.
        let marked = placement.values().flatten().find(|(_, value)| !value.marks().is_empty());
        let placement_fault = marked.map(|(name, _)| {
            let help = "write it in JSON syntax, such as false, 0.5 or \"no\", or move it to `values`";
            self.with_place(place, &format!("the placement value `{name}` would lose its YAML type: {help}"))
        });

        if self.check_module_name(&module, place) {
            self.directory.assignments.push(DirectoryAssignment {
                target: target.to_owned(),
                module,
                from: if has_plan { from } else { None },
                placement,
                placement_fault,
            });
        }
    }

    /// Reads the option `from`, which names the module's directory in `modules`.
    fn module_directory(&mut self, node: YamlNode, place: TextPosition) -> Option<String> {
        let name = self.text(node, "`from`")?;
        let is_valid = self.check_module_name(&name, place);
        is_valid.then_some(name)
    }

    /// Reads the values that are part of an assignment, such as its ports and directories.
    fn placement(&mut self, node: YamlNode) -> Placement {
        let mut placement = Placement::new();
        for (kind, node) in self.map(node, "`placement`", &Kind::PLACEMENT.map(Kind::name)) {
            for (key, node) in self.map(node, &kind.text, ANY_KEYS) {
                let Some(text) = self.value(&key, &node) else { continue };
                if let Some(kind) = Kind::from_name(&kind.text)
                    && let Some(value) = Json::read(&text)
                {
                    placement.entry(kind).or_default().insert(key.text, value);
                }
            }
        }
        placement
    }

    /// Returns a value as the text that the broker stores.
    fn value(&mut self, key: &YamlKey, node: &YamlNode) -> Option<String> {
        let value = if node.value == YamlValue::Null {
            Err("has no value: remove it, or write \"\"")
        } else {
            stored_text(node, self.source)
        };

        match value {
            Ok(text) => Some(text),
            Err(why) => {
                self.add_fault(key.place, &format!("`{}` {why}", key.text));
                None
            }
        }
    }

    /// Whether this directory in `modules` has a Jinja template. Mistakes in its file are reported later.
    fn has_jinja(&self, from: &str) -> bool {
        let text =
            read_document(&self.directory.dir.join(MODULES).join(from).join(MODULE)).unwrap_or_default();
        read_module_file(&text)
            .is_ok_and(|(file, _)| file.contents.files.iter().any(FilePlan::follows_ansible))
    }

    /// Whether the module's own directory has a Jinja template, or any directory that it is assigned from.
    fn uses_jinja(&self, module: &str) -> bool {
        let assigned = self.directory.assignments.iter().filter(|one| one.module == module);
        self.has_jinja(module)
            || assigned.filter_map(|one| one.from.as_ref()).any(|from| self.has_jinja(from))
    }

    /// Reads a target's part of `values` or, if they `are_files`, of `value_files`.
    fn values(&mut self, target: &str, node: YamlNode, are_files: bool) {
        for (module, node) in self.map(node, target, ANY_KEYS) {
            let is_module = self.check_module_name(&module.text, module.place);

            for (key, node) in self.map(node, &format!("the values of {}", module.text), ANY_KEYS) {
                let setting = ModuleSetting { module: module.text.clone(), config: Some(key.text.clone()) };
                // Jinja would print a number such as `1.10` or `0640` in another spelling.
                if let Some((line, what)) = respelled_number(&node)
                    && is_module
                    && self.uses_jinja(&module.text)
                {
                    let warnings = self.directory.respellings.entry(module.text.clone()).or_default();
                    warnings.push(format!("{FILE}:{line}: {what}; if it is text, put it in quotes"));
                }

                let value = if are_files {
                    self.file(&key, node)
                } else if node.value == YamlValue::Null && is_module && self.uses_jinja(&module.text) {
                    // It has no text for a placeholder, but Jinja can test it.
                    Some("null".to_owned())
                } else {
                    self.value(&key, &node)
                };

                if let Err(fault) = setting.key(target) {
                    self.add_fault(key.place, &fault.to_string());
                } else if self.directory.declared.get(&setting, target).is_some() {
                    self.add_fault(
                        key.place,
                        &format!("`{}` is set in both `values` and `value_files`", key.text),
                    );
                } else if is_module {
                    self.directory.declared.set(&setting, target, value.as_deref());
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

        let value = match path {
            Some(path) if self.is_inside_directory(Path::new(&path)) => {
                value_from_file(&self.directory.dir.join(path), is_json)
                    .map_err(|error| quartermaster_common::text::causes(&error))
            }
            _ => Err("must be the path of a file inside the directory of mesh.yaml".to_owned()),
        };

        match value {
            Ok(value) => Some(value.get().to_owned()),
            Err(why) => {
                self.add_fault(key.place, &format!("`{}`: {why}", key.text));
                None
            }
        }
    }

    /// Follows links too, so that a change in git can't send other files of this machine to the mesh.
    fn is_inside_directory(&self, path: &Path) -> bool {
        let only_descends =
            path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
        if !only_descends {
            return false;
        }

        match (self.directory.dir.join(path).canonicalize(), self.directory.dir.canonicalize()) {
            (Ok(file), Ok(dir)) => file.starts_with(dir),
            // The attempt to read the file reports what is wrong with it.
            _ => true,
        }
    }
}

/// The text of a file as a string, or its JSON.
pub(crate) fn value_from_file(path: &Path, is_json: bool) -> Result<Json, MeshError> {
    let text = read_text(path, DATA_FILE).map_err(MeshError::read(path))?;
    let value = if is_json {
        Json::read(text.trim()).filter(|value| value.get() != "null")
    } else {
        Some(Json::string(&text))
    };
    value.ok_or_else(|| MeshError::refused(format!("{} does not contain a JSON value", path.display())))
}
