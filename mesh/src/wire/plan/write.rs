//! Encodes assignments for the controller. The types in shape.rs determine most of the format.

use std::collections::BTreeMap;

use quartermaster_kit::json::to_secret_bytes;
use serde::{Serialize, Serializer, ser::SerializeMap as _};

use super::shape::{
    Assignment, Attributes, Contents, FilePlan, Format, MarkerPlace, MergeMode, OnChange, Plan,
    TemplateEngine, Templates, WriteMode,
};
use crate::wire::value::Json;

impl Assignment {
    /// Encodes the entry of the assignments bucket. An invalid plan is omitted.
    pub fn encode(&self) -> Vec<u8> {
        let provisioning = self.plan().map(|Plan { templates, placement, contents }| {
            let placement = placement.iter().map(|(kind, values)| (kind.name(), values)).collect();
            PlanOut { templates, files: &contents.files, placement, contents }
        });
        to_secret_bytes(&AssignmentOut { node: &self.node, module: &self.module, provisioning }).to_vec()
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
    files: &'a [FilePlan],
    placement: BTreeMap<&'static str, &'a BTreeMap<String, Json>>,
    #[serde(flatten)]
    contents: &'a Contents,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct FileOut<'a> {
    path: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    template: Option<&'a str>,
    /// In place of `template`, so that a client without Jinja refuses the plan and doesn't write the template as it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    jinja: Option<&'a str>,
    owner_at_runtime: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    managed: Option<ManagedOut<'a>>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "on_change")]
    on_change: Option<OnChange>,
    #[serde(flatten)]
    attributes: &'a Attributes,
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
        let template = |engine| Some(self.template.as_str()).filter(|_| self.engine == engine);
        let file = FileOut {
            path: &self.path,
            template: template(TemplateEngine::Placeholders),
            jinja: template(TemplateEngine::Jinja),
            owner_at_runtime: self.write.as_str(),
            managed,
            on_change: self.on_change.clone(),
            attributes: &self.attributes,
            filters: self.filters,
            format: self.format,
        };
        file.serialize(out)
    }
}

/// For `serialize_with`, like the function below. Plans and the engine's ledger have different forms of the same types.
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

#[expect(
    clippy::ref_option,
    clippy::trivially_copy_pass_by_ref,
    reason = "the form that serde's `serialize_with` asks for"
)]
pub(super) fn text_format<S: Serializer>(format: &Option<Format>, out: S) -> Result<S::Ok, S::Error> {
    format.map(Format::as_text_str).serialize(out)
}
