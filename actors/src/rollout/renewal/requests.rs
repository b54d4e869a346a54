//! An operator's requests to call servers back.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Renewal;
use super::schedule::RenewalObstacle;
use crate::rollout::records::RolloutState;
use crate::rollout::records::record::{RecordPhase, ServerRecord};
use crate::rollout::records::store::REQUESTED;

const EXAMPLES: usize = 5;

/// Hosts that `reprovision` calls back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReprovisionPlan {
    /// True if nothing was changed.
    pub dry_run: bool,
    /// Number of hosts.
    pub hosts: usize,
    /// Number of these whose provisioning.jwt is unknown. One of them goes first, and the others follow if it returns.
    pub unknown: usize,
    /// Time that the calls take at least, in seconds.
    pub seconds: u64,
    /// Hosts that are not called back, grouped by reason.
    pub left_out: Vec<LeftOut>,
}

/// Hosts that are not called back for the same reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeftOut {
    /// The reason, and what to do about it.
    pub reason: String,
    /// Number of hosts.
    pub hosts: usize,
    /// Names of some of the hosts.
    pub examples: Vec<String>,
}

impl RolloutState {
    pub fn obstacle(&self, host: &Identity, requested: bool, now: i64) -> Option<RenewalObstacle> {
        let record = self.records.get(host);
        if record.is_some_and(|record| record.phase().is_pending() || record.phase() == RecordPhase::Returned)
        {
            return Some(RenewalObstacle::InProgress);
        }
        self.records.schedule.blocks(
            &record.map(|record| record.credential).unwrap_or_default(),
            requested,
            now,
        )
    }

    /// Of the servers whose provisioning.jwt is unknown, one goes first.
    pub fn waits_for_first(&self, host: &Identity) -> bool {
        let is_away = |(other, record): (&Identity, &ServerRecord)| {
            record.called_back && record.phase().is_pending() && self.has_unknown_token(other)
        };
        !self.renewal.has_unknown_returned
            && self.has_unknown_token(host)
            && self.records.awaited_records().any(is_away)
    }

    pub fn has_unknown_token(&self, host: &Identity) -> bool {
        self.records.get(host).is_none_or(|known| known.credential.provisioning_expires.is_none())
    }
}

impl Renewal {
    pub async fn reprovision(
        &self,
        hosts: BTreeSet<Identity>,
        dry_run: bool,
    ) -> Result<Option<ReprovisionPlan>, String> {
        if self.settings.servers.is_none() {
            return Err("without a login for running servers: add `fleet` to its configuration".to_owned());
        }
        if !self.settings.staging.enabled {
            return Err(
                "without staging, which stops the calls if servers don't return: set `staging.enabled`"
                    .to_owned(),
            );
        }
        if !self.records.is_responsible() {
            return Ok(None);
        }
        self.read_signer().await.map_err(|error| format!("unable to issue tokens: {error}"))?;
        let mut plan = ReprovisionPlan { dry_run, ..ReprovisionPlan::default() };
        let mut left_out = BTreeMap::<_, LeftOut>::new();
        {
            let (state, now) = (&mut *self.records.lock(), self.records.now());
            state.renewal.has_unknown_returned &= dry_run;
            for host in hosts {
                if let Some(obstacle) = state.obstacle(&host, true, now) {
                    let group = left_out.entry(obstacle).or_default();
                    group.hosts += 1;
                    group.examples.extend((group.hosts <= EXAMPLES).then(|| host.to_string()));
                    continue;
                }
                plan.hosts += 1;
                plan.unknown += usize::from(state.has_unknown_token(&host));
                if !dry_run {
                    self.settings.journal.put(format!("{REQUESTED}{host}"), &now);
                    state.renewal.requested.insert(host, now);
                }
            }
        }
        self.records.schedule_changed.notify_one();
        self.settings.journal.flushed().await;
        plan.seconds = (plan.hosts as u64 * 60).div_ceil(self.settings.renewal.rate.max(1).into());
        plan.left_out =
            left_out.into_iter().map(|(why, group)| LeftOut { reason: why.to_string(), ..group }).collect();
        Ok(Some(plan))
    }
}
