//! [`ClaimKeeper`] is the actor behind `ClaimHandle`. A *claim* is an instance's exclusive right to provision one
//! server, stored in a JetStream bucket. The actor opens and watches that bucket, renews the claims of this
//! instance, and takes over servers that other instances leave unclaimed.
//!
//! The bucket's values expire, so each claim has to be renewed, and so has the *member key* that tells the other
//! instances that this one takes part. Provisioning attempts only claim hosts once `shared.ttl` is set, which is
//! delayed so that the watch can read the existing keys first.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, Message, ResponseFuture, WrapFuture};
use futures::StreamExt as _;
use quartermaster_common::supervise::ExitNotice;
use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::Identity;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, sleep};

use super::lease::{
    ClaimRecord, ClaimState, ClaimWritten, KeySubject, Lease, Overwrite, member_key, subject_of,
};
use super::{ClaimSettings, ClaimShared, ClaimSnapshot};
use crate::broker::{BucketFault, BucketProperties, watch_values};
use crate::discovery::{SeenHost, SeenPort as _};

/// Maximum number of waiting messages about ended claims. If one doesn't fit, its claim expires.
const MAILBOX: usize = 16_384;
/// Interval of renewing claims and looking for hosts to take over.
const ROUND: Duration = Duration::from_secs(1);
/// Delay between two attempts to open the bucket.
const REOPEN_DELAY: Duration = Duration::from_secs(2);
/// How long to read the keys of other instances after opening the bucket before claiming any host.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// Number of consecutive failed writes of the member key after which a problem is reported.
const MAX_FAILURES: u64 = 2;
/// Maximum number of concurrent renewals.
const MAX_RENEWALS: usize = 64;
/// The shortest usable TTL of the bucket.
const MIN_TTL: Duration = Duration::from_secs(3);

/// Runs a `ClaimWorker` and writes the results of ended claims.
pub struct ClaimKeeper {
    worker: Rc<ClaimWorker>,
    /// Number of ended claims that are being written.
    ending: watch::Sender<usize>,
    _notice: ExitNotice,
}

/// The state that the background loops share. Each restart creates a new one.
struct ClaimWorker {
    shared: Arc<ClaimShared>,
    /// The TTL of the bucket, once it is open. `shared.ttl` gets the same value `SETTLE_DELAY` later.
    ttl: Cell<Option<Duration>>,
    /// Revision of this instance's own `member` key.
    member_seq: Cell<u64>,
    /// Why the bucket can't be used at present.
    trouble: RefCell<Option<String>>,
    /// When each other instance last wrote its key. A paused instance writes its key too.
    heard: RefCell<HashMap<String, Instant>>,
    /// Set if another instance with the same identity was seen: until when that instance may still be running.
    duplicate: Cell<Option<Instant>>,
}

impl ClaimWorker {
    async fn run(self: Rc<Self>) {
        tokio::join!(self.use_bucket(), self.take_over_hosts());
    }

    /// Waits until the bucket can be opened, and then runs the loops that need it.
    async fn use_bucket(&self) {
        let ttl = loop {
            match self.open_bucket().await {
                Ok(ttl) => break ttl,
                Err(trouble) => self.report(Some(trouble)),
            }
            sleep(REOPEN_DELAY).await;
        };
        self.ttl.set(Some(ttl));
        self.shared.assignments().set_ttl(ttl);

        // Attempts only claim hosts once `shared.ttl` is set. The delay lets the watch read the existing keys
        // first.
        let allow_claims = async {
            sleep(SETTLE_DELAY).await;
            self.report(None);
            self.shared.ttl.send_replace(Some(ttl));
        };
        tokio::join!(self.watch_bucket(), self.announce(ttl), self.renew_claims(ttl), allow_claims);
    }

    /// Opens or creates the bucket and returns its TTL.
    async fn open_bucket(&self) -> Result<Duration, String> {
        let ClaimSettings { link, bucket, limit, .. } = &self.shared.settings;
        let name = &bucket.name;

        let opened = if link.is_connected() {
            link.open_bucket(bucket, *limit).await
        } else {
            Err(BucketFault::Asking("not connected to the broker".to_owned()))
        };
        let BucketProperties { ttl, replicas, made } =
            opened.map_err(|fault| format!("bucket {name}: {fault}"))?;

        if ttl < MIN_TTL {
            return Err(format!(
                "bucket {name} has a TTL of {}, which is too short for instances to claim servers in it; delete it, \
                 and recreate it with: {}",
                rounded(ttl),
                bucket.command(replicas)
            ));
        }

        if made {
            tracing::info!(
                component = "claim",
                bucket = name,
                replicas,
                "Created the JetStream bucket in which instances claim servers"
            );
        } else if ttl != bucket.ttl {
            tracing::warn!(
                component = "claim",
                bucket = name,
                "the claims bucket has a TTL of {}, but `cluster.ttl` is {}; the bucket's TTL is used",
                rounded(ttl),
                rounded(bucket.ttl)
            );
        }

        Ok(ttl)
    }

    /// Keeps the assignments, which say which instance should provision a host, up to date with the bucket's keys.
    async fn watch_bucket(&self) {
        let ClaimSettings { link, bucket, identity, .. } = &self.shared.settings;
        let mut changes = watch_values(link.watch_client(), &bucket.name);
        let mut has_warned = false;

        while let Some(change) = changes.next().await {
            let entry = match change {
                Ok(entry) => entry,
                Err(why) => {
                    tracing::debug!(
                        component = "claim",
                        "the watch on the claims bucket was restarted: {why}"
                    );
                    continue;
                }
            };

            let Some(record) = ClaimRecord::parse(&entry.value) else { continue };
            if record.state == ClaimState::Unknown && !has_warned {
                has_warned = true;
                tracing::warn!(
                    component = "claim",
                    key = entry.key,
                    "another instance's claim on a server is invalid or has a newer format; the server is left to \
                     that instance"
                );
            }

            match subject_of(&entry.key) {
                Some(KeySubject::Host(host)) => self.host_changed(host, &record, entry.revision),
                Some(KeySubject::Member(name)) if name != *identity => self.member_changed(name, &record),
                Some(KeySubject::Member(_)) | None => {}
            }
        }
    }

    /// Handles a new value of a host's key, and tells the scheduler if another instance has dealt with the host.
    fn host_changed(&self, host: Identity, record: &ClaimRecord, revision: u64) {
        let ClaimSettings { identity, scheduler, .. } = &self.shared.settings;
        let now = Instant::now();
        let is_done_elsewhere = self.shared.assignments().update(&host, record, revision, now);

        // Ignore a full mailbox: the scheduler finds out when it tries to claim the host.
        if is_done_elsewhere {
            let _ = scheduler.noticed(SeenHost::Elsewhere(host));
        } else if matches!(record.state, ClaimState::Working | ClaimState::Resting) && record.by != *identity
        {
            // The other instance lists the host now, so it must not be counted here too.
            let _ = scheduler.noticed(SeenHost::RetriedElsewhere(host));
        }
    }

    /// Handles a new value of another instance's key.
    fn member_changed(&self, name: String, record: &ClaimRecord) {
        let now = Instant::now();
        self.shared.assignments().update_member(&name, record, now);

        // The other instance counts as missing if it isn't heard again before its key expires.
        let ttl = self.shared.ttl.borrow().unwrap_or(self.shared.settings.bucket.ttl);
        self.shared.peer_deadlines.expect_by(&name, now + ttl);
        self.heard.borrow_mut().insert(name, now);
    }

    /// Keeps the key of this instance up to date: `Member`, or `Free` while the instance is paused or stopping.
    async fn announce(&self, ttl: Duration) {
        let ClaimSettings { identity, run_state, bucket, .. } = &self.shared.settings;
        let mut failures = 0_u64;
        let mut announced: Option<(ClaimState, Instant)> = None;
        let mut rounds = rounds();

        loop {
            rounds.tick().await;

            let is_working = run_state.borrow().admits();
            let state = if is_working { ClaimState::Member } else { ClaimState::Free };
            let now = Instant::now();
            let is_up_to_date = announced.is_some_and(|(last, at)| last == state && now < at + ttl / 4);
            if is_up_to_date {
                continue;
            }

            // The first write may find no key, or the one that this instance wrote before a restart, which
            // `Unfinished` allows. `Own` only replaces what this process wrote, so a second writer is
            // noticed.
            let overwrite = if announced.is_none() { Overwrite::Unfinished } else { Overwrite::Own };
            let written = self.write_member(state, overwrite).await;
            if !matches!(written, ClaimWritten::Failed(_)) {
                failures = 0;
                self.report(None);
            }

            match written {
                ClaimWritten::Yes => announced = Some((state, now)),
                // The key has a value that we may not replace. If that value names this instance, another process
                // has our identity.
                ClaimWritten::Refused(record, _) => {
                    if record.is_some_and(|record| record.by == *identity) {
                        self.duplicate.set(Some(Instant::now() + ttl));
                    }
                    // Write the key again in the next round, so that both instances notice the conflict.
                    announced = None;
                }
                ClaimWritten::Failed(why) => {
                    // The broker may have lost the bucket with its disk.
                    let trouble = self.open_bucket().await.err();
                    failures += 1;
                    if failures >= MAX_FAILURES {
                        self.report(trouble.or_else(|| Some(format!("bucket {}: {why}", bucket.name))));
                    }
                }
            }
        }
    }

    async fn write_member(&self, state: ClaimState, overwrite: Overwrite) -> ClaimWritten {
        let key = member_key(&self.shared.settings.identity);
        let mut seq = self.member_seq.get();

        let written = self.shared.write(key, state, overwrite, &mut seq).await;
        self.member_seq.set(seq);
        written
    }

    async fn renew_claims(&self, ttl: Duration) {
        let renew = |lease: Arc<Lease>| async move {
            if lease.renew(&self.shared, ttl).await {
                return;
            }

            let is_new_loss = lease.note_loss();
            if is_new_loss {
                self.shared.settings.recorder.claim_lost(lease.host.as_str());
            }
        };

        let mut rounds = rounds();
        loop {
            rounds.tick().await;
            futures::stream::iter(self.shared.leases_to_renew(ttl))
                .for_each_concurrent(MAX_RENEWALS, renew)
                .await;
        }
    }

    /// Passes remembered hosts to the scheduler if the instance that they were assigned to doesn't take them.
    async fn take_over_hosts(&self) {
        loop {
            sleep(ROUND).await;

            if self.shared.may_work() {
                self.fill_free_capacity();
            }
            self.forget_silent_instances();
            self.publish();
        }
    }

    /// Gives the `Scheduler` as many remembered hosts as it has room for. A host that doesn't fit into its mailbox
    /// is remembered again.
    ///
    /// Of the hosts that are still assigned to another instance, each call takes at most `max_foreign`, so that an
    /// instance that is slow for a moment doesn't lose all its work.
    fn fill_free_capacity(&self) {
        let ClaimSettings { in_flight, help: max_foreign, scheduler, .. } = &self.shared.settings;
        let counts = scheduler.snapshot().counts;
        // Attempts whose host doesn't answer don't count against the limit `in_flight`.
        let busy = counts.waiting + counts.provisioning - counts.silent;
        let capacity = in_flight.saturating_sub(busy);

        let hosts = self.shared.assignments().take_over(capacity, *max_foreign, Instant::now());
        for host in hosts {
            let sent = scheduler.noticed(SeenHost::Answered(host.clone()));
            if sent.is_err() {
                self.shared.assignments().remember(&host, Instant::now());
            }
        }
    }

    /// Tells the `Scheduler` when the key of another instance has expired. The `Scheduler` hides failing servers
    /// while another instance retries and lists them, and has to show them to operators again.
    fn forget_silent_instances(&self) {
        let is_silent =
            |_: &String, heard: &mut Instant| self.ttl.get().is_none_or(|ttl| heard.elapsed() > ttl);
        let forgotten = self.heard.borrow_mut().extract_if(is_silent).count();

        if forgotten > 0 {
            // If the mailbox is full, each server is shown again with its next attempt.
            let _ = self.shared.settings.scheduler.noticed(SeenHost::InstanceGone);
        }
    }

    /// Sets the reason why claims don't work. Logs each problem once.
    fn report(&self, trouble: Option<String>) {
        let before = self.trouble.replace(trouble.clone());
        if trouble != before
            && let Some(trouble) = trouble
        {
            tracing::warn!(component = "claim", "cannot claim servers: {trouble}");
        }
        self.publish();
    }

    /// Updates the metrics and the snapshot that the handle returns.
    fn publish(&self) {
        let ClaimSettings { link, bucket, identity, recorder, .. } = &self.shared.settings;
        let kept = self.shared.assignments().remembered();
        let members = self.shared.assignments().members(Instant::now());
        let held = self.shared.leases().values().filter(|held| held.ended.is_none()).count();
        recorder.claims_counted(held, kept, members.len());

        let trouble = match self.trouble.borrow().clone() {
            // The bucket may use its own connection, so report here if it is lost.
            None if !link.is_connected() => {
                Some(format!("bucket {}: not connected to the broker", bucket.name))
            }
            None if self.duplicate.get().is_some_and(|until| Instant::now() < until) => Some(format!(
                "another instance uses the same identity, {identity}: set a unique `identity` in each instance's \
                 choria.cfg"
            )),
            trouble => trouble,
        };

        self.shared.published.send_replace(ClaimSnapshot { held, kept, members, trouble });
    }
}

/// Ticks at once and then every [`ROUND`], without catching up on missed ticks.
fn rounds() -> Interval {
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    rounds
}

impl ClaimKeeper {
    pub(super) fn new(shared: Arc<ClaimShared>, notice: ExitNotice) -> Self {
        // An earlier instance of this actor may have opened the bucket, but its content has to be read again.
        shared.ttl.send_replace(None);

        let worker = ClaimWorker {
            shared,
            ttl: Cell::new(None),
            member_seq: Cell::new(0),
            trouble: RefCell::new(Some("the claims bucket has not been opened yet".to_owned())),
            duplicate: Cell::new(None),
            heard: RefCell::default(),
        };
        Self { worker: Rc::new(worker), ending: watch::Sender::new(0), _notice: notice }
    }
}

impl Actor for ClaimKeeper {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX);
        ctx.spawn(Rc::clone(&self.worker).run().into_actor(self));
    }
}

/// A provisioning attempt has ended, and its claim with it.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub(super) struct ClaimEnded {
    pub lease: Arc<Lease>,
    /// The number of the attempt, from [`Lease::next_attempt_number`].
    pub attempt_number: u64,
    /// The state to write to the bucket.
    pub state: ClaimState,
}

impl Handler<ClaimEnded> for ClaimKeeper {
    type Result = ();

    fn handle(&mut self, ClaimEnded { lease, attempt_number, state }: ClaimEnded, ctx: &mut Self::Context) {
        // Nothing can be written before the bucket is open, for example just after a restart of this actor.
        let Some(ttl) = self.worker.ttl.get() else { return };
        self.ending.send_modify(|ending| *ending += 1);

        let shared = Arc::clone(&self.worker.shared);
        let ended = async move { lease.end(&shared, state, attempt_number, ttl).await };
        ctx.spawn(
            ended.into_actor(self).map(|(), keeper, _| keeper.ending.send_modify(|ending| *ending -= 1)),
        );
    }
}

/// Announces that this instance is leaving, after all ended claims were written.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub(super) struct LeaveCluster;

impl Handler<LeaveCluster> for ClaimKeeper {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: LeaveCluster, _: &mut Self::Context) -> Self::Result {
        let mut ending = self.ending.subscribe();
        let worker = Rc::clone(&self.worker);

        Box::pin(async move {
            // Fails only if the actor has ended, and this future with it.
            drop(ending.wait_for(|ending| *ending == 0).await);
            worker.write_member(ClaimState::Free, Overwrite::Own).await;
        })
    }
}

quartermaster_common::supervised!(ClaimKeeper);
