//! The actor that takes part in the leader election: sends the requests of the plan to the broker and reports changes of
//! leadership.

use std::sync::Arc;
use std::time::Duration;

use actix::{
    Actor, ActorFutureExt, AsyncContext, Context, Handler, ResponseFuture, SpawnHandle, StreamHandler,
    WrapFuture,
};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::messages::{ElectionSnapshot, ElectionState, HandOver, KnownLeader, MoveDue, Offer};
use super::plan::{BucketRequest, ElectionPlan, PlanInput, PlanOutput, PlanWait};
use crate::control::{ControlHandle, LeadingUntil};
use crate::link::{CasKey, LinkHandle, ReceivedMessage, listen, retry_wait};
use crate::metrics::Recorder;
use crate::supervise::ExitNotice;
use quartermaster_proto::text::escape_bounded;

/// Only its owner and its own timer send messages to it.
const MAILBOX: usize = 16;

/// Delay between the second successful write and acting as the leader.
const SETTLE: Duration = Duration::from_millis(200);

/// The longest random delay before the first attempt, so that instances started together don't compete at the same time.
const MAX_SPLAY: Duration = Duration::from_secs(5);

/// The last entry of the backoff table that candidates use: 5 s. A failed attempt costs the broker almost nothing, and longer
/// delays would only extend the time without a leader.
const LAST_ENTRY: usize = 10;

/// Timeout for telling the other instances that they may take over.
const OFFER_WITHIN: Duration = Duration::from_secs(1);

/// The longest value that the election bucket of a Choria broker accepts, in bytes.
const MAX_VALUE: usize = 1024;

/// The settings of the leader election.
#[derive(Clone)]
pub struct ElectorSettings {
    /// The key in the bucket that decides who leads.
    pub key: CasKey,
    /// The value we write: our identity.
    pub value: String,
    /// Timeout of one request to the broker.
    pub limit: Duration,
    /// Factor for all delays between attempts; 1 outside of tests.
    pub scale: f64,
    pub link: LinkHandle,
    /// The run state, which has to reflect whether this instance leads.
    pub control: ControlHandle,
    /// Until when this instance may act as the leader. Extended with every successful write.
    pub until: LeadingUntil,
    /// Receives events for the metrics.
    pub recorder: Recorder,
}

impl ElectorSettings {
    /// Settings for the same election that instances of the Choria Provisioner use.
    pub fn peer(
        identity: &str,
        link: LinkHandle,
        control: ControlHandle,
        until: LeadingUntil,
        recorder: Recorder,
    ) -> Self {
        let key = CasKey {
            prefix: "choria.streams".to_owned(),
            bucket: "CHORIA_LEADER_ELECTION".to_owned(),
            key: "provisioner".to_owned(),
        };
        let value = identity.chars().take(MAX_VALUE / 4).collect();
        Self { key, value, limit: Duration::from_secs(5), scale: 1.0, link, control, until, recorder }
    }
}

/// Takes part in the election. After a restart, it starts as a candidate.
pub struct Elector {
    settings: ElectorSettings,
    plan: ElectionPlan,
    publish: Arc<watch::Sender<ElectionSnapshot>>,
    timer: Option<SpawnHandle>,
    asking: bool,
    resigning: Vec<oneshot::Sender<bool>>,
    resigned: bool,
    leader: Option<KnownLeader>,
    _notice: ExitNotice,
}

impl Elector {
    /// Creates the actor as a candidate.
    pub(super) const fn new(
        settings: ElectorSettings,
        publish: Arc<watch::Sender<ElectionSnapshot>>,
        notice: ExitNotice,
    ) -> Self {
        Self {
            settings,
            plan: ElectionPlan::new(),
            publish,
            timer: None,
            asking: false,
            resigning: Vec::new(),
            resigned: false,
            leader: None,
            _notice: notice,
        }
    }

    fn feed(&mut self, input: PlanInput, ctx: &mut Context<Self>) {
        if self.resigned {
            return;
        }
        let PlanOutput { request, wake, lead } = self.plan.handle(input, Instant::now().into_std());
        match lead {
            Some(true) => self.settings.recorder.leadership_won(),
            Some(false) => self.settings.recorder.leadership_lost(),
            None => {}
        }
        // Do this before anybody learns that this instance leads.
        if let Some(until) = self.plan.holds_until() {
            self.settings.until.extend(until.into());
        }
        self.settings.control.lead(self.plan.leads());
        self.show();
        self.asking = request.is_some();
        match request {
            Some(BucketRequest::Open) => {
                let ElectorSettings { key, limit, link, .. } = self.settings.clone();
                let asked = async move { link.cas_ttl(&key, limit).await }.into_actor(self);
                ctx.spawn(asked.map(|answer, me, ctx| me.feed(PlanInput::Opened(answer), ctx)));
            }
            Some(BucketRequest::Write { after }) => {
                let leading = self.plan.state() != ElectionState::Candidate;
                self.settings.recorder.campaigned(leading);
                let ElectorSettings { key, value, limit, link, .. } = self.settings.clone();
                let asked = async move { link.cas_write(&key, value.as_bytes(), after, limit).await }
                    .into_actor(self);
                ctx.spawn(asked.map(|answer, me, ctx| me.feed(PlanInput::Written(answer), ctx)));
            }
            None => {}
        }
        if let Some(wait) = wake {
            let after = wait_for(wait, rand::random());
            self.settings.recorder.campaign_due(after);
            self.timer = Some(ctx.notify_later(MoveDue, after.mul_f64(self.settings.scale)));
        }
        if !self.asking && !self.resigning.is_empty() {
            self.resign(ctx);
        }
    }

    /// Gives up leadership and tells the other instances the revision that they have to overwrite. The key is not deleted: for
    /// instances of the Choria Provisioner, it expires as usual.
    fn resign(&mut self, ctx: &mut Context<Self>) {
        self.resigned = true;
        if let Some(timer) = self.timer.take() {
            ctx.cancel_future(timer);
        }
        let led = self.plan.leads();
        let waiting = std::mem::take(&mut self.resigning);
        let Some(seq) = self.plan.resign() else {
            return answer(waiting, true);
        };
        self.settings.control.lead(false);
        self.show();
        if led {
            self.settings.recorder.leadership_handed_over();
        }
        let ElectorSettings { key, value, link, .. } = self.settings.clone();
        let offer = serde_json::to_vec(&Offer { by: value, seq }).unwrap_or_default();
        let told = async move { link.publish_and_flush(offer_subject(&key), offer, OFFER_WITHIN).await }
            .into_actor(self);
        ctx.spawn(told.map(move |told, _, _| answer(waiting, told)));
    }

    /// Handles a renewal of the leader's key.
    fn handle_renewal(&mut self, name: &str) {
        let now = Instant::now();
        self.plan.hear(now.into_std());
        let own = name == self.settings.value;
        let known = KnownLeader::heard(self.leader.as_ref(), name, own, self.plan.ttl(), now);
        let is_new = known.is_new(self.leader.as_ref());
        self.settings.recorder.leader_heard(&known.name, is_new, known.since, known.heard + known.ttl);
        self.leader = Some(known);
        self.show();
    }

    /// Publishes the state of the election. Logs each problem once.
    fn show(&self) {
        let trouble = self.plan.trouble();
        if let Some(trouble) = trouble.filter(|new| self.publish.borrow().trouble.as_deref() != Some(*new)) {
            tracing::warn!(component = "election", "the leader election does not work: {trouble}");
        }
        self.publish.send_replace(ElectionSnapshot {
            state: self.plan.state(),
            campaigns: self.plan.campaigns(),
            leader: self.leader.clone(),
            trouble: trouble.map(str::to_owned),
        });
    }
}

fn answer(waiting: Vec<oneshot::Sender<bool>>, told: bool) {
    for asker in waiting {
        // The caller may be gone.
        let _ = asker.send(told);
    }
}

/// Converts a wait of the plan to a duration. `random` is uniform over the range of `u32`.
pub(super) fn wait_for(wait: PlanWait, random: u32) -> Duration {
    match wait {
        PlanWait::Settle => SETTLE,
        PlanWait::Table(entry) => retry_wait(entry.min(LAST_ENTRY), random),
        PlanWait::None => Duration::ZERO,
    }
}

/// The subject on which a stopping leader announces this. Only Quartermaster instances listen there.
fn offer_subject(key: &CasKey) -> String {
    format!("quartermaster.election.{}.{}.offer", key.bucket, key.key)
}

impl Actor for Elector {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX);
        // An earlier instance of this actor may have been the leader, but this one has won nothing yet.
        self.settings.control.lead(false);
        let ElectorSettings { key, link, .. } = &self.settings;
        ctx.add_stream(listen(link.watch_client(), vec![key.subject(), offer_subject(key)]));
        self.timer =
            Some(ctx.notify_later(MoveDue, MAX_SPLAY.mul_f64(rand::random::<f64>() * self.settings.scale)));
    }
}

impl Drop for Elector {
    fn drop(&mut self) {
        // Nobody renews the key until this actor has been restarted and has won again.
        self.settings.control.lead(false);
    }
}

impl Handler<MoveDue> for Elector {
    type Result = ();

    fn handle(&mut self, _: MoveDue, ctx: &mut Self::Context) {
        self.timer = None;
        self.feed(PlanInput::Due, ctx);
    }
}

impl Handler<HandOver> for Elector {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, _: HandOver, ctx: &mut Self::Context) -> Self::Result {
        let (asker, answer) = oneshot::channel();
        self.resigning.push(asker);
        // Wait for a write in progress, since it changes the revision that the others need.
        if !self.asking {
            self.resign(ctx);
        }
        Box::pin(async move { answer.await.unwrap_or(false) })
    }
}

impl StreamHandler<ReceivedMessage> for Elector {
    fn handle(&mut self, heard: ReceivedMessage, ctx: &mut Self::Context) {
        if heard.subject == offer_subject(&self.settings.key) {
            let offer = serde_json::from_slice::<Offer>(&heard.payload).ok();
            let Some(Offer { by, seq }) = offer.filter(|offer| offer.by != self.settings.value) else {
                return;
            };
            tracing::info!(
                component = "election",
                by = escape_bounded(&by, 255),
                "the leader is stopping and hands over leadership"
            );
            if self.plan.offer(seq) && !self.asking && !self.resigned {
                if let Some(timer) = self.timer.take() {
                    ctx.cancel_future(timer);
                }
                self.feed(PlanInput::Due, ctx);
            }
        } else if heard.after.is_some_and(|after| after > 0) {
            // A write that expects a missing key is a candidate's attempt. Only renewals show who leads.
            self.handle_renewal(&escape_bounded(&String::from_utf8_lossy(&heard.payload), 255));
        }
    }

    fn finished(&mut self, _: &mut Self::Context) {}
}

crate::supervised!(Elector);
