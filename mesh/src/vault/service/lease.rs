//! Lets one vault of a mesh answer at a time. Two that number their changes separately would split the machines between them.
//!
//! The one that answers writes a message every second, with compare-and-swap. It goes on answering if it can't, until it sees
//! another's. The message is in the stream of changes, which is the only one that the vault's login may write.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_nats::HeaderMap;
use quartermaster_runtime::text::causes;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::operations::VaultService;
use crate::bus::entries::publish;
use crate::bus::{Bus, DeliverPolicy, StreamFilter, read_all};
use crate::error::MeshError;
use crate::wire::key::{CHANGED_STREAM, SECRET_CHANGED, secret_changed_subject};
use crate::wire::message::{decode, encode};
use crate::wire::rollout::TextId;

const HEARTBEAT: Duration = Duration::from_secs(1);
/// A standby may take over when the message hasn't changed for this long.
const LEASE: Duration = Duration::from_secs(5);
const MAX_MESSAGE: usize = 1_024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VaultRole {
    /// It has not seen the broker yet.
    Starting,
    Active,
    Standby,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lease {
    /// Identifies the machine and the path of the store, which only one process can open.
    store: TextId,
    run: u64,
    /// Identifies the secrets in that store.
    secrets: TextId,
    /// Those of a stopped vault whose place this one has taken with other secrets. Until these change, that one can take it back.
    displaced: Option<TextId>,
}

impl Lease {
    pub fn new(store: &Path) -> Self {
        let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
        let path = std::fs::canonicalize(store).unwrap_or_else(|_| store.to_owned());
        let store = TextId::of(format!(
            "{machine} {} {}",
            rustix::system::uname().nodename().to_string_lossy(),
            path.display()
        ));
        Self { store, run: rand::random(), secrets: TextId(0), displaced: None }
    }
}

/// What a vault has seen of another.
#[derive(Default)]
struct Rival {
    /// The revision of its message, and since when that is the last.
    last: Option<(u64, Instant)>,
    /// Its last message, which the broker may lose.
    lease: Option<Lease>,
    /// It was running at the same time as this one.
    was_alive: bool,
    has_complained: bool,
}

/// Keeps the role of the vault up to date. Never ends.
pub(super) async fn keep_lease(service: Arc<VaultService>, bus: Bus, mut own: Lease) -> Result<(), String> {
    let subject = secret_changed_subject(SECRET_CHANGED, "lease", "lease");
    let (mut held, mut rival) = (None, Rival::default());
    loop {
        let listed = service.on_vault(|vault| Ok(TextId::of(format!("{:?}", vault.list())))).await;
        if let Some(secrets) = listed.ok().filter(|secrets| *secrets != own.secrets) {
            (own.secrets, own.displaced) = (secrets, None);
        }
        let revision = match held {
            Some(revision) => Some(revision),
            None => claim(&service, &bus, &subject, &mut own, &mut rival).await,
        };
        if let Some(revision) = revision {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Expected-Last-Subject-Sequence", revision.to_string());
            held = match publish(&bus, subject.clone(), headers, encode(&own).into(), "the vault's lease")
                .await
            {
                Ok(revision) => Some(revision),
                Err(MeshError::Changed(_)) => None,
                Err(_) => held,
            };
        }
        if held.is_some() && service.role.send_replace(VaultRole::Active) == VaultRole::Standby {
            tracing::info!("this vault has taken over");
            rival = Rival::default();
        }
        if let Some(metrics) = &service.metrics {
            metrics.standby.set((*service.role.borrow() == VaultRole::Standby).into());
        }
        let pause = if *service.role.borrow() == VaultRole::Starting { HEARTBEAT / 5 } else { HEARTBEAT };
        // If this vault ended before it has told of a change, a standby with the old secrets would take over.
        let _ = timeout(pause, service.lease_is_old.notified()).await;
    }
}

/// Returns the revision of the last message if this vault may replace it.
async fn claim(
    service: &Arc<VaultService>,
    bus: &Bus,
    subject: &str,
    own: &mut Lease,
    rival: &mut Rival,
) -> Option<u64> {
    let target =
        StreamFilter { stream: CHANGED_STREAM.to_owned(), filter: subject.to_owned(), is_bucket: false };
    let Ok(found) = read_all(bus, &target, DeliverPolicy::Last, 1, MAX_MESSAGE).await else {
        rival.last = None;
        return None;
    };
    let (revision, role) = (found.first().map_or(0, |entry| entry.revision), *service.role.borrow());
    let other = found.first().and_then(|entry| decode::<Lease>(entry.body.as_ref()?).ok());
    let is_own =
        |other: &Lease| other.run == own.run || other.store == own.store && role == VaultRole::Starting;
    // If the broker has lost the message, the vault that was answering has the usual time to write it again.
    let other = other.or(rival.lease.filter(|_| role == VaultRole::Standby));
    let Some(other) = other.filter(|other| !is_own(other) && other.displaced != Some(own.secrets)) else {
        return Some(revision);
    };
    rival.lease = Some(other);
    service.role.send_replace(VaultRole::Standby);
    let is_new = rival.last.is_none_or(|(known, _)| known != revision);
    if is_new
        && rival.last.replace((revision, Instant::now())).is_some()
        && !std::mem::replace(&mut rival.was_alive, true)
    {
        tracing::warn!("another vault answers for this mesh, so this one waits as a standby");
    }
    if rival.last.is_none_or(|(_, since)| since.elapsed() < LEASE) {
        return None;
    }
    let differs = service.external.is_none() && own.secrets != other.secrets;
    if differs && rival.was_alive {
        if !std::mem::replace(&mut rival.has_complained, true) {
            tracing::error!(
                "the other vault has stopped, but this one's store has other secrets: restore its store here, or restart this vault to use these"
            );
        }
        return None;
    }
    if differs {
        tracing::warn!(
            "the last vault had other secrets; if it returns before these are changed, it answers again"
        );
        own.displaced = other.displaced.or(Some(other.secrets));
    }
    let taken = service.take_over().await;
    taken
        .inspect_err(|error| tracing::warn!(error = causes(error), "could not take over, will retry"))
        .ok()
        .map(|()| revision)
}
