//! Describes a module for a test: its files with their templates, and the rest of its plan.

use std::path::{Path, PathBuf};

use quartermaster_mesh_proto::plan::Digest;
use serde_json::{Map, Value, json};

use super::archive::{Entry, archive};

#[derive(Debug, Clone)]
pub struct Module {
    pub node: String,
    pub name: String,
    root: PathBuf,
    templates: Vec<Entry>,
    files: Vec<Value>,
    members: Map<String, Value>,
    archive: Option<Vec<u8>>,
    reference: Option<String>,
    digest: Option<Value>,
}

impl Module {
    /// A module without files. `root` is the directory for its paths.
    pub fn new(node: &str, name: &str, root: &Path) -> Self {
        Self {
            node: node.to_owned(),
            name: name.to_owned(),
            root: root.to_owned(),
            templates: Vec::new(),
            files: Vec::new(),
            members: Map::new(),
            archive: None,
            reference: None,
            digest: None,
        }
    }

    /// Adds an owned file that is filled from this template.
    pub fn file(self, path: &str, template: &str) -> Self {
        self.file_with(path, template, json!({}))
    }

    /// Adds a file with more members than path and template.
    pub fn file_with(mut self, path: &str, template: &str, more: Value) -> Self {
        let name = format!("{path}.tpl");
        let path = self.root.join(path);
        let mut file = json!({"path": path.to_str().unwrap(), "template": name, "owner-at-runtime": "owned"});
        extend(&mut file, more);
        self.templates.push(Entry::file(&name, template.as_bytes()));
        self.files.push(file);
        self
    }

    /// Adds an item for a collection.
    pub fn item(mut self, collection: &str, template: &str) -> Self {
        let name = format!("item-{}.tpl", self.templates.len());
        self.templates.push(Entry::file(&name, template.as_bytes()));
        self.push("items", json!({"collection": collection, "template": name}))
    }

    /// Adds a collection that the module collects.
    pub fn collects(self, collection: &str, comment: &str) -> Self {
        self.push("collections", json!({"collection": collection, "comment": comment}))
    }

    /// Adds a secret of the module.
    pub fn secret(self, name: &str) -> Self {
        self.push("secrets", json!({"name": name}))
    }

    /// Adds a secret that is written to a file of its own.
    pub fn secret_file(self, name: &str, path: &str, more: Value) -> Self {
        let path = self.root.join(path);
        let mut secret = json!({"name": name, "path": path.to_str().unwrap()});
        extend(&mut secret, more);
        self.push("secrets", secret)
    }

    /// Adds something that the module requires from a provider.
    pub fn requires(self, entry: Value) -> Self {
        self.push("provisions", entry)
    }

    /// Adds something that the module provides.
    pub fn provides(self, provision: &str) -> Self {
        self.push("provides", json!(provision))
    }

    /// Adds an entry to a list of its plan.
    pub fn push(mut self, list: &str, entry: Value) -> Self {
        let list = self.members.entry(list).or_insert_with(|| json!([]));
        list.as_array_mut().unwrap().push(entry);
        self
    }

    /// Sets a member of its plan.
    pub fn with(mut self, member: &str, value: Value) -> Self {
        self.members.insert(member.to_owned(), value);
        self
    }

    /// Uses this archive instead of one with the templates.
    pub fn archive(mut self, archive: Vec<u8>) -> Self {
        self.archive = Some(archive);
        self
    }

    /// Uses this reference to the archive instead of the object store's.
    pub fn reference(mut self, reference: &str) -> Self {
        self.reference = Some(reference.to_owned());
        self
    }

    /// Uses this digest instead of the archive's; null for none.
    pub fn digest(mut self, digest: Value) -> Self {
        self.digest = Some(digest);
        self
    }

    /// The templates: name and text.
    pub fn templates(&self) -> Vec<(&str, &[u8])> {
        self.templates.iter().map(Entry::shown).collect()
    }

    /// The archive's contents.
    pub fn bytes(&self) -> Vec<u8> {
        self.archive.clone().unwrap_or_else(|| archive(&self.templates))
    }

    /// The name of its archive in the object store.
    pub fn object(&self) -> String {
        format!("{}.tar", Digest::of(&self.bytes()).hex())
    }

    /// The absolute path of a file.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// The value of its assignment.
    pub fn assignment(&self) -> Value {
        let reference =
            self.reference.clone().unwrap_or_else(|| format!("nats-object:mesh-templates/{}", self.object()));
        let digest = self.digest.clone().unwrap_or_else(|| json!(Digest::of(&self.bytes()).to_string()));
        let mut templates = json!({"reference": reference});
        if !digest.is_null() {
            templates["digest"] = digest;
        }
        let mut plan = json!({"templates": templates});
        if !self.files.is_empty() {
            plan["files"] = json!(self.files);
        }
        for (name, value) in &self.members {
            plan[name] = value.clone();
        }
        json!({"node": self.node, "module": self.name, "provisioning": plan})
    }
}

/// Adds members to an object.
fn extend(object: &mut Value, more: Value) {
    let Value::Object(more) = more else { panic!("{more} is no object") };
    for (key, value) in more {
        object[key] = value;
    }
}
