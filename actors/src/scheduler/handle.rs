//! The handle through which other parts of the daemon reach the [`Scheduler`], the actor that schedules
//! provisioning. Discovery reports servers through it, and the daemon's `api` module sends operators' queries
//! and commands.
//!
//! Each method sends a closure that runs inside the actor. The handle is cloneable, and stays valid when the actor
//! restarts. Commands for many servers are split into batches, so that they don't block the actor.

use std::collections::BTreeSet;
use std::time::Duration;

use actix::{Context, Handler, Message, MessageResult};
use quartermaster_common::supervise::{AskError, SendRefused, Slot};
use quartermaster_proto::choria::identity::Identity;
use tokio::sync::watch;

use super::{BindingView, ForgetOutcome, RetriedHosts, RosterEntry, Scheduler, SchedulerSnapshot, now};
use crate::discovery::{SeenHost, SeenPort};
use crate::journal::AttemptRecord;
use crate::model::HostState;
use crate::scheduler::{FleetOverview, HostPage, HostQuery, HostView};

/// Timeout for a query to the scheduler.
const ASK_DEADLINE: Duration = Duration::from_secs(2);
/// Number of servers to retry per message, so that the scheduler can handle other messages in between.
const RETRY_BATCH: usize = 1000;

/// A handle of the scheduler, which stays valid across restarts.
#[derive(Debug, Clone)]
pub struct SchedulerHandle {
    slot: Slot<Scheduler>,
    /// The counters that the scheduler publishes.
    snapshot: watch::Receiver<SchedulerSnapshot>,
}

impl SchedulerHandle {
    pub const fn new(slot: Slot<Scheduler>, snapshot: watch::Receiver<SchedulerSnapshot>) -> Self {
        Self { slot, snapshot }
    }

    /// Ends all attempts at their next safe point.
    pub fn end_attempts(&self) -> Result<(), SendRefused> {
        self.send(|scheduler, _| scheduler.end_attempts())
    }

    /// The scheduler's current counters, without waiting for it.
    pub fn snapshot(&self) -> SchedulerSnapshot {
        *self.snapshot.borrow()
    }

    /// Returns a receiver for changes of the counters.
    pub fn subscribe(&self) -> watch::Receiver<SchedulerSnapshot> {
        self.snapshot.clone()
    }

    /// Queues `call` for the scheduler without waiting. Fails if it can't take the message.
    fn send(
        &self,
        call: impl FnOnce(&mut Scheduler, &mut Context<Scheduler>) + Send + 'static,
    ) -> Result<(), SendRefused> {
        self.slot.try_send(CallScheduler(Box::new(call)))
    }

    /// Runs `call` in the scheduler, and waits up to `ASK_DEADLINE` for its result.
    async fn call<R: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Scheduler, &mut Context<Scheduler>) -> R + Send + 'static,
    ) -> Result<R, AskError> {
        self.slot.ask(CallScheduler(Box::new(call)), ASK_DEADLINE).await
    }

    /// Returns the running attempt of a server. Finished attempts are in the journal.
    pub async fn running(&self, identity: Identity) -> Result<Option<AttemptRecord>, AskError> {
        self.call(move |scheduler, _| scheduler.running_attempt(&identity)).await
    }

    /// Retries a server now, whatever it is waiting for. Returns false if the server is unknown.
    pub async fn retry(&self, identity: Identity) -> Result<bool, AskError> {
        self.call(move |scheduler, ctx| scheduler.retry(&identity, ctx)).await
    }

    /// Repeats the admission check for this name if its machine is pending. Returns the host key that the machine
    /// presented.
    pub async fn retry_pending(&self, identity: Identity) -> Result<Option<BindingView>, AskError> {
        self.call(move |scheduler, ctx| scheduler.retry_pending(&identity, ctx)).await
    }

    /// Retries all servers that fail with this cause, except those that need an operator's decision. With `among`, other
    /// servers are left alone.
    pub async fn retry_cause(
        &self,
        cause: &str,
        among: Option<&BTreeSet<Identity>>,
    ) -> Result<RetriedHosts, AskError> {
        // Each batch only takes servers that failed before this time, so that a server that fails again during the
        // command is not retried and counted twice.
        let before = now();
        in_batches(|| {
            let (cause, among) = (cause.to_owned(), among.cloned());
            self.call(move |scheduler, ctx| {
                scheduler.retry_cause(&cause, among.as_ref(), before, RETRY_BATCH, ctx)
            })
        })
        .await
    }

    /// Removes a server and its history, unless its attempt is between `configure` and the restart. The server
    /// would be left configured but never restarted if it were removed then.
    pub async fn forget(&self, identity: Identity) -> Result<ForgetOutcome, AskError> {
        self.call(move |scheduler, ctx| {
            // In a cluster, this instance may only remember the server, to take it over from the instance that lists
            // it. `forget_hidden` drops that memory, which would otherwise bring the server back.
            let outcome = scheduler.forget(&identity, ctx);
            scheduler.forget_hidden(&|host| *host == identity, ctx);
            outcome
        })
        .await
    }

    /// The servers that can't be forgotten now, because their attempt is between `configure` and the restart.
    pub async fn committed(&self) -> Result<BTreeSet<Identity>, AskError> {
        self.call(|scheduler, _| {
            let roster = scheduler.roster();
            let in_attempt = scheduler.running.keys().filter_map(|attempt_id| roster.host_of(*attempt_id));
            in_attempt
                .filter(|host| roster.get(host).is_some_and(RosterEntry::must_continue))
                .cloned()
                .collect()
        })
        .await
    }

    /// Returns one page of servers, ordered by name.
    pub async fn hosts(&self, query: HostQuery) -> Result<HostPage, AskError> {
        self.call(move |scheduler, _| scheduler.hosts(&query)).await
    }

    /// Returns the names of all servers that match, regardless of pages.
    pub async fn matching_names(&self, query: HostQuery) -> Result<BTreeSet<Identity>, AskError> {
        self.call(move |scheduler, _| scheduler.matching_names(&query)).await
    }

    /// Returns one server, or `None` if it is unknown.
    pub async fn host(&self, identity: Identity) -> Result<Option<HostView>, AskError> {
        self.call(move |scheduler, _| scheduler.host(&identity)).await
    }

    /// Returns the known names that equal one of these if case is ignored, also those of servers that have left.
    pub async fn spellings(&self, names: Vec<String>) -> Result<BTreeSet<Identity>, AskError> {
        self.call(move |scheduler, _| scheduler.spellings(&names)).await
    }

    /// Returns what may need attention: the server that has waited longest, the slowest step, and the
    /// failures by cause.
    pub async fn overview(&self) -> Result<FleetOverview, AskError> {
        self.call(|scheduler, _| scheduler.overview()).await
    }

    /// Forgets the servers that match, except those between `configure` and the restart. Returns the number of
    /// forgotten servers, and the names of the exceptions.
    pub async fn forget_all(&self, mut query: HostQuery) -> Result<(usize, Vec<Identity>), AskError> {
        // In a cluster, this instance also remembers waiting servers that another instance lists, and would take
        // them over once the other instance has forgotten them. Only the other instance knows their state and
        // cause, so they are selected by name alone. A query for serving or absent servers selects none of them.
        if !matches!(query.state, Some(HostState::Serving | HostState::Absent)) {
            let name_query = query.clone();
            let select = move |host: &Identity| name_query.matches_name(host);
            self.call(move |scheduler, ctx| scheduler.forget_hidden(&select, ctx)).await?;
        }

        let mut forgotten = 0;
        let mut committed_hosts = Vec::new();
        query.most = RETRY_BATCH;
        loop {
            let batch_query = query.clone();
            let forget = move |scheduler: &mut Scheduler, ctx: &mut Context<Scheduler>| {
                let HostPage { hosts, next, .. } = scheduler.hosts(&batch_query);
                // A machine that was shut down may have used the name of a running server, so `forget_shut_down` only
                // deletes the record if that is `absent`.
                let forget_one = if batch_query.selects_shutdowns() {
                    Scheduler::forget_shut_down
                } else {
                    Scheduler::forget
                };
                let outcomes =
                    hosts.into_iter().map(|host| (forget_one(scheduler, &host.identity, ctx), host.identity));
                (outcomes.collect::<Vec<_>>(), next)
            };

            let (outcomes, next) = self.call(forget).await?;
            for (outcome, host) in outcomes {
                match outcome {
                    ForgetOutcome::Forgotten => forgotten += 1,
                    ForgetOutcome::Committed => committed_hosts.push(host),
                    ForgetOutcome::Unknown => {}
                }
            }

            let Some(next) = next else { return Ok((forgotten, committed_hosts)) };
            query.after = Some(next.to_string());
        }
    }
}

impl SeenPort for SchedulerHandle {
    fn noticed(&self, seen: SeenHost) -> Result<(), SendRefused> {
        self.send(move |scheduler, ctx| scheduler.notice(seen, ctx))
    }
}

/// Retries servers until a batch isn't full. If the scheduler stops responding after the first batch, returns
/// what it has already done.
async fn in_batches<F>(ask: impl Fn() -> F + Send) -> Result<RetriedHosts, AskError>
where
    F: Future<Output = Result<RetriedHosts, AskError>> + Send,
{
    let mut total = RetriedHosts::default();
    loop {
        match ask().await {
            Ok(batch) => {
                // Each batch counts all `undecided` servers again, which need an operator's decision and are not
                // retried. So that number is replaced instead of added.
                total = RetriedHosts { hosts: total.hosts + batch.hosts, ..batch };
                if batch.hosts < RETRY_BATCH {
                    return Ok(total);
                }
            }
            Err(error) if total.hosts > 0 => {
                tracing::warn!(
                    component = "fleet",
                    "the retry request is incomplete; only {} servers are being retried: {error}",
                    total.hosts
                );
                return Ok(RetriedHosts { unfinished: true, ..total });
            }
            Err(error) => return Err(error),
        }
    }
}

type Call<R> = dyn FnOnce(&mut Scheduler, &mut Context<Scheduler>) -> R + Send;

/// Calls a method of the scheduler: all queries, operator commands and notifications.
struct CallScheduler<R>(Box<Call<R>>);

impl<R: 'static> Message for CallScheduler<R> {
    type Result = R;
}

impl<R: Send + 'static> Handler<CallScheduler<R>> for Scheduler {
    type Result = MessageResult<CallScheduler<R>>;

    fn handle(&mut self, CallScheduler(call): CallScheduler<R>, ctx: &mut Self::Context) -> Self::Result {
        MessageResult(call(self, ctx))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    async fn retried(answers: &[Option<usize>]) -> Option<(usize, bool)> {
        let left = Mutex::new(answers.iter());
        let ask = || {
            let hosts = left.lock().unwrap().next().copied().flatten();
            std::future::ready(match hosts {
                Some(hosts) => Ok(RetriedHosts { hosts, ..RetriedHosts::default() }),
                None => Err(AskError::TimedOut { slot: "fleet", after: ASK_DEADLINE }),
            })
        };
        in_batches(ask).await.ok().map(|total| (total.hosts, total.unfinished))
    }

    #[tokio::test]
    async fn a_timeout_does_not_hide_the_batches_before_it() {
        assert_eq!(retried(&[Some(RETRY_BATCH), Some(3)]).await, Some((RETRY_BATCH + 3, false)));
        assert_eq!(retried(&[Some(RETRY_BATCH), None]).await, Some((RETRY_BATCH, true)));
        assert_eq!(retried(&[None]).await, None);
    }
}
