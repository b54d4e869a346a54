//! What a site keeps besides its description: the shared secrets, and what earlier changes have left behind.
//!
//! It is stored as JSON in the site's hidden directory. [`encode`] and [`load`] wrap it with the version of the
//! format, and are also used for other records of a site.
//!
//! The state is staged with the files that it describes, so both change in one commit. A record with a newer
//! format is refused.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::files::unusable;
use super::{Description, Files, SiteError};

pub(super) const STATE: &str = ".site/state.json";
/// The version of the stored files of a site.
const FORMAT: u32 = 1;
/// That of the state of a site whose secrets have their own files. 0.6.0 must refuse it, because it would write them
/// into provisioner.yaml, which may be committed.
const FORMAT_WITH_SECRET_FILES: u32 = 2;

/// What the configuration files have to agree on.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Shared {
    /// The public key of the issuer, which signs the network's tokens. `None` in a network with certificates.
    pub issuer: Option<[u8; 32]>,
    /// The provisioning token: the secret in provisioning.jwt, the file with which new servers connect.
    #[serde(with = "secret")]
    pub token: Zeroizing<String>,
    /// The password of the brokers' user `provisioner`.
    #[serde(with = "secret")]
    pub password: Zeroizing<String>,
    /// The password of the brokers' system account.
    #[serde(with = "secret")]
    pub system_password: Zeroizing<String>,
    /// The roots in every `ca.pem`. `None` if the brokers are not verified.
    pub trusted: Option<String>,
    /// The key or certificate that verifies provisioning.jwt.
    #[serde(rename = "image_key")]
    pub provisioning_jwt_key: String,
    /// Somebody else makes provisioning.jwt.
    #[serde(rename = "has_foreign_image")]
    pub has_foreign_provisioning_jwt: bool,
    /// The settings with which servers join a mesh.
    pub mesh: BTreeMap<String, String>,
    /// The files with the facts of servers, separated by colons. `None` in a directory of an earlier release.
    pub facts: Option<String>,
}

/// What the next change has to know about earlier ones.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct History {
    /// Each generated file without the operator's edits, by name. It is the base of the next merge.
    pub generated: BTreeMap<String, SecretText>,
    /// The name of each broker in its cluster, by address. It outlives a change of the address, because
    /// JetStream would treat a new name as a new broker.
    pub members: BTreeMap<String, String>,
    /// Every list of brokers that a server may still have, in provisioning.jwt or in its configuration.
    pub broker_lists: BTreeSet<Vec<String>>,
    /// How often the brokers of the network `default` have begun with empty storage. It is part of the name of JetStream's directory, so
    /// raising it gives them a new one.
    pub storage_resets: u32,
    /// By the name of a further network. The entry of a removed one stays, because its brokers' data does.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, NetworkHistory>,
    /// The fleet connection may receive the commands of admins and readers.
    pub serves_operators: bool,
    /// The key for the commands of each operator.
    pub control_keys: BTreeMap<String, SecretText>,
    /// The credentials of removed operators can't be revoked, so their names are not used again.
    pub removed_operators: BTreeSet<String>,
    /// Provisioners that have left the description. A key rotation doesn't wait for them, although the
    /// cluster misses them for a day.
    #[serde(default)]
    pub removed_instances: BTreeSet<String>,
}

/// What the brokers of a further network don't share with those of `default`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct NetworkHistory {
    pub system_password: SecretText,
    pub storage_resets: u32,
}

/// A text that can be stored, and is wiped from memory when it is dropped.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SecretText(#[serde(with = "secret")] pub Zeroizing<String>);

#[derive(Serialize, Deserialize)]
pub(super) struct StoredSite {
    /// The text of the description that was applied last.
    pub applied: String,
    pub shared: Shared,
    pub history: History,
}

impl StoredSite {
    pub(super) fn read(files: &Files) -> Result<Option<Self>, SiteError> {
        load(files, STATE)
    }

    pub(super) fn encode(&self, has_secret_files: bool) -> Zeroizing<String> {
        encode_as(if has_secret_files { FORMAT_WITH_SECRET_FILES } else { FORMAT }, self)
    }

    pub(super) fn description(&self, files: &Files) -> Result<Description, SiteError> {
        Description::parse(&self.applied).map_err(|why| unusable(&files.path(STATE), why))
    }
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    format: u32,
    content: T,
}

pub(super) fn encode(content: &impl Serialize) -> Zeroizing<String> {
    encode_as(FORMAT, content)
}

fn encode_as(format: u32, content: &impl Serialize) -> Zeroizing<String> {
    // Can't fail: all map keys are strings.
    Zeroizing::new(serde_json::to_string_pretty(&Versioned { format, content }).unwrap_or_default())
}

/// Reads what [`encode`] has written.
pub(super) fn load<T: DeserializeOwned>(files: &Files, name: &str) -> Result<Option<T>, SiteError> {
    let Some(text) = files.get(name)? else { return Ok(None) };
    // The parser's message could quote a secret.
    let damaged = |error: serde_json::Error| {
        unusable(
            &files.path(name),
            format!("line {} is damaged; restore the file from a backup", error.line()),
        )
    };

    // The version is read first, so that a newer format isn't reported as damage.
    let header: Versioned<Option<serde::de::IgnoredAny>> = serde_json::from_str(&text).map_err(damaged)?;
    if header.format > FORMAT_WITH_SECRET_FILES {
        return Err(unusable(
            &files.path(name),
            "a newer version of Quartermaster wrote it; use that version",
        ));
    }

    let stored: Versioned<T> = serde_json::from_str(&text).map_err(damaged)?;
    Ok(Some(stored.content))
}

/// Serialises a `Zeroizing<String>` as a plain string.
mod secret {
    use serde::{Deserialize as _, Deserializer, Serializer};
    use zeroize::Zeroizing;

    pub(crate) fn serialize<S: Serializer>(
        text: &Zeroizing<String>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(text)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Zeroizing<String>, D::Error> {
        String::deserialize(deserializer).map(Zeroizing::new)
    }
}
