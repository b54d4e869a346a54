//! Reads and writes values that are kept in an external store. The vault is not locked during requests to it.
//!
//! The vault still checks access, writes the audit log, and numbers and announces changes. For that, it
//! records the last known version of each value in its own store.
//!
//! So a value has two numbers: its *version* in the external store, and that of its last *change* in the vault,
//! which machines get as its version.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quartermaster_kit::time::WallClock;

use super::operations::VaultService;
use super::values::{SharedValues, ValueReply, ValueStore};
use crate::vault::kv::wire::VersionOrder;
use crate::vault::record::{NewValue, PreviousValues};
use crate::vault::staging::staged_row;
use crate::vault::{
    EXTERNAL_ROW, ExternalError, ExternalMetadata, ExternalValue, ExternalVersion, FoundValue,
    GENERATED_BYTES, ReadAccess, Requester, SecretError, SecretStore, SecretValue, StorageError, Vault,
    random_value, secret_name,
};

/// The reply of an external store.
pub(crate) type StoreReply<'a, T> = BoxFuture<'a, Result<T, ExternalError>>;

/// An external store for values. It must keep a version number for each value and detect conflicting writes.
pub trait ExternalStore: Send + Sync {
    fn read<'a>(&'a self, name: &'a str) -> StoreReply<'a, ExternalValue>;
    fn metadata<'a>(&'a self, name: &'a str) -> StoreReply<'a, ExternalMetadata>;
    /// Lists the names in a directory. Names that end with `/` are directories.
    fn list<'a>(&'a self, directory: &'a str) -> StoreReply<'a, Vec<String>>;
    /// Writes a value if `last` is still its latest version. Otherwise, the error is
    /// [`ExternalError::Conflict`].
    fn write<'a>(
        &'a self,
        name: &'a str,
        value: &'a SecretValue,
        last: u64,
    ) -> StoreReply<'a, ExternalVersion>;
    /// Deletes all versions of a value.
    fn delete<'a>(&'a self, name: &'a str) -> StoreReply<'a, ()>;
    /// Interval between checks for changes made by others.
    fn poll_interval(&self) -> Duration;
    /// Keeps the token valid while no requests are made. It never ends.
    fn keep_token_valid(&self) -> StoreReply<'_, ()> {
        Box::pin(std::future::pending())
    }
}

const EXTERNAL_ROW_CONTENT: &[u8] = b"kv-v2";
/// Number of attempts to read a value that isn't older than the last known one.
const READ_TRIES: usize = 2;
/// Number of attempts to write a value if others write it at the same time.
const WRITE_TRIES: usize = 3;
/// Maximum number of concurrent requests when checking for changes.
const NAMES_AT_ONCE: usize = 8;
/// Maximum number of names to check for changes. The rest is ignored, with a warning.
const MAX_NAMES: usize = 100_000;
/// The top-level directories with secrets.
const DIRECTORIES: [&str; 3] = ["own", "provision", "pair"];
/// The content of a staged deletion. Only its name counts.
const DELETION: &[u8] = b"delete";

/// The external store together with the vault, for one operation at the time `now`.
pub(super) struct ExternalValues<'a> {
    pub(super) service: &'a Arc<VaultService>,
    pub(super) store: &'a dyn ExternalStore,
    pub(super) now: WallClock,
}

enum ReadValue {
    Found(FoundValue),
    /// Contains the number of the last version, which the next write must specify.
    Absent(u64),
}

/// Where the external store has a staged change. Releases that can't stage a deletion don't look for one.
fn shared_name(name: &str, is_deletion: bool) -> String {
    if is_deletion { staged_row(&format!("deleted/{name}")) } else { staged_row(name) }
}

impl ValueStore for ExternalValues<'_> {
    fn exists<'a>(&'a self, name: &'a str) -> ValueReply<'a, bool> {
        Box::pin(async move { Ok(self.store.metadata(name).await?.version.is_some()) })
    }

    fn read<'a>(&'a self, name: &'a str) -> ValueReply<'a, Option<SecretValue>> {
        Box::pin(async move {
            Ok(match self.store.read(name).await? {
                ExternalValue::Found { value, .. } => Some(value),
                ExternalValue::Absent { .. } => None,
            })
        })
    }

    fn find<'a>(
        &'a self,
        requester: &'a Requester,
        access: &'a ReadAccess,
    ) -> ValueReply<'a, Option<FoundValue>> {
        Box::pin(self.find_first(requester, access))
    }

    fn write<'a>(
        &'a self,
        name: &'a str,
        value: &'a SecretValue,
        deposit: Option<&'a Requester>,
    ) -> ValueReply<'a, u64> {
        Box::pin(self.write_keeping_previous(name, value, deposit))
    }

    fn delete<'a>(&'a self, name: &'a str) -> ValueReply<'a, bool> {
        Box::pin(self.delete_versions(name))
    }

    fn refresh(&self) -> ValueReply<'_, ()> {
        Box::pin(self.check_all())
    }

    fn values_to_restore<'a>(&'a self, values: &'a [NewValue]) -> ValueReply<'a, PreviousValues> {
        Box::pin(async move {
            let mut previous = PreviousValues::new();
            for new in values.iter().filter(|new| new.staged_in.is_none()) {
                previous.push((new.name.clone(), self.read(&new.name).await?));
            }
            Ok(previous)
        })
    }

    fn share<'a>(&'a self, name: &'a str, value: Option<&'a SecretValue>) -> ValueReply<'a, ()> {
        Box::pin(async move {
            let shared = shared_name(name, value.is_none());
            let deletion = SecretValue::new(DELETION.to_vec());

            let last = self.store.metadata(&shared).await?.last;
            self.store.write(&shared, value.unwrap_or(&deletion), last).await?;
            Ok(())
        })
    }

    fn unshare<'a>(&'a self, name: &'a str, is_deletion: bool) -> ValueReply<'a, ()> {
        Box::pin(async move { Ok(self.store.delete(&shared_name(name, is_deletion)).await?) })
    }

    fn shared(&self) -> ValueReply<'_, Option<SharedValues>> {
        Box::pin(async move {
            let mut shared = Vec::new();
            // Only the modules' own secrets are staged.
            for is_deletion in [false, true] {
                for name in self.names(&shared_name("", is_deletion), &["own"]).await? {
                    let Some(value) = self.read(&shared_name(&name, is_deletion)).await? else { continue };
                    shared.push((name, (!is_deletion).then_some(value)));
                }
            }
            Ok(Some(shared))
        })
    }
}

impl ExternalValues<'_> {
    /// Reads the first of `access.names` that exists. If none does, and it is a credential that the vault
    /// creates, it is generated.
    async fn find_first(
        &self,
        requester: &Requester,
        access: &ReadAccess,
    ) -> Result<Option<FoundValue>, SecretError> {
        // The first name is the one to generate, and writing it needs the number of its last version.
        let mut first_absent = None;
        for name in &access.names {
            match self.read_and_note_version(name, access).await? {
                ReadValue::Found(found) => return Ok(Some(found)),
                ReadValue::Absent(last) => first_absent = first_absent.or(Some((name, last))),
            }
        }

        match first_absent {
            Some((name, last)) if access.is_generated => {
                self.generate(requester, access, name, last).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Writes a random value for a name that has had none since its version `last`.
    async fn generate(
        &self,
        requester: &Requester,
        access: &ReadAccess,
        name: &str,
        last: u64,
    ) -> Result<FoundValue, SecretError> {
        let value = random_value(GENERATED_BYTES);

        match self.store.write(name, &value, last).await {
            Ok(written) => {
                let requester = requester.clone();
                let name = name.to_owned();
                let now = self.now;

                let version = self.service.on_vault(move |vault| {
                    vault.note_version(&name, &written, true, now)?;
                    let version = vault.last_change_of(&name);
                    vault.record_generated(&requester, &name, version, now)?;
                    Ok(version)
                });
                Ok(FoundValue { value, version: version.await? })
            }
            // Two modules share such a credential, and the other one's request has generated it first. Use
            // that value.
            Err(ExternalError::Conflict) => match self.read_and_note_version(name, access).await? {
                ReadValue::Found(found) => Ok(found),
                ReadValue::Absent(_) => Err(ExternalError::Conflict.into()),
            },
            Err(error) => Err(error.into()),
        }
    }

    /// Reads a value and records its version.
    async fn read_and_note_version(&self, name: &str, access: &ReadAccess) -> Result<ReadValue, SecretError> {
        let now = self.now;

        // A value may have been read before a change that was recorded in the meantime, so an older one is
        // read again.
        for _ in 0..READ_TRIES {
            let row = name.to_owned();
            let change = self.service.on_vault(move |vault| Ok(vault.last_change_of(&row))).await?;

            let row = name.to_owned();
            match self.store.read(name).await? {
                ExternalValue::Found { value, version } => {
                    let names = access.names.clone();
                    let noted = self.service.on_vault(move |vault| {
                        let order = vault.note_version(&row, &version, false, now)?;
                        // All names count, with their deletions. So the number also rises when one value is
                        // deleted and an older one takes its place.
                        Ok((order, vault.store.highest_version_of(&names)))
                    });

                    let (order, version) = noted.await?;
                    if order != VersionOrder::Older {
                        return Ok(ReadValue::Found(FoundValue { value, version }));
                    }
                }
                ExternalValue::Absent { last } => {
                    self.service.on_vault(move |vault| Ok(vault.note_absent(&row, change, now)?)).await?;
                    return Ok(ReadValue::Absent(last));
                }
            }
        }

        // It is still older, so this is no race: the external store has gone back to an earlier state.
        Err(ExternalError::Restored(name.to_owned()).into())
    }

    /// Like [`Self::write_latest`], and keeps the value that it replaces in the vault's own store.
    async fn write_keeping_previous(
        &self,
        name: &str,
        value: &SecretValue,
        deposit: Option<&Requester>,
    ) -> Result<u64, SecretError> {
        let stored = match self.read(name).await {
            // What the store has is no valid secret, which must not prevent its replacement.
            Err(SecretError::External(ExternalError::Refused(_))) => None,
            stored => stored?,
        };
        let (row, new) = (name.to_owned(), value.clone());
        let previous =
            self.service.on_vault(move |vault| Ok(vault.previous_value_after(&row, stored, &new)?)).await?;

        let change = self.write_latest(name, value, deposit).await?;
        let (row, now) = (name.to_owned(), self.now);
        self.service.on_vault(move |vault| Ok(vault.keep_previous(&row, previous, now)?)).await?;
        Ok(change)
    }

    /// Writes a value and returns the number of the change. `deposit` is the sender if a module stores a
    /// credential that it has issued. Requests can overtake each other, so that is only written if the sender
    /// hasn't signed a newer one.
    async fn write_latest(
        &self,
        name: &str,
        value: &SecretValue,
        deposit: Option<&Requester>,
    ) -> Result<u64, SecretError> {
        for _ in 0..WRITE_TRIES {
            let last = self.store.metadata(name).await?.last;
            if let Some(requester) = deposit {
                let row = name.to_owned();
                let requester = requester.clone();
                self.service.on_vault(move |vault| vault.reject_older_deposit(&row, &requester)).await?;
            }

            match self.store.write(name, value, last).await {
                Ok(version) => {
                    let row = name.to_owned();
                    let now = self.now;
                    let noted = self.service.on_vault(move |vault| {
                        vault.note_version(&row, &version, true, now)?;
                        Ok(vault.last_change_of(&row))
                    });
                    return noted.await;
                }
                Err(ExternalError::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Err(ExternalError::Conflict.into())
    }

    /// Deletes a value. Returns false if it didn't exist.
    async fn delete_versions(&self, name: &str) -> Result<bool, SecretError> {
        let metadata = self.store.metadata(name).await?;
        if metadata.last > 0 {
            // Delete all versions. This includes values that were only marked as deleted and could be
            // restored.
            self.store.delete(name).await?;
        }

        let existed = metadata.version.is_some();
        if existed {
            let row = name.to_owned();
            let now = self.now;
            self.service.on_vault(move |vault| Ok(vault.delete_value(&row, now)?)).await?;
        }
        Ok(existed)
    }

    /// Checks the store for changes made by others.
    async fn check_all(&self) -> Result<(), SecretError> {
        let mut names = self.names("", &DIRECTORIES).await?;

        // Also check the known names that are no longer listed. They may have been deleted.
        let known = self.service.on_vault(|vault| Ok(vault.list())).await?;
        names.extend(known.into_iter().map(|(name, _)| name));

        let checks = names.into_iter().map(|name| self.check(name));
        stream::iter(checks).buffer_unordered(NAMES_AT_ONCE).try_collect::<()>().await
    }

    /// Records the current version of one value, or that it is gone.
    async fn check(&self, name: String) -> Result<(), SecretError> {
        let now = self.now;
        let row = name.clone();
        let change = self.service.on_vault(move |vault| Ok(vault.last_change_of(&row))).await?;

        let metadata = match self.store.metadata(&name).await {
            Ok(metadata) => metadata,
            // Requests for this value report the error. Continue with the others.
            Err(ExternalError::Refused(reason)) => {
                tracing::warn!(
                    name,
                    reason,
                    "could not read the metadata of a secret from the key-value store"
                );
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };

        let noted = self.service.on_vault(move |vault| {
            match &metadata.version {
                Some(version) => {
                    vault.note_version(&name, version, false, now)?;
                }
                None => vault.note_absent(&name, change, now)?,
            }
            Ok(())
        });
        noted.await
    }

    /// Lists the secrets in these directories, whose names have the `prefix` in front of them in the store.
    async fn names(&self, prefix: &str, directories: &[&str]) -> Result<BTreeSet<String>, SecretError> {
        let mut names = BTreeSet::new();
        let mut directories: Vec<String> =
            directories.iter().map(|&directory| directory.to_owned()).collect();

        while let Some(directory) = directories.pop() {
            for name in self.store.list(&format!("{prefix}{directory}")).await? {
                let path = format!("{directory}/{}", name.trim_end_matches('/'));
                if name.ends_with('/') {
                    directories.push(path);
                } else if secret_name(&path).is_ok() {
                    names.insert(path);
                }
            }

            if names.len() + directories.len() > MAX_NAMES {
                tracing::warn!(
                    MAX_NAMES,
                    "the key-value store has too many secrets: changes to those beyond the limit are not detected"
                );
                break;
            }
        }
        Ok(names)
    }
}

/// Periodically checks the external store for changes made by others. Waits for the assignments first, which
/// determine who is notified of a change.
pub(super) async fn poll_external(service: &Arc<VaultService>) {
    let Some(store) = service.external.as_deref() else { return };
    let mut was_unavailable = false;

    loop {
        // Can't fail, because the sender lives as long as `service`.
        let _ = service.assignments_revision.subscribe().wait_for(Option::is_some).await;
        let checked = ExternalValues { service, store, now: service.now() }.refresh().await;
        service.changed.notify_one();

        match &checked {
            Ok(()) if was_unavailable => tracing::info!("the key-value store is available again"),
            Err(error) if !was_unavailable => {
                tracing::warn!(%error, "could not check the key-value store for changes");
            }
            Err(error) => tracing::debug!(%error, "could not check the key-value store for changes"),
            Ok(()) => {}
        }

        was_unavailable = checked.is_err();
        service.is_unavailable.store(was_unavailable, Ordering::Relaxed);
        if let Some(metrics) = &service.metrics {
            metrics.reachable.set(i64::from(!was_unavailable));
        }

        tokio::time::sleep(store.poll_interval()).await;
    }
}

/// Checks that the store is always used with the same location for its values: its own file, or an external
/// store. The first use with an external store is recorded.
///
/// Switching would hide the values stored in the other location.
///
/// # Errors
/// [`StorageError::Elsewhere`] if it was used with the other location before.
pub(super) fn check_location(store: &mut SecretStore, is_external: bool) -> Result<(), StorageError> {
    let was_external = store.has(EXTERNAL_ROW);

    match (was_external, is_external) {
        (true, true) | (false, false) => Ok(()),
        (true, false) => Err(StorageError::Elsewhere(
            "its secrets are in an external key-value store: add --kv with that \
                store's address",
        )),
        (false, true) if store.list().iter().any(|(name, _)| secret_name(name).is_ok()) => {
            Err(StorageError::Elsewhere(
                "it already contains secrets, so it cannot be combined with --kv: delete them, or use a new store file",
            ))
        }
        (false, true) => {
            let mark = SecretValue::new(EXTERNAL_ROW_CONTENT.to_vec());
            store.put(EXTERNAL_ROW, &mark, WallClock::from_seconds(0), &[]).map(drop)
        }
    }
}

impl Vault {
    /// Records the version of a value found in the external store. A new version is announced as a change.
    ///
    /// A version that the vault has written counts as new even if it looks older, as it can after the external
    /// store was restored from a backup.
    fn note_version(
        &mut self,
        name: &str,
        version: &ExternalVersion,
        is_written_by_vault: bool,
        now: WallClock,
    ) -> Result<VersionOrder, StorageError> {
        let known = self.store.get(name)?;
        let known = known.and_then(|known| serde_json::from_slice(known.expose()).ok());

        let order = version.compare(known.as_ref());
        let is_change = match order {
            VersionOrder::Newer => true,
            VersionOrder::Older => is_written_by_vault,
            VersionOrder::Same => false,
        };
        if is_change {
            let row = serde_json::to_vec(version).unwrap_or_default();
            self.store_value(name, &SecretValue::new(row), now)?;
        }
        Ok(order)
    }

    /// Records that a value doesn't exist in the external store. `change` is the value's last change number
    /// before the check; the result is ignored if the value changed since then.
    fn note_absent(&mut self, name: &str, change: u64, now: WallClock) -> Result<(), StorageError> {
        if self.last_change_of(name) == change {
            self.delete_value(name, now)?;
        }
        Ok(())
    }
}
