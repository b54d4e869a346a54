//! The kinds of placeholders, and the registry: who owns the values of each kind, and where they are stored.
//!
//! A template refers to a value with `${KIND:NAME}`. The registry has one entry for each kind, which tells
//! machines where to find such values: in a bucket, in the vault, or among the placement values that a
//! module's plan carries itself.
//!
//! The placement kinds are all looked up in the same way, as `placement.KIND.NAME`; what their values mean is
//! up to the module.

use quartermaster_kit::json::Limits;
use quartermaster_kit::named_enum;
use serde::Serialize;

use super::key::is_bucket_name;
use super::message::{Fields, encode, ensure};
use super::{FieldError, key};

named_enum! {
    /// The kind of a placeholder. A module with unknown kinds fails.
    #[derive(PartialOrd, Ord)]
    pub enum Kind {
        /// A config value of the module.
        Config = "config",
        /// Placement: a directory.
        Dir = "dir",
        /// Placement: the address of a module.
        Access = "access",
        /// Placement: a port.
        Port = "port",
        /// Placement: the owner of a seat.
        Seat = "seat",
        /// Placement: the machine.
        Machine = "machine",
        /// A secret or credential named in the plan.
        Secret = "secret",
        /// All modules that use a provision of this module, as a JSON list.
        Consumers = "consumers",
        /// A value that a provider offers to this module.
        Bound = "bound",
        /// A collection: the items that the modules on this machine contribute under one name.
        Collected = "collected",
        /// Old name for the collection `shell:…`.
        Shell = "shell",
        /// Old name for the collection `environment:…`.
        Environment = "environment",
        /// Old name for the collection `contribution:…`.
        Contribution = "contribution",
    }
}

impl Kind {
    /// The placement kinds. Their values are part of the plan.
    pub const PLACEMENT: [Self; 5] = [Self::Dir, Self::Access, Self::Port, Self::Seat, Self::Machine];

    /// Whether values of this kind are part of the plan.
    pub fn is_placement(self) -> bool {
        Self::PLACEMENT.contains(&self)
    }

    /// The collection that a placeholder refers to. `None` for all other kinds.
    pub fn collection(self, name: &str) -> Option<String> {
        match self {
            Self::Collected => Some(name.to_owned()),
            Self::Shell | Self::Environment | Self::Contribution => Some(format!("{}:{name}", self.name())),
            _ => None,
        }
    }
}

/// Placeholder for the provider's name in the name of a bucket.
const PROVIDER: &str = "<provider>";

/// An entry of the registry. Its key is the kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryEntry {
    pub kind: Kind,
    /// The owner of the values, for people.
    pub owner: String,
    /// Where the values are stored.
    pub source: ValueSource,
}

/// Where the values of a kind are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueSource {
    /// In a bucket. Its name can contain `<provider>`.
    Bucket(String),
    /// In the plan's placement values.
    Plan,
    Vault(VaultSource),
}

/// Subjects and keys of the vault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct VaultSource {
    /// Subject for requests, without the account.
    pub request: String,
    /// Subject of change announcements, without the account.
    pub changed: String,
    /// Stream that stores the change announcements.
    pub stream: String,
    /// The public key with which providers encrypt credentials for the vault, in base64. `None` until the
    /// vault is initialised.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub box_key: Option<String>,
}

impl RegistryEntry {
    /// The initial entries for all kinds.
    pub fn defaults(box_key: Option<&str>) -> Vec<Self> {
        Kind::ALL.into_iter().map(|kind| Self::default_of(kind, box_key)).collect()
    }

    fn default_of(kind: Kind, box_key: Option<&str>) -> Self {
        let bucket = |owner: &str, bucket: &str| (owner.to_owned(), ValueSource::Bucket(bucket.to_owned()));
        let (owner, source) = match kind {
            Kind::Config => bucket("mesh-config", key::CONFIG),
            Kind::Bound => bucket(PROVIDER, &key::bound_bucket(PROVIDER)),
            Kind::Collected | Kind::Shell | Kind::Environment | Kind::Contribution => {
                bucket("mesh-provisioner", key::COLLECT)
            }
            Kind::Dir | Kind::Access | Kind::Port | Kind::Seat | Kind::Machine => {
                ("mesh-controller".to_owned(), ValueSource::Plan)
            }
            // The list of consumers contains their credentials.
            Kind::Secret | Kind::Consumers => {
                let source = VaultSource {
                    request: key::VAULT_GET.to_owned(),
                    changed: key::SECRET_CHANGED.to_owned(),
                    stream: key::CHANGED_STREAM.to_owned(),
                    box_key: box_key.map(str::to_owned),
                };
                ("mesh-vault".to_owned(), ValueSource::Vault(source))
            }
        };

        Self { kind, owner, source }
    }

    /// The bucket of this kind, with the provider's name inserted. `None` if the values are not in a bucket.
    pub fn bucket(&self, provider: &str) -> Option<String> {
        let ValueSource::Bucket(bucket) = &self.source else { return None };
        Some(bucket.replace(PROVIDER, provider))
    }

    /// Decodes an entry.
    ///
    /// # Errors
    /// The key is an unknown kind, the entry belongs to another kind, or its source isn't possible for this
    /// kind. Entries with another key pattern are refused, because the patterns are fixed and such an entry
    /// would be misinterpreted.
    pub fn read(key: &str, value: &[u8]) -> Result<Self, FieldError> {
        let kind = Kind::from_name(key).ok_or_else(|| {
            FieldError::new(
                "",
                "the entry's key is not a known \
            kind of value",
            )
        })?;
        let mut fields = Fields::read(value, &Limits::EVENT)?;
        if fields.required_text("kind")? != kind.name() {
            return Err(fields.field_error("kind", "does not match the entry's key"));
        }

        let owner = fields.required_text("owner")?;
        let mut inner = fields.object("source")?.ok_or_else(|| fields.field_error("source", "is missing"))?;

        // Only names can vary. The type of source is always that of the kind's default entry.
        let source = match Self::default_of(kind, None).source {
            ValueSource::Plan => match inner.required_text("plan")?.as_str() {
                "placement" => ValueSource::Plan,
                _ => return Err(inner.field_error("plan", "must be `placement`")),
            },
            ValueSource::Bucket(_) => {
                // Any valid name can stand in for the provider's.
                let bucket = inner.required_checked_text("bucket", |text| {
                    ensure(is_bucket_name(&text.replace(PROVIDER, "p")), "is not a valid bucket name")
                })?;
                if let Some(pattern) = inner.text("key")?
                    && Some(pattern.as_str()) != key_pattern(kind)
                {
                    return Err(inner.field_error("key", "is not the key pattern for this kind of value"));
                }
                ValueSource::Bucket(bucket)
            }
            ValueSource::Vault(_) => ValueSource::Vault(VaultSource {
                request: inner.required_checked_text("request", check_subject)?,
                changed: inner.required_checked_text("changed", check_subject)?,
                stream: inner.required_checked_text("stream", |text| {
                    ensure(is_bucket_name(text), "is not a valid stream name")
                })?,
                box_key: inner.text("box-key")?,
            }),
        };

        Ok(Self { kind, owner, source })
    }

    pub fn encode(&self) -> Vec<u8> {
        let source = match &self.source {
            ValueSource::Bucket(bucket) => SourceOut::Bucket { bucket, key: key_pattern(self.kind) },
            ValueSource::Plan => SourceOut::Plan { plan: "placement" },
            ValueSource::Vault(vault) => SourceOut::Vault(vault),
        };
        encode(&EntryOut { kind: self.kind.name(), owner: &self.owner, source })
    }
}

/// The key pattern of a kind, for people.
const fn key_pattern(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::Config => Some("<node>.<module>.<key>"),
        Kind::Bound => Some("<node>.<module>.<provision>[.<local>]"),
        Kind::Collected | Kind::Shell | Kind::Environment | Kind::Contribution => {
            Some("<node>.<collection>.<contributor>")
        }
        _ => None,
    }
}

/// Checks for a subject without wildcards.
fn check_subject(text: &str) -> Result<(), &'static str> {
    let is_token = |token: &str| {
        !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'*' | b'>'))
    };
    ensure(text.len() <= 255 && text.split('.').all(is_token), "must be a subject without wildcards")
}

#[derive(Serialize)]
struct EntryOut<'a> {
    kind: &'static str,
    owner: &'a str,
    source: SourceOut<'a>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum SourceOut<'a> {
    Plan {
        plan: &'static str,
    },
    Bucket {
        bucket: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        key: Option<&'static str>,
    },
    Vault(&'a VaultSource),
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn every_kind_has_its_word() {
        for kind in Kind::ALL {
            assert_eq!(Kind::from_name(kind.name()), Some(kind));
        }
        assert_eq!(Kind::from_name("foo"), None);
    }

    #[test]
    fn old_names_are_collections_of_the_same_full_name() {
        assert_eq!(Kind::Shell.collection("zsh:normal").as_deref(), Some("shell:zsh:normal"));
        assert_eq!(Kind::Environment.collection("posix").as_deref(), Some("environment:posix"));
        let trigger = Kind::Contribution.collection("node-hotkeys:trigger");
        assert_eq!(trigger.as_deref(), Some("contribution:node-hotkeys:trigger"));
        assert_eq!(Kind::Collected.collection("a:b").as_deref(), Some("a:b"));
        assert_eq!(Kind::Config.collection("a"), None);
    }

    #[test]
    fn the_entries_first_written_are_read_back() {
        let entries = RegistryEntry::defaults(Some("B6N8vBQgk8i3VdwbEOhstCY3StFqqFPtC9/AsrhtHHw="));
        assert_eq!(entries.len(), 13);
        for entry in entries {
            assert_eq!(RegistryEntry::read(entry.kind.name(), &entry.encode()), Ok(entry));
        }
    }

    #[test]
    fn an_entry_is_written_as_the_page_shows() {
        let shown = |kind| String::from_utf8(RegistryEntry::default_of(kind, Some("KEY")).encode()).unwrap();
        assert_eq!(
            shown(Kind::Config),
            r#"{"kind":"config","owner":"mesh-config","source":{"bucket":"mesh-config_resolved","key":"<node>.<module>.<key>"}}"#
        );
        assert_eq!(
            shown(Kind::Dir),
            r#"{"kind":"dir","owner":"mesh-controller","source":{"plan":"placement"}}"#
        );
        assert_eq!(
            shown(Kind::Secret),
            r#"{"kind":"secret","owner":"mesh-vault","source":{"request":"mesh-vault.get","changed":"mesh-vault.secret-changed","stream":"mesh-vault_changed","box-key":"KEY"}}"#
        );
        assert_eq!(
            shown(Kind::Bound),
            r#"{"kind":"bound","owner":"<provider>","source":{"bucket":"<provider>_bound","key":"<node>.<module>.<provision>[.<local>]"}}"#
        );
    }

    #[test]
    fn only_names_vary() {
        let check = |key: &str, value: &str, fault: &str| {
            let found = RegistryEntry::read(key, value.as_bytes()).map_err(|fault| fault.to_string());
            assert_eq!(found.map(drop), Err(fault.to_owned()));
        };
        let other = r#"{"kind":"config","owner":"x","source":{"bucket":"other","key":"<node>.<module>.<key>","new":1}}"#;
        let entry = RegistryEntry::read("config", other.as_bytes()).unwrap();
        assert_eq!(entry.bucket("").as_deref(), Some("other"));
        check(
            "config",
            &other.replace("<key>", "<name>"),
            "source.key: is not the key pattern for this kind of value",
        );
        check("config", &other.replace("other", "a.b"), "source.bucket: is not a valid bucket name");
        check("dir", other, "kind: does not match the entry's key");
        check("foo", other, "the entry's key is not a known kind of value");
        check("config", r#"{"kind":"config","owner":"x"}"#, "source: is missing");
        check(
            "dir",
            r#"{"kind":"dir","owner":"x","source":{"plan":"y"}}"#,
            "source.plan: must be `placement`",
        );
        let vault = r#"{"kind":"secret","owner":"v","source":{"request":"a.*","changed":"b","stream":"c"}}"#;
        check("secret", vault, "source.request: must be a subject without wildcards");
    }

    #[test]
    fn a_provider_has_its_bucket() {
        assert_eq!(
            RegistryEntry::default_of(Kind::Bound, None).bucket("postgres").as_deref(),
            Some("postgres_bound")
        );
    }
}
