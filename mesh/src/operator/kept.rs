//! Keeps copies of what machines need besides their entries, and writes them back: the archives of templates and the registry.

use std::collections::BTreeMap;

use super::archives::{has_archive, publish_archive};
use super::setup::prepare_bound;
use crate::bus::Bus;
use crate::bus::entries::{EntryWrite, read_entries};
use crate::error::MeshError;
use crate::fetch::Fetcher;
use crate::state::{Snapshot, StateCopy, StateStore};
use crate::wire::key::{REGISTRY, TEMPLATES};
use crate::wire::message::{decode, encode};
use crate::wire::plan::{Digest, Reference};

/// The folder of the archives in the copy.
const ARCHIVES: &str = "archives";

/// The digests of the archives in the mesh's object store that plans refer to, by their names.
fn archives(snapshot: &Snapshot) -> Vec<(String, String)> {
    let plans = snapshot.modules.values().flat_map(|module| module.plans().into_values());
    let archive = |plan: crate::wire::plan::Plan| match plan.templates.reference {
        Reference::NatsObject { bucket, name } if bucket == TEMPLATES => {
            Some((name, plan.templates.digest.hex()))
        }
        _ => None,
    };
    plans.filter_map(archive).collect()
}

/// Adds the archives of the latest state to the copy. One that can't be read is tried again the next time.
pub(crate) async fn keep_archives(mesh: &Bus, store: &StateStore) {
    let archives = archives(&store.latest());
    for (name, sha256) in &archives {
        let (file, reference) = (
            format!("{ARCHIVES}/{sha256}"),
            Reference::NatsObject { bucket: TEMPLATES.to_owned(), name: name.clone() },
        );
        if !store.copy.has(&file)
            && let Ok(bytes) = Fetcher::new(Some(mesh.clone())).fetch(&reference).await
        {
            store.copy.write(&file, &bytes, || Digest::of(&bytes).hex() == *sha256);
            store.copy.sweep(ARCHIVES, |kept| archives.iter().any(|(_, sha256)| sha256 == kept));
        }
    }
}

/// Writes back the archives and the entries of the registry that the broker lacks, and creates the buckets of providers. Returns
/// true if there is a new bucket.
pub(crate) async fn restore_kept(mesh: &Bus, store: &StateStore) -> Result<bool, MeshError> {
    let snapshot = store.latest();
    for (name, sha256) in archives(&snapshot) {
        if !has_archive(mesh, &name).await?
            && let Some(bytes) = store.copy.read_checked(ARCHIVES, &sha256)
        {
            publish_archive(mesh, &name, bytes).await?;
        }
    }
    let copied = store.copy.read(StateCopy::REGISTRY_FILE).unwrap_or_default();
    let mut kept: BTreeMap<String, (u64, EntryWrite)> = decode(&copied).unwrap_or_default();
    let rows = read_entries(mesh, REGISTRY, ">").await?;
    for (key, (serial, entry)) in &kept {
        let row = rows.iter().find(|row| row.key == *key);
        if row.and_then(|row| row.serial(&store.pin).ok()) < Some(*serial) && entry.is_signed_by(store.pin) {
            entry.write(mesh, Some(row.map_or(0, |row| row.revision))).await?;
        }
    }
    for row in rows {
        if let Some(serial) = row
            .serial(&store.pin)
            .ok()
            .filter(|serial| kept.get(&row.key).is_none_or(|(known, _)| serial > known))
        {
            let value = row.value.map(|value| String::from_utf8_lossy(&value).into_owned());
            let entry =
                EntryWrite { signature: row.signature, ..EntryWrite::new(REGISTRY, &row.key, value, None) };
            kept.insert(row.key, (serial, entry));
        }
    }
    store.copy.write(StateCopy::REGISTRY_FILE, &encode(&kept), || encode(&kept) != copied);
    let mut is_new = false;
    for (name, module) in &snapshot.modules {
        if module.plans().values().any(|plan| !plan.contents.provides.is_empty()) {
            is_new |= prepare_bound(mesh, name).await?.is_new;
        }
    }
    Ok(is_new)
}
