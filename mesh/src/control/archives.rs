//! Packs templates into reproducible archives, and publishes them to the object store.
//!
//! In a NATS object store, an object is a series of chunks under a random ID, its *nuid*, and one entry under
//! the object's name that describes them. That entry is written last, so readers never find a partial
//! archive.

use async_nats::{HeaderMap, jetstream};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use bytes::Bytes;
use jiff::Timestamp;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::plan::{Digest, Reference};
use quartermaster_mesh_render::archive;
use quartermaster_mesh_render::archive::{MAX_FETCHED, Templates};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tar::{Builder, EntryType, Header};
use uuid::Uuid;

use crate::broker::entries::publish;
use crate::broker::{BrokerConnection, ConsumerError, StreamFilter, read_current};
use crate::error::MeshError;
use crate::logged::OrLog as _;

/// Creates a plain tar archive of these templates, sorted by name, without owners and times. Fails if a
/// client would refuse it.
pub fn bundle(templates: &Templates) -> Result<Vec<u8>, MeshError> {
    let mut builder = Builder::new(Vec::new());
    for (name, content) in templates {
        let mut header = Header::new_ustar();
        header.set_entry_type(EntryType::Regular);
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(0);
        let added = builder.append_data(&mut header, name, content.as_ref());
        added.map_err(|error| MeshError::refused(format!("could not add {name} to the archive: {error}")))?;
    }

    let failed = |error| MeshError::refused(format!("could not create the archive: {error}"));
    let bytes = builder.into_inner().map_err(failed)?;
    if bytes.len() > MAX_FETCHED {
        let reason = format!("the archive has {} bytes, more than the limit of {MAX_FETCHED}", bytes.len());
        return Err(MeshError::refused(reason));
    }

    archive::read(&bytes).map_err(|error| MeshError::refused(error.to_string()))?;
    Ok(bytes)
}

/// Returns the name under which an archive is published. It depends on the content, so that a new archive
/// doesn't affect plans that refer to an older one.
pub(crate) fn object_name(base: &str, digest: &Digest) -> String {
    format!("{base}-{}.tar", digest.hex().get(..12).unwrap_or_default())
}

const CHUNK_BYTES: usize = 128 * 1024;
/// Largest description of an object that is read, in bytes.
const MAX_INFO_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    pub reference: Reference,
    pub digest: Digest,
    /// False if the same content was already published under this name.
    pub is_new: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ObjectInfo {
    nuid: String,
    digest: String,
    deleted: bool,
}

/// Publishes an archive under a name. If the name already has the same content, nothing is written. Other
/// content is replaced and deleted. Fails if a client would refuse the archive, or if the broker doesn't
/// store it.
pub async fn publish_archive(
    connection: &BrokerConnection,
    name: &str,
    bytes: Vec<u8>,
) -> Result<Published, MeshError> {
    archive::read(&bytes).map_err(|error| MeshError::refused(error.to_string()))?;

    let bucket = key::TEMPLATES;
    let reference = Reference::NatsObject { bucket: bucket.to_owned(), name: name.to_owned() };
    let can_be_parsed = reference.to_string().parse() == Ok(reference.clone());
    if !can_be_parsed || name.is_empty() {
        let name = name.escape_debug();
        return Err(MeshError::refused(format!("`{name}` is not a valid name for an archive")));
    }

    let digest = Digest::of(&bytes);
    let stored_digest = format!("SHA-256={}", URL_SAFE.encode(Sha256::digest(&bytes)));
    let info_subject = info_subject(name);
    let before = info(connection, &info_subject).await?;
    if before.as_ref().is_some_and(|before| !before.deleted && before.digest == stored_digest) {
        return Ok(Published { reference, digest, is_new: false });
    }

    let nuid = Uuid::new_v4().simple().to_string();
    let bytes = Bytes::from(bytes);
    for chunk in bytes.chunks(CHUNK_BYTES) {
        publish(connection, format!("$O.{bucket}.C.{nuid}"), HeaderMap::new(), bytes.slice_ref(chunk), name)
            .await?;
    }

    let info = json!({
        "name": name,
        "options": {"max_chunk_size": CHUNK_BYTES},
        "bucket": bucket,
        "nuid": nuid,
        "size": bytes.len(),
        "chunks": bytes.len().div_ceil(CHUNK_BYTES),
        "mtime": Timestamp::now().to_string(),
        "digest": stored_digest,
    });

    // The rollup makes the broker drop the earlier description.
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Rollup", "sub");
    publish(connection, info_subject, headers, info.to_string().into(), name).await?;

    if let Some(before) = before.filter(|before| !before.nuid.is_empty()) {
        delete_chunks(connection, &before.nuid).await;
    }
    Ok(Published { reference, digest, is_new: true })
}

pub(super) async fn has_archive(connection: &BrokerConnection, name: &str) -> Result<bool, MeshError> {
    Ok(info(connection, &info_subject(name)).await?.is_some_and(|info| !info.deleted))
}

fn info_subject(name: &str) -> String {
    format!("$O.{}.M.{}", key::TEMPLATES, URL_SAFE.encode(name))
}

async fn info(connection: &BrokerConnection, info_subject: &str) -> Result<Option<ObjectInfo>, MeshError> {
    let stream = format!("OBJ_{}", key::TEMPLATES);
    let target = StreamFilter { stream, filter: info_subject.to_owned(), is_bucket: false };
    let found = read_current(connection, &target, MAX_INFO_BYTES).await;
    let found = found.map_err(|error| match error {
        ConsumerError::NoStream => MeshError::NoStream(format!("object store {}", key::TEMPLATES)),
        _ => MeshError::NoAnswer(format!("reading {}", key::TEMPLATES)),
    })?;

    let body = found.into_iter().next().and_then(|entry| entry.body);
    Ok(body.map(|body| serde_json::from_slice(&body).unwrap_or_default()))
}

/// Deletes the content of a replaced archive. A failure only wastes space, so it is logged instead of
/// returned.
async fn delete_chunks(connection: &BrokerConnection, nuid: &str) {
    let context = jetstream::new(connection.client().clone());
    let stream = context.get_stream(format!("OBJ_{}", key::TEMPLATES)).await;
    let chunks = format!("$O.{}.C.{nuid}", key::TEMPLATES);

    let is_purged = match stream.or_log("open the object store") {
        Some(stream) => stream.purge().filter(chunks).await.or_log("delete an archive").is_some(),
        None => false,
    };
    if !is_purged {
        tracing::warn!(
            component = "mesh",
            "could not delete the old content of a replaced archive from the object store"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn templates(names: &[&str]) -> Templates {
        names.iter().map(|name| ((*name).to_owned(), Arc::from(name.as_bytes()))).collect()
    }

    #[test]
    fn the_same_templates_make_the_same_archive() {
        let long = format!("{}/{}", "d".repeat(150), "f".repeat(120));
        let given = templates(&["b/c", "a", &long]);
        let bytes = bundle(&given).unwrap();
        assert_eq!(bytes, bundle(&given).unwrap());
        assert_eq!(archive::read(&bytes).unwrap(), given);
        let digest = Digest::of(&bytes);
        assert_eq!(object_name("forge", &digest).len(), "forge-.tar".len() + 12);
    }

    #[test]
    fn what_a_client_would_refuse_is_refused() {
        for name in ["../a", "/a"] {
            assert!(matches!(bundle(&templates(&[name])), Err(MeshError::Refused(_))), "{name}");
        }
    }
}
