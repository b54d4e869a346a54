//! Opens a key-value bucket, or creates it if it does not exist.

use std::time::Duration;

use quartermaster_proto::time::rounded;

use async_nats::jetstream::context::GetStreamErrorKind;
use async_nats::jetstream::{self, kv};

use super::LinkHandle;
use super::broker::printable;

/// The configuration of a bucket that is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketSpec {
    /// Letters, digits, `-` and `_`.
    pub name: String,
    pub description: String,
    /// TTL of the values.
    pub ttl: Duration,
    /// `None`: 3 if the broker is part of a cluster, otherwise 1.
    pub replicas: Option<usize>,
}

/// Actual configuration of the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketFound {
    /// TTL of the values; zero means that they never expire.
    pub ttl: Duration,
    pub replicas: usize,
    /// True if this call created the bucket.
    pub made: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketFault {
    /// The broker could not be queried.
    #[error("the broker did not answer: {0}")]
    Asking(String),
    /// The bucket does not exist and could not be created.
    #[error(
        "it does not exist and could not be created ({reason}); create it with an account that has the permissions: {command}"
    )]
    Missing {
        /// The broker's error message.
        reason: String,
        /// The `nats` command that creates the bucket.
        command: String,
    },
}

impl BucketSpec {
    /// The `nats` command that creates this bucket.
    pub fn command(&self, replicas: usize) -> String {
        let (name, seconds) = (&self.name, self.ttl.as_secs());
        format!("nats kv add {name} --history=1 --ttl={seconds}s --replicas={replicas} --storage=file")
    }

    fn config(&self, replicas: usize) -> kv::Config {
        kv::Config {
            bucket: self.name.clone(),
            description: self.description.clone(),
            history: 1,
            max_age: self.ttl,
            storage: jetstream::stream::StorageType::File,
            num_replicas: replicas,
            ..kv::Config::default()
        }
    }
}

impl LinkHandle {
    /// Returns the bucket's configuration. Creates the bucket if it does not exist.
    pub async fn open_bucket(&self, spec: &BucketSpec, limit: Duration) -> Result<BucketFound, BucketFault> {
        let client =
            self.client().ok_or_else(|| BucketFault::Asking("not connected to the broker".to_owned()))?;
        let opened = self
            .with_replicas(spec.replicas, |replicas| open(jetstream::new(client.clone()), spec, replicas));
        // Opening takes up to three requests. A broker that denies one of them does not reply.
        let asked = tokio::time::timeout(3 * limit, opened).await;
        asked.unwrap_or_else(|_| Err(BucketFault::Asking(format!("no answer within {}", rounded(limit)))))
    }

    /// Calls `create` with the `wanted` number of replicas, or else with 3 in a cluster of brokers and 1 otherwise.
    pub(super) async fn with_replicas<T, E: std::fmt::Display, F: Future<Output = Result<T, E>>>(
        &self,
        wanted: Option<usize>,
        create: impl Fn(usize) -> F,
    ) -> Result<T, E> {
        if wanted.is_none() && self.client().is_some_and(|client| client.server_info().cluster.is_some()) {
            match create(3).await {
                // A Choria broker names a cluster even if it has no peers.
                Err(error) if error.to_string().contains("non-clustered mode") => {}
                result => return result,
            }
        }
        create(wanted.unwrap_or(1)).await
    }
}

async fn open(
    context: jetstream::Context,
    spec: &BucketSpec,
    replicas: usize,
) -> Result<BucketFound, BucketFault> {
    let missing = |reason: &dyn std::fmt::Display| BucketFault::Missing {
        reason: printable(&reason.to_string()),
        command: spec.command(replicas),
    };
    let found = context.get_stream(format!("KV_{}", spec.name)).await;
    let (info, made) = match found {
        Ok(stream) => (stream.cached_info().config.clone(), false),
        Err(error) => match error.kind() {
            GetStreamErrorKind::JetStream(said) if said.code() == 404 => {
                let made = context.create_key_value(spec.config(replicas)).await;
                let made = made.map_err(|error| missing(&crate::text::chain(&error)))?;
                (made.stream.cached_info().config.clone(), true)
            }
            GetStreamErrorKind::JetStream(said) if said.code() != 503 || said.error_code() == NOT_ENABLED => {
                return Err(missing(&said));
            }
            _ => {
                let said = crate::text::chain(&error);
                // The broker has no responder for the JetStream API if JetStream is disabled for the account.
                let nobody = said.contains("no responders");
                return Err(if nobody { missing(&said) } else { BucketFault::Asking(printable(&said)) });
            }
        },
    };
    Ok(BucketFound { ttl: info.max_age, replicas: info.num_replicas, made })
}

const NOT_ENABLED: jetstream::ErrorCode = jetstream::ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_creates_the_same_bucket() {
        let spec = BucketSpec {
            name: "QUARTERMASTER_CLAIMS".to_owned(),
            description: String::new(),
            ttl: Duration::from_mins(1),
            replicas: None,
        };
        assert_eq!(
            spec.command(3),
            "nats kv add QUARTERMASTER_CLAIMS --history=1 --ttl=60s --replicas=3 --storage=file"
        );
    }
}
