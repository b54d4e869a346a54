//! `quartermaster-mesh diff`, `apply` and `export`: a mesh as a folder in git.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::duration::parse_cfg_duration;
use quartermaster_runtime::exit::Exit;
use serde_json::json;

use super::groups::describe;
use super::rollout::{follow_active, patiently};
use super::secrets::{SecretFile, ask_remote, read_secret_files, secret_file, set_secrets, start_rollouts};
use super::site::{CommandResult, SiteArgs, counted, escaped, fail, print, warn};
use super::status::gather;
use crate::error::MeshError;
use crate::folder::{Desired, Difference, SiteFolder, differences};
use crate::lock;
use crate::members::MemberRoll;
use crate::operator::{Change, Declared, Intent, ModuleChange, Operator, unused_secrets};
use crate::state::DeclaredState;
use crate::survey::Condition;
use crate::vault::service::{AdminReply, AdminRequest};

/// Number of machines that are named when a change hasn't arrived.
const MAX_NAMED: usize = 10;
/// Changes are aligned up to this column.
const MAX_WIDTH: usize = 60;

#[derive(Debug, Clone, clap::Args)]
pub struct FolderArgs {
    /// The folder with mesh.yaml and modules/
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Also remove the groups, assignments and values that the folder doesn't have
    #[arg(long)]
    prune: bool,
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
    folder: FolderArgs,
    /// Exit with 1 if `apply` would change something
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    folder: FolderArgs,
    /// Roll out a revision although it was rolled back before
    #[arg(long)]
    retry: bool,
    /// Give a secret the content of a file, in the same rollout; may be given more than once
    #[arg(long = "secret", value_name = "NAME=FILE", value_parser = secret_file)]
    secrets: Vec<SecretFile>,
    /// Wait for the rollouts and the machines; the exit code is 0 only if all of the change has arrived
    #[arg(long)]
    wait: bool,
    /// How long to wait for machines after the rollouts have ended
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_cfg_duration, requires = "wait")]
    timeout: Duration,
    /// Don't wait for machines that are offline; they get the change when they return
    #[arg(long, requires = "wait")]
    allow_offline: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct ExportArgs {
    /// The folder to write; it must be new or empty
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Only write members.jsonl, into a folder that may exist
    #[arg(long)]
    members: bool,
}

impl FolderArgs {
    /// Reads and checks the folder, and prints its warnings. `given` are the secrets that the command sets.
    async fn open(
        &self,
        site_args: &SiteArgs,
        given: &[SecretFile],
        intent: Intent,
    ) -> Result<(Operator, Desired, MemberRoll), MeshError> {
        let folder = SiteFolder::read(&self.dir)?;
        let members = read_members(site_args, &self.dir)?;
        let operator = site_args.session(intent).await?;
        let current = operator.store.load().await?.declared();
        let mut desired = folder.desired(&operator.connections.mesh, &current).await?;
        let names = folder.secrets.iter().chain(given.iter().map(|(name, _)| name));
        desired.warnings.extend(unused_secrets(&desired.applied_to(current, self.prune), names));
        let needed: Vec<_> =
            folder.secrets.iter().filter(|name| !given.iter().any(|(given, _)| given == *name)).collect();
        if !needed.is_empty() {
            match secret_names(&operator).await {
                Some(known) => {
                    desired.warnings.extend(needed.iter().filter(|name| !known.contains(**name)).map(
                        |name| format!("the vault has no {name}: run `quartermaster-mesh vault set {name}`"),
                    ));
                }
                None => drop(
                    desired
                        .warnings
                        .insert("the vault does not respond, so the secrets were not checked".to_owned()),
                ),
            }
        }
        warn(&desired.warnings);
        Ok((operator, desired, members))
    }

    fn change(&self, desired: &Desired, current: DeclaredState) -> Change {
        let name = std::path::absolute(&self.dir)
            .ok()
            .and_then(|dir| Some(dir.file_name()?.to_string_lossy().into_owned()));
        let what = format!("apply {}", name.unwrap_or_default());
        Change {
            after: desired.applied_to(current, self.prune),
            whole: desired.modules(),
            at_once: self.now,
            what,
            ..Change::default()
        }
    }
}

/// Reads the members that `export` has written into a folder.
fn read_members(site_args: &SiteArgs, dir: &Path) -> Result<MemberRoll, MeshError> {
    let broker = site_args.own_broker()?.ok_or(MeshError::NoOwnBroker)?;
    let file = dir.join(MemberRoll::FILE);
    MemberRoll::exported(&file, broker.controller.public()).map_err(MeshError::read(&file))
}

async fn secret_names(operator: &Operator) -> Option<BTreeSet<String>> {
    let AdminReply::Values(values) = ask_remote(operator, &AdminRequest::List).await.ok()? else {
        return None;
    };
    Some(values.into_iter().map(|(name, _)| name).collect())
}

fn lines(found: &[Difference]) -> String {
    let texts: Vec<_> = found.iter().map(|one| escaped(&one.to_string())).collect();
    let width = texts.iter().map(|text| text.chars().count()).max().unwrap_or_default().min(MAX_WIDTH);
    let line = |(one, text): (&Difference, String)| {
        format!(
            "{text:width$}  ({}{})\n",
            counted(one.machines, "machine"),
            if one.staged { ", staged" } else { "" }
        )
    };
    found.iter().zip(texts).map(line).collect::<Vec<_>>().concat()
}

/// The message for each of these modules, whose revisions were rolled back before.
fn rolled_back<'a>(modules: impl IntoIterator<Item = (&'a String, &'a ModuleChange)>) -> Vec<String> {
    modules.into_iter().map(|(name, _)| format!("this revision of {name} was rolled back: see `quartermaster-mesh rollout status {name}`, and change it or use `apply --retry`")).collect()
}

pub(super) async fn diff(
    site_args: &SiteArgs,
    DiffArgs { folder, exit_code }: &DiffArgs,
    out: &mut Out,
) -> CommandResult {
    let (operator, desired, _) = folder.open(site_args, &[], Intent::Read).await?;
    let snapshot = operator.store.load().await?;
    let (before, change) = (snapshot.declared(), folder.change(&desired, snapshot.declared()));
    let modules = change.plan(&snapshot);
    let (found, rejected) = (
        differences(&before, &change.after, &modules),
        rolled_back(modules.iter().filter(|(_, module)| module.was_rolled_back)),
    );
    let kept = differences(&change.after, &desired.declared, &BTreeMap::new());
    warn(&rejected);
    let is_same = found.is_empty() && !modules.values().any(|module| module.is_new);
    let mut text = if is_same { "no changes\n".to_owned() } else { lines(&found) };
    for (name, module) in modules.iter().filter(|(_, module)| found.is_empty() && module.is_new) {
        text.push_str(&escaped(&format!(
            "~ {name}: {} without what is declared",
            counted(module.changed.len(), "machine")
        )));
        text.push('\n');
    }
    text.extend(kept.iter().map(|one| format!("{}  (only with --prune)\n", escaped(&one.to_string()))));
    print(
        out,
        folder.json,
        &json!({"changes": found, "only_with_prune": kept, "rolled_back": rejected, "warnings": desired.warnings}),
        &text,
    );
    Ok(if *exit_code && !is_same { Exit::Failure } else { Exit::Success })
}

pub(super) async fn apply(site_args: &SiteArgs, args: &ApplyArgs, out: &mut Out) -> CommandResult {
    let (folder, values) = (&args.folder, read_secret_files(&args.secrets, false)?);
    let (operator, desired, members) = folder.open(site_args, &args.secrets, Intent::Change).await?;
    operator.catch_up().await?;
    let check = |modules: &BTreeMap<String, ModuleChange>,
                 was_rolled_back: &dyn Fn(&String, &ModuleChange) -> bool| {
        let faults =
            rolled_back(modules.iter().filter(|(name, module)| !args.retry && was_rolled_back(name, module)));
        if faults.is_empty() { Ok(()) } else { Err(MeshError::Refused(faults)) }
    };
    // A revision with other secrets is another revision.
    let snapshot = operator.store.load().await?;
    let planned = folder.change(&desired, snapshot.declared()).plan(&snapshot);
    let fingerprints: BTreeMap<_, _> = planned
        .iter()
        .filter_map(|(name, module)| Some((name, operator.fingerprint(name, module, &values)?)))
        .collect();
    check(&planned, &|name, module| {
        fingerprints.get(name).map_or(module.was_rolled_back, |its| module.rollouts.rejected.contains(its))
    })?;
    operator.prepare_for(&desired.declared, &desired.archives).await?;
    let restored = operator.restore_members(&members).await?;
    warn(
        (restored > 0)
            .then(|| format!("the broker had lost {}, now written back", counted(restored, "member"))),
    );
    let (stored, secrets) = set_secrets(&operator, values, folder.now, true).await?;
    let new = stored.iter().map(|(name, _)| name).chain(secrets.iter().map(|secret| &secret.name));
    let new_secrets: BTreeSet<_> = new.collect();
    let with_new_secrets: BTreeSet<_> =
        new_secrets.iter().filter_map(|name| name.split('/').nth(1)).collect();
    let seen = Mutex::new((DeclaredState::default(), DeclaredState::default(), Vec::new()));
    let edit = |current: DeclaredState| {
        let change = Change { secrets: secrets.clone(), ..folder.change(&desired, current.clone()) };
        *lock(&seen) = (current, change.after.clone(), Vec::new());
        Ok(change)
    };
    let note = |modules: &BTreeMap<String, ModuleChange>| {
        let (before, after, found) = &mut *lock(&seen);
        *found = differences(before, after, modules);
        check(modules, &|name, module| module.was_rolled_back && !with_new_secrets.contains(name.as_str()))
    };
    let mut done = operator.declare(edit, note).await?;
    let more = start_rollouts(&operator, &secrets).await?;
    done.rollouts.extend(
        more.into_iter()
            .filter(|new| !done.rollouts.iter().any(|known| known.module == new.module))
            .collect::<Vec<_>>(),
    );
    for (name, fingerprint) in fingerprints {
        let started = done.rollouts.iter().find(|started| started.module == *name);
        operator
            .note_fingerprint(name, started.map(|started| started.rollout.id.as_str()), fingerprint)
            .await?;
    }
    let found = std::mem::take(&mut lock(&seen).2);
    let (text, mut value) = describe(&done, true);
    value.insert("changes".to_owned(), json!(found));
    value.insert("secrets".to_owned(), json!(new_secrets));
    let mut changes = lines(&found);
    changes.extend(new_secrets.iter().map(|name| format!("~ secret {}\n", escaped(name))));
    let text = Some(changes + &text).filter(|text| !text.is_empty());
    print(out, folder.json, &value.into(), text.as_deref().unwrap_or("no changes\n"));
    if !args.wait {
        return Ok(Exit::Success);
    }
    match follow_active(&operator, &done, &desired.modules(), folder.json, out).await? {
        Exit::Success => arrival(&operator, args, &desired, &done).await,
        failure => Ok(failure),
    }
}

/// Waits until the machines that a change concerns have it. If nothing has changed, an earlier `apply` may not have arrived, so all
/// machines with the folder's modules count.
async fn arrival(
    operator: &Operator,
    args: &ApplyArgs,
    desired: &Desired,
    result: &Declared,
) -> CommandResult {
    let (began, modules, changed) = (Instant::now(), desired.modules(), &result.changed);
    let is_whole = changed.values().all(BTreeSet::is_empty) || !args.secrets.is_empty();
    let counts = |node: &String, module: &String| {
        is_whole && modules.contains(module) || changed.get(module).is_some_and(|nodes| nodes.contains(node))
    };
    loop {
        let status = patiently(true, async || gather(operator).await).await?;
        let current = operator.store.latest().declared();
        if !differences(&current, &desired.applied_to(current.clone(), false), &BTreeMap::new()).is_empty() {
            return Ok(fail(
                "the declaration was changed or rolled back in the meantime: see `quartermaster-mesh diff DIR`",
            ));
        }
        let mut lacking = Vec::new();
        // Ephemeral machines are only missed if no other has the module.
        let is_alone = |module: &String| {
            !status.views.values().any(|view| view.is_online && view.modules.contains_key(module))
        };
        for (node, view) in
            status.views.iter().chain(&status.away).filter(|(_, view)| view.is_online || !args.allow_offline)
        {
            let is_missed = |module: &String| {
                counts(node, module) && (status.views.contains_key(node) || is_alone(module))
            };
            let findings = view
                .modules
                .iter()
                .filter(|(module, found)| found.state != Condition::Applied && is_missed(module));
            lacking.extend(
                findings.map(|(module, found)| {
                    (node, module, format!("{}: {}", found.state.name(), found.reason))
                }),
            );
            let removed = changed
                .iter()
                .filter(|(module, nodes)| nodes.contains(node) && !view.modules.contains_key(*module));
            let removed = removed.filter(|_| !view.is_online && status.views.contains_key(node));
            lacking.extend(
                removed.map(|(module, _)| (node, module, "offline: it may still have the module".to_owned())),
            );
        }
        if lacking.is_empty() {
            let reached = status.views.iter().filter(|(node, view)| {
                let is_changed = changed.values().any(|nodes| nodes.contains(*node));
                view.is_online && (is_changed || view.modules.keys().any(|module| counts(node, module)))
            });
            say(&match reached.count() {
                0 => "the change is stored, but no machine that it concerns is online\n".to_owned(),
                reached => format!("the change has arrived on {}\n", counted(reached, "machine")),
            });
            return Ok(Exit::Success);
        }
        if began.elapsed() >= args.timeout {
            for (node, module, found) in lacking.iter().take(MAX_NAMED) {
                say(&format!("{}\n", escaped(&format!("{node} {module}: {found}"))));
            }
            let machines: BTreeSet<_> = lacking.iter().map(|(node, _, _)| node).collect();
            return Ok(fail(&format!(
                "the change has not arrived on {}",
                counted(machines.len(), "machine")
            )));
        }
        tokio::time::sleep(Duration::from_millis(300 + status.views.len() as u64)).await;
    }
}

pub(super) async fn export(
    site_args: &SiteArgs,
    ExportArgs { dir, members }: &ExportArgs,
    out: &mut Out,
) -> CommandResult {
    if !members
        && dir.read_dir().is_ok_and(|mut entries| {
            entries.any(|entry| entry.is_ok_and(|entry| entry.file_name() != ".git"))
        })
    {
        return Err(MeshError::refused(format!(
            "{} is not empty: choose another folder, or use --members to update only the members",
            dir.display()
        )));
    }
    let earlier = read_members(site_args, dir)?;
    let operator = site_args.reader().await?;
    operator.wait_for_serve().await?;
    let mut files = BTreeMap::new();
    if !members {
        let (snapshot, secrets) = (operator.store.load().await?, secret_names(&operator).await);
        warn(
            (secrets.is_none() && snapshot.needs_vault())
                .then_some("the vault does not respond, so the names of the secrets are missing"),
        );
        let same = Change {
            after: snapshot.declared(),
            whole: snapshot.modules.keys().cloned().collect(),
            ..Change::default()
        };
        for (name, module) in same.plan(&snapshot).iter().filter(|(_, module)| !module.changed.is_empty()) {
            let machines = counted(module.changed.len(), "machine");
            warn([format!(
                "a change of groups was rolled back for {name}; `apply` of this export would try it again on {machines}"
            )]);
        }
        let secrets = secrets.into_iter().flatten().filter(|name| name.starts_with("own/")).collect();
        files = crate::folder::export(&operator.connections.mesh, &snapshot.declared(), &secrets).await?;
    }
    files.insert(MemberRoll::FILE.into(), operator.export_members(&earlier).await?);
    for (path, content) in files.iter().map(|(path, content)| (dir.join(path), content)) {
        let written = std::fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))
            .and_then(|()| std::fs::write(&path, content));
        written.map_err(MeshError::write(&path))?;
    }
    out.text(&format!("wrote {} into {}\n", counted(files.len(), "file"), dir.display()));
    Ok(Exit::Success)
}
