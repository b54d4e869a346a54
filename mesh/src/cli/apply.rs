//! `quartermaster-mesh diff`, `apply` and `export`: the configuration directory in git.
//!
//! `diff` and `apply` both work out a [`Proposal`], which is the mesh's declaration with the directory applied;
//! `diff` shows it, and `apply` stores it. `export` writes the declaration as a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_common::cli::out::Out;
use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::exit::Exit;
use quartermaster_common::suggest::{hint, near};
use quartermaster_common::text::counted;
use quartermaster_mesh_proto::plan::JinjaRules;
use quartermaster_mesh_proto::revision::module_of;
use quartermaster_mesh_proto::rollout::{ShortDigest, StagedSecret};
use serde_json::json;

use super::arrival::{Arrival, UncheckedArgs};
use super::file_changes::describe_files;
use super::groups::describe_change;
use super::live_changes::describe_live;
use super::removal::RemovalArgs;
use super::rollout::{Following, follow_rollouts};
use super::secret_changes::{
    SentSecrets, modules_with_group_secrets, registered_keys, secret_names, staged_names,
};
use super::secret_effects::{SecretDiffArgs, describe_secret};
use super::secret_input::{SecretFile, TrimArgs, secret_file};
use super::secrets::start_rollouts;
use super::site::{CommandResult, SiteArgs, escaped, print, warn};
use crate::control::members::{MemberCache, members};
use crate::control::state::{ALL, DeclaredState, Snapshot};
use crate::error::MeshError;
use crate::operator::config_dir::{
    AppliedDirectories, ConfigDir, Difference, DirectoryDeclaration, MeshFacts, VaultNames, differences,
};
use crate::operator::live::ProposedSecrets;
use crate::operator::preview::{Preview, PreviewFindings, SecretPreview, SecretReaders};
use crate::operator::{
    Change, ChangeOrigin, ChangeOutcome, EarlierJinjaFile, Intent, ModuleChange, Operator,
};

/// Changes are aligned up to this column.
const MAX_WIDTH: usize = 60;
/// Number of leftovers that `apply` names when it refuses a directory.
const MAX_LEFTOVERS: usize = 20;

#[derive(Debug, Clone, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are the flags of a command")]
pub(super) struct ConfigDirArgs {
    /// The directory with mesh.yaml and modules/
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Also remove the groups, assignments and values that are not in the directory
    #[arg(long)]
    prune: bool,
    /// Keep the groups, assignments and values that are not in the directory
    #[arg(long, conflicts_with = "prune")]
    no_prune: bool,
    #[command(flatten)]
    removal: RemovalArgs,
    /// Change all machines at once, without a rollout
    #[arg(long)]
    now: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct DiffArgs {
    #[command(flatten)]
    directory: ConfigDirArgs,
    /// Compare with the files that the machines have now, instead of the declared state
    #[arg(long)]
    live: bool,
    /// Exit with 1 if `apply` would change something, or if the mesh has entries that are not in the directory; with
    /// --live, if a machine would change, has a problem, or was not compared
    #[arg(long)]
    exit_code: bool,
    /// Show only the files of this machine; may be given more than once
    #[arg(long = "machine", value_name = "NODE")]
    machines: Vec<String>,
    #[command(flatten)]
    secrets: SecretDiffArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    directory: ConfigDirArgs,
    /// Roll out a revision even if it was rolled back before
    #[arg(long)]
    retry: bool,
    /// Set a secret to the content of a file, as part of the same rollout; may be given more than once
    #[arg(long = "secret", value_name = "NAME=FILE", value_parser = secret_file)]
    secrets: Vec<SecretFile>,
    #[command(flatten)]
    trim: TrimArgs,
    /// Wait for the rollouts and the machines; exit with 0 only if the whole change has been applied
    #[arg(long)]
    wait: bool,
    /// How long to wait for machines after the rollouts have ended
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_cfg_duration, requires = "wait")]
    timeout: Duration,
    /// Don't wait for machines that are offline; they get the change when they return
    #[arg(long, requires = "wait")]
    allow_offline: bool,
    #[command(flatten)]
    unchecked: UncheckedArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub struct ExportArgs {
    /// The directory to write; it must be new or empty
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Only write members.jsonl, the list of joined and removed machines; the directory may already exist
    #[arg(long)]
    members: bool,
}

/// A directory, and what applying it would do now.
struct Proposal {
    operator: Operator,
    config_dir: ConfigDir,
    desired: DirectoryDeclaration,
    /// The machines that had joined when the directory was exported.
    members: MemberCache,
    /// The present state of the mesh.
    snapshot: Arc<Snapshot>,
    change: Change,
    /// What changes, by module.
    planned: BTreeMap<String, ModuleChange>,
}

/// The latest attempt to store a change. It differs from the [`Proposal`] if another operator was faster.
#[derive(Default)]
struct ApplyAttempt {
    before: DeclaredState,
    after: DeclaredState,
    differences: Vec<Difference>,
}

impl Proposal {
    /// Renders the files of all machines, and prints the warnings. `given` are the secrets that the command
    /// sets.
    async fn review(&self, given: BTreeSet<String>) -> Result<(Preview<'_>, PreviewFindings), MeshError> {
        let connections = &self.operator.connections;
        let has_secrets = !self.config_dir.secrets.is_empty()
            || !given.is_empty()
            || !SecretReaders::new(&self.change.after).is_empty();
        let vault = if has_secrets {
            secret_names(&self.operator).await.map_or(VaultNames::NoReply, VaultNames::Known)
        } else {
            VaultNames::NotAsked
        };

        let applied = AppliedDirectories::load(&connections.state).await;
        let newly_listed = applied.newly_listed(&self.config_dir);
        let is_asked = !newly_listed.is_empty() && matches!(vault, VaultNames::Known(_));
        let staged = if is_asked { staged_names(&self.operator).await? } else { BTreeSet::new() };

        let (joined, _) = members(&connections.state).await?;
        let facts = MeshFacts {
            declared: self.snapshot.declared(),
            joined: joined.iter().map(|member| member.node().to_owned()).collect(),
            vault,
            given,
            newly_listed,
            staged,
        };

        let archives = self.desired.archives(Some(&connections.mesh));
        let preview = Preview::new(&self.snapshot, &self.planned, archives).await;
        let mut found = self.config_dir.review(&preview, &self.change.after, &facts);
        found.warnings.extend(self.desired.warnings.iter().cloned());
        applied.review(&self.desired, &mut found);
        warn(&found.warnings);
        Ok((preview, found))
    }

    /// What setting and deleting these secrets would do together with the directory.
    async fn secret_effects(
        &self,
        args: &SecretDiffArgs,
        at_once: bool,
        preview: &Preview<'_>,
    ) -> Result<Vec<SecretPreview>, MeshError> {
        if args.set_names().next().is_none() && args.deleted.is_empty() {
            return Ok(Vec::new());
        }
        let stored = secret_names(&self.operator).await.ok_or(MeshError::NoVault)?;
        if let Some(name) = args.deleted.iter().find(|name| !stored.contains(*name)) {
            return Err(MeshError::refused(format!("--without-secret: the vault has no secret {name}")));
        }

        let readers = SecretReaders::new(&self.change.after);
        let changes =
            args.set_names().map(|name| (name, false)).chain(args.deleted.iter().map(|name| (name, true)));
        let effects = changes.map(|(name, is_deleted)| {
            let effect = readers.effect(name, is_deleted, &stored, preview);
            // `apply` adds a new value to the rollout that it starts for the module anyway.
            let starts_rollout =
                self.planned.get(module_of(name)).is_some_and(|module| module.starts_rollout);
            let joins_rollout = starts_rollout && !is_deleted && stored.contains(name);
            SecretPreview { staged: (effect.staged || joins_rollout) && !at_once, ..effect }
        });
        Ok(effects.collect())
    }

    /// What is declared but not in the directory.
    fn leftovers(&self) -> Vec<Difference> {
        differences(&self.change.after, &self.desired.declared, &BTreeMap::new())
    }

    /// Refuses certain failures before anything is stored, and leftovers unless the operator keeps them.
    async fn validate(&self, args: &ConfigDirArgs) -> Result<(), MeshError> {
        let (_, found) = self.review(self.change.given_secrets.clone()).await?;
        found.warnings_unless_faulty()?;

        self.operator.check_restore_losses(&self.snapshot, &self.change, &self.planned).await?;
        if !args.no_prune {
            refuse_leftovers(&self.leftovers())?;
        }

        self.operator.check_file_support(&self.snapshot, &self.change, &self.planned).await?;
        self.operator.check_rollout_support(&self.planned).await?;
        if !args.now {
            let secrets: Vec<_> = self.change.given_secrets.iter().map(String::as_str).collect();
            self.operator.check_secret_rollout_support(&secrets).await?;
            self.operator.check_first_value_support(&secrets, secret_names(&self.operator)).await?;
        }
        Ok(())
    }
}

/// What was deleted from the directory must not stay on the machines unnoticed.
fn refuse_leftovers(leftovers: &[Difference]) -> Result<(), MeshError> {
    if leftovers.is_empty() {
        return Ok(());
    }

    let mut names: Vec<_> = leftovers.iter().take(MAX_LEFTOVERS).map(Difference::name).collect();
    if leftovers.len() > MAX_LEFTOVERS {
        names.push(format!("and {} more", leftovers.len() - MAX_LEFTOVERS));
    }
    Err(MeshError::refused(format!(
        "nothing was changed, because the mesh has groups, assignments or values that are not in the directory \
         ({}): remove them with --prune, or keep them with --no-prune",
        names.join(", ")
    )))
}

impl ConfigDirArgs {
    async fn open(&self, site_args: &SiteArgs, intent: Intent) -> Result<Proposal, MeshError> {
        let config_dir = ConfigDir::read(&self.dir)?;
        let members = read_members(site_args, &self.dir)?;
        let operator = site_args.connect_operator(intent).await?;
        if intent == Intent::Change {
            // The broker may have been restored, so `serve` first gets the chance to write back what it lost.
            operator.recover_from_restore().await?;
        }

        let snapshot = operator.store.load().await?;
        let desired = config_dir
            .desired(Some(&operator.connections.mesh), &snapshot.declared(), JinjaRules::Ansible)
            .await?;
        let mut change = self.change(&desired, snapshot.declared());
        let planned =
            operator.plan(&mut change, &snapshot, desired.archives(Some(&operator.connections.mesh))).await?;
        change.check_readable(&snapshot, &planned)?;
        Ok(Proposal { operator, config_dir, desired, members, snapshot, change, planned })
    }

    fn change(&self, desired: &DirectoryDeclaration, current: DeclaredState) -> Change {
        let name = std::path::absolute(&self.dir)
            .ok()
            .and_then(|dir| Some(dir.file_name()?.to_string_lossy().into_owned()));
        let what = format!("apply {}", name.unwrap_or_default());

        Change {
            origin: ChangeOrigin::Directory,
            after: desired.applied_to(current, self.prune),
            modules_given_in_full: desired.modules(),
            at_once: self.now,
            removal: self.removal.choice(),
            what,
            ..Change::default()
        }
    }
}

/// Reads the members that `export` has written into a directory.
fn read_members(site_args: &SiteArgs, dir: &Path) -> Result<MemberCache, MeshError> {
    let broker = site_args.own_broker()?;
    let file = dir.join(MemberCache::FILE);
    MemberCache::exported(&file, broker.controller.public()).map_err(MeshError::read(&file))
}

/// A line for each difference, with its number of machines in a second column.
fn difference_lines(found: &[Difference]) -> String {
    let texts: Vec<_> = found.iter().map(|one| escaped(&one.to_string())).collect();
    let width = texts.iter().map(|text| text.chars().count()).max().unwrap_or_default().min(MAX_WIDTH);

    let line = |(one, text): (&Difference, String)| {
        let pace = match (one.staged, one.at_once) {
            (true, true) => ", partly staged",
            (true, false) => ", staged",
            (false, true) => ", at once",
            (false, false) => "",
        };
        format!("{text:width$}  ({}{pace})\n", counted(one.machines, "machine", "machines"))
    };
    found.iter().zip(texts).map(line).collect::<Vec<_>>().concat()
}

/// The message for each of these modules, whose revisions were rolled back before.
fn rolled_back_messages<'a>(
    modules: impl IntoIterator<Item = (&'a String, &'a ModuleChange)>,
) -> Vec<String> {
    let mut messages = Vec::new();
    for (name, _) in modules {
        messages.push(format!(
            "this revision of {name} was rolled back before: see why with \
             `quartermaster-mesh rollout status {name}`, then correct the module, or try the same revision \
             again with `apply --retry`"
        ));
    }
    messages
}

impl ApplyArgs {
    /// Refuses to repeat a revision that was rolled back, unless `--retry` is given.
    fn check_repeats(
        &self,
        modules: &BTreeMap<String, ModuleChange>,
        was_rolled_back: impl Fn(&String, &ModuleChange) -> bool,
    ) -> Result<(), MeshError> {
        if self.retry {
            return Ok(());
        }

        let faults =
            rolled_back_messages(modules.iter().filter(|(name, module)| was_rolled_back(name, module)));
        if faults.is_empty() { Ok(()) } else { Err(MeshError::Refused(faults)) }
    }
}

pub(super) async fn diff(site_args: &SiteArgs, args: &DiffArgs, out: &mut Out) -> CommandResult {
    let DiffArgs { directory, live, exit_code, machines, secrets } = args;
    let proposal = directory.open(site_args, Intent::Read).await?;
    let (mut preview, mut findings) = proposal.review(secrets.set_names().cloned().collect()).await?;
    let before = proposal.snapshot.declared();

    let earlier_jinja = EarlierJinjaFile::all_in(&before);
    let warnings: Vec<_> = earlier_jinja.iter().map(ToString::to_string).collect();
    warn(&warnings);
    findings.warnings.extend(warnings);

    if !machines.is_empty() {
        let known = &before.machines(ALL) | &proposal.change.after.machines(ALL);
        if let Some(node) = machines.iter().find(|node| !known.contains(*node)) {
            let similar = hint(near(node, known.iter().map(String::as_str)));
            return Err(MeshError::refused(format!("no machine {node} is declared{similar}")));
        }
        preview.narrow(machines);
    }
    if *live {
        return Box::pin(diff_live(&proposal, &preview, findings, args, out)).await;
    }

    let modules = &proposal.planned;
    let found = differences(&before, &proposal.change.after, modules);
    let files = preview.changes(directory.removal.choice());
    let secrets = proposal.secret_effects(secrets, directory.now, &preview).await?;
    let leftovers = proposal.leftovers();
    let rejected = rolled_back_messages(modules.iter().filter(|(_, module)| module.was_rolled_back));
    warn(&rejected);

    let is_same =
        found.is_empty() && secrets.is_empty() && !modules.values().any(|module| module.needs_storing);
    let has_leftovers = !leftovers.is_empty() && !directory.no_prune;
    let mut text =
        if is_same && !has_leftovers { "no changes\n".to_owned() } else { difference_lines(&found) };
    // The declaration is the same, but machines can still lack it, as after a rolled-back change of groups.
    if found.is_empty() && !is_same {
        for (name, module) in modules.iter().filter(|(_, module)| module.needs_storing) {
            text.push_str(&escaped(&format!(
                "~ {name}: {} not in the declared state",
                counted(module.changed.len(), "machine", "machines")
            )));
            text.push('\n');
        }
    }
    text.extend(secrets.iter().map(describe_secret));
    text.extend(leftovers.iter().map(|one| format!("{}  (only with --prune)\n", escaped(&one.to_string()))));
    text.push_str(&describe_files(&files));

    let value = json!({
        "changes": found, "files": files, "only_with_prune": leftovers, "rolled_back": rejected,
        "faults": findings.faults, "warnings": findings.warnings, "missing": findings.missing,
        "earlier_jinja": earlier_jinja, "secrets": secrets,
    });
    print(out, directory.json, &value, &text);
    findings.warnings_unless_faulty()?;
    Ok(if *exit_code && (!is_same || has_leftovers) { Exit::Failure } else { Exit::Success })
}

/// `diff --live`: asks the machines what the proposal would do to their files.
async fn diff_live(
    proposal: &Proposal,
    preview: &Preview<'_>,
    mut findings: PreviewFindings,
    DiffArgs { directory, exit_code, machines, secrets, .. }: &DiffArgs,
    out: &mut Out,
) -> CommandResult {
    let Proposal { operator, desired, members, snapshot, change, planned, .. } = proposal;
    // `apply` would send such a change to no machine.
    if !findings.faults.is_empty() {
        print(out, directory.json, &json!({"faults": findings.faults, "warnings": findings.warnings}), "");
        return Err(MeshError::Refused(findings.faults));
    }

    let mut warnings = rolled_back_messages(planned.iter().filter(|(_, module)| module.was_rolled_back));
    if !directory.no_prune && !proposal.leftovers().is_empty() {
        let warning = "the mesh has groups, assignments or values that are not in the directory, so `apply` \
            needs --prune or --no-prune; this preview keeps them";
        warnings.push(warning.to_owned());
    }
    warn(&warnings);
    findings.warnings.extend(warnings);

    let before = snapshot.declared();
    let set = secrets.read_values()?;
    let after = SecretReaders::new(&change.after);
    let has_given_secrets = !set.is_empty() || !secrets.deleted.is_empty();
    let stored = if has_given_secrets || !after.is_empty() { secret_names(operator).await } else { None };
    let registered = if has_given_secrets {
        registered_keys(operator).await.filter(|_| stored.is_some()).ok_or(MeshError::NoVault)?
    } else {
        BTreeMap::new()
    };
    let secrets = ProposedSecrets {
        before: SecretReaders::new(&before),
        after,
        stored,
        set,
        registered,
        deleted: &secrets.deleted,
    };

    let nodes =
        if machines.is_empty() { preview.affected_machines() } else { machines.iter().cloned().collect() };
    let archives = preview.pack_archives(&nodes, desired.archives(Some(&operator.connections.mesh))).await;
    let live = operator.preview_live(&nodes, members, |node, keys| {
        let mut proposal = preview.proposal(node, change, &archives)?;
        proposal.inputs.secrets = secrets.of(keys)?;
        Ok(proposal)
    });
    let live = live.await?;

    let value = json!({"live": live, "faults": findings.faults, "warnings": findings.warnings});
    print(out, directory.json, &value, &describe_live(&live));
    Ok(if *exit_code && live.differing > 0 { Exit::Failure } else { Exit::Success })
}

pub(super) async fn apply(site_args: &SiteArgs, args: &ApplyArgs, out: &mut Out) -> CommandResult {
    let directory = &args.directory;
    let values = args.trim.read_files(&args.secrets)?;
    let mut proposal = directory.open(site_args, Intent::Change).await?;
    let given_secrets: BTreeSet<_> = values.iter().map(|(name, _)| name.clone()).collect();
    proposal.change.given_secrets.clone_from(&given_secrets);
    proposal.validate(directory).await?;

    let Proposal { operator, config_dir, desired, members, snapshot, change, planned } = proposal;
    let names = config_dir.secrets.keys().chain(&given_secrets);
    // The declaration notes which modules have secrets for groups, so that later changes of groups are
    // staged.
    let group_secrets = modules_with_group_secrets(names.map(String::as_str));

    // A revision with other secrets is another revision. A fingerprint identifies both together.
    let fingerprints: BTreeMap<_, _> = planned
        .iter()
        .filter_map(|(name, module)| Some((name, operator.fingerprint(name, module, &values)?)))
        .collect();
    args.check_repeats(&planned, |name, module| match fingerprints.get(name) {
        Some(fingerprint) => module.rollouts.rejected.contains(fingerprint),
        None => module.was_rolled_back,
    })?;

    operator.create_prerequisites(&desired.declared, &desired.archives).await?;
    let restored = operator.restore_members(&members).await?;
    if restored > 0 {
        warn([format!(
            "the broker had lost the records of {} of the mesh, so they were restored from members.jsonl",
            counted(restored, "member", "members")
        )]);
    }

    // The vault keeps the secrets of a changed module aside, as a batch, until the declaration names it.
    let links =
        change.find_links(&snapshot, &planned, &given_secrets.iter().map(|name| module_of(name)).collect());
    let SentSecrets { names: new_secrets, staged: secrets, batches, secret_batches } =
        SentSecrets::send(&operator, values, &planned, &links.into_keys().collect(), directory.now).await?;
    let with_new_secrets: BTreeSet<_> =
        new_secrets.iter().filter_map(|name| name.split('/').nth(1)).collect();

    // `declare` calls both closures again if another operator was faster.
    let last_attempt = Mutex::new(ApplyAttempt::default());
    let edit = |current: DeclaredState| {
        let change = Change {
            given_secrets: given_secrets.clone(),
            secrets: secrets.clone(),
            batches: batches.clone(),
            secret_batches: secret_batches.clone(),
            group_secrets: group_secrets.clone(),
            ..directory.change(&desired, current.clone())
        };
        *last_attempt.lock() =
            ApplyAttempt { before: current, after: change.after.clone(), differences: Vec::new() };
        Ok(change)
    };
    let check = |modules: &BTreeMap<String, ModuleChange>| {
        let mut attempt = last_attempt.lock();
        attempt.differences = differences(&attempt.before, &attempt.after, modules);
        // The check is repeated for the latest declaration. A module with new secrets was judged by its
        // fingerprint above.
        args.check_repeats(modules, |name, module| {
            module.was_rolled_back && !with_new_secrets.contains(name.as_str())
        })
    };
    let mut done = operator.declare(edit, check).await?;
    roll_out_secrets(&operator, &secrets, fingerprints, &mut done).await?;
    AppliedDirectories::record(&operator.connections.state, &config_dir, &desired, &done.after).await;

    let found = std::mem::take(&mut last_attempt.lock().differences);
    print_applied(&done, &found, &new_secrets, directory.json, out);

    if !args.wait {
        return Ok(Exit::Success);
    }
    wait(&operator, args, &desired, &done, out).await
}

/// Adds the rollouts of staged secrets to `done`. Each gets its module's fingerprint, by which a later
/// `apply` recognizes the same secrets if they are rolled back.
async fn roll_out_secrets(
    operator: &Operator,
    secrets: &[StagedSecret],
    fingerprints: BTreeMap<&String, ShortDigest>,
    done: &mut ChangeOutcome,
) -> Result<(), MeshError> {
    let mut more = start_rollouts(operator, secrets).await?;
    // `declare` may already have started a rollout for the module.
    more.retain(|new| !done.rollouts.iter().any(|known| known.module == new.module));
    done.rollouts.extend(more);

    for (name, fingerprint) in fingerprints {
        let started = done.rollouts.iter().find(|started| started.module == *name);
        let id = started.map(|started| started.rollout.id.as_str());
        operator.store_fingerprint(name, id, fingerprint).await?;
    }
    Ok(())
}

fn print_applied(
    done: &ChangeOutcome,
    found: &[Difference],
    new_secrets: &BTreeSet<String>,
    is_json: bool,
    out: &mut Out,
) {
    let (summary, mut value) = describe_change(done, true);
    value.insert("changes".to_owned(), json!(found));
    value.insert("secrets".to_owned(), json!(new_secrets));

    let mut text = difference_lines(found);
    text.extend(new_secrets.iter().map(|name| format!("~ secret {}\n", escaped(name))));
    text.push_str(&summary);
    if text.is_empty() {
        text.push_str("no changes\n");
    }

    print(out, is_json, &value.into(), &text);
}

/// `apply --wait`: follows the rollouts, and then waits until the machines have the change.
async fn wait(
    operator: &Operator,
    args: &ApplyArgs,
    desired: &DirectoryDeclaration,
    done: &ChangeOutcome,
    out: &mut Out,
) -> CommandResult {
    let modules = desired.modules();
    let following = if args.allow_offline { Following::WithoutOffline } else { Following::ToEnd };
    let exit = follow_rollouts(operator, done, &modules, following, args.unchecked, args.directory.json, out)
        .await?;
    if exit != Exit::Success {
        return Ok(exit);
    }

    // If nothing has changed, an earlier `apply` may not have arrived, so all of the directory's modules
    // count. They also count if secrets were set, which can affect machines that `changed` doesn't list.
    let checks_all_modules = done.changed.values().all(BTreeSet::is_empty) || !args.secrets.is_empty();
    let arrival = Arrival {
        done,
        has_unstaged_secrets: !args.secrets.is_empty() && done.rollouts.is_empty(),
        modules: if checks_all_modules { modules } else { BTreeSet::new() },
        is_pruned: checks_all_modules && args.directory.prune,
        allows_offline: args.allow_offline,
        unchecked: args.unchecked,
        timeout: args.timeout,
    };
    // Another operator may replace the change while this command waits.
    let is_declared = |current: DeclaredState| {
        differences(&current, &desired.applied_to(current.clone(), false), &BTreeMap::new()).is_empty()
    };
    arrival.wait(operator, is_declared).await
}

pub(super) async fn export(
    site_args: &SiteArgs,
    ExportArgs { dir, members: only_members }: &ExportArgs,
    out: &mut Out,
) -> CommandResult {
    if !only_members && has_files(dir) {
        return Err(MeshError::refused(format!(
            "{} is not empty: choose another directory, or use --members to update only members.jsonl",
            dir.display()
        )));
    }

    let earlier = read_members(site_args, dir)?;
    let operator = site_args.connect_to_read().await?;
    operator.wait_for_serve().await?;

    let mut files = if *only_members { BTreeMap::new() } else { declaration_files(&operator).await? };
    files.insert(MemberCache::FILE.into(), operator.export_members(&earlier).await?);

    for (path, content) in &files {
        let path = dir.join(path);
        std::fs::create_dir_all(path.parent().unwrap_or(Path::new("."))).map_err(MeshError::write(&path))?;
        crate::local::private::write_keeping_mode(&path, content).map_err(MeshError::write(&path))?;
    }

    out.text(&format!("wrote {} into {}\n", counted(files.len(), "file", "files"), dir.display()));
    Ok(Exit::Success)
}

/// Whether a directory contains anything besides `.git`.
fn has_files(dir: &Path) -> bool {
    let Ok(mut entries) = dir.read_dir() else { return false };
    entries.any(|entry| entry.is_ok_and(|entry| entry.file_name() != ".git"))
}

/// Returns the files of an export by their paths, except for that of the members.
async fn declaration_files(operator: &Operator) -> Result<BTreeMap<PathBuf, Vec<u8>>, MeshError> {
    let snapshot = operator.store.load().await?;
    snapshot.check_all_readable()?;

    let secrets = secret_names(operator).await;
    if secrets.is_none() && snapshot.needs_vault() {
        warn(["the vault does not respond, so the names of the secrets are missing from the export"]);
    }

    // Applying the same declaration again shows which machines don't have what is declared.
    let same = Change {
        after: snapshot.declared(),
        modules_given_in_full: snapshot.modules.keys().cloned().collect(),
        ..Change::default()
    };
    for (name, module) in same.plan(&snapshot).iter().filter(|(_, module)| !module.changed.is_empty()) {
        let machines = counted(module.changed.len(), "machine", "machines");
        warn([format!(
            "a group change was rolled back for the module {name}; applying this export would retry that \
             change on {machines}"
        )]);
    }

    let readers = SecretReaders::new(&same.after);
    // Only the modules' own secrets are exported, and of those only the names that some machine reads.
    let is_used = |name: &String| name.starts_with("own/") && readers.why_unused(name).is_none();
    let secrets = secrets.into_iter().flatten().filter(is_used).collect();
    crate::operator::config_dir::export(&operator.connections.mesh, &snapshot.declared(), &secrets).await
}
