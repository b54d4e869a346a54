//! Keeps copies of what machines need besides their own entries, and writes them back if the broker loses
//! them.
//!
//! These are the archives of templates and the registry. They are in the same directory on disk as the copy of the
//! state. Of two versions of an entry in the registry, the validly signed one with the higher serial number wins.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::key::{REGISTRY, TEMPLATES};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::plan::{Digest, Reference};

use crate::broker::BrokerConnection;
use crate::broker::entries::{EntryWrite, read_entries};
use crate::broker::fetch::Fetcher;
use crate::control::archives::{has_archive, publish_archive};
use crate::control::setup::create_provider_bucket;
use crate::control::state::{Snapshot, StateCopy, StateStore};
use crate::error::MeshError;
use crate::logged::OrLog as _;

/// The directory of the archives in the copy.
const ARCHIVES: &str = "archives";

/// An archive in the mesh's object store that a plan refers to.
struct UsedArchive {
    name: String,
    sha256: String,
}

fn used_archives(snapshot: &Snapshot) -> Vec<UsedArchive> {
    let mut archives = Vec::new();
    for plan in snapshot.modules.values().flat_map(|module| module.plans().into_values()) {
        if let Reference::NatsObject { bucket, name } = plan.templates.reference
            && bucket == TEMPLATES
        {
            archives.push(UsedArchive { name, sha256: plan.templates.digest.hex() });
        }
    }
    archives
}

/// Adds the archives of the latest state to the copy. One that can't be read is tried again the next time.
pub(crate) async fn copy_archives(mesh: &BrokerConnection, store: &StateStore) {
    let archives = used_archives(&store.latest());

    for UsedArchive { name, sha256 } in &archives {
        let file = format!("{ARCHIVES}/{sha256}");
        if store.copy.has(&file) {
            continue;
        }

        let reference = Reference::NatsObject { bucket: TEMPLATES.to_owned(), name: name.clone() };
        let fetched = Fetcher::new(Some(mesh.clone())).fetch(&reference).await;
        let Some(bytes) = fetched.or_log("copy an archive") else { continue };

        store.copy.write(&file, &bytes, || Digest::of(&bytes).hex() == *sha256);
        if store.latest().check_all_readable().is_ok() {
            store
                .copy
                .sweep(ARCHIVES, |file_digest| archives.iter().any(|archive| archive.sha256 == file_digest));
        }
    }
}

/// Writes back the archives and the entries of the registry that the broker lacks, and creates the buckets of
/// providers. Returns true if there is a new bucket.
pub(crate) async fn restore_copies(mesh: &BrokerConnection, store: &StateStore) -> Result<bool, MeshError> {
    let snapshot = store.latest();

    restore_archives(mesh, store, &snapshot).await?;
    sync_registry(mesh, store).await?;
    create_provider_buckets(mesh, &snapshot).await
}

async fn restore_archives(
    mesh: &BrokerConnection,
    store: &StateStore,
    snapshot: &Snapshot,
) -> Result<(), MeshError> {
    for UsedArchive { name, sha256 } in used_archives(snapshot) {
        if !has_archive(mesh, &name).await?
            && let Some(bytes) = store.copy.read_checked(ARCHIVES, &sha256)
        {
            publish_archive(mesh, &name, bytes).await?;
        }
    }
    Ok(())
}

/// Gives both the broker and the copy the validly signed entry with the highest serial number, for each key.
async fn sync_registry(mesh: &BrokerConnection, store: &StateStore) -> Result<(), MeshError> {
    let copied = store.copy.read(StateCopy::REGISTRY_FILE).unwrap_or_default();
    let mut copied_entries: BTreeMap<String, (u64, EntryWrite)> = decode(&copied).unwrap_or_default();
    let rows = read_entries(mesh, REGISTRY, ">").await?;

    // The write names the revision that was read, so that it can't replace a newer entry.
    for (key, (serial, entry)) in &copied_entries {
        let row = rows.iter().find(|row| row.key == *key);
        let broker_serial = row.and_then(|row| row.serial(&store.pin).ok());
        let is_lost = broker_serial.is_none_or(|found| found < *serial);

        if is_lost && entry.is_signed_by(store.pin) {
            entry.write(mesh, Some(row.map_or(0, |row| row.revision))).await?;
        }
    }

    for row in rows {
        let Ok(serial) = row.serial(&store.pin) else { continue };
        let is_newer = copied_entries.get(&row.key).is_none_or(|(known, _)| serial > *known);

        if is_newer {
            let value = row.value.map(|value| String::from_utf8_lossy(&value).into_owned());
            let entry =
                EntryWrite { signature: row.signature, ..EntryWrite::new(REGISTRY, &row.key, value, None) };
            copied_entries.insert(row.key, (serial, entry));
        }
    }

    let text = encode(&copied_entries);
    store.copy.write(StateCopy::REGISTRY_FILE, &text, || text != copied);
    Ok(())
}

/// Returns true if one of the buckets is new.
async fn create_provider_buckets(mesh: &BrokerConnection, snapshot: &Snapshot) -> Result<bool, MeshError> {
    let mut has_new_bucket = false;
    for (name, module) in &snapshot.modules {
        let is_provider = module.plans().values().any(|plan| !plan.contents.provides.is_empty());
        if is_provider {
            has_new_bucket |= create_provider_bucket(mesh, name).await?.is_new;
        }
    }
    Ok(has_new_bucket)
}
