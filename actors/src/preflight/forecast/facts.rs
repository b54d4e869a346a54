//! Fetches the current facts of running servers, and runs their preflight checks with them. `mod.rs` passes every
//! batch through `check_with_current_facts`.
//!
//! Facts can change after provisioning, so the stored ones may predict the wrong result. A server is only asked if
//! the rules, the helper or a step read facts, and if it reads no other fact files than in provisioning mode, whose
//! facts the check has to predict. `fact_store.rs` caches the answers.
//!
//! Current facts may be forged, so they only affect the result of their own server. They are merged into a temporary
//! copy of its snapshot, and never reach its record, on which rollback and admission rely. A failure that doesn't
//! occur with the stored facts gets the reason `facts_changed`, which still allows emergency renewal.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_kit::json;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::AdmissionFacts;
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::{Instant, timeout_at};

use super::Forecaster;
use super::fact_store::{CurrentFacts, FactEntry, FetchResult, LastFetch};
use super::port::{PreflightInput, PreflightPort};
use super::results::CheckTrigger;
use crate::digest::short_digest;
use crate::model::conditions::{ConditionKind, FactsVersion, InventoryOutage};
use crate::model::{PreflightReason, PreflightResult};
use crate::servers::record::RecordPhase;
use crate::servers::running::{FactReader, InventoryAnswer, PingResult};
use crate::servers::time::UnixSeconds;
use crate::snapshot::{SealedSnapshot, ServerSnapshot, SnapshotKeys};

/// Maximum number of open requests. Each reply may have up to 1 MiB.
const AT_ONCE: usize = 64;
/// How long one server has to answer, and all servers of one batch together.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
const BATCH_WITHIN: Duration = Duration::from_secs(4);
/// When the facts of a blocked server are fetched again: if an operator waits, and otherwise.
const URGENT_REFETCH_AFTER: Duration = Duration::from_secs(5);
const REFETCH_AFTER: Duration = Duration::from_mins(1);
/// When a server that has refused is asked again, unless `diff` does so. Choria logs each refusal.
const REFUSAL_LASTS: Duration = Duration::from_mins(10);

/// The fields of a JSON object. Their values stay as text, so that numbers keep their digits.
type RawFields = BTreeMap<String, Box<RawValue>>;

/// Whether the result blocks the server's renewal, and other facts might change that.
pub(super) fn is_blocked_by_facts(result: &PreflightResult) -> bool {
    let has_changed_facts = result.checks.facts_digest() != 0;
    let mut reasons = result.checks.problems.iter().map(|(reason, _)| *reason);

    reasons.any(|reason| result.checks.depends_on_facts(reason))
        || (result.shuts_down() && result.checks.reads_facts.contains(&ConditionKind::Decided))
        || (result.would_fail() && has_changed_facts)
}

/// Why the rules or the helper produce no usable configuration for the server, if that reason can depend on facts.
fn decision_failure(result: &PreflightResult) -> Option<PreflightReason> {
    let mut reasons = result.checks.problems.iter().map(|(reason, _)| *reason);
    reasons
        .find(|reason| ConditionKind::of(*reason) == ConditionKind::Decided && reason.may_depend_on_facts())
}

/// Whether only a second check, on the stored facts, can tell if the current facts are the cause.
fn needs_comparison(result: &PreflightResult) -> bool {
    // A rate limit of the inventory service has nothing to do with the server.
    let is_rate_limited = result.checks.outage == Some(InventoryOutage::Limited);
    let is_blocked = result.shuts_down() || decision_failure(result).is_some();
    result.checks.facts_digest() != 0 && is_blocked && !is_rate_limited
}

/// Changes the reason to `facts_changed` for a failure or shutdown that occurs with the current facts, but not with
/// the stored ones.
fn attribute_to_facts(
    host: &Identity,
    mut current: PreflightResult,
    stored: &PreflightResult,
) -> PreflightResult {
    let changed =
        |detail: &str| (PreflightReason::FactsChanged, format!("the server's facts have changed: {detail}"));
    let failure = decision_failure(&current).filter(|reason| Some(*reason) != decision_failure(stored));

    if current.shuts_down() && !stored.shuts_down() {
        // The only change is the shutdown. Replace it with a failure that names the facts.
        current.changes.clear();
        current.checks.problems.push(changed("would be shut down"));
    } else if let Some(problem) =
        current.checks.problems.iter_mut().find(|(reason, _)| Some(*reason) == failure)
    {
        *problem = changed(&problem.1);
        // The failure now counts as this server's own. With `outage` set, `results.rs` would treat it as one of the
        // inventory service, and might postpone the result.
        current.checks.outage = None;
    }
    PreflightResult::of_checks(current.checks, current.changes, host.as_str())
}

/// The facts in a reply to Choria's `rpcutil#inventory`. `None` if the reply is invalid.
fn facts_in(inventory_reply: &str) -> Option<RawFields> {
    let outputs: BTreeMap<String, &RawValue> = serde_json::from_str(inventory_reply).ok()?;
    let facts: Option<RawFields> = serde_json::from_str(outputs.get("facts")?.get()).ok()?;
    Some(facts.unwrap_or_default())
}

/// The facts that are new, or have another value than in the stored inventory.
fn changed_facts(stored: &str, mut current: Box<RawValue>) -> Option<RawFields> {
    // As during provisioning, only admission may see the host key attestation and the invitation.
    AdmissionFacts::take_from(&mut current);

    let stored = facts_in(stored).unwrap_or_default();
    let mut facts = facts_in(current.get())?;
    facts.retain(|name, value| stored.get(name).is_none_or(|stored| stored.get() != value.get()));
    Some(facts)
}

/// Merges the changed facts into the stored `inventory` reply. Other facts stay, because a running server may read
/// fewer fact files than one in provisioning mode.
fn overlay(stored: &str, changed: RawFields) -> Option<String> {
    let mut facts = facts_in(stored).unwrap_or_default();
    facts.extend(changed);

    let mut outputs: RawFields = serde_json::from_str(stored).ok()?;
    outputs.insert("facts".to_owned(), to_raw_value(&facts).ok()?);
    serde_json::to_string(&outputs).ok()
}

/// The label that ties encrypted facts to their server.
fn label(host: &Identity) -> String {
    format!("current facts of {host}")
}

/// A copy of the snapshot with the changed facts, which `changed` has in encrypted form. `None` if they are too large
/// for it.
fn snapshot_with(
    keys: &SnapshotKeys,
    host: &Identity,
    mut snapshot: ServerSnapshot,
    changed: &str,
) -> Option<SealedSnapshot> {
    let inventory_reply = overlay(&snapshot.input.inventory, keys.open_part(&label(host), changed)?)?;
    // Wipes the old facts from memory before they are replaced.
    snapshot.drop_facts();
    snapshot.input.inventory = inventory_reply;
    // No check needs the configuration for a rollback.
    snapshot.reply = None;

    let sealed = keys.seal(host, &mut snapshot)?;
    // `seal` drops facts that are too large.
    snapshot.has_facts().then_some(sealed)
}

impl Forecaster {
    /// Fetches the facts of servers that an operator has asked about.
    pub async fn fetch_facts(&self, hosts: &[Identity]) {
        let Some(preflight_checker) = &self.settings.preflight_checker else { return };

        // This reloads changed rules, which may have begun to read facts.
        preflight_checker.refresh_inputs_version().await;
        self.fetch_where(hosts, |_, _| true).await;
    }

    /// Fetches the facts of the servers that are about to be reprovisioned.
    pub(crate) async fn fetch_candidate_facts(&self, hosts: &[Identity]) {
        let has_refused = |entry: &FactEntry| {
            entry.last_fetch == LastFetch::Unavailable && !self.is_older(entry, REFUSAL_LASTS)
        };
        self.fetch_where(hosts, |_, entry| !entry.is_some_and(has_refused)).await;
    }

    /// Runs the preflight check of each server with the latest facts that we have or can fetch. Returns the results in
    /// the same order.
    ///
    /// Most servers are not asked for their facts:
    ///
    /// 1. Facts are fetched first if they may have blocked the server's last check, if the server is about to be
    ///    reprovisioned, or if the cache has evicted them to make room.
    /// 2. All servers are checked with the cached facts, or else with the stored ones.
    /// 3. Servers that may now be blocked by their facts are asked, and are checked again if the facts differ.
    pub(super) async fn check_with_current_facts(
        &self,
        preflight_checker: &dyn PreflightPort,
        trigger: CheckTrigger,
        inputs: &[PreflightInput],
    ) -> Vec<PreflightResult> {
        let hosts: Vec<_> = inputs.iter().map(|input| input.host.clone()).collect();
        let is_wanted = |host: &Identity, entry: Option<&FactEntry>| {
            let was_blocked =
                self.store.lock().records.preflight_results.get(host).is_some_and(is_blocked_by_facts);
            let is_needed = was_blocked
                || trigger == CheckTrigger::BeforeReprovision
                || entry.is_some_and(|entry| entry.is_evicted);
            is_needed && self.may_refetch(host, entry, trigger)
        };
        self.fetch_where(&hosts, is_wanted).await;
        let mut results = self.check_with_known_facts(preflight_checker, trigger, inputs).await;

        // Outdated facts must not block a server, so fetch the facts of those that have only just failed, and check
        // them again if the facts differ.
        let blocked = inputs.iter().zip(&results).filter(|(_, result)| is_blocked_by_facts(result));
        let blocked: Vec<_> = blocked.map(|(input, _)| input.host.clone()).collect();
        let asked = self.fetch_where(&blocked, |host, entry| self.may_refetch(host, entry, trigger)).await;

        let mut repeated = Vec::new();
        for (input, result) in
            inputs.iter().zip(&mut results).filter(|(input, _)| asked.contains(&input.host))
        {
            let version =
                self.facts.lock().get(&input.host).and_then(|entry| Some(entry.facts.as_ref()?.version));
            // The facts are the same as in the check, so the result stays, and only notes when they were fetched.
            if version.map_or(0, |version| version.digest) == result.checks.facts_digest() {
                *result = result.clone().with_current_facts(version, input.host.as_str());
            } else {
                repeated.push((input.clone(), result));
            }
        }

        let (inputs, places): (Vec<_>, Vec<_>) = repeated.into_iter().unzip();
        let repeated = self.check_with_known_facts(preflight_checker, trigger, &inputs).await;
        for (place, result) in places.into_iter().zip(repeated) {
            *place = result;
        }
        results
    }

    /// Checks the servers with their cached facts, without fetching any. A server that may be blocked by changed
    /// facts is checked again with the stored ones, to find the cause.
    async fn check_with_known_facts(
        &self,
        preflight_checker: &dyn PreflightPort,
        trigger: CheckTrigger,
        stored: &[PreflightInput],
    ) -> Vec<PreflightResult> {
        if stored.is_empty() {
            return Vec::new();
        }

        let overlaid =
            |input: &PreflightInput| match self.input_with_current_facts(preflight_checker.keys(), input) {
                Some((input, version)) => (input, Some(version)),
                None => (input.clone(), None),
            };
        let (inputs, versions): (Vec<_>, Vec<_>) = stored.iter().map(overlaid).unzip();
        let mut results = match trigger {
            CheckTrigger::BeforeReprovision => preflight_checker.run_final_preflight(&inputs).await,
            CheckTrigger::Background | CheckTrigger::OnDemand => {
                preflight_checker.run_preflight(&inputs).await
            }
        };
        self.accept_confirmed_brokers(&inputs, &mut results);

        let mut in_doubt = Vec::new();
        for ((input, version), result) in stored.iter().zip(versions).zip(&mut results) {
            if version.is_some() {
                *result = result.clone().with_current_facts(version, input.host.as_str());
            }
            if needs_comparison(result) {
                in_doubt.push((input.clone(), result));
            }
        }

        let (inputs, places): (Vec<_>, Vec<_>) = in_doubt.into_iter().unzip();
        if !inputs.is_empty() {
            let mut with_stored_facts = preflight_checker.run_preflight(&inputs).await;
            self.accept_confirmed_brokers(&inputs, &mut with_stored_facts);
            for ((input, place), stored) in inputs.iter().zip(places).zip(with_stored_facts) {
                *place = attribute_to_facts(&input.host, place.clone(), &stored);
            }
        }
        results
    }

    /// The input with the server's cached facts merged in, and their version. `None` if only the stored facts are
    /// known.
    fn input_with_current_facts(
        &self,
        keys: &SnapshotKeys,
        input: &PreflightInput,
    ) -> Option<(PreflightInput, FactsVersion)> {
        let entry = self.facts.lock().get(&input.host)?.clone();
        let stored = keys.open(&input.host, input.snapshot.as_ref()?)?;
        if stored.taken != entry.stored_at {
            // The server has been provisioned since.
            self.facts.lock().remove(&input.host);
            return None;
        }

        let CurrentFacts { version, changed } = entry.facts?;
        let snapshot = match changed {
            Some(changed) => Some(snapshot_with(keys, &input.host, stored, &changed)?),
            None => input.snapshot.clone(),
        };
        Some((PreflightInput { host: input.host.clone(), snapshot, term: input.term }, version))
    }

    /// Whether the server was last asked for its facts at least `age` ago.
    fn is_older(&self, entry: &FactEntry, age: Duration) -> bool {
        let now = self.store.now_ms();
        // The clock may have been set back.
        now < entry.asked_at || now.since(entry.asked_at) >= age
    }

    /// Whether a check may ask the server for its facts, without an operator having asked for that.
    fn may_refetch(&self, host: &Identity, entry: Option<&FactEntry>, trigger: CheckTrigger) -> bool {
        let is_due = entry.is_none_or(|entry| match entry.last_fetch {
            LastFetch::Answered if entry.is_evicted => true,
            LastFetch::Answered if trigger == CheckTrigger::OnDemand => {
                self.is_older(entry, URGENT_REFETCH_AFTER)
            }
            LastFetch::Answered | LastFetch::NoAnswer => self.is_older(entry, REFETCH_AFTER),
            LastFetch::Unavailable | LastFetch::OtherFiles => self.is_older(entry, REFUSAL_LASTS),
        });
        is_due && !self.store.lock().is_silent(host)
    }

    /// Fetches the facts of the selected servers, if they are in service and their check reads facts. Returns the
    /// servers that were asked.
    async fn fetch_where(
        &self,
        hosts: &[Identity],
        selects: impl Fn(&Identity, Option<&FactEntry>) -> bool,
    ) -> Vec<Identity> {
        let Some(reader) = &self.settings.fact_reader else { return Vec::new() };

        let is_asked = |host: &&Identity| {
            let entry = self.facts.lock().get(host).cloned();
            let is_serving = self.store.lock().records.phase(host) == Some(RecordPhase::Serving);
            is_serving && selects(host, entry.as_ref()) && (reader.are_facts_read)(host)
        };
        let asked: Vec<_> = hosts.iter().filter(is_asked).cloned().collect();

        let end = Instant::now() + BATCH_WITHIN;
        let fetches: Vec<_> = asked.iter().map(|host| self.fetch(host, end)).collect();
        futures::stream::iter(fetches).buffer_unordered(AT_ONCE).count().await;
        asked
    }

    /// Fetches one server's facts, and caches those that differ from the stored ones.
    async fn fetch(&self, host: &Identity, batch_end: Instant) {
        let Some(keys) =
            self.settings.preflight_checker.as_ref().map(|preflight_checker| preflight_checker.keys())
        else {
            return;
        };
        let Ok(Some(sealed)) = self.store.snapshots().load(host).await else { return };
        let Some(stored) = keys.open(host, &sealed) else { return };

        if stored.may_read_other_fact_files() {
            let now = self.store.now_ms();
            return self.facts.lock().record(host, stored.taken, FetchResult::OtherFiles, now);
        }

        let answer = if !stored.has_facts() {
            // Without stored facts to merge into, those that only exist in provisioning mode might be missing. So the
            // server is not asked, and is treated as if it had refused.
            InventoryAnswer::Refused
        } else if Instant::now() < batch_end {
            let end = batch_end.min(Instant::now() + ANSWER_WITHIN);
            timeout_at(end, self.ask_for_inventory(host)).await.unwrap_or(InventoryAnswer::None)
        } else {
            InventoryAnswer::None
        };

        let now = self.store.now_ms();
        let current_facts = |inventory_reply| {
            let changed = changed_facts(&stored.input.inventory, inventory_reply)?;
            if changed.is_empty() {
                let version = FactsVersion { fetched_ms: now.0, digest: 0 };
                return Some(CurrentFacts { version, changed: None });
            }

            // At least 1, because 0 means that no fact differs.
            let digest = short_digest(&json::to_secret_bytes(&changed)).max(1);
            let sealed = keys.seal_part(&label(host), &changed)?;
            // Facts that can't be decrypted again exceed the size limit.
            keys.open_part::<RawFields>(&label(host), &sealed)?;
            Some(CurrentFacts {
                version: FactsVersion { fetched_ms: now.0, digest },
                changed: Some(sealed.into()),
            })
        };
        let result = match answer {
            InventoryAnswer::Inventory(inventory_reply) => {
                current_facts(inventory_reply).map_or(FetchResult::Unavailable, FetchResult::Facts)
            }
            InventoryAnswer::Refused => FetchResult::Unavailable,
            InventoryAnswer::None => FetchResult::NoAnswer,
        };
        self.facts.lock().record(host, stored.taken, result, now);
    }

    async fn ask_for_inventory(&self, host: &Identity) -> InventoryAnswer {
        // The ping finds the connection on which the server answers.
        let running = self.store.lock().records.running_name(host);
        match self.store.ping(&running).await {
            PingResult::Answered { route, .. } => FactReader::inventory(&running, route).await,
            PingResult::Silent | PingResult::Unknown => InventoryAnswer::None,
        }
    }

    /// Drops the facts of servers that have no record any more.
    pub(super) fn prune_facts(&self) {
        let mut hosts = self.facts.lock().hosts();
        hosts.retain(|host| self.store.lock().records.get(host).is_none());

        for host in hosts {
            self.facts.lock().remove(&host);
        }
    }

    /// One warning for each of these servers whose result depends on facts, and had to use the stored ones.
    pub fn stored_facts_warnings(&self, hosts: &[Identity]) -> Vec<String> {
        let warning = |host: &Identity| {
            let why = match self.facts.lock().get(host)?.last_fetch {
                LastFetch::NoAnswer => "it did not answer the request for its current facts",
                LastFetch::OtherFiles => {
                    "its `plugin.yaml` lists fact files that it doesn't read in provisioning mode; see \
                     docs/changes.md#current-facts"
                }
                LastFetch::Answered | LastFetch::Unavailable => {
                    "its current facts could not be read; see docs/policies.md#let-quartermaster-read-facts"
                }
            };

            let state = self.store.lock();
            let checks = &state.records.preflight_results.get(host)?.checks;
            let stored_at = checks.stored_at.filter(|_| checks.uses_stored_facts())?;
            let date = UnixSeconds(stored_at).date();
            Some(format!("{host} was checked with its stored facts of {date}, because {why}"))
        };
        hosts.iter().filter_map(warning).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_facts_replace_stored_ones_by_name() {
        let stored =
            r#"{"collectives":["provisioning"],"facts":{"id":1.50,"os":{"major":8,"old":1},"zone":"a"}}"#;
        let current = r#"{"collectives":["choria"],
            "facts":{"id":1.50,"os":{"major":9},"rack":"r12","quartermaster_invitation":"secret"}}"#;

        let changed = changed_facts(stored, RawValue::from_string(current.to_owned()).unwrap()).unwrap();

        assert_eq!(changed.keys().collect::<Vec<_>>(), ["os", "rack"]);
        assert_eq!(
            overlay(stored, changed).unwrap(),
            r#"{"collectives":["provisioning"],"facts":{"id":1.50,"os":{"major":9},"rack":"r12","zone":"a"}}"#
        );
    }
}
