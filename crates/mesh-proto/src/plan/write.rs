//! Encodes an assignment.
//!
//! The types in shape.rs determine most of the JSON. The `…Out` types here are for the parts whose JSON
//! differs from their Rust form; read.rs is the counterpart.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer, ser::SerializeMap as _};

use super::path::PathOut;
use super::shape::{
    Assignment, Attributes, Contents, FilePlan, Format, MarkerPlace, MergeMode, OnChange, Plan,
    ProvisionPlan, SecretPlan, TemplateEngine, Templates, WriteMode,
};
use super::validators::{MODE_SUFFIX, Validators};
use crate::message::encode;
use crate::value::Json;

impl Assignment {
    /// Encodes the entry of the assignments bucket. An invalid plan is omitted.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(&Validators::new())
    }

    /// Like [`Self::encode`], with the `validate` commands of the files.
    pub fn encode_with(&self, validators: &Validators) -> Vec<u8> {
        let provisioning = self.plan().map(|Plan { templates, placement, contents }| {
            let placement = placement.iter().map(|(kind, values)| (kind.name(), values)).collect();
            let files =
                contents.files.iter().map(|file| EntryOut::File(file.out(validators.get(&file.path))));
            let paths = contents.paths.iter().map(|one| EntryOut::Path(one.out(validators.get(&one.path))));
            let files = files.chain(paths).collect();

            let mut contents = contents.clone();
            let secrets = contents.secrets.drain(..).map(|mut entry| {
                let check = ValidatorOut::new(validators, entry.path.as_ref(), &mut entry.attributes);
                SecretOut { entry, check }
            });
            let secrets = secrets.collect();
            let provisions = contents.provisions.drain(..).map(|mut entry| {
                let check = ValidatorOut::new(validators, entry.path.as_ref(), &mut entry.attributes);
                SecretOut { entry, check }
            });
            let provisions = provisions.collect();
            PlanOut { templates, files, placement, secrets, provisions, contents }
        });

        encode(&AssignmentOut { node: &self.node, module: &self.module, provisioning })
    }
}

#[derive(Serialize)]
struct AssignmentOut<'a> {
    node: &'a str,
    module: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    provisioning: Option<PlanOut<'a>>,
}

#[derive(Serialize)]
struct PlanOut<'a> {
    templates: &'a Templates,
    files: Vec<EntryOut<'a>>,
    /// The values that the plan carries itself, such as ports, by kind and name.
    placement: BTreeMap<&'static str, &'a BTreeMap<String, Json>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    secrets: Vec<SecretOut<'a, SecretPlan>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    provisions: Vec<SecretOut<'a, ProvisionPlan>>,
    /// The other fields.
    #[serde(flatten)]
    contents: Contents,
}

/// An entry of `files`.
#[derive(Serialize)]
#[serde(untagged)]
enum EntryOut<'a> {
    File(FileOut<'a>),
    Path(PathOut<'a>),
}

/// An entry of `secrets` or `provisions`, whose file may have a `validate` command.
#[derive(Serialize)]
struct SecretOut<'a, T> {
    #[serde(flatten)]
    entry: T,
    #[serde(flatten)]
    check: Option<ValidatorOut<'a>>,
}

#[derive(Serialize)]
struct ValidatorOut<'a> {
    /// A release that would ignore `validate` doesn't know this mode, and refuses the plan.
    mode: String,
    validate: &'a Vec<String>,
}

impl<'a> ValidatorOut<'a> {
    /// Takes the mode out of the attributes if the file has a command.
    fn new(validators: &'a Validators, path: Option<&String>, attributes: &mut Attributes) -> Option<Self> {
        let validate = validators.get(path?)?;
        let mode = attributes.mode.take().map_or_default(|mode| mode.to_string());
        Some(Self { mode: format!("{mode}{MODE_SUFFIX}"), validate })
    }
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct FileOut<'a> {
    path: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    template: Option<&'a str>,
    /// In place of `template`, so that a client without Jinja refuses the plan and doesn't write the template
    /// as it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    jinja: Option<&'a str>,
    /// In place of `jinja`, so that a client that would give other results than Ansible refuses the plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    jinja2: Option<&'a str>,
    /// Whether the module writes the whole file (`owned`), only its first content (`seed`), or a part of it
    /// (`managed`).
    owner_at_runtime: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    validate: Option<&'a Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    managed: Option<ManagedOut<'a>>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "on_change")]
    on_change: Option<OnChange>,
    #[serde(flatten)]
    attributes: &'a Attributes,
    /// Whether the template's placeholders can have filters, such as `|json`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    filters: bool,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "text_format")]
    format: Option<Format>,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct ManagedOut<'a> {
    format: Format,
    #[serde(skip_serializing_if = "Option::is_none")]
    comment: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    comment_end: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    merge: Option<MergeMode>,
}

impl Serialize for FilePlan {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.out(None).serialize(out)
    }
}

impl FilePlan {
    fn out<'a>(&'a self, validate: Option<&'a Vec<String>>) -> FileOut<'a> {
        let managed = if let WriteMode::Managed(managed) = &self.write {
            Some(ManagedOut {
                format: managed.format,
                comment: managed.comment.as_deref(),
                comment_end: managed.comment_end.as_deref(),
                at: (managed.place == MarkerPlace::Start).then_some("start"),
                merge: managed.merge,
            })
        } else {
            None
        };

        let name = Some(self.template.as_str());
        let is_jinja = self.engine == TemplateEngine::Jinja;
        let follows_ansible = self.follows_ansible();

        // A release that can't validate files doesn't know the mode with this suffix, and refuses the plan.
        let suffix = if validate.is_some() { MODE_SUFFIX } else { "" };

        FileOut {
            path: &self.path,
            template: if is_jinja { None } else { name },
            jinja: if is_jinja && !follows_ansible { name } else { None },
            jinja2: if follows_ansible { name } else { None },
            owner_at_runtime: format!("{}{suffix}", self.write.as_str()),
            validate,
            managed,
            on_change: self.on_change.clone(),
            attributes: &self.attributes,
            // For Jinja, `self.filters` means that the template follows Ansible, which `jinja2` already says.
            filters: self.filters && !follows_ansible,
            format: self.format,
        }
    }
}

/// Writes an [`OnChange`] as plans have it. Its derived form differs, and is used in the records that
/// machines keep on disk.
#[expect(clippy::ref_option, reason = "the form that serde's `serialize_with` asks for")]
pub(super) fn on_change<S: Serializer>(on_change: &Option<OnChange>, out: S) -> Result<S::Ok, S::Error> {
    let mut members = out.serialize_map(None)?;
    match on_change {
        Some(OnChange::Restart { unit, .. }) => members.serialize_entry("restart", unit)?,
        Some(OnChange::Reload { unit, .. }) => members.serialize_entry("reload", unit)?,
        Some(OnChange::Command(command)) => members.serialize_entry("command", command)?,
        None => {}
    }

    if let Some(OnChange::Restart { start: true, .. } | OnChange::Reload { start: true, .. }) = on_change {
        members.serialize_entry("start", &true)?;
    }
    members.end()
}

/// Writes the format of a file or item that isn't managed.
#[expect(
    clippy::ref_option,
    clippy::trivially_copy_pass_by_ref,
    reason = "the form that serde's `serialize_with` asks for"
)]
pub(super) fn text_format<S: Serializer>(format: &Option<Format>, out: S) -> Result<S::Ok, S::Error> {
    format.map(Format::name_when_unmanaged).serialize(out)
}
