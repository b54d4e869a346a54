//! Hands out slots in the order of the requests, and pauses the instance when the results call for it.

use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::confirm::{ChangePhase, PendingChange, token_digest};
use super::credentials::ServerCredential;
use super::stages::{Stages, StagingSlot};
use super::{Rollout, RolloutState, STAGES};
use crate::control::RunState;

/// How often to look for changes by other instances while servers wait for a slot, and otherwise.
const POLL_BUSY: Duration = Duration::from_millis(200);
const POLL_IDLE: Duration = Duration::from_secs(1);
/// Shorter than the timeout of the command line.
const RESUME_WITHIN: Duration = Duration::from_secs(4);
/// Maximum length of the reason of a pause, in characters. Others may be able to write to the bucket.
const MAX_REASON: usize = 1000;

/// What a cycle is about to give to its server.
pub struct PlannedChange<'a> {
    pub revision: String,
    pub credential: ServerCredential,
    /// The token with which the server will sign its replies.
    pub token: Option<&'a str>,
}

pub(super) struct SlotRequest {
    host: Identity,
    change: PendingChange,
    granted: oneshot::Sender<()>,
}

impl RolloutState {
    fn own_slots(&self) -> impl Iterator<Item = u64> {
        self.pending.values().filter_map(|change| Some(change.credential.slot?.number))
    }
}

impl Rollout {
    /// Waits until the server may be changed. Returns false if the instance is paused first. [`Self::cycle_ended`] must
    /// be called later.
    pub(crate) async fn take_slot(&self, host: &Identity, planned: PlannedChange<'_>) -> bool {
        let PlannedChange { revision, mut credential, token } = planned;
        credential.issued = self.now();
        let mut change = PendingChange::new(ChangePhase::Configuring, revision, credential);
        change.token = token.map(token_digest);
        self.wait_for_slot(host, change).await
    }

    pub(super) async fn wait_for_slot(&self, host: &Identity, change: PendingChange) -> bool {
        let (granted, mut grant) = oneshot::channel();
        {
            let state = &mut *self.lock();
            let request = SlotRequest { host: host.clone(), change, granted };
            let is_repeated = state.phase(host) == Some(ChangePhase::Configuring);
            if !self.settings.staging.enabled || is_repeated {
                self.grant(state, request, None);
            } else if self.held_slot(state, host).is_some() {
                state.waiting.push_front(request);
            } else {
                state.waiting.retain(|request| !request.granted.is_closed());
                state.waiting.push_back(request);
            }
        }
        self.slots_changed.notify_one();
        let mut run_state = self.settings.control.subscribe();
        tokio::select! {
            biased;
            granted = &mut grant => granted.is_ok(),
            _ = run_state.wait_for(RunState::is_paused) => false,
        }
    }

    /// The slot that the server got for an earlier attempt, or when this or another instance called it back.
    fn held_slot(&self, state: &RolloutState, host: &Identity) -> Option<StagingSlot> {
        match state.pending.get(host) {
            Some(change) => change.credential.slot,
            None => state.credentials.servers.get(host).filter(|known| self.is_returning(known))?.slot,
        }
    }

    /// Lets a request continue, with the slot that its server holds or else with `new`.
    fn grant(&self, state: &mut RolloutState, request: SlotRequest, new: Option<u64>) {
        let SlotRequest { host, mut change, granted } = request;
        let known = state.credentials.servers.get(&host);
        // The server may have returned by itself while its call was waiting.
        let is_outdated = change.credential.called_back
            && (state.is_in_progress(&host)
                || known.is_some_and(|known| known.issued != change.credential.issued));
        if is_outdated || granted.send(()).is_err() {
            return state.finished.extend(new);
        }
        let held = self.held_slot(state, &host).map(|slot| slot.number);
        state.finished.extend(held.and(new));
        let slot = held.or(new).map(|number| StagingSlot { number, resumes: state.stages.resumes });
        change.is_renewal = change.credential.called_back || known.is_some_and(|known| known.called_back);
        if let Some(known) = known.filter(|_| change.phase == ChangePhase::Configuring) {
            let old = known.expires;
            change.credential.not_extended =
                known.called_back && old.is_some() && change.credential.expires <= old;
            let is_valid = old.is_none_or(|expires| expires > self.now());
            if is_valid && !known.called_back && !known.lost && !state.pending.contains_key(&host) {
                self.settings.recorder.returned_unexpectedly(host.as_str());
            }
        }
        change.credential.slot = slot;
        change.credential.version = state.credentials.next_version(&host, self.now_ms());
        let phase = change.phase;
        state.pending.insert(host.clone(), change);
        self.set_phase(state, &host, phase);
    }

    /// Ends an automatic pause on all instances.
    pub async fn resume(&self) -> Result<(), String> {
        {
            let mut state = self.lock();
            if !self.settings.staging.enabled
                || (state.stages.paused.is_none() && !self.settings.control.state().is_paused_automatically())
            {
                return Ok(());
            }
            state.wants_resume = true;
        }
        self.slots_changed.notify_one();
        let deadline = Instant::now() + RESUME_WITHIN;
        while Instant::now() < deadline {
            sleep(Duration::from_millis(10)).await;
            if !self.lock().wants_resume {
                return Ok(());
            }
        }
        let mut state = self.lock();
        state.wants_resume = false;
        Err(state.jetstream_error.clone().unwrap_or_else(|| "JetStream does not answer".to_owned()))
    }

    pub(super) async fn manage_slots(&self) {
        if !self.settings.staging.enabled {
            return;
        }
        if let Some(shared) = &self.settings.shared {
            // Not being connected yet is no reason for a warning.
            shared.link.ready(Duration::from_secs(5)).await;
        }
        loop {
            let jetstream_error = self.update_slots().await.err();
            if std::mem::replace(&mut self.lock().jetstream_error, jetstream_error.clone()) != jetstream_error
            {
                self.settings.recorder.governor_changed(jetstream_error.as_deref());
            }
            if jetstream_error.is_some() {
                sleep(POLL_IDLE).await;
            } else if self.settings.shared.is_some() {
                let poll = if self.lock().waiting.is_empty() { POLL_IDLE } else { POLL_BUSY };
                let _ = timeout(poll, self.slots_changed.notified()).await;
            } else if self.lock().finished.is_empty() {
                self.slots_changed.notified().await;
            }
        }
    }

    /// Records results, frees their slots and grants requests. Slots are freed after their results are recorded, and
    /// counted before the results are read, so no instance sees a free slot without the bad result that freed it.
    async fn update_slots(&self) -> Result<(), String> {
        let (results, finished, wants_resume, mut stages) = {
            let state = self.lock();
            (state.results.clone(), state.finished.clone(), state.wants_resume, state.stages.clone())
        };
        let staging = &self.settings.staging;
        let has_changes = !results.is_empty() || wants_resume;
        let change = |stages: &mut Stages| {
            for result in &results {
                stages.record(result, staging);
            }
            if wants_resume {
                stages.resume();
            }
        };
        if let Some(shared) = &self.settings.shared {
            if has_changes {
                shared.update_stages(change).await?;
                self.lock().results.drain(..results.len());
            }
            shared.free_slots(&finished).await?;
            let usage = shared.usage().await?;
            stages = shared.update_stages(|stages| stages.advance(usage.first_seq, staging)).await?;
            let mut state = self.lock();
            // The slots of very slow cycles may have expired in the governor.
            (state.used, state.last_slot) = (usage.messages.max(state.own_slots().count()), usage.last_seq);
        } else {
            let mut state = self.lock();
            change(&mut stages);
            // Without the login `fleet`, there are no late results to wait for.
            let oldest = self.settings.servers.as_ref().and_then(|_| state.own_slots().min());
            stages.advance(oldest.unwrap_or(u64::MAX), staging);
            if stages != state.stages {
                self.settings.journal.put(STAGES.to_owned(), &stages);
            }
            state.results.drain(..results.len());
            state.used = state.used.saturating_sub(finished.len());
        }
        let paused = stages.paused.clone();
        {
            let mut state = self.lock();
            state.finished.drain(..finished.len());
            state.wants_resume &= !wants_resume;
            state.stages = stages;
        }
        self.follow_pause(paused).await;
        self.grant_slots().await
    }

    async fn follow_pause(&self, reason: Option<String>) {
        let (control, run_state) = (&self.settings.control, self.settings.control.state());
        match reason {
            Some(reason) if run_state.paused.is_none() => {
                let reason = escape_bounded(&reason, MAX_REASON);
                self.settings.recorder.paused_automatically(&reason);
                control.pause_automatically(reason, self.now()).await;
            }
            None if run_state.is_paused_automatically() => control.resume().await,
            _ => {}
        }
    }

    async fn grant_slots(&self) -> Result<(), String> {
        // Later requests wait until new results have been recorded.
        let waiting = self.lock().waiting.len();
        for _ in 0..waiting {
            let Some((request, last)) = self.next_request() else { break };
            if let Some(shared) = &self.settings.shared {
                let taken = shared.take_slot(&request.host, last).await;
                if taken != Ok(true) {
                    self.lock().waiting.push_front(request);
                    return taken.map(drop);
                }
            }
            let (state, number) = (&mut *self.lock(), last.saturating_add(1));
            (state.used, state.last_slot) = (state.used + 1, number);
            self.grant(state, request, Some(number));
        }
        Ok(())
    }

    /// Grants requests whose servers hold a slot. Returns the next other one, if the limit permits it, and the number of
    /// the last slot.
    fn next_request(&self) -> Option<(SlotRequest, u64)> {
        let state = &mut *self.lock();
        loop {
            let request = state.waiting.pop_front()?;
            if request.granted.is_closed() {
                continue;
            }
            let capacity = state.stages.capacity(&request.change.revision, &self.settings.staging);
            let holds_slot = self.held_slot(state, &request.host).is_some();
            // The revision may have changed since the server was called back.
            let is_configured = |(host, change): &(&Identity, &PendingChange)| {
                **host != request.host
                    && change.revision == request.change.revision
                    && matches!(change.phase, ChangePhase::Configuring | ChangePhase::Restarting)
            };
            let used =
                if holds_slot { state.pending.iter().filter(is_configured).count() } else { state.used };
            if used >= capacity {
                state.waiting.push_front(request);
                return None;
            }
            if !holds_slot {
                return Some((request, state.last_slot));
            }
            self.grant(state, request, None);
        }
    }
}
