//! The large, immutable parts of the declaration: one for the groups and one for each module.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::OnceLock;

use quartermaster_mesh_proto::FieldError;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::rollout::ShortDigest;
use serde::Serialize;

use super::store::CHUNK;
use super::{ModuleRevisions, PartName};
use crate::broker::entries::pack;
use crate::error::MeshError;

#[derive(Debug, Default)]
pub(crate) struct Part<T> {
    pub(super) name: Option<PartName>,
    pub(super) bytes: Vec<u8>,
    /// Set if the value keeps only one of a module's two revisions, because their rollout is over: true for
    /// the old one, false for the new one.
    pub(super) settled: Option<bool>,
    pub(super) value: T,
    /// Computed on first use.
    unreadable_plans: OnceLock<BTreeMap<ShortDigest, FieldError>>,
}

impl<T> Deref for Part<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Serialize> Part<T> {
    pub(super) fn new(value: T) -> Self {
        // The random number makes each digest unique, so a replaced part can be deleted even if the same
        // content is declared again.
        let bytes = pack(&(rand::random::<u64>(), &value));
        let name = PartName { sha256: Digest::of(&bytes).hex(), chunks: bytes.len().div_ceil(CHUNK) };
        Self::stored(name, bytes, None, value)
    }
}

impl<T> Part<T> {
    pub(super) const fn stored(name: PartName, bytes: Vec<u8>, settled: Option<bool>, value: T) -> Self {
        Self { name: Some(name), bytes, settled, value, unreadable_plans: OnceLock::new() }
    }
}

impl Part<ModuleRevisions> {
    /// The plans that another release has stored and this one can't read. Their rollout policies are unknown,
    /// and so is whether groups matter to them.
    pub(crate) fn unreadable_plans(&self) -> &BTreeMap<ShortDigest, FieldError> {
        self.unreadable_plans.get_or_init(|| self.find_unreadable_plans())
    }

    pub(crate) fn check_readable(&self, module: &str) -> Result<(), MeshError> {
        let Some(fault) = self.unreadable_plans().values().next() else { return Ok(()) };

        Err(MeshError::refused(format!(
            "this version cannot read a plan of {module} ({fault}): upgrade quartermaster-mesh, unassign \
             the module, or assign it again with --now"
        )))
    }
}
