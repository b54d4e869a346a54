//! Signs the entries of the first release again, whose signatures have no serial number. The values stay the
//! same.
//!
//! An old signature proves that the controller once wrote this value under this key, but not that it is the
//! latest one. So an entry that looks replayed is not signed, and a new signature never has a higher serial
//! number than the value had: a machine that has seen a later value still refuses it. Old removals have no
//! signature, so they aren't signed either.
//!
//! The signed entries are the assignments and the registry.

use std::collections::BTreeSet;
use std::time::Duration;

use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::{Plan, read_assignment};
use quartermaster_mesh_proto::signature::{SignatureError, serial_in_assignment};

use crate::broker::BrokerConnection;
use crate::broker::entries::{BucketEntry, put, read_entries};
use crate::error::MeshError;
use crate::signer::SigningNkey;

/// Longest time between the signing of an assignment and its arrival at the broker, including the difference
/// of the clocks.
const MAX_DELAY: Duration = Duration::from_mins(5);
/// Old entries of the registry have no serial number. This one is lower than that of any later entry.
const REGISTRY_SERIAL: u64 = 1;

/// The result of [`sign_again`].
#[derive(Debug, Default)]
pub(crate) struct SignedAgain {
    /// Keys of the assignments that were signed again.
    pub assignments: Vec<String>,
    /// Keys of the registry's entries that were signed again.
    pub registry: Vec<String>,
    /// Keys of assignments that machines with a pin refuse, each with the reason why it wasn't signed.
    pub refused: Vec<(String, String)>,
    /// Machines whose assignments were signed again and need the vault. The first release registered no keys
    /// there.
    pub vault_users: BTreeSet<String>,
}

/// Signs the assignments and entries of the registry that have a valid signature of the first release.
///
/// # Errors
/// An entry was written by a newer version, or was changed meanwhile. It is safe to run again after any
/// error.
pub(crate) async fn sign_again(
    connection: &BrokerConnection,
    signer: &SigningNkey,
) -> Result<SignedAgain, MeshError> {
    let public = signer.public();
    let assignments = read_entries(connection, key::ASSIGNMENTS, ">").await?;
    let registry = read_entries(connection, key::REGISTRY, ">").await?;
    let write = async |bucket, entry: &BucketEntry, serial| {
        let value = entry.value.as_deref().unwrap_or_default().to_vec();
        put(connection, bucket, &entry.key, value, Some((signer, serial)), Some(entry.revision)).await
    };
    let mut done = SignedAgain::default();

    // An old entry that arrived after one with today's signature was replayed.
    let current = registry.iter().filter(|entry| entry.serial(&public).is_ok());
    let upgraded_at = current.map(|entry| entry.revision).min().unwrap_or(u64::MAX);
    for entry in &registry {
        if entry.serial(&public) == Err(SignatureError::Outdated) && entry.revision < upgraded_at {
            write(key::REGISTRY, entry, REGISTRY_SERIAL).await?;
            done.registry.push(entry.key.clone());
        }
    }

    for entry in &assignments {
        let Some(value) = entry.value.as_deref().filter(|value| !value.is_empty()) else { continue };
        match serial_to_sign(entry, value, &public) {
            Ok(None) => {}
            Ok(Some(serial)) => {
                write(key::ASSIGNMENTS, entry, serial).await?;
                done.assignments.push(entry.key.clone());
                if let Ok((assignment, _)) = read_assignment(&entry.key, value)
                    && assignment.plan().is_some_and(Plan::needs_vault)
                {
                    done.vault_users.insert(assignment.node);
                }
            }
            Err(why) => done.refused.push((entry.key.clone(), why)),
        }
    }
    Ok(done)
}

/// Returns `None` for an assignment with today's signature.
fn serial_to_sign(entry: &BucketEntry, value: &[u8], public: &PublicNkey) -> Result<Option<u64>, String> {
    match entry.serial(public) {
        Ok(_) => return Ok(None),
        Err(SignatureError::Outdated) => {}
        Err(error) => return Err(error.to_string()),
    }

    read_assignment(&entry.key, value).map_err(|fault| fault.to_string())?;
    let serial = serial_in_assignment(value).ok_or("the entry has no serial number")?;

    // An old serial number is the time of signing, in milliseconds.
    let delay = Duration::from_nanos(entry.time).saturating_sub(Duration::from_millis(serial));
    if delay > MAX_DELAY {
        let minutes = delay.as_secs() / 60;
        return Err(format!(
            "the broker stored the entry {minutes} minutes after it was signed, so it may be a replay"
        ));
    }
    Ok(Some(serial))
}
