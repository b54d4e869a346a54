//! Finds out which releases the machines, the vault and `serve` run.
//!
//! A command asks before it changes anything, so that it can refuse a change that an older peer would get wrong.
//! Nothing here changes the mesh. Messages of 0.5.0 look like those of 0.6.0, and count as that release.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use async_nats::RequestErrorKind;
use futures::StreamExt as _;
use quartermaster_mesh_proto::esc;
use quartermaster_mesh_proto::key::{APPLIED, SERVE_0_6, SERVE_VERSION};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::report::Report;
use quartermaster_mesh_proto::restore::UnpolledMachinesRequest;
use quartermaster_mesh_proto::version::{ProgramVersion, Release};
use quartermaster_proto::choria::subject::is_inbox;
use tokio::time::timeout;

use super::status_poll::{SILENCE, ask_releases};
use crate::broker::auth::Connections;
use crate::broker::entries::read_entries;
use crate::broker::{BrokerConnection, BrokerError};
use crate::error::MeshError;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// How long to wait for another instance of `serve` after a reply.
const NEXT_INSTANCE_TIMEOUT: Duration = Duration::from_millis(100);
/// With more machines than this, all reports are read at once.
const FEW_MACHINES: usize = 16;

impl Connections {
    /// Asks these machines for their releases. One that is offline has the release of its last report, and is left
    /// out if it has no report.
    ///
    /// # Errors
    /// The broker does not respond.
    pub async fn machine_releases(
        &self,
        nodes: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, Release>, MeshError> {
        let mut releases = ask_releases(&self.mesh, nodes).await?;
        let offline = nodes.iter().filter(|node| !releases.contains_key(*node)).cloned().collect();
        releases.extend(reported_releases(&self.mesh, &offline).await?);
        Ok(releases)
    }

    /// The version of the vault that responds; `None` if none does.
    pub async fn vault_version(&self) -> Option<ProgramVersion> {
        Some(self.vault_status().await?.version)
    }

    /// The oldest version among the connected instances of `serve`, whether they lead or not; `None` if none
    /// tells its version.
    ///
    /// # Errors
    /// The broker does not respond.
    pub async fn oldest_serve_version(&self) -> Result<Option<ProgramVersion>, MeshError> {
        if has_serve_of_0_6(&self.state).await? {
            return Ok(Some(ProgramVersion::UNSTATED));
        }

        Ok(oldest_stated_version(&self.state).await?)
    }
}

/// The releases of these machines according to their last reports. Those without a report are left out. This also
/// works in a mesh with a fixed list of users, whose machines can't be asked.
pub(crate) async fn reported_releases(
    mesh: &BrokerConnection,
    nodes: &BTreeSet<String>,
) -> Result<BTreeMap<String, Release>, MeshError> {
    let filters = if nodes.len() > FEW_MACHINES {
        vec![">".to_owned()]
    } else {
        nodes.iter().map(|node| format!("{}.*", esc(node))).collect()
    };

    let mut entries = Vec::new();
    for filter in filters {
        entries.extend(read_entries(mesh, APPLIED, &filter).await?);
    }
    entries.sort_by_key(|entry| entry.revision);

    let reports = entries.iter().filter_map(|entry| {
        let report = Report::read(entry.value.as_deref()?).or_log("read a report")?;
        // A machine can only write its own keys, but any name into a report.
        let is_from_named_machine = entry.key.split('.').next() == Some(esc(&report.node).as_str());
        (is_from_named_machine && nodes.contains(&report.node))
            .then_some((report.node, Release::Supported(report.version)))
    });
    Ok(reports.collect())
}

async fn has_serve_of_0_6(state: &BrokerConnection) -> Result<bool, BrokerError> {
    let request = encode(&UnpolledMachinesRequest { modules: BTreeSet::new() });
    match timeout(SILENCE, state.client().request(SERVE_0_6, request.into())).await {
        Ok(Ok(_)) => Ok(true),
        Ok(Err(error)) if error.kind() == RequestErrorKind::NoResponders => Ok(false),
        Ok(Err(error)) => Err(BrokerError::no_answer(SERVE_0_6, &error)),
        // An instance is connected, but busy or frozen.
        Err(_) if state.is_connected() => Ok(true),
        Err(elapsed) => Err(BrokerError::no_answer(SERVE_0_6, &elapsed)),
    }
}

async fn oldest_stated_version(state: &BrokerConnection) -> Result<Option<ProgramVersion>, BrokerError> {
    let client = state.client();
    let inbox = client.new_inbox();
    let subscribed = client.subscribe(inbox.clone()).await;
    let mut replies = subscribed.map_err(|error| BrokerError::no_answer(SERVE_VERSION, &error))?;
    let sent = client.publish_with_reply(SERVE_VERSION, inbox, Vec::new().into()).await;
    sent.map_err(|error| BrokerError::no_answer(SERVE_VERSION, &error))?;

    let mut versions = BTreeSet::new();
    let mut limit = SILENCE;
    while let Ok(Some(reply)) = timeout(limit, replies.next()).await {
        // The broker's reply, that nobody listens, has no version.
        versions.extend(decode::<ProgramVersion>(&reply.payload).ok());
        limit = NEXT_INSTANCE_TIMEOUT;
    }
    Ok(versions.pop_first())
}

/// Replies with the version of this instance of `serve`. Never ends without an error.
pub(super) async fn tell_version(state: &BrokerConnection) -> Result<(), TaskError> {
    let mut requests = state.client().subscribe(SERVE_VERSION).await?;

    while let Some(request) = requests.next().await {
        // This account may write to buckets, so it must only reply to inboxes.
        let Some(reply_to) = request.reply.filter(|reply| is_inbox(reply)) else { continue };
        state
            .client()
            .publish(reply_to, encode(&ProgramVersion::CURRENT).into())
            .await
            .or_log("send a reply");
    }
    Err(TaskError::SubscriptionEnded)
}
