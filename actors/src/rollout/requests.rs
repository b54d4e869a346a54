//! An operator's requests to call servers back.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::schedule::RenewalObstacle;
use super::store::REQUESTED;
use super::{Rollout, RolloutState};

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
    pub(super) fn obstacle(&self, host: &Identity, requested: bool, now: i64) -> Option<RenewalObstacle> {
        let record = self.records.get(host);
        if record.is_some_and(|record| {
            record.phase().is_pending() || record.phase() == super::RecordPhase::Returned
        }) {
            return Some(RenewalObstacle::InProgress);
        }
        self.records.schedule.blocks(
            &record.map(|record| record.credential).unwrap_or_default(),
            requested,
            now,
        )
    }

    /// Of the servers whose provisioning.jwt is unknown, one goes first.
    pub(super) fn waits_for_first(&self, host: &Identity) -> bool {
        let is_away = |(other, record): (&Identity, &super::ServerRecord)| {
            record.called_back && record.phase().is_pending() && self.has_unknown_token(other)
        };
        !self.has_unknown_returned
            && self.has_unknown_token(host)
            && self.records.awaited_records().any(is_away)
    }

    pub(super) fn has_unknown_token(&self, host: &Identity) -> bool {
        self.records.get(host).is_none_or(|known| known.credential.provisioning_expires.is_none())
    }
}

impl Rollout {
    /// Calls these servers back, after those requested earlier that expire sooner. Returns `None` if another instance is
    /// responsible. The error completes "this instance is …".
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
        if !self.is_responsible() {
            return Ok(None);
        }
        self.read_signer().await.map_err(|error| format!("unable to issue tokens: {error}"))?;
        let mut plan = ReprovisionPlan { dry_run, ..ReprovisionPlan::default() };
        let mut left_out = BTreeMap::<_, LeftOut>::new();
        {
            let (state, now) = (&mut *self.lock(), self.now());
            state.has_unknown_returned &= dry_run;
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
                    state.requested.insert(host, now);
                }
            }
        }
        self.schedule_changed.notify_one();
        self.settings.journal.flushed().await;
        plan.seconds = (plan.hosts as u64 * 60).div_ceil(self.settings.renewal.rate.max(1).into());
        plan.left_out =
            left_out.into_iter().map(|(why, group)| LeftOut { reason: why.to_string(), ..group }).collect();
        Ok(Some(plan))
    }

    /// Drops the requests for all servers that have not been called yet. Returns false if there were none.
    pub fn cancel_requests(&self) -> bool {
        self.drop_requests(&mut self.lock(), |_, _| true) > 0
    }

    /// A lost server whose provisioning.jwt is unknown may not have a valid one, and then the others of its kind have none either.
    pub(super) fn cancel_if_unknown(&self, state: &mut RolloutState, lost: &Identity) {
        if state.has_unknown_token(lost) && state.records.get(lost).is_some_and(|record| record.called_back) {
            let others = self.drop_requests(state, RolloutState::has_unknown_token);
            self.settings.recorder.probe_lost(lost.as_str(), others);
        }
    }

    pub(super) fn drop_requests(
        &self,
        state: &mut RolloutState,
        select: impl Fn(&RolloutState, &Identity) -> bool,
    ) -> usize {
        let hosts: Vec<_> = state.requested.keys().filter(|host| select(state, host)).cloned().collect();
        for host in &hosts {
            self.drop_request(state, host);
        }
        hosts.len()
    }

    pub(super) fn drop_request(&self, state: &mut RolloutState, host: &Identity) {
        if state.requested.remove(host).is_some() {
            self.settings.journal.delete(&format!("{REQUESTED}{host}"));
        }
    }
}
