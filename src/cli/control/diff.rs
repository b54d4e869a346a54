//! `quartermaster diff`: shows what would change if the servers were provisioned again.
//!
//! It collects the preflight checks of all servers from the instances, page by page, and groups equal results.
//!
//! Other rules or another helper are tried in this process, with the encrypted facts from the instance. Rules can
//! copy secrets into what is shown, so only somebody who has the deployment's keys may run them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use quartermaster_actors::model::{
    InvalidSelector, PreflightGroup, PreflightOutcome, PreflightResult, SelectionError, Selectors,
    policy_warnings,
};
use quartermaster_actors::preflight::{PreflightInput, PreflightPort as _};
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::telemetry::plain_text;
use quartermaster_proto::choria::Identity;
use serde_json::json;

use super::ask::{AskFault, InstanceFault, Instances};
use super::candidate::{Candidate, CandidateError};
use super::snapshots::SnapshotPages;
use super::{AccessArgs, show};
use crate::api::client::InstanceReplies;
use crate::api::{
    ADMIN_DIFF, DiffPage, HealthProblem, ProblemKind, ProblemLevel, RequestFields, SELECT, SINCE_MS,
    SLOW_PAGE_WITHIN, UnreadableRows, selector_texts, selects_by_column, servers, without_columns,
};
use crate::config::initialised_file;
use crate::daemon::preflight::candidate_checker;
use crate::environment::SystemContext;
use crate::site::install::not_installed;

const MAX_NAMES_PER_GROUP: usize = 3;
/// The width of the column with the result and the number of servers.
const INDENT: usize = 17;
/// How many servers are checked at once with a candidate.
const BATCH_SIZE: usize = 1024;

#[derive(Debug, Clone, clap::Args)]
pub struct DiffArgs {
    /// Preview these rules instead of the active ones
    #[arg(long, value_name = "FILE", conflicts_with = "server")]
    rules: Option<PathBuf>,
    /// Preview this lookup table instead of the one in `lookup.file`
    #[arg(long, value_name = "FILE", conflicts_with = "server")]
    table: Option<PathBuf>,
    /// Preview this helper command instead of the active one, in the same wrapper; needs `helper_dry_run`
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["server", "rules", "table"])]
    helper: Option<String>,
    /// Exit with 1 if a server is outdated or would fail, none can be compared, or changed files are not loaded
    #[arg(long)]
    exit_code: bool,
}

#[derive(Default)]
struct FleetDiff {
    results: BTreeMap<String, PreflightResult>,
    /// The instances that are asked.
    instances: Vec<String>,
    /// The requested names that no instance knows.
    missing: Vec<String>,
    unreadable_rows: Option<UnreadableRows>,
    warnings: Vec<String>,
    /// Why an instance has not loaded its current configuration files.
    unapplied: Vec<String>,
    /// When the comparison began, if all instances can use its results.
    since_ms: Option<i64>,
    /// False if the results are not displayed.
    wants_policy_diffs: bool,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum DiffError {
    #[error(transparent)]
    Candidate(#[from] CandidateError),
    #[error(transparent)]
    Request(#[from] AskFault),
    #[error(transparent)]
    Instance(#[from] InstanceFault),
    #[error(transparent)]
    Selector(#[from] InvalidSelector),
    #[error(transparent)]
    Selection(#[from] SelectionError),
    #[error("the servers cannot be compared:\n{}", show::problems(.0).join("\n"))]
    Incomplete(InstanceReplies),
    #[error("unable to determine which servers are outdated: {why}")]
    Unapplied { why: String },
    #[error(
        "the server facts from {instance} cannot be decrypted: run this command as a user who can read that \
         instance's `state_dir`, or use the same `facts_key_file` as the instance"
    )]
    Undecryptable { instance: String },
}

pub(super) async fn run(
    args: &DiffArgs,
    fields: &RequestFields,
    instances: &Instances<'_>,
    system: &SystemContext<'_>,
    out: &mut Out,
) -> Result<Exit, DiffError> {
    let candidate = load_candidate(args, instances, system)?;
    let has_candidate = candidate.is_some();
    let compared = FleetDiff::compare(candidate.as_ref(), fields, instances).await;
    if let Some(candidate) = candidate {
        candidate.close().await;
    }
    let mut diff = compared?;

    let groups =
        PreflightGroup::collect(diff.results.iter().map(|(name, result)| (&**name, result)), usize::MAX);
    diff.warnings.extend(policy_warnings(diff.results.iter().map(|(name, result)| (&**name, result))));
    let has_problems = diff.results.values().any(|result| result.would_fail() || result.is_outdated());
    let is_all_unknown = !diff.results.is_empty()
        && diff.results.values().all(|preflight| preflight.result == PreflightOutcome::Unknown);
    if is_all_unknown {
        diff.warnings.push("no server could be compared".to_owned());
    }

    // A candidate is compared on purpose before it is put in place.
    let unapplied = if has_candidate { Vec::new() } else { diff.take_unapplied(instances, system) };
    let has_unapplied_files = !unapplied.is_empty();
    for why in unapplied {
        diff.warnings.retain(|warning| *warning != why);
        diff.warnings.push(why);
    }

    let fails_check = args.exit_code && (has_problems || is_all_unknown || has_unapplied_files);
    let is_ok = diff.missing.is_empty() && diff.unreadable_rows.is_none();

    if instances.access.json {
        let FleetDiff { instances, missing, unreadable_rows, warnings, .. } = diff;
        let output = json!({
            "ok": is_ok,
            "instances": instances,
            "groups": groups,
            "missing": missing,
            "unreadable_rows": unreadable_rows,
            "warnings": warnings,
        });
        out.escaped(&format!("{output}\n"));
    } else {
        out.text(&fold_for_stdout(&text(&groups, has_unapplied_files)));
        diff.print_remarks(fields.contains_key(SELECT));
    }

    Ok(if is_ok && !fails_check { Exit::Success } else { Exit::Failure })
}

/// Compares all servers for `reprovision --outdated`, and makes that request use the results. If the instances can't
/// compare, they report that in their reply to the request.
pub(super) async fn prepare_reprovision(
    fields: &mut RequestFields,
    instances: &Instances<'_>,
    system: &SystemContext<'_>,
) -> Result<(), DiffError> {
    // Only the request itself looks up rows, so this may compare more servers than are selected.
    let mut scope = without_columns(fields);
    scope.retain(|name, _| name == SELECT);
    let Ok(mut diff) = FleetDiff::begin(&scope, instances).await else { return Ok(()) };
    if let Some(why) = diff.take_unapplied(instances, system).first() {
        return Err(DiffError::Unapplied { why: why.clone() });
    }

    for instance in diff.instances.clone() {
        diff.fetch(&instance, &scope, instances).await?;
    }
    fields.extend(diff.since_ms.map(|since| (SINCE_MS.to_owned(), since.into())));
    Ok(())
}

/// The problem to report if this command runs in a site directory whose files are newer than the installed ones.
pub(super) fn uninstalled_change(access: &AccessArgs, system: &SystemContext<'_>) -> Option<HealthProblem> {
    if access.config.is_some() || access.server.is_some() {
        return None;
    }

    let file = initialised_file(system)?;
    let name = not_installed(file.parent()?)?;
    let summary = format!("provisioner/{name} has changed, but is not installed yet");
    Some(
        HealthProblem::new(ProblemLevel::Unproven, ProblemKind::Outdated, summary)
            .fix("quartermaster site install"),
    )
}

/// Loads what `--rules`, `--table` or `--helper` name. `None` without these options.
fn load_candidate(
    args: &DiffArgs,
    instances: &Instances<'_>,
    system: &SystemContext<'_>,
) -> Result<Option<Candidate>, CandidateError> {
    let config = instances.config.clone();
    match (&args.helper, args.rules.as_deref(), args.table.as_deref()) {
        (Some(command), ..) => Candidate::helper(config, command, system).map(Some),
        (None, None, None) => Ok(None),
        (None, rules, table) => Candidate::rules(config, rules, table, system).map(Some),
    }
}

impl FleetDiff {
    async fn compare(
        candidate: Option<&Candidate>,
        fields: &RequestFields,
        instances: &Instances<'_>,
    ) -> Result<Self, DiffError> {
        let mut diff = Self { wants_policy_diffs: true, ..Self::begin(fields, instances).await? };
        for instance in diff.instances.clone() {
            match candidate {
                Some(candidate) => diff.try_candidate(candidate, &instance, fields, instances).await?,
                None => diff.fetch(&instance, fields, instances).await?,
            }
        }

        let hint = candidate.and_then(|candidate| candidate.provider_hint(diff.results.values()));
        diff.warnings.extend(hint.map(str::to_owned));
        Ok(diff)
    }

    /// Chooses the instances to ask. If they share their records of servers, one is enough, preferably the one that
    /// would reprovision them. If each knows only its own servers, all must answer.
    async fn begin(fields: &RequestFields, instances: &Instances<'_>) -> Result<Self, DiffError> {
        let mut fields = without_columns(fields);
        // An empty page is enough to learn that.
        fields.insert("most".to_owned(), 0.into());
        let replies = instances.ask("diff", fields).await?;

        let mut pages: Vec<DiffPage> = show::readable(&replies).collect();
        let needs_all = pages.iter().any(|page| page.is_partial);
        if pages.is_empty() || (needs_all && !replies.is_success()) {
            return Err(DiffError::Incomplete(replies));
        }

        let unapplied = pages.iter().flat_map(|page| page.unapplied.clone()).collect();
        pages.sort_by_key(|page| !page.is_responsible);
        let since_ms = pages.first().and_then(|page| page.since_ms);
        if !needs_all {
            pages.truncate(1);
        }

        // A name is only missing if no instance knows it.
        let mut missing = pages.first().map_or_default(|page| page.missing.clone());
        missing.retain(|name| pages.iter().all(|page| page.missing.contains(name)));
        Ok(Self {
            missing,
            unapplied,
            since_ms,
            instances: pages.iter().map(|page| page.instance.clone()).collect(),
            warnings: pages.into_iter().flat_map(|page| page.warnings).collect(),
            ..Self::default()
        })
    }

    /// Describes the changes to configuration files that are not installed or not loaded yet.
    fn take_unapplied(&mut self, instances: &Instances<'_>, system: &SystemContext<'_>) -> Vec<String> {
        let mut unapplied = std::mem::take(&mut self.unapplied);
        let local = uninstalled_change(instances.access, system);
        unapplied.extend(local.map(|problem| format!("{}: run `{}`", problem.text, problem.fix)));
        unapplied
    }

    /// Adds the preflight checks that this instance makes with the rules or the helper in use.
    async fn fetch(
        &mut self,
        instance: &str,
        fields: &RequestFields,
        instances: &Instances<'_>,
    ) -> Result<(), DiffError> {
        let mut operation = if selects_by_column(fields) { ADMIN_DIFF } else { "diff" };
        if operation == ADMIN_DIFF {
            instances.try_admin_query(Some(instance), operation).await.map_err(AskFault::ColumnsRefused)?;
        }

        let mut may_ask_for_diffs = self.wants_policy_diffs && operation != ADMIN_DIFF;
        let mut fields = fields.clone();
        loop {
            let page: DiffPage = instances.ask_one(instance, operation, &fields, SLOW_PAGE_WITHIN).await?;

            // Only an admin gets the diffs of policies. Whether this user is one is only found out if there are any.
            if may_ask_for_diffs && page.groups.iter().any(|group| group.preflight.changes_policy()) {
                may_ask_for_diffs = false;
                if instances.try_admin_query(Some(instance), ADMIN_DIFF).await.is_ok() {
                    operation = ADMIN_DIFF;
                    continue;
                }
            }

            self.add_unreadable_rows(page.unreadable_rows);
            for group in page.groups {
                self.results.extend(group.names.into_iter().map(|name| (name, group.preflight.clone())));
            }
            for warning in page.warnings {
                if !self.warnings.contains(&warning) {
                    self.warnings.push(warning);
                }
            }

            let Some(next) = page.next else { return Ok(()) };
            fields.insert("after".to_owned(), next.into());
        }
    }

    /// Fetches the encrypted facts of this instance's servers, and runs their preflight checks here.
    async fn try_candidate(
        &mut self,
        candidate: &Candidate,
        instance: &str,
        fields: &RequestFields,
        instances: &Instances<'_>,
    ) -> Result<(), DiffError> {
        let selectors = Selectors::parse(&selector_texts(fields).map(str::to_owned).collect::<Vec<_>>())?;
        let mut pages = SnapshotPages::new(instances, instance, without_columns(fields));
        // Columns are only known once the rows of all servers have been looked up.
        let mut cases = pages.fetch(if selectors.has_columns() { usize::MAX } else { BATCH_SIZE }).await?;
        let confirmed = pages.confirmed.take().unwrap_or_default();

        let bindings = Arc::clone(&pages.bindings);
        let binding_of =
            Box::new(move |name: &Identity| bindings.lock().get(name).cloned().unwrap_or_default());
        let preflight_checker = Arc::new(candidate_checker(
            &candidate.config,
            candidate.decider(),
            binding_of,
            pages.state_dir.as_deref(),
        ));

        // One snapshot, the encrypted facts of one server, is enough to tell whether this user has the key.
        let require_key = |cases: &[PreflightInput]| {
            let first = cases.iter().find_map(|case| Some((&case.host, case.snapshot.as_ref()?)));
            if first.is_some_and(|(host, sealed)| preflight_checker.keys().open(host, sealed).is_none()) {
                return Err(DiffError::Undecryptable { instance: instance.to_owned() });
            }
            Ok(first.is_some())
        };
        let mut has_key = require_key(&cases)?;

        // Columns are those of the previewed inventory, so that the selectors match what they will match later.
        if selectors.has_columns() {
            let mut selection = preflight_checker.row_selection(&selectors).await?;
            for batch in cases.chunks(BATCH_SIZE) {
                selection.add(batch).await;
            }
            let selected = selection.finish()?;
            self.add_unreadable_rows(UnreadableRows::of(&selected));
            cases.retain(|case| selected.hosts.contains(&case.host));
        }

        if !preflight_checker.needs_facts().await {
            pages.skip_facts();
        }

        while !cases.is_empty() {
            let checking = async {
                for batch in cases.chunks(BATCH_SIZE) {
                    for (case, mut result) in
                        batch.iter().zip(preflight_checker.check_on_threads(batch).await)
                    {
                        confirmed.correct(&case.host, &mut result);
                        self.results.insert(case.host.to_string(), result.with_policy_diffs());
                    }
                }
            };
            let (next, ()) = tokio::join!(pages.fetch(BATCH_SIZE), checking);
            cases = next?;
            has_key = has_key || require_key(&cases)?;
        }
        Ok(())
    }

    fn add_unreadable_rows(&mut self, rows: Option<UnreadableRows>) {
        self.unreadable_rows = UnreadableRows::join(self.unreadable_rows.take().into_iter().chain(rows));
    }

    fn print_remarks(&self, has_selectors: bool) {
        for warning in &self.warnings {
            say(&format!("warning: {warning}\n"));
        }
        for name in &self.missing {
            say(&format!(
                "error: no provisioned server matches `{name}`; `quartermaster hosts` shows names and states\n"
            ));
        }
        for line in self.unreadable_rows.iter().flat_map(UnreadableRows::lines) {
            say(&format!("error: {}\n", plain_text(&line, false)));
        }
        if self.results.is_empty() && self.missing.is_empty() {
            say(if has_selectors {
                "no provisioned server matches the selectors\n"
            } else {
                "no server has been provisioned yet\n"
            });
        }
    }
}

/// A paragraph for each group: the result, some of its servers, and the fix.
pub(super) fn text(groups: &[PreflightGroup], has_unapplied_files: bool) -> String {
    let mut out = String::new();
    for group in groups {
        let mut lines = group.preflight.lines();
        if lines.is_empty() {
            let same = if has_unapplied_files {
                "no change, but the latest configuration files are not loaded yet"
            } else {
                "up to date"
            };
            lines.push(same.to_owned());
        } else {
            let more = if group.hosts > MAX_NAMES_PER_GROUP { ", …" } else { "" };
            lines.push(
                group.names.iter().take(MAX_NAMES_PER_GROUP).cloned().collect::<Vec<_>>().join(", ") + more,
            );
        }
        if group.preflight.would_fail() {
            lines.push(format!("{}: {}", show::fix_label(), group.fix));
        }

        let mark = match group.preflight.result {
            PreflightOutcome::Same => '=',
            PreflightOutcome::Differs => '~',
            PreflightOutcome::WouldFail => '✗',
            PreflightOutcome::Unknown => '?',
        };

        // Only the first line of a group has something in the left column.
        let mut head = format!("{mark} {}", servers(group.hosts));
        for line in lines {
            // The line is folded without its head, so that it continues in its own column.
            let margin = " ".repeat(INDENT);
            // Tabs separate the fields of a policy, and do no harm.
            let fields: Vec<_> = line.split('\t').map(|field| plain_text(field, false)).collect();
            let folded = fold_for_stdout(&format!("{margin}{}", fields.join("\t")));
            let _ = match folded.strip_prefix(&margin) {
                Some(text) => writeln!(out, "{head:INDENT$}{text}"),
                // Its first word is too long for that column.
                None if head.is_empty() => writeln!(out, "{folded}"),
                None => writeln!(out, "{head}\n{folded}"),
            };
            head.clear();
        }
    }
    out
}
