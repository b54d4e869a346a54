//! Encodes assignments for the controller. The types in shape.rs determine most of the format.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};

use super::shape::{
    Assignment, CollectionPlan, Contents, FilePlan, Format, ItemPlan, MarkerPlace, OnChange, Plan,
    ProvisionPlan, SecretPlan, Templates, WriteMode,
};
use crate::{
    json::to_secret_bytes,
    mesh::{rollout::RolloutPolicy, value::Json},
};

impl Assignment {
    /// Encodes the entry of the assignments bucket. An invalid plan is omitted.
    pub fn encode(&self) -> Vec<u8> {
        let provisioning = self.plan().map(PlanOut::new);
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
    #[serde(skip_serializing_if = "<[SecretPlan]>::is_empty")]
    secrets: &'a [SecretPlan],
    #[serde(skip_serializing_if = "<[ProvisionPlan]>::is_empty")]
    provisions: &'a [ProvisionPlan],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    provides: &'a [String],
    #[serde(skip_serializing_if = "<[ItemPlan]>::is_empty")]
    items: &'a [ItemPlan],
    #[serde(skip_serializing_if = "<[CollectionPlan]>::is_empty")]
    collections: &'a [CollectionPlan],
    #[serde(skip_serializing_if = "Option::is_none")]
    rollout: Option<&'a RolloutPolicy>,
}

impl<'a> PlanOut<'a> {
    fn new(plan: &'a Plan) -> Self {
        let Contents { files, secrets, provisions, provides, items, collections, rollout } = &plan.contents;
        let placement = plan.placement.iter().map(|(kind, values)| (kind.name(), values)).collect();
        Self {
            templates: &plan.templates,
            files,
            placement,
            secrets,
            provisions,
            provides,
            items,
            collections,
            rollout: rollout.as_ref(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct WriteModeOut<'a> {
    owner_at_runtime: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    managed: Option<ManagedOut<'a>>,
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
}

/// For `serialize_with`, like the functions below. Plans and the engine's ledger have different forms of the same types.
pub(super) fn write_mode<S: Serializer>(mode: &WriteMode, out: S) -> Result<S::Ok, S::Error> {
    let managed = if let WriteMode::Managed(managed) = mode {
        Some(ManagedOut {
            format: managed.format,
            comment: managed.comment.as_deref(),
            comment_end: managed.comment_end.as_deref(),
            at: (managed.place == MarkerPlace::Start).then_some("start"),
        })
    } else {
        None
    };
    WriteModeOut { owner_at_runtime: mode.as_str(), managed }.serialize(out)
}

#[derive(Default, Serialize)]
struct OnChangeOut<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    restart: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reload: Option<&'a str>,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    command: &'a [String],
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    start: bool,
}

#[expect(clippy::ref_option, reason = "the form that serde's `serialize_with` asks for")]
pub(super) fn on_change<S: Serializer>(on_change: &Option<OnChange>, out: S) -> Result<S::Ok, S::Error> {
    let written = on_change.as_ref().map(|on_change| match on_change {
        OnChange::Restart { unit, start } => {
            OnChangeOut { restart: Some(unit), start: *start, ..OnChangeOut::default() }
        }
        OnChange::Reload { unit, start } => {
            OnChangeOut { reload: Some(unit), start: *start, ..OnChangeOut::default() }
        }
        OnChange::Command(command) => OnChangeOut { command, ..OnChangeOut::default() },
    });
    written.serialize(out)
}

#[expect(
    clippy::ref_option,
    clippy::trivially_copy_pass_by_ref,
    reason = "the form that serde's `serialize_with` asks for"
)]
pub(super) fn text_format<S: Serializer>(format: &Option<Format>, out: S) -> Result<S::Ok, S::Error> {
    format.map(Format::as_text_str).serialize(out)
}
