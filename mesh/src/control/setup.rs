//! Creates what a mesh needs on the broker: buckets, the object store, a stream, and the registry.
//!
//! Every step can be repeated. In a mesh with its own broker, the broker also copies the buckets into one
//! stream with the machine's name at the front of each subject, so that a machine can follow all its entries
//! at once.
//!
//! The values that a provider gives its consumers are in the bucket `NAME_bound`.

use async_nats::jetstream::{
    context::{CreateStreamErrorKind, UpdateStreamError},
    stream,
};
use futures::TryStreamExt as _;
use quartermaster_mesh_proto::accounts::{WRITTEN_BY_CLIENTS, kv_stream};
use quartermaster_mesh_proto::registry::{RegistryEntry, ValueSource};
use quartermaster_mesh_proto::relay::notice_subject;
use quartermaster_mesh_proto::signature::SignatureError;
use quartermaster_mesh_proto::{Kind, key};

use crate::broker::BrokerConnection;
use crate::broker::auth::Connections;
use crate::broker::entries::{put, read_entries, serial_after};
use crate::broker::request::stream_config;
use crate::error::MeshError;
use crate::signer::SigningNkey;

/// The buckets of every mesh. Each keeps only the latest value of a key.
pub(crate) const BUCKETS: [&str; 6] =
    [key::ASSIGNMENTS, key::REGISTRY, key::NEEDS, key::COLLECT, key::APPLIED, key::CONFIG];

/// Maximum number of consumers per stream; the broker's default is 1,000. A node has at most two, which the
/// broker enforces ([`quartermaster_mesh_proto::accounts`]).
const MAX_CONSUMERS: i32 = 1_000_000;

/// Maximum size of each bucket that clients write.
const MAX_CLIENT_BYTES: i64 = 1 << 30;

/// Result for a bucket, an object store or a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreparedStore {
    pub name: String,
    pub is_new: bool,
    /// How an existing one differs from the expected configuration. The difference is not corrected.
    pub differs: Option<String>,
}

/// Creates what doesn't exist yet, with this number of replicas.
pub async fn prepare(
    connection: &BrokerConnection,
    replicas: usize,
) -> Result<Vec<PreparedStore>, MeshError> {
    let mut stores = Vec::new();
    for bucket in BUCKETS {
        stores.push(create_bucket(connection, bucket, replicas).await?);
    }

    let objects = key::TEMPLATES;
    let objects_config = stream::Config {
        name: format!("OBJ_{objects}"),
        subjects: vec![format!("$O.{objects}.C.>"), format!("$O.{objects}.M.>")],
        discard: stream::DiscardPolicy::New,
        allow_rollup: true,
        allow_direct: true,
        num_replicas: replicas,
        ..stream::Config::default()
    };
    stores.push(create_or_correct_stream(connection, objects, objects_config, |_| None).await?);

    let changed = stream::Config {
        name: key::CHANGED_STREAM.to_owned(),
        subjects: vec![format!("{}.>", key::SECRET_CHANGED)],
        max_messages_per_subject: 1,
        num_replicas: replicas,
        ..stream::Config::default()
    };
    stores
        .push(create_or_correct_stream(connection, key::CHANGED_STREAM, changed, history_difference).await?);

    Ok(stores)
}

/// Like [`prepare`], with everything for joining, groups and rollouts. Call it again after a provider's
/// bucket was created.
pub(crate) async fn create_missing_stores(
    Connections { mesh, state }: &Connections,
    replicas: usize,
) -> Result<Vec<PreparedStore>, MeshError> {
    let mut stores = prepare(mesh, replicas).await?;
    for bucket in WRITTEN_BY_CLIENTS {
        limit_size(mesh, bucket).await?;
    }
    for bucket in [key::DECLARED, key::MEMBERS, key::ROLLOUTS] {
        stores.push(create_bucket(state, bucket, replicas).await?);
    }

    enable_registry_notices(mesh).await?;
    prepare_machines_stream(mesh, replicas).await?;
    Ok(stores)
}

/// Gives a bucket a size limit if it has none. If the broker refuses that, it is only logged.
async fn limit_size(mesh: &BrokerConnection, bucket: &str) -> Result<(), MeshError> {
    let Some(config) = stream_config(mesh, &kv_stream(bucket)).await? else { return Ok(()) };
    if config.max_bytes > 0 {
        return Ok(());
    }

    let limited = stream::Config { max_bytes: MAX_CLIENT_BYTES, ..config };
    if let Err(error) = mesh.jetstream().update_stream(limited).await {
        tracing::warn!(component = "mesh", bucket, %error, "could not limit the size of a bucket, so a machine could fill the broker's disk");
    }
    Ok(())
}

/// Makes the broker send a notice without the value for each new entry, which wakes the machines that read
/// it.
fn republish_as_notices(filter: String) -> stream::Republish {
    stream::Republish { destination: notice_subject(&filter), source: filter, headers_only: true }
}

async fn enable_registry_notices(mesh: &BrokerConnection) -> Result<(), MeshError> {
    let republish = Some(republish_as_notices(key::kv_subject(key::REGISTRY, ">")));
    if let Some(config) = stream_config(mesh, &kv_stream(key::REGISTRY)).await?
        && config.republish != republish
    {
        let updated = mesh.jetstream().update_stream(stream::Config { republish, ..config }).await;
        updated.map_err(|error| refused(key::REGISTRY, &error))?;
    }
    Ok(())
}

/// Creates or updates the stream into which the broker copies everything that machines follow.
async fn prepare_machines_stream(mesh: &BrokerConnection, replicas: usize) -> Result<(), MeshError> {
    let streams: Result<Vec<String>, _> = mesh.jetstream().stream_names().try_collect().await;
    let streams = streams.map_err(|error| refused("the list of streams", &error))?;

    for stream in streams.iter().filter(|stream| *stream == key::MACHINES || belongs_to_provider(stream)) {
        if let Some(why) = raise_replicas(mesh, stream, replicas).await? {
            tracing::warn!(component = "mesh", stream, "a stream {why}");
        }
    }

    let existing = stream_config(mesh, key::MACHINES).await?;
    let mut config = existing.clone().unwrap_or_else(|| stream::Config {
        name: key::MACHINES.to_owned(),
        max_consumers: MAX_CONSUMERS,
        allow_rollup: true,
        num_replicas: replicas,
        ..stream::Config::default()
    });
    config.sources = Some(machine_sources(&streams));
    // Only the last message of a subject is read. But with a limit of one, a new consumer would scan the
    // stream instead of using its index.
    config.max_messages_per_subject = 2;
    config.allow_direct = true;
    config.republish = Some(republish_as_notices(format!("{}.>", key::MACHINES)));

    let written = match existing {
        Some(existing) if existing == config => return Ok(()),
        Some(_) => mesh.jetstream().update_stream(config).await.map(drop),
        None => mesh.jetstream().create_stream(config).await.map(drop),
    };
    written.map_err(|error| refused(key::MACHINES, &error))
}

/// Selects what machines follow from all `streams`: some of the buckets, and the vault's notifications.
fn machine_sources(streams: &[String]) -> Vec<stream::Source> {
    let mut sources = Vec::new();
    for bucket in streams.iter().filter_map(|stream| stream.strip_prefix("KV_")) {
        if [key::ASSIGNMENTS, key::CONFIG, key::COLLECT].contains(&bucket) || belongs_to_provider(bucket) {
            sources.push(machine_source(&kv_stream(bucket), &format!("$KV.{bucket}"), bucket));
        }
    }

    let changed = format!("{}.provisioner", key::SECRET_CHANGED);
    sources.push(machine_source(key::CHANGED_STREAM, &changed, key::CHANGED_STREAM));
    sources
}

/// Copies a stream, and turns its subjects `PREFIX.NODE.REST` into `mesh-machines.NODE.TOKEN.REST`.
fn machine_source(stream: &str, prefix: &str, token: &str) -> stream::Source {
    let transform = stream::SubjectTransform {
        source: format!("{prefix}.*.>"),
        destination: format!("{}.{{{{wildcard(1)}}}}.{token}.>", key::MACHINES),
    };
    stream::Source {
        name: stream.to_owned(),
        subject_transforms: vec![transform],
        ..stream::Source::default()
    }
}

/// Whether this is the name of a provider's bucket, or of that bucket's stream.
fn belongs_to_provider(name: &str) -> bool {
    name.ends_with("_bound")
}

/// Creates the bucket of a provider, with as many replicas as the assignments bucket.
pub(crate) async fn create_provider_bucket(
    connection: &BrokerConnection,
    provider: &str,
) -> Result<PreparedStore, MeshError> {
    let assignments = stream_config(connection, &kv_stream(key::ASSIGNMENTS)).await?;
    let replicas = assignments.map_or(1, |config| config.num_replicas);
    create_bucket(connection, &key::bound_bucket(provider), replicas).await
}

/// Creates a bucket with the standard configuration of the NATS key-value store.
async fn create_bucket(
    connection: &BrokerConnection,
    bucket: &str,
    replicas: usize,
) -> Result<PreparedStore, MeshError> {
    let config = stream::Config {
        name: kv_stream(bucket),
        subjects: vec![key::kv_subject(bucket, ">")],
        max_messages_per_subject: 1,
        discard: stream::DiscardPolicy::New,
        // A message with the header `Nats-Rollup: all` would delete the entries of all machines.
        allow_rollup: !WRITTEN_BY_CLIENTS.contains(&bucket) && !belongs_to_provider(bucket),
        deny_delete: true,
        allow_direct: true,
        num_replicas: replicas,
        ..stream::Config::default()
    };
    create_or_correct_stream(connection, bucket, config, history_difference).await
}

/// Creates a stream, or corrects the consumer limit, the rollups and the replicas of an existing one. `check`
/// describes any other difference that matters.
async fn create_or_correct_stream(
    connection: &BrokerConnection,
    name: &str,
    config: stream::Config,
    check: impl FnOnce(&stream::Config) -> Option<String>,
) -> Result<PreparedStore, MeshError> {
    let name = name.to_owned();
    let Some(mut existing) = stream_config(connection, &config.name).await? else {
        let config = stream::Config { max_consumers: MAX_CONSUMERS, ..config };
        connection.jetstream().create_stream(config).await.map_err(|error| refused(&name, &error))?;
        return Ok(PreparedStore { name, is_new: true, differs: None });
    };

    let mut differences = Vec::from_iter(check(&existing));

    let has_unwanted_rollup = existing.allow_rollup && !config.allow_rollup;
    if existing.max_consumers != MAX_CONSUMERS || has_unwanted_rollup {
        existing.allow_rollup &= config.allow_rollup;
        existing.max_consumers = MAX_CONSUMERS;
        if let Err(error) = connection.jetstream().update_stream(existing).await {
            differences.push(describe_fixed_consumer_limit(&name, &error)?);
        }
    }
    if let Some(refusal) = raise_replicas(connection, &config.name, config.num_replicas).await? {
        differences.push(refusal);
    }

    let differs = if differences.is_empty() { None } else { Some(differences.join(", and ")) };
    Ok(PreparedStore { name, is_new: false, differs })
}

/// Gives an existing stream this many replicas if it has fewer. Returns why the broker refused that.
async fn raise_replicas(
    connection: &BrokerConnection,
    stream: &str,
    replicas: usize,
) -> Result<Option<String>, MeshError> {
    let config = if replicas > 1 { stream_config(connection, stream).await? } else { None };
    let Some(config) = config.filter(|config| config.num_replicas < replicas) else { return Ok(None) };

    let raised =
        connection.jetstream().update_stream(stream::Config { num_replicas: replicas, ..config }).await;
    Ok(raised.err().map(|error| {
        format!("has fewer than {replicas} replicas, because the broker refused more ({error})")
    }))
}

/// Describes a stream whose consumer limit can't be changed. Some versions of nats-server refuse that.
fn describe_fixed_consumer_limit(name: &str, error: &UpdateStreamError) -> Result<String, MeshError> {
    match error.kind() {
        CreateStreamErrorKind::JetStream(why) => Ok(format!(
            "has a consumer limit that is only enough for 500 machines, because the broker refused a higher \
             one ({why}). For more machines, update nats-server and run this command again"
        )),
        _ => Err(refused(name, error)),
    }
}

fn refused(name: &str, error: &dyn std::error::Error) -> MeshError {
    MeshError::Broker { what: name.to_owned(), why: error.to_string() }
}

fn history_difference(config: &stream::Config) -> Option<String> {
    let history = config.max_messages_per_subject;
    (history != 1).then(|| format!("has a history of {history} values for each key instead of one"))
}

/// Writes the registry entries that are missing, invalid or not signed with this key, and updates those of
/// the vault if `box_key`, the public key for encrypting values to it, has changed. `reset` resets all
/// entries to their defaults. Returns the kinds that were written.
pub async fn write_registry(
    connection: &BrokerConnection,
    signer: &SigningNkey,
    box_key: Option<&str>,
    reset: bool,
) -> Result<Vec<Kind>, MeshError> {
    let public = signer.public();
    let rows = read_entries(connection, key::REGISTRY, ">").await?;

    // An entry that a newer release has signed can't be verified here, but must not be taken for invalid.
    if !reset {
        for row in &rows {
            if let Err(newer @ SignatureError::Newer(_)) = row.serial(&public) {
                let key = row.key.escape_debug();
                return Err(MeshError::refused(format!("cannot replace the registry entry {key}: {newer}")));
            }
        }
    }

    let mut written = Vec::new();
    for default in RegistryEntry::defaults(box_key) {
        let kind = default.kind;
        let entries = rows.iter().filter(|row| row.key == kind.name());
        // The latest entry that this key has signed, and its serial number, which a new one must exceed.
        let (last, row) = entries.rev().find_map(|row| Some((row.serial(&public).ok()?, row))).unzip();
        let current = row.and_then(|row| RegistryEntry::read(&row.key, row.value.as_ref()?).ok());

        let entry = match &current {
            Some(entry) if !reset => with_box_key(entry.clone(), box_key),
            _ => default,
        };

        // `reset` also rewrites unchanged entries: if the bucket was restored from a backup, readers that saw
        // a newer entry wait for a higher serial number.
        if reset || current.as_ref() != Some(&entry) {
            let signing = Some((signer, serial_after(last.unwrap_or_default())));
            put(connection, key::REGISTRY, kind.name(), entry.encode(), signing, None).await?;
            written.push(kind);
        }
    }
    Ok(written)
}

fn with_box_key(mut entry: RegistryEntry, key: Option<&str>) -> RegistryEntry {
    if let (ValueSource::Vault(vault), Some(key)) = (&mut entry.source, key) {
        vault.box_key = Some(key.to_owned());
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_that_cannot_raise_the_limit_of_consumers_is_no_error() {
        let answer = r#"{"code":500,"err_code":10052,"description":"stream configuration update can not change MaxConsumers"}"#;
        let error: async_nats::jetstream::Error = serde_json::from_str(answer).unwrap();
        let said = describe_fixed_consumer_limit("b", &error.into()).unwrap();
        assert!(said.contains("can not change MaxConsumers"), "{said}");
        assert!(
            describe_fixed_consumer_limit("b", &UpdateStreamError::new(CreateStreamErrorKind::TimedOut))
                .is_err()
        );
    }
}
