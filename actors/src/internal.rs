//! What our packages share only with each other. Any release may change or remove it.

mod rollout;

use std::path::Path;
use std::sync::Arc;

use quartermaster_kit::provider::{Members, Value};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{HelperInput, HelperReply};
use quartermaster_proto::internal::PolicyCaller;
use quartermaster_runtime::config::Faults;

pub use self::rollout::RolloutOperations;
pub use crate::admission::settings::AdmissionSettings;
pub use crate::discovery::clock_check::with_clock_check;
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
use crate::journal::JournalHandle;
pub use crate::journal::attempts::{ExplainedAttempt, StepFailure};
pub use crate::journal::origin::MOVED_FILE;
pub use crate::link::seams::*;
use crate::link::{LinkHandle, Servers};
pub use crate::model::clock_skew::{ClockSkew, ClockSkewSummary};
pub use crate::model::conditions::{
    CONDITION_REASONS, ConditionGap, ConditionKind, ConditionStatus, RenewalCondition,
};
pub use crate::model::failure::{decider, shown_cause};
use crate::model::network::BrokerSettings;
pub use crate::model::network::{NetworkDirectory, NetworkFinding, NetworkName, how_to_declare};
pub use crate::model::reason::FailureReason;
pub use crate::model::rehearsal::{detail_for, gaps_of, policy_warnings};
pub use crate::model::shutdowns::{HostShutdown, RecentShutdowns};
pub use crate::model::skew_table::ClockSkews;
pub use crate::model::states::{STATE_GROUPS, state_group};
use crate::rehearsal::Rehearser;
pub use crate::rehearsal::programs::SitePrograms;
pub use crate::rehearsal::site::RehearsalSite;
pub use crate::rollout::servers::{FactReader, Questioner};
pub use crate::rollout::settings::{RenewalSettings, StagingSettings};
pub use crate::rollout::wiring::RolloutSettings;
use crate::rollout::{CallPlan, Rollout};
pub use crate::rules::fleet::AdminList;
pub use crate::rules::table::fuzz_inventory;
pub use crate::rules::validate::{RowCounts, validate_rules};
use crate::rules::{EMPTY_PAGE, Rules, RulesError, RulesSite, RulesSources};
use crate::vault::KnownNetwork;
pub use crate::vault::certificates::{CertificateSettings, LocalCa, VaultPki};
pub use crate::vault::examine::{examine_keys, examine_name};
pub use crate::vault::networks::DeclaredNetworks;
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

/// Like [`Rules::open_with_table`], for a deployment with these admins and these steps, which may read `row` too.
pub fn open_rules(
    path: &Path,
    table: Option<&Path>,
    site: RulesSite,
    steps: &SiteSteps,
    admins: Option<AdminList>,
) -> (Option<Rules>, Faults) {
    let table = table.map(Path::to_owned);
    let steps = steps.templates().cloned().collect();
    Rules::read(path, RulesSources { table, steps, admins, skips_secrets: false }, site)
}

/// The servers with a wrong clock that `rollout` reports.
pub fn clock_skews_of(rollout: &Rollout) -> Arc<ClockSkews> {
    Arc::clone(&rollout.clock_skews)
}

/// Makes a server's answer on `link` end the note about its clock.
pub fn clear_clock_skew_on_answer(link: &LinkHandle, rollout: &Rollout) {
    link.report_answers(&rollout.clock_skews);
}

/// The attempts of a server, oldest first.
pub fn explained_history(journal: &JournalHandle, host: &Identity) -> Vec<ExplainedAttempt> {
    journal.explained_history(host)
}

/// Whether another instance has just tried to become the leader, or is it.
pub fn has_successor(election: &ElectionHandle) -> bool {
    election.has_successor()
}

/// Like [`ReplyCheck::new`], for a deployment that may have renewal and the canary rollout on.
pub fn reply_check(
    network: Arc<KnownNetwork>,
    is_strict: bool,
    renews: bool,
    has_canary: bool,
) -> ReplyCheck {
    let mut check = ReplyCheck::new(network, is_strict);
    check.renews = renews;
    check.has_canary = has_canary;
    check
}

/// Why a server with this configuration would certainly not be found in its monitored network.
pub fn outside_collectives(default: &KnownNetwork, reply: &HelperReply) -> Option<String> {
    default.outside_collectives(reply)
}

/// Why a server with this reply could not be called back.
pub fn call_back_obstacle(network: &KnownNetwork, reply: &HelperReply) -> Option<String> {
    network.renewal_obstacle(reply)
}

/// Adds the entries of `fleet.networks` to the network `default`.
pub fn with_declared_networks(mut default: KnownNetwork, declared: DeclaredNetworks) -> KnownNetwork {
    default.declared = declared;
    default
}

/// The monitored network to which this configuration sends its server, or else `default`.
pub fn network_of_reply<'n>(default: &'n KnownNetwork, reply: &HelperReply) -> &'n KnownNetwork {
    default.of_reply(reply)
}

pub fn is_sent_to_unmonitored(default: &KnownNetwork, reply: &HelperReply) -> bool {
    default.placement_of(reply).is_unmonitored
}

/// Why a server with this configuration may not be found in any declared network.
pub fn destination_warning(default: &KnownNetwork, reply: &HelperReply) -> Option<String> {
    default.directory().warning(BrokerSettings::of(reply))
}

/// The title of each rule that configures servers, and what is known of its reply without a server.
pub fn known_replies(rules: &Rules) -> Vec<(String, HelperReply)> {
    rules.known_replies()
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

/// Reads the facts of running servers, as far as the checks of `rehearser` need them.
pub fn fact_reader(rehearser: Arc<Rehearser>) -> FactReader {
    FactReader { are_facts_read: Box::new(move |host| rehearser.reads_facts(host)) }
}

pub fn policy_warnings_in(calls: &CallPlan) -> &[String] {
    &calls.policy_warnings
}
