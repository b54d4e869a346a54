//! The task that takes part in the leader election, supervised through `ElectionHandle::child`. The leader is the
//! instance that keeps renewing a key in a JetStream bucket. [`ElectionPlan`] decides, without I/O, when to write
//! that key. This task sends those writes, reports changes of leadership, and listens to the writes of other
//! instances to learn who leads.
//!
//! Each write names the revision that it replaces (`after`, 0 for a missing key), so only one of several competing
//! writes succeeds. An instance leads after two successes in a row, because the connection may be lost right after
//! the first.

use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use quartermaster_common::supervise::TaskResult;
use quartermaster_kit::text::escape_bounded;
use tokio::time::Instant;

use super::plan::{BucketRequest, ElectionPlan, PlanInput, PlanOutput, PlanWait};
use super::{ElectionShared, ElectionSnapshot, ElectionState, ElectorSettings, KnownLeader};
use crate::broker::{CasKey, ReceivedMessage, listen, retry_wait};

/// Delay between the second successful write and acting as the leader.
const SETTLE_DELAY: Duration = Duration::from_millis(200);

/// The longest random delay before the first attempt, so that instances started together don't compete at the
/// same time.
const MAX_SPLAY: Duration = Duration::from_secs(5);

/// The last entry of the backoff table that candidates use: 5 s. A failed attempt costs the broker almost
/// nothing, and longer delays would only extend the time without a leader.
const LAST_BACKOFF_ENTRY: usize = 10;

/// A candidate makes at least two attempts in this time.
const HEARD_WITHIN: Duration = Duration::from_secs(15);

/// Timeout for telling the other instances that they may take over.
const OFFER_WITHIN: Duration = Duration::from_secs(1);

/// The length to which the names of other instances are truncated.
const MAX_NAME: usize = 255;

/// Sent by a stopping leader to the other Quartermaster instances.
#[derive(serde::Serialize, serde::Deserialize)]
struct Offer {
    by: String,
    /// The revision of its last write.
    seq: u64,
}

/// A running request to the broker or a timer.
type NextInput<'a> = LocalBoxFuture<'a, PlanInput>;

/// Takes part in the election until this instance hands over. Every start begins as a candidate.
pub(super) async fn take_part(shared: Arc<ElectionShared>) -> TaskResult {
    let ElectorSettings { key, link, control, delay_factor, .. } = &shared.settings;
    // An earlier run of this task may have been the leader, but this one has won nothing yet.
    control.lead(false);

    let mut elector =
        Elector { shared: &shared, plan: ElectionPlan::new(), leader: None, has_open_request: false };
    let mut leaving = shared.leaving.subscribe();
    let mut messages = listen(link.watch_client(), vec![key.subject(), offer_subject(key)]);
    let mut next = due_after(MAX_SPLAY.mul_f64(rand::random::<f64>() * delay_factor));

    loop {
        tokio::select! {
            biased;
            // Wait for a write in progress, since it changes the revision that the others need.
            _ = leaving.wait_for(|leaving| *leaving), if !elector.has_open_request => break,
            input = &mut next => next = elector.step(input),
            Some(message) = messages.next() => {
                let should_campaign = elector.handle_message(&message);
                if should_campaign && !elector.has_open_request {
                    next = elector.step(PlanInput::Due);
                }
            }
        }
    }

    let has_notified = elector.resign().await;
    shared.handed_over.send_replace(Some(has_notified));

    // Keep listening, so that the status still shows who leads. This stream never ends.
    while let Some(message) = messages.next().await {
        elector.handle_message(&message);
    }
    Ok(())
}

struct Elector<'a> {
    shared: &'a ElectionShared,
    plan: ElectionPlan,
    leader: Option<KnownLeader>,
    /// Whether a request to the broker is in progress.
    has_open_request: bool,
}

impl<'a> Elector<'a> {
    /// Passes an input to the plan, reports changes of leadership, and returns what to wait for next.
    fn step(&mut self, input: PlanInput) -> NextInput<'a> {
        let ElectorSettings { key, value, request_timeout, delay_factor, link, control, until, recorder } =
            &self.shared.settings;

        let PlanOutput { request, wake, lead } = self.plan.handle(input, Instant::now().into_std());
        match lead {
            Some(true) => recorder.leadership_won(),
            Some(false) => recorder.leadership_lost(),
            None => {}
        }

        // The deadline has to be extended before anybody learns that this instance leads.
        if let Some(end) = self.plan.holds_until() {
            until.extend(end.into());
        }
        control.lead(self.plan.leads());
        self.publish();

        self.has_open_request = request.is_some();
        match request {
            Some(BucketRequest::Open) => {
                link.cas_ttl(key, *request_timeout).map(PlanInput::Opened).boxed_local()
            }
            Some(BucketRequest::Write { after }) => {
                let is_renewal = self.plan.state() != ElectionState::Candidate;
                recorder.campaigned(is_renewal);
                link.cas_write(key, value.as_bytes(), after, *request_timeout)
                    .map(PlanInput::Written)
                    .boxed_local()
            }
            None => {
                let after = wait_for(wake.unwrap_or(PlanWait::None), rand::random());
                recorder.campaign_due(after);
                due_after(after.mul_f64(*delay_factor))
            }
        }
    }

    /// Gives up leadership and tells the other instances the revision that they have to overwrite. Returns false if
    /// that message could not be sent, and true without a message if the key isn't ours.
    ///
    /// The key is not deleted: for instances of the Choria Provisioner, it expires as usual.
    async fn resign(&mut self) -> bool {
        let ElectorSettings { key, value, link, control, until, recorder, .. } = &self.shared.settings;
        let was_leader = self.plan.leads();
        let Some(seq) = self.plan.resign() else { return true };

        // The successor starts at once, so our remaining provisioning attempts must send nothing more. `extend`
        // replaces the deadline, so this call ends it now.
        until.extend(Instant::now());
        control.lead(false);
        self.publish();
        if was_leader {
            recorder.leadership_handed_over();
        }

        let offer = serde_json::to_vec(&Offer { by: value.clone(), seq }).unwrap_or_default();
        link.publish_and_flush(offer_subject(key), offer, OFFER_WITHIN).await
    }

    /// Handles a write to the key or an offer. Returns true if the next attempt should be made at once.
    fn handle_message(&mut self, message: &ReceivedMessage) -> bool {
        let ElectorSettings { key, value, .. } = &self.shared.settings;
        if message.subject == offer_subject(key) {
            return self.handle_offer(&message.payload);
        }

        let name = escape_bounded(&String::from_utf8_lossy(&message.payload), MAX_NAME);
        let is_other_instance = !name.is_empty() && message.payload != value.as_bytes();
        if is_other_instance {
            self.shared.other_heard.send_replace(Some(Instant::now()));
            // If that instance isn't heard again by this time, operators see it listed as missing.
            self.shared.peer_deadlines.expect_by(&name, Instant::now() + self.plan.ttl().max(HEARD_WITHIN));
        }

        // A write that expects a missing key is a candidate's attempt. Only renewals show who leads.
        if message.after.is_some_and(|after| after > 0) {
            self.handle_renewal(&name);
        }
        false
    }

    /// Handles the offer of a stopping leader. Returns true if this instance should try to take over.
    fn handle_offer(&mut self, payload: &[u8]) -> bool {
        let Ok(Offer { by, seq }) = serde_json::from_slice::<Offer>(payload) else { return false };
        let is_own = by == self.shared.settings.value;
        if is_own {
            return false;
        }

        let by = escape_bounded(&by, MAX_NAME);
        tracing::info!(component = "election", by, "the leader is stopping and hands over leadership");
        self.plan.accept_offer(seq)
    }

    /// Handles a renewal of the key by the leader `name`, which may be this instance. Tells the plan, and updates who
    /// is shown as the leader in the metrics and the status.
    fn handle_renewal(&mut self, name: &str) {
        let ElectorSettings { value, recorder, .. } = &self.shared.settings;
        let now = Instant::now();
        self.plan.note_renewal(now.into_std());

        let is_own = name == value;
        let known = KnownLeader::heard(self.leader.as_ref(), name, is_own, self.plan.ttl(), now);
        let is_new = known.is_new(self.leader.as_ref());
        recorder.leader_heard(&known.name, is_new, known.since, known.heard + known.ttl);
        self.leader = Some(known);
        self.publish();
    }

    /// Publishes the state of the election within this process, and logs each new problem.
    fn publish(&self) {
        let snapshot = &self.shared.snapshot;
        let trouble = self.plan.trouble();
        let has_changed = snapshot.borrow().trouble.as_deref() != trouble;
        if has_changed && let Some(trouble) = trouble {
            tracing::warn!(component = "election", "the leader election does not work: {trouble}");
        }

        snapshot.send_replace(ElectionSnapshot {
            state: self.plan.state(),
            campaigns: self.plan.campaigns(),
            leader: self.leader.clone(),
            trouble: trouble.map(str::to_owned),
        });
    }
}

impl Drop for Elector<'_> {
    fn drop(&mut self) {
        // Nobody renews the key until this task has been restarted and has won again.
        self.shared.settings.control.lead(false);
    }
}

fn due_after<'a>(wait: Duration) -> NextInput<'a> {
    tokio::time::sleep(wait).map(|()| PlanInput::Due).boxed_local()
}

/// Converts a wait of the plan to a duration, with the backoff table that is also used for reconnects.
/// `random` is uniform over the range of `u32`.
pub(super) fn wait_for(wait: PlanWait, random: u32) -> Duration {
    match wait {
        PlanWait::Settle => SETTLE_DELAY,
        PlanWait::Backoff(entry) => retry_wait(entry.min(LAST_BACKOFF_ENTRY), random),
        PlanWait::None => Duration::ZERO,
    }
}

/// The subject on which a stopping leader offers its key. Only Quartermaster instances listen there.
fn offer_subject(key: &CasKey) -> String {
    format!("quartermaster.election.{}.{}.offer", key.bucket, key.key)
}
