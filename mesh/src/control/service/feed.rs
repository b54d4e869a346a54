//! Notices when the broker has stopped copying a bucket into the *feed*, the stream that machines read, and
//! creates that stream again. Also tells the machines where it ends.
//!
//! In a cluster, the feed can stay behind for good after the brokers' stores were restored. It only holds
//! copies, so deleting it loses nothing. Only the leader does this.

use std::time::{Duration, Instant};

use async_nats::jetstream::stream::LastRawMessageErrorKind;
use bytes::Bytes;
use quartermaster_mesh_proto::accounts::{Account, kv_stream};
use quartermaster_mesh_proto::key::{ASSIGNMENTS, CONFIG, MACHINES, REGISTRY, kv_subject};
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::relay::{StreamEnds, ends_subject};
use tokio::time::{MissedTickBehavior, sleep};

use super::policy::FeedLag;
use super::{FailureLog, Service, stream_info};
use crate::broker::request::stream;
use crate::broker::{BrokerConnection, BrokerError};
use crate::control::setup::create_missing_stores;
use crate::error::MeshError;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

const CHECK_EVERY: Duration = Duration::from_secs(3);

impl Service {
    pub(super) async fn repair_feed(&self) -> Result<(), TaskError> {
        let mut lag = FeedLag::default();
        let mut failures = FailureLog::default();

        loop {
            sleep(CHECK_EVERY).await;

            let is_leader = *self.is_leader.borrow();
            if !is_leader {
                lag = FeedLag::default();
                continue;
            }

            let result = self.check_feed(&mut lag).await;
            let has_succeeded = failures.note("check the stream that machines read", result);
            if !has_succeeded {
                lag = FeedLag::default();
            }
        }
    }

    pub(super) async fn announce_stream_ends(&self) -> Result<(), TaskError> {
        let mut ticks = tokio::time::interval(StreamEnds::EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticks.tick().await;
            if *self.is_leader.borrow() {
                // A machine that gets no announcement polls instead.
                self.send_stream_ends().await.or_log("announce the latest stream positions to the machines");
            }
        }
    }

    async fn send_stream_ends(&self) -> Result<(), BrokerError> {
        let Ok(status) = self.status.lock().clone() else { return Ok(()) };
        let mesh = &self.connections.mesh;
        let body = Bytes::from(encode(&StreamEnds {
            machines: stream_info(mesh, MACHINES).await?.state.last_sequence,
            registry: stream_info(mesh, &kv_stream(REGISTRY)).await?.state.last_sequence,
        }));

        for (node, _) in status.views.iter().filter(|(_, view)| view.is_online) {
            for account in [Account::Client { node: node.clone() }, Account::Engine { node: node.clone() }] {
                let sent = mesh.client().publish(ends_subject(&account), body.clone()).await;
                sent.map_err(|error| BrokerError::no_answer(MACHINES, &error))?;
            }
        }
        Ok(())
    }

    async fn check_feed(&self, lag: &mut FeedLag) -> Result<(), MeshError> {
        let mesh = &self.connections.mesh;
        if has_last_entry(mesh, ASSIGNMENTS).await? && has_last_entry(mesh, CONFIG).await? {
            *lag = FeedLag::default();
            return Ok(());
        }

        // A feed that still grows may just be catching up.
        let info = stream_info(mesh, MACHINES).await?;
        if !lag.is_stalled(info.state.last_sequence, Instant::now()) {
            return Ok(());
        }

        *lag = FeedLag::default();
        tracing::warn!(
            "the broker has stopped copying entries into the stream that machines read; recreating the stream"
        );

        let deleted = mesh.jetstream().delete_stream(MACHINES).await;
        deleted.map_err(|error| BrokerError::no_answer(MACHINES, &error))?;
        create_missing_stores(&self.connections, self.settings.replicas).await?;
        Ok(())
    }
}

/// Whether the copy has the newest entry of a bucket.
async fn has_last_entry(mesh: &BrokerConnection, bucket: &str) -> Result<bool, MeshError> {
    let last = async |name: &str, subject: &str| {
        let entries = stream(mesh, name).await?;
        match entries.get_last_raw_message_by_subject(subject).await {
            Ok(entry) => Ok(Some(entry)),
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => Ok(None),
            Err(error) => Err(BrokerError::no_answer(format!("reading {name}"), &error)),
        }
    };

    // For any other wildcard, the broker would search the keys of all machines.
    let Some(entry) = last(&kv_stream(bucket), ">").await? else { return Ok(true) };
    let key = entry.subject.strip_prefix(&kv_subject(bucket, "")).and_then(|key| key.split_once('.'));
    let Some((node, rest)) = key else { return Ok(true) };

    let copied = last(MACHINES, &format!("{MACHINES}.{node}.{bucket}.{rest}")).await?;
    Ok(copied.is_some_and(|copied| copied.payload == entry.payload))
}
