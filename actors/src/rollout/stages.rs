//! Decides how many servers may be unconfirmed, and when provisioning pauses.

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};

use super::{Percent, StagingSettings};

/// Results are judged among this many servers that were changed one after the other. The order of the results would
/// mislead: those of lost servers arrive last, and all together.
const WINDOW: usize = 50;
/// Number of remembered revisions.
const MAX_STAGES: usize = 32;
/// Number of servers that the reason of a pause names.
const NAMED: usize = 5;

/// The permission to change one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StagingSlot {
    /// Slots are numbered in the order in which they are taken. In a governor, the sequence number of the message.
    pub number: u64,
    /// [`Stages::resumes`] when it was taken.
    pub resumes: u64,
}

/// What became of a changed server.
#[derive(Debug, Clone)]
pub(super) struct ServerResult {
    pub host: Identity,
    pub slot: StagingSlot,
    pub revision: String,
    /// `None` if the server is serving.
    pub problem: Option<&'static str>,
}

/// The progress of one revision of helper and configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RevisionStage {
    revision: String,
    /// Number of confirmed batches.
    batches: u32,
    /// Confirmed servers of the current batch.
    confirmed: usize,
    /// The highest slot of the current batch.
    last_slot: u64,
    results: usize,
    bad_results: usize,
}

impl RevisionStage {
    fn limit(&self, settings: &StagingSettings) -> usize {
        settings.canary.saturating_mul(2usize.saturating_pow(self.batches)).min(settings.max_unconfirmed)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct BadResult {
    host: Identity,
    slot: u64,
    revision: String,
}

/// The state of staged provisioning, as stored in the journal or in JetStream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stages {
    /// The one with the latest result is last.
    revisions: Vec<RevisionStage>,
    /// The latest bad results, at most one for each server.
    bad: Vec<BadResult>,
    /// The slot of the latest good result.
    last_good: u64,
    /// The reason of an automatic pause.
    pub paused: Option<String>,
    /// Number of ended automatic pauses. Servers that were changed before the last one don't cause another.
    pub resumes: u64,
}

impl Stages {
    pub fn limit(&self, revision: &str, settings: &StagingSettings) -> usize {
        let stage = self.revisions.iter().find(|stage| stage.revision == revision);
        stage.unwrap_or(&RevisionStage::default()).limit(settings)
    }

    /// Doubles the limit of each revision whose batch is confirmed. `oldest` is the oldest slot in use: good results
    /// arrive long before bad ones, so a batch is only complete when no earlier server is still unconfirmed.
    pub fn advance(&mut self, oldest: u64, settings: &StagingSettings) {
        for stage in &mut self.revisions {
            let limit = stage.limit(settings);
            if stage.confirmed >= limit && stage.last_slot < oldest && limit < settings.max_unconfirmed {
                stage.batches = stage.batches.saturating_add(1);
                stage.confirmed = (stage.confirmed - limit).min(limit);
            }
        }
    }

    /// How many slots may be in use when a server gets this revision. The slots of recently lost servers are not used
    /// again, so that no further server is harmed between the first bad result and the pause.
    pub fn capacity(&self, revision: &str, settings: &StagingSettings) -> usize {
        if self.paused.is_some() {
            return 0;
        }
        self.limit(revision, settings).saturating_sub(self.recently_lost()).max(1)
    }

    fn recently_lost(&self) -> usize {
        self.bad.iter().filter(|bad| self.last_good.saturating_sub(bad.slot) < WINDOW as u64).count()
    }

    /// The latest revision of the helper and configuration with this digest.
    pub fn latest(&self, digest: &str) -> String {
        let stage = self.revisions.iter().rfind(|stage| stage.revision.starts_with(digest));
        stage.map_or(digest, |stage| &stage.revision).to_owned()
    }

    pub(crate) fn last_slot(&self) -> u64 {
        self.bad.iter().map(|bad| bad.slot).fold(self.last_good, u64::max)
    }

    pub(crate) fn bad_hosts(&self) -> impl Iterator<Item = &Identity> {
        self.bad.iter().rev().take(WINDOW).map(|bad| &bad.host)
    }

    pub fn record(&mut self, result: &ServerResult, settings: &StagingSettings) {
        let ServerResult { host, slot, revision, problem } = result;
        if slot.resumes != self.resumes {
            return;
        }
        let limit = self.limit(revision, settings);
        let known = self.revisions.extract_if(.., |stage| stage.revision == *revision).next();
        let mut stage =
            known.unwrap_or_else(|| RevisionStage { revision: revision.clone(), ..RevisionStage::default() });
        stage.results = stage.results.saturating_add(1);
        self.bad.retain(|bad| bad.host != *host);
        if let Some(problem) = problem {
            // The batch starts over, because more bad results may follow.
            stage.confirmed = 0;
            stage.bad_results = stage.bad_results.saturating_add(1);
            self.bad.push(BadResult { host: host.clone(), slot: slot.number, revision: revision.clone() });
            self.bad.drain(..self.bad.len().saturating_sub(WINDOW));
            self.pause_if_needed(&stage, slot.number, limit, problem, settings.pause_at);
        } else {
            self.last_good = slot.number;
            if stage.confirmed < limit {
                stage.last_slot = stage.last_slot.max(slot.number);
            }
            stage.confirmed = stage.confirmed.saturating_add(1);
        }
        self.revisions.push(stage);
        self.revisions.drain(..self.revisions.len().saturating_sub(MAX_STAGES));
    }

    fn pause_if_needed(
        &mut self,
        stage: &RevisionStage,
        slot: u64,
        limit: usize,
        problem: &str,
        at: Percent,
    ) {
        // Of the windows that contain this slot, the one with the most bad results.
        let window = |first: u64| -> Vec<_> {
            let slots = first..first.saturating_add(WINDOW as u64);
            let is_inside = |bad: &&BadResult| slots.contains(&bad.slot) && bad.revision == stage.revision;
            self.bad.iter().rev().filter(is_inside).map(|bad| bad.host.as_str()).collect()
        };
        let hosts = (slot.saturating_sub(WINDOW as u64 - 1)..=slot)
            .map(window)
            .max_by_key(Vec::len)
            .unwrap_or_default();
        let is_too_many = |(bad, all): (usize, usize)| {
            bad >= 2 && bad.saturating_mul(100) > all.saturating_mul(at.0.into())
        };
        // A discovery can reveal thousands of bad results in any order, more than are remembered.
        let total = Some((stage.bad_results, stage.results))
            .filter(|total| self.bad.len() == WINDOW && is_too_many(*total));
        let (bad, all) = total.unwrap_or((hosts.len(), stage.results.min(WINDOW)));
        if self.paused.is_none() && (is_too_many((bad, all)) || self.recently_lost() >= limit) {
            let names = hosts.into_iter().take(NAMED).collect::<Vec<_>>().join(", ");
            self.paused = Some(format!(
                "{bad} of the last {all} servers with revision {} are not serving, such as {names} ({problem}). \
                 Correct the helper or the configuration, then run `quartermaster resume`",
                stage.revision
            ));
        }
    }

    /// Ends an automatic pause. All revisions start with canary servers again.
    pub fn resume(&mut self) {
        if self.paused.is_some() {
            *self = Self { resumes: self.resumes.wrapping_add(1), ..Self::default() };
        }
    }
}
