//! The vault: stores the secrets of a mesh and sends each one only to the machines that need it, encrypted for the requester.
//!
//! A good reading order is [`StoreKey`], the encrypted [`SecretStore`], the site's [`Rules`], the policy based on all assignments
//! ([`may_get`]), the [`AuditLog`], and [`Vault`], which combines them. [`service`] receives requests and answers them. Values can
//! also be kept in an [`ExternalStore`] instead of the vault's own file.
mod announcements;
mod audit;
mod core;
mod external;
mod identity;
mod key;
mod policy;
mod rules;
mod seal;
mod staging;
mod store;

pub mod kv;
pub mod service;

#[cfg(test)]
mod tests;

pub use self::core::{GENERATED_BYTES, MAX_RANDOM_BYTES, SecretError, Vault};
pub use audit::{AuditEntry, AuditLog, AuditOutcome, Operation};
pub use external::{
    ExternalError, ExternalMetadata, ExternalStore, ExternalValue, ExternalVersion, StoreReply,
};
pub use identity::{Requester, RequesterError, SignedRequest};
pub use key::{KEY_BYTES, KeyError, StoreKey, box_key};
pub use policy::{AssignmentIndex, ReadAccess, may_get, may_put, readers};
pub use rules::{Rules, RulesError};
pub use store::{Announcement, SecretStore, SecretValue, StorageError};
