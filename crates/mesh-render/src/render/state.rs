//! What is known of the values that a module reads.
//!
//! These types are the input for rendering files.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::Credential;
use quartermaster_mesh_proto::records::Served;
use quartermaster_mesh_proto::registry::RegistryEntry;
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_proto::vault::{Binding, SecretName};

use crate::template::Value;

/// The registry, as far as it is known.
#[derive(Debug, Clone, Default)]
pub struct ValueSources {
    /// Set while the registry isn't known.
    pub unknown: Option<MissingReason>,
    pub entries: Arc<BTreeMap<Kind, RegistryEntry>>,
}

impl ValueSources {
    pub fn unknown(why: MissingReason) -> Self {
        Self { unknown: Some(why), entries: Arc::default() }
    }

    /// Returns the bucket for values of this kind. The provider only matters for bound values.
    pub fn bucket(&self, kind: Kind, provider: &str) -> Option<String> {
        self.entries.get(&kind)?.bucket(provider)
    }
}

/// The state of a value that a module reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueState {
    Missing(MissingReason),
    Available(StoredValue),
    /// The vault or the provider refused to give it.
    Refused {
        reason: String,
        /// Time of the next request, if waiting can help.
        retry_at: Option<WallClock>,
    },
    /// The vault can't verify that the request comes from this node. The text says how to fix it.
    Unproven(String),
}

/// A value in the form in which its source provides it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoredValue {
    Json(Json),
    /// A value from the vault.
    Secret(Value),
    /// The values that a provider serves.
    Bound(Served),
    /// The texts that modules contribute to one shared value, a collection, by module.
    Items(BTreeMap<String, String>),
    /// Consumers of a provision, ordered by the keys of their assignments and then as in their plans.
    Consumers(Vec<ConsumerRef>),
}

/// A consumer that is bound to a provision of a module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerRef {
    /// Names the provider, the provision and the consumer.
    pub binding: Binding,
    /// Who creates their credential, if there is one.
    pub credential: Credential,
}

impl ConsumerRef {
    /// The name under which the vault keeps the credential; `None` if the consumer has no credential.
    pub fn pair(&self) -> Option<SecretName> {
        (self.credential != Credential::None).then(|| SecretName::Pair(self.binding.clone()))
    }
}
