//! What our packages share only with each other. Any release may change or remove it.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::provider::{Members, Value};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{HelperInput, HelperReply};
use quartermaster_proto::internal::PolicyCaller;
use quartermaster_runtime::config::Faults;

pub use crate::admission::settings::AdmissionSettings;
use crate::election::ElectionHandle;
pub use crate::fleet::handle::FleetQueries;
pub use crate::fleet::roster::{RetryPolicy, RosterSettings};
pub use crate::fleet::view::{FailureGroup, FleetOverview, HostPage, HostQuery, HostView};
pub use crate::helper::command::{HelperWords, HelperWrapper};
pub use crate::host::ports::{ClaimEnd, ClaimedHost};
pub use crate::host::provider_steps::step_of_server;
pub use crate::host::reply_check::key_problem;
pub use crate::host::step_roots::{helper_root, unknown_roots};
use crate::host::{ReplyCheck, SiteSteps};
pub use crate::journal::origin::MOVED_FILE;
pub use crate::link::seams::*;
use crate::link::{LinkHandle, Servers};
use crate::model::RehearsalReason;
pub use crate::model::conditions::{
    CONDITION_REASONS, ConditionGap, ConditionKind, ConditionStatus, RenewalCondition,
};
pub use crate::model::failure::{decider, shown_cause};
pub use crate::model::reason::FailureReason;
pub use crate::model::rehearsal::{detail_for, gaps_of, policy_warnings};
pub use crate::model::shutdowns::{HostShutdown, RecentShutdowns};
pub use crate::model::states::{STATE_GROUPS, state_group};
use crate::rehearsal::Rehearser;
pub use crate::rehearsal::programs::SitePrograms;
pub use crate::rehearsal::site::RehearsalSite;
pub use crate::rollout::servers::{FactReader, Questioner};
pub use crate::rollout::settings::{RenewalSettings, StagingSettings};
pub use crate::rollout::wiring::RolloutSettings;
use crate::rollout::{CallPlan, Decider, RehearsalPort, Rollout, UnixMillis};
pub use crate::rules::table::fuzz_inventory;
use crate::rules::{EMPTY_PAGE, Rules, RulesError, RulesSite};
use crate::vault::KnownNetwork;
pub use crate::vault::certificates::{CertificateSettings, LocalCa, VaultPki};
pub use crate::vault::examine::{examine_keys, examine_name};
pub use crate::vault::settings::VaultSettings;

/// `brokers` are those where the site listens for servers in provisioning mode, and `link` is connected to them.
pub fn rehearser(
    site: RehearsalSite,
    programs: SitePrograms,
    brokers: Servers,
    resolver: Arc<dyn SrvResolver>,
    link: Option<LinkHandle>,
) -> Rehearser {
    Rehearser::with_resolver(site, programs, brokers, resolver, link)
}

/// Like [`Rules::open_with_table`], for a site with these steps, which may read `row` too.
pub fn open_rules(
    path: &Path,
    table: Option<&Path>,
    site: RulesSite,
    steps: &SiteSteps,
) -> (Option<Rules>, Faults) {
    Rules::read(path, table, site, steps.templates().cloned().collect())
}

/// Whether another instance has just tried to become the leader, or is it.
pub fn has_successor(election: &ElectionHandle) -> bool {
    election.has_successor()
}

/// Like [`ReplyCheck::new`], for a site that may have renewal on.
pub fn reply_check(network: Arc<KnownNetwork>, is_strict: bool, renews: bool) -> ReplyCheck {
    let mut check = ReplyCheck::new(network, is_strict);
    check.renews = renews;
    check
}

/// Makes the cycles of called servers put them back instead of waiting for the site, because the instance stops.
pub fn stop_waiting_for_site(rollout: &Rollout) {
    rollout.begin_stop();
}

/// Whether this server was called back, and its record allows putting it back.
pub fn has_way_back(rollout: &Rollout, host: &Identity) -> bool {
    rollout.records.way_back(host).is_some()
}

/// Notes that an operator has paused this instance.
pub fn note_pause(rollout: &Rollout) {
    rollout.staging.note_pause();
}

/// Ends an operator's pause or, without one, releases the brakes. `sent_ms` identifies the command. Returns whether
/// it has changed anything, and whether the other instances can learn of it.
pub async fn resume(rollout: &Rollout, is_for_all: bool, sent_ms: Option<u64>) -> (bool, Result<(), String>) {
    rollout.staging.follow_resume(is_for_all, sent_ms).await
}

/// Keeps the server of this name from being put back with its present reply.
pub fn discard_reply(rollout: &Rollout, name: &Identity) {
    rollout.outlook.discard_reply(name);
}

/// Asks all running servers to answer now.
pub async fn count_running(rollout: &Rollout) -> Result<(), String> {
    rollout.count_running().await
}

/// Rehearses the servers whose result may be out of date, and returns how many are left when the time is over. A
/// helper or an inventory behind HTTP changes unnoticed, so its results must be later than `since_ms`, in Unix milliseconds.
pub async fn rehearse_since(
    rollout: &Rollout,
    hosts: &BTreeSet<Identity>,
    since_ms: i64,
    time: Duration,
) -> usize {
    let since =
        if rollout.outlook.asks_another_program() { UnixMillis(since_ms) } else { UnixMillis::default() };
    rollout.outlook.refresh_older(hosts, since, time).await
}

/// The servers whose rehearsal has this reason.
pub fn servers_with_reason(rollout: &Rollout, reason: RehearsalReason) -> Vec<Identity> {
    rollout.outlook.with_reason(reason)
}

/// The servers that `diff` or the health summary lists under this reason.
pub fn servers_listed_under(rollout: &Rollout, reason: RehearsalReason) -> BTreeSet<Identity> {
    rollout.outlook.listed_under(reason)
}

/// The servers for which `host` shows this reason.
pub fn servers_with_condition(rollout: &Rollout, reason: &str) -> BTreeSet<Identity> {
    rollout.outlook.with_condition(reason)
}

/// Why the rules in use are not those in the files.
pub async fn unapplied_rules(rollout: &Rollout) -> Option<String> {
    rollout.outlook.rehearser_for_records()?.unapplied_rules().await
}

/// Why a server with this reply could not be called back.
pub fn call_back_obstacle(network: &KnownNetwork, reply: &HelperReply) -> Option<String> {
    network.call_back_obstacle(reply)
}

/// The title of each rule that configures servers, and what is known of its reply without a server.
pub fn known_replies(rules: &Rules) -> Vec<(String, HelperReply)> {
    rules.known_replies()
}

/// Whether rules decide what servers get, and not a helper.
pub fn has_rules(rollout: &Rollout) -> bool {
    let decider = rollout.outlook.rehearser_for_records().map(RehearsalPort::decider);
    matches!(decider, Some(Decider::Rules | Decider::RulesOverHttp))
}

/// The logins with which the instances call servers back.
pub fn fleet_logins(network: &KnownNetwork) -> Vec<PolicyCaller> {
    network.logins()
}

/// Looks a server up for its steps.
pub async fn row_roots(rules: &Rules, input: &HelperInput) -> Result<Members, RulesError> {
    rules.row_roots(input).await
}

/// The same for a row that is known.
pub fn roots_of_row(row: Value) -> Members {
    Members::from([("row".to_owned(), row), (EMPTY_PAGE.to_owned(), false.into())])
}

pub async fn reply_of_rules(rules: &Rules, input: &HelperInput) -> Result<HelperReply, RulesError> {
    rules.pin().await.decide(input).await.map_err(|failure| failure.error)
}

/// The host key that a server has proven, and what a put-back can do for it.
pub fn protection_of(rollout: &Rollout, host: &Identity) -> (Option<String>, Option<String>) {
    let key = rollout.outlook.proven_key(host).map(|key| key.to_string());
    (key, rollout.outlook.protection(host))
}

pub fn conditions_of(rollout: &Rollout, host: &Identity) -> Vec<RenewalCondition> {
    rollout.outlook.conditions(host)
}

/// What the latest rehearsals of these servers have found about their policies.
pub fn policy_warnings_of<'a>(
    rollout: &Rollout,
    hosts: impl IntoIterator<Item = &'a Identity>,
) -> Vec<String> {
    rollout.outlook.policy_warnings(hosts)
}

/// Reads the facts of running servers over these links, as far as the checks of `rehearser` need them.
pub fn fact_reader(links: Vec<LinkHandle>, rehearser: Arc<Rehearser>) -> FactReader {
    FactReader { links, are_facts_read: Box::new(move |host| rehearser.reads_facts(host)) }
}

/// Fetches the current facts of these servers, for their next preflight checks.
pub async fn fetch_facts(rollout: &Rollout, hosts: &[Identity]) {
    rollout.outlook.fetch_facts(hosts).await;
}

/// A warning for each of these servers whose current facts were needed, but could not be read.
pub fn stored_facts_warnings(rollout: &Rollout, hosts: &[Identity]) -> Vec<String> {
    rollout.outlook.stored_facts_warnings(hosts)
}

/// Asks these servers again whether they would obey a call.
pub async fn ask_again(rollout: &Rollout, hosts: &[Identity], timeout: Duration) {
    rollout.renewal.ask_again(hosts, timeout).await;
}

pub fn policy_warnings_in(calls: &CallPlan) -> &[String] {
    &calls.policy_warnings
}
