//! The part of the `Scheduler` that answers operators' queries and commands: list, retry and forget servers. They
//! arrive through [`super::SchedulerHandle`].
//!
//! The view of a server combines two sources. Its entry in the roster covers provisioning mode, and its stored
//! record covers the time from its `configure` on. A roster entry is *hidden* if another instance has tried the
//! server more recently. Hidden entries are not listed here, because the other instance reports them.
//!
//! A failure has a *cause*, which says where the attempt failed (such as `helper`), and a *reason*, which says what
//! happened (such as `no_reply`). Filters accept either.

use std::collections::BTreeSet;
use std::time::Instant;

use actix::Context;
use quartermaster_kit::time::whole_ms;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_providers::steps::{Ledger, LedgerRecord};

use super::summary::shown_state;
use super::{
    Advice, BindingView, CANNOT_CONFIRM, Departure, FailureView, ForgetOutcome, OldestWaiting, RetriedHosts,
    Roster, RosterEntry, Scheduler, ServerState, SlowestStep, now,
};
use crate::admission::NameBinding;
use crate::host::StopAttempt;
use crate::journal::{AttemptRecord, Clocks, LastCommand};
use crate::model::HostState;
use crate::model::failure::{decider, internal_cause_name};
use crate::model::reason::FailureReason;
use crate::scheduler::{FailureGroup, FleetOverview, HostPage, HostQuery, HostView};

impl Scheduler {
    /// Everything that operators see of one server, from its roster entry, its running attempt and its record.
    fn view(&self, identity: &Identity, entry: &RosterEntry, now: Instant) -> HostView {
        let ms_since = |then: Instant| whole_ms(now.saturating_duration_since(then));

        let running = match entry.state {
            ServerState::Provisioning { attempt_id, .. } => self.running.get(&attempt_id),
            _ => None,
        };
        let step = running.and_then(|running| running.progress.current());

        let record = self.tracker().store.record(identity);
        let wall_ms = (self.settings.attempts.wall_ms)();
        let state = shown_state(entry, record.as_ref().map(|record| record.state));

        let mut note = None;
        let mut in_state_ms = ms_since(entry.state.since());
        let mut last_seen_ms = ms_since(entry.history.last_seen);
        // If the displayed state comes from the record, so do the note and the times. A pending machine that is
        // being rechecked also displays a different state than its entry has, but not because of a record.
        let is_state_from_record = entry.state.name() != Some(state) && !entry.is_rechecking;
        if is_state_from_record && let Some(record) = &record {
            note = record.note.as_deref();
            in_state_ms = age_ms(record.since, wall_ms);
            last_seen_ms = last_seen_ms.min(age_ms(record.seen, wall_ms));
        }

        let note = note.map(str::to_owned).or_else(|| self.note(identity, entry, state));

        let failure = entry.last_failure().map(|failure| FailureView {
            cause: failure.cause.to_string(),
            error: failure.error.clone(),
            advice: failure.advice(identity),
            ago_ms: ms_since(failure.at),
            helper: failure.helper.clone(),
        });
        let outstanding_step = record.as_ref().and_then(|record| record.outstanding_step.clone());
        let outstanding_step_failure =
            || Some(self.outstanding_step_failure(identity, &outstanding_step?, in_state_ms));

        HostView {
            identity: identity.clone(),
            state,
            result: entry.state.result(),
            // Extends the note if this machine has the host key of a reprovisioned server that did not come back
            // under its own name.
            note: self.tracker().store.with_missing_server(identity, note),
            in_state_ms,
            attempt: entry.attempt(),
            failures: entry.history.failures,
            step: step.as_ref().map(|step| step.name.to_string()),
            step_tries: step.as_ref().map(|step| step.tries),
            in_step_ms: step.map(|step| ms_since(step.began)),
            waited_ms: match entry.state {
                ServerState::Waiting { since: then, .. } => ms_since(then),
                _ => whole_ms(entry.waited),
            },
            retry_in_ms: match entry.state {
                ServerState::Retrying { until, .. } | ServerState::Pending { until, .. } => {
                    Some(whole_ms(until.saturating_duration_since(now)))
                }
                _ => None,
            },
            first_seen_ms: ms_since(entry.history.first_seen),
            last_seen_ms,
            credential: record.and_then(|record| record.credential),
            machine: self.binding_view(identity, entry),
            network: self.tracker().store.network_of(identity).map(String::from),
            failure: failure.or_else(outstanding_step_failure),
        }
    }

    /// The failure to show for a server that is in service while this step is still outstanding.
    fn outstanding_step_failure(&self, host: &Identity, step: &str, ago_ms: u64) -> FailureView {
        let error = format!("step {step} is still outstanding");
        let fix = if self.tracker().store.has_fleet_connection() {
            format!("fix the step, then run: quartermaster reprovision {host} --reason outstanding")
        } else {
            format!("perform the step manually, then run: quartermaster forget {host} --reason done")
        };

        let advice = Advice { fix, ..Advice::new(FailureReason::Step, error.clone(), host) };
        FailureView { cause: advice.reason.clone(), error, advice, ago_ms, helper: None }
    }

    /// The host key to which the name is bound, and that of a pending machine. `None` if admission is not
    /// configured.
    fn binding_view(&self, identity: &Identity, entry: &RosterEntry) -> Option<BindingView> {
        let NameBinding { key, labels, .. } = self.tracker().store.admissions()?.binding(identity);
        let pending_key =
            if entry.admission_refusal().is_some() { entry.presented_host_key.as_ref() } else { None };

        Some(BindingView {
            key: key.map(|key| key.to_string()),
            labels,
            pending_key: pending_key.map(ToString::to_string),
        })
    }

    /// A short explanation of the server's state, if its record has none.
    fn note(&self, identity: &Identity, entry: &RosterEntry, state: HostState) -> Option<String> {
        let decider = decider(self.settings.attempts.helper.is_rules());
        let note = match entry.state {
            ServerState::Left { how: Departure::Told(LastCommand::ShutDown), .. } => {
                let message = self.settings.attempts.journal.shutdown_message(identity);
                return Some(self.shutdown_note(message.as_deref()));
            }
            ServerState::Left { how: Departure::Reported, .. } => {
                "the server reported that it is no longer in provisioning mode"
            }
            ServerState::Left { .. } if state != HostState::Unconfirmed => return None,
            ServerState::Left { how: Departure::Told(LastCommand::Update), .. } => {
                "not seen since its Choria upgrade started"
            }
            // Not seeing a server only means something if we have seen others after their restarts. Otherwise the note
            // says that this instance cannot confirm servers.
            ServerState::Left { .. } if self.recount.sees_restarts => crate::servers::NOT_SEEN,
            ServerState::Left { .. } => CANNOT_CONFIRM,
            _ if state == HostState::Pending => {
                return entry.admission_refusal().map(|refusal| refusal.error.clone());
            }
            ServerState::Retrying { deferred: true, .. } => match entry.history.failure.as_deref() {
                Some(failure) if !failure.error.is_empty() => {
                    return Some(format!("deferred: {}", failure.error));
                }
                // Our own deferrals, such as for an unreachable network, always have a message.
                _ => return Some(format!("deferred by {decider}")),
            },
            ServerState::Waiting { .. } if self.settings.attempts.run_state.borrow().is_paused() => {
                "waiting, because provisioning is paused; to end the pause, run: quartermaster resume --reason REASON"
            }
            _ => return None,
        };
        Some(note.to_owned())
    }

    /// Servers in the states retrying and failed, grouped by cause.
    fn failures(&self, roster: &Roster, now: Instant) -> Vec<FailureGroup> {
        let groups = roster.failing().into_iter().filter_map(|(cause, group)| {
            let (_, identity) = group.newest;
            Some(FailureGroup {
                cause: cause.to_owned(),
                hosts: group.hosts,
                since_ms: whole_ms(now.saturating_duration_since(group.since)),
                example: self.view(identity, roster.get(identity)?, now),
            })
        });

        let mut groups: Vec<_> = groups.collect();
        groups.sort_by_key(|group| std::cmp::Reverse(group.hosts));
        groups
    }

    fn slowest_step(&self, roster: &Roster, now: Instant) -> Option<SlowestStep> {
        let steps = self.running.iter().filter_map(|(attempt_id, running)| {
            let step = running.progress.current()?;
            Some((roster.host_of(*attempt_id)?, step))
        });
        let (identity, step) = steps.min_by_key(|(_, step)| step.began)?;

        Some(SlowestStep {
            identity: identity.clone(),
            step: step.name.to_string(),
            tries: step.tries,
            took_ms: whole_ms(now.saturating_duration_since(step.began)),
        })
    }

    /// One page of the servers that match `query`. A query for recent shutdowns has its own source, because most of
    /// those servers are in no other list.
    pub(super) fn hosts(&self, query: &HostQuery) -> HostPage {
        if query.selects_shutdowns() {
            return self.shut_down_hosts(query);
        }

        let ((names, total), shared) = self.read_fleet(&self.roster(), |fleet| {
            (
                query.select(fleet.servers(query.selects_records())),
                fleet.shared_servers().filter(query.filter()).count(),
            )
        });
        let hosts: Vec<_> = names.iter().filter_map(|host| self.host(host)).collect();
        HostPage { next: query.next(&hosts), hosts, total, shared, is_approximate: false }
    }

    /// The names of the servers that match `query`, on all of its pages.
    pub(super) fn matching_names(&self, query: &HostQuery) -> BTreeSet<Identity> {
        if query.selects_shutdowns() {
            return self.shut_down_names(query);
        }

        self.read_fleet(&self.roster(), |fleet| {
            let servers = fleet.servers(query.selects_records()).chain(fleet.shared_servers());
            servers.filter(query.filter()).map(|server| server.name.clone()).collect()
        })
    }

    pub(super) fn host(&self, identity: &Identity) -> Option<HostView> {
        let Clocks { now, wall_ms } = self.clocks();
        if let Some(entry) = self.roster().get(identity).filter(|entry| !entry.is_hidden) {
            return Some(self.view(identity, entry, now));
        }

        // The roster doesn't list the server, so an empty entry stands in for it.
        let record = self.tracker().store.record(identity)?;

        let unwatched = "Quartermaster only tracks when this server's credentials expire, and does not monitor \
            whether it is running";
        let is_unwatched = record.state == HostState::Unconfirmed;
        Some(HostView {
            result: None,
            note: record.note.or_else(|| is_unwatched.then(|| unwatched.to_owned())),
            first_seen_ms: age_ms(record.since.min(record.seen), wall_ms),
            last_seen_ms: age_ms(record.seen, wall_ms),
            ..self.view(identity, &RosterEntry::new(now), now)
        })
    }

    /// The known names that equal one of `names` if case is ignored.
    pub(super) fn spellings(&self, names: &[String]) -> BTreeSet<Identity> {
        let is_named = |host: &Identity| names.iter().any(|name| name.eq_ignore_ascii_case(host.as_str()));

        let mut found: BTreeSet<_> =
            self.roster().entries().map(|(host, _)| host).filter(|host| is_named(host)).cloned().collect();
        found.extend(self.tracker().store.names(is_named));
        found.extend(self.settings.attempts.journal.hosts_with_history(is_named));
        found
    }

    pub(super) fn overview(&self) -> FleetOverview {
        let now = now();
        let problems = self.problems(now);
        let shutdowns = self.shutdown_overview();
        let recorded = self.recorded_attention(&problems);
        let roster = self.roster();

        FleetOverview {
            problems,
            also_recorded: self.count_with_problem(&roster, &recorded),
            shutdowns,
            is_approximate: false,
            // If other instances provision the same fleet, the merge needs names in order to count each server once.
            listing: self.tracker().store.has_peers().then(|| self.listing(&roster, &recorded)),
            has_rules: self.settings.attempts.helper.is_rules(),
            counts: self.recount.adjusted_by_roster(roster.counts()),
            oldest_waiting: roster.oldest_waiting().map(|(identity, since)| OldestWaiting {
                identity: identity.clone(),
                waited_ms: whole_ms(now.saturating_duration_since(since)),
            }),
            slowest_step: self.slowest_step(&roster, now),
            failures: self.failures(&roster, now),
        }
    }

    pub(super) fn running_attempt(&self, identity: &Identity) -> Option<AttemptRecord> {
        let (attempt, attempt_id, since) = {
            let roster = self.roster();
            let entry = roster.get(identity)?;
            let ServerState::Provisioning { attempt_id, since, .. } = entry.state else { return None };
            (entry.attempt(), attempt_id, since)
        };

        let clocks = self.clocks();
        let took = clocks.now.saturating_duration_since(since);
        Some(self.running.get(&attempt_id)?.progress.attempt(attempt, attempt_id, took, clocks))
    }

    /// Retries a server now, whatever it is waiting for. Returns false if the server is unknown.
    pub(super) fn retry(&mut self, identity: &Identity, ctx: &mut Context<Self>) -> bool {
        let is_known = self.requeue(identity);
        self.roster_changed(ctx);
        is_known
    }

    /// Retries up to `limit` servers that fail with this cause and last failed before this time.
    pub(super) fn retry_cause(
        &mut self,
        cause: &str,
        among: Option<&BTreeSet<Identity>>,
        before: Instant,
        limit: usize,
        ctx: &mut Context<Self>,
    ) -> RetriedHosts {
        // The `undecided` ones are only counted. They have left changes on other systems that were not
        // undone, so an operator has to retry them one by one.
        let (hosts, undecided) =
            self.roster().select_for_bulk_retry(internal_cause_name(cause), among, before, limit);
        for identity in &hosts {
            self.requeue(identity);
        }

        self.roster_changed(ctx);
        RetriedHosts { hosts: hosts.len(), undecided, unfinished: false }
    }

    /// Repeats the admission check for this name if its machine is pending. Returns the host key that the machine
    /// presented.
    pub(super) fn retry_pending(
        &mut self,
        identity: &Identity,
        ctx: &mut Context<Self>,
    ) -> Option<BindingView> {
        let is_pending = self.roster().get(identity).is_some_and(|entry| entry.admission_refusal().is_some());
        if !is_pending {
            return None;
        }

        let machine = self.roster().get(identity).and_then(|entry| self.view(identity, entry, now()).machine);
        self.retry(identity, ctx);
        machine
    }

    /// Queues a server at an operator's request.
    ///
    /// If a step on another system, such as DNS, has an unknown outcome, the request also says that the operator
    /// has checked it. Returns false if the server is unknown.
    fn requeue(&self, identity: &Identity) -> bool {
        let mut roster = self.roster();
        let had_unchecked_steps = roster.mark_steps_checked(identity);
        let is_known = roster.retry(identity, now());
        drop(roster);

        let context = &self.settings.attempts;
        if had_unchecked_steps {
            context.journal.add_step(identity, &LedgerRecord::Decided);
            context.recorder.step_recorded(identity.as_str(), &LedgerRecord::Decided, &Ledger::default());
        }

        if is_known {
            self.save_server(identity);
        }
        is_known
    }

    /// Drops the selected servers whose roster entries are hidden, as a part of an operator's `forget`.
    ///
    /// Another instance lists these servers, and this one would take them over as soon as the other has forgotten
    /// them. Discovery finds them again if they are still in provisioning mode.
    pub(super) fn forget_hidden(&mut self, select: &dyn Fn(&Identity) -> bool, ctx: &mut Context<Self>) {
        // A claim locks a server against other instances. Only instances that work at the same time have any.
        let Some(claims) = &self.settings.attempts.claims else { return };
        claims.forget(select);

        let hidden: Vec<_> = self
            .roster()
            .entries()
            .filter(|(host, entry)| entry.is_hidden && select(host))
            .map(|(host, _)| host.clone())
            .collect();
        for host in hidden {
            self.remove_unless_in_progress(&host);
        }
        self.roster_changed(ctx);
    }

    /// Removes a server and its history, unless its attempt is between `configure` and the restart. If a pending or
    /// failing machine has the name of a running server, the record of that server stays.
    pub(super) fn forget(&mut self, identity: &Identity, ctx: &mut Context<Self>) -> ForgetOutcome {
        let has_problem = self.roster().get(identity).is_some_and(|entry| entry.problem().is_some());
        let store = &self.tracker().store;
        let name_is_serving =
            has_problem && store.record(identity).is_some_and(|record| record.state == HostState::Serving);

        self.forget_machine(identity, name_is_serving, ctx)
    }

    /// Like [`Self::forget`], for a machine that was shut down. That machine may have used the name of a running
    /// server, so the record is only deleted if its state is `absent`.
    pub(super) fn forget_shut_down(&mut self, identity: &Identity, ctx: &mut Context<Self>) -> ForgetOutcome {
        let record = self.tracker().store.record(identity);
        let may_be_running = record.is_some_and(|record| record.state != HostState::Absent);
        self.forget_machine(identity, may_be_running, ctx)
    }

    /// Stops the server's attempt, and removes the server from the roster and the journal. Also deletes its stored
    /// record, unless `keeps_record` is true. Changes nothing if the attempt is committed.
    fn forget_machine(
        &mut self,
        identity: &Identity,
        keeps_record: bool,
        ctx: &mut Context<Self>,
    ) -> ForgetOutcome {
        let (mut outcome, ended) = self.roster().forget(identity);
        if let Some(attempt_id) = ended
            && let Some(running) = self.running.remove(&attempt_id)
        {
            running.addr.do_send(StopAttempt);
        }

        if outcome != ForgetOutcome::Committed {
            let context = &self.settings.attempts;
            let had_record = if keeps_record { false } else { context.tracker.store.forget(identity) };
            let had_history = context.journal.forget(identity);
            if had_history || had_record {
                outcome = ForgetOutcome::Forgotten;
            }
        }

        self.roster_changed(ctx);
        outcome
    }
}

/// The milliseconds between two wall-clock times, or 0 if `then_ms` is in the future.
pub(super) fn age_ms(then_ms: i64, now_ms: i64) -> u64 {
    u64::try_from(now_ms.saturating_sub(then_ms)).unwrap_or(0)
}
