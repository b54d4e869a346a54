//! Direct access of the test to buckets, objects and streams.

use std::collections::BTreeMap;

use async_nats::jetstream::{self, stream};
use async_nats::{Client, HeaderMap};
use base64::Engine as _;
use bytes::Bytes;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::signature::{HEADER, sign};

/// The seed of the controller's signing key.
pub const SEED: [u8; 32] = [7; 32];

/// A connection with full access.
#[derive(Debug, Clone)]
pub struct BrokerConnection {
    pub client: Client,
    jetstream: jetstream::Context,
}

impl BrokerConnection {
    pub fn new(client: Client) -> Self {
        Self { jetstream: jetstream::new(client.clone()), client }
    }

    pub async fn make_bucket(&self, bucket: &str) {
        self.make_stream(&format!("KV_{bucket}"), vec![format!("$KV.{bucket}.>")]).await;
    }

    /// Creates the object store for templates.
    pub async fn make_templates(&self) {
        let config = stream::Config {
            name: format!("OBJ_{}", key::TEMPLATES),
            subjects: vec![format!("$O.{}.>", key::TEMPLATES)],
            allow_rollup: true,
            allow_direct: true,
            ..stream::Config::default()
        };
        self.jetstream.create_stream(config).await.unwrap();
    }

    /// Creates a stream that keeps one message per subject.
    pub async fn make_stream(&self, name: &str, subjects: Vec<String>) {
        let config = stream::Config {
            name: name.to_owned(),
            subjects,
            max_messages_per_subject: 1,
            allow_rollup: true,
            deny_delete: true,
            allow_direct: true,
            ..stream::Config::default()
        };
        self.jetstream.create_stream(config).await.unwrap();
    }

    pub async fn delete_bucket(&self, bucket: &str) {
        self.jetstream.delete_stream(format!("KV_{bucket}")).await.unwrap();
    }

    pub async fn delete_templates(&self) {
        self.jetstream.delete_stream(format!("OBJ_{}", key::TEMPLATES)).await.unwrap();
    }

    /// Writes an entry. Returns its revision.
    pub async fn put(&self, bucket: &str, key: &str, body: impl Into<Bytes>) -> u64 {
        self.publish(&key::kv_subject(bucket, key), HeaderMap::new(), body.into()).await
    }

    /// Writes an entry with the controller's signature.
    pub async fn put_signed(&self, bucket: &str, key: &str, serial: u64, body: &str) -> u64 {
        let subject = key::kv_subject(bucket, key);
        let mut headers = HeaderMap::new();
        headers.insert(HEADER, sign(&SEED, serial, &subject, body.as_bytes()).as_str());
        self.publish(&subject, headers, Bytes::copy_from_slice(body.as_bytes())).await
    }

    /// Deletes an entry with the controller's signature.
    pub async fn delete_signed(&self, bucket: &str, key: &str, serial: u64) -> u64 {
        let subject = key::kv_subject(bucket, key);
        let mut headers = HeaderMap::new();
        headers.insert("KV-Operation", "DEL");
        headers.insert(HEADER, sign(&SEED, serial, &subject, b"").as_str());
        self.publish(&subject, headers, Bytes::new()).await
    }

    /// Deletes an entry without a signature.
    pub async fn delete(&self, bucket: &str, key: &str) -> u64 {
        let mut headers = HeaderMap::new();
        headers.insert("KV-Operation", "DEL");
        self.publish(&key::kv_subject(bucket, key), headers, Bytes::new()).await
    }

    /// Publishes a message and waits until it is stored. Retries, because the broker may have just restarted.
    pub async fn publish(&self, subject: &str, headers: HeaderMap, body: Bytes) -> u64 {
        loop {
            let sent = self.jetstream.publish_with_headers(subject.to_owned(), headers.clone(), body.clone());
            if let Ok(stored) = sent.await
                && let Ok(stored) = stored.await
            {
                return stored.sequence;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }

    /// The value of an entry; `None` if the entry or the bucket doesn't exist.
    pub async fn get(&self, bucket: &str, key: &str) -> Option<Bytes> {
        let stream = self.jetstream.get_stream_no_info(format!("KV_{bucket}")).await.ok()?;
        let found = stream.direct_get_last_for_subject(key::kv_subject(bucket, key)).await.ok()?;
        let is_gone = found.headers.get("KV-Operation").is_some();
        (!is_gone).then_some(found.payload)
    }

    /// All entries whose keys begin with this prefix, as text.
    pub async fn entries(&self, bucket: &str, prefix: &str) -> BTreeMap<String, String> {
        let Ok(kv) = self.jetstream.get_key_value(bucket).await else { return BTreeMap::new() };
        let Ok(keys) = kv.keys().await else { return BTreeMap::new() };
        let keys: Vec<String> =
            futures::StreamExt::collect::<Vec<_>>(keys).await.into_iter().flatten().collect();
        let mut found = BTreeMap::new();
        for key in keys.into_iter().filter(|key| key.starts_with(prefix)) {
            if let Some(value) = self.get(bucket, &key).await {
                found.insert(key, String::from_utf8_lossy(&value).into_owned());
            }
        }
        found
    }

    /// Stores an archive like any client of an object store: first the chunks, then the metadata.
    pub async fn put_object(&self, name: &str, content: &[u8]) {
        let (bucket, nuid) = (key::TEMPLATES, nkeys::KeyPair::new_user().public_key());
        let chunks: Vec<&[u8]> = content.chunks(128 * 1024).collect();
        for chunk in &chunks {
            let subject = format!("$O.{bucket}.C.{nuid}");
            self.publish(&subject, HeaderMap::new(), Bytes::copy_from_slice(chunk)).await;
        }
        let about = serde_json::json!({
            "name": name, "bucket": bucket, "nuid": nuid, "size": content.len(), "chunks": chunks.len(),
        });
        let encoded = base64::engine::general_purpose::URL_SAFE.encode(name);
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Rollup", "sub");
        self.publish(&format!("$O.{bucket}.M.{encoded}"), headers, about.to_string().into()).await;
    }
}
