//! `quartermaster-mesh group …`, and how other commands change what is declared for groups and machines.
//!
//! Each command gives [`Operator::declare`] a function that edits the declaration, and then prints which
//! machines were updated and which rollouts have begun.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::cli::out::Out;
use quartermaster_common::cli::{list, table};
use quartermaster_common::exit::Exit;
use quartermaster_common::suggest::{hint, near};
use quartermaster_common::text::counted;
use quartermaster_mesh_proto::is_bucket_name;
use quartermaster_mesh_proto::join::NamePattern;
use serde_json::{Map, Value, json};

use super::arrival::{UncheckedArgs, wait_for_single_change};
use super::removal::RemovalArgs;
use super::site::{CommandResult, SiteArgs, escaped, print, warn};
use crate::control::state::{ALL, DeclaredState, ModuleRolloutState, ModuleSetting};
use crate::error::MeshError;
use crate::operator::preview::machine_name_warnings;
use crate::operator::{
    Change, ChangeOrigin, ChangeOutcome, Operator, Removal, StartedRollout, check_names, unused_values,
};

#[derive(Debug, Clone, clap::Subcommand)]
pub enum GroupCommand {
    /// Add machines to a group, which is created if necessary; they get the group's modules and config values
    Add {
        #[command(flatten)]
        args: GroupArgs,
        /// If several of a machine's groups set the same value, the highest priority wins, and then the first
        /// name in alphabetical order [default: 0]
        #[arg(long, value_name = "N", allow_negative_numbers = true)]
        priority: Option<i32>,
    },
    /// Remove machines from a group; they lose the group's modules and config values
    Remove(GroupArgs),
    /// List the groups in their order of precedence
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Clone, clap::Args)]
pub struct GroupArgs {
    /// The group
    #[arg(value_parser = group_name)]
    group: String,
    /// The machines, which needn't exist yet: `web1` or `web[001-250].example.net`
    #[arg(value_name = "NODES", required = true)]
    nodes: Vec<NamePattern>,
    #[command(flatten)]
    removal: RemovalArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub(super) struct ChangeArgs {
    /// Change all machines at once, without a rollout
    #[arg(long)]
    pub now: bool,
    /// Wait for the change; exit with 1 if a rollout or machine fails, and warn about offline machines
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub unchecked: UncheckedArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Only `assign` and `unassign` choose this.
    #[arg(skip)]
    pub(super) removal: Removal,
}

fn group_name(text: &str) -> Result<String, &'static str> {
    let name = text.strip_prefix('@').unwrap_or(text);
    if is_bucket_name(name) { Ok(format!("@{name}")) } else { Err("use only letters, digits, `_` and `-`") }
}

pub(super) async fn group(site_args: &SiteArgs, command: &GroupCommand, out: &mut Out) -> CommandResult {
    let args = match command {
        GroupCommand::Add { args, .. } | GroupCommand::Remove(args) => args,
        GroupCommand::List { json } => return list_groups(site_args, *json, out).await,
    };

    let operator = site_args.connect_to_change().await?;
    let done = operator.declare(|declared| edit_group(declared, command, args), |_| Ok(())).await?;

    let size = done.after.groups.get(&args.group).map_or(0, |group| group.machines.len());
    let heading = format!("{} has {}\n", args.group, counted(size, "machine", "machines"));
    print_and_wait(&operator, &args.group, &heading, &done, &args.change, out).await
}

fn edit_group(
    mut after: DeclaredState,
    command: &GroupCommand,
    args: &GroupArgs,
) -> Result<Change, MeshError> {
    let mut group = after.groups.remove(&args.group).unwrap_or_default();
    let nodes = args.nodes.iter().flat_map(NamePattern::names);
    let removal = args.removal.choice();
    let mut named = BTreeSet::new();
    if let GroupCommand::Add { priority, .. } = command {
        group.priority = priority.unwrap_or(group.priority);
        group.machines.extend(nodes);
    } else {
        let size_before = group.machines.len();
        for node in nodes {
            // A machine that has left already may wait for a choice for the files of the group's modules.
            if !group.machines.remove(&node) && removal != Removal::Undecided {
                let assigned = after
                    .values
                    .iter()
                    .filter(|(one, values)| one.is_plan() && values.contains_key(&args.group));
                named.extend(assigned.map(|(setting, _)| (setting.clone(), node.clone())));
            }
        }
        if group.machines.len() == size_before && named.is_empty() {
            return Err(MeshError::refused(format!("none of these machines is in {}", args.group)));
        }
    }

    // An empty group only stays if something is declared for it.
    let has_settings = after.values.values().any(|values| values.contains_key(&args.group));
    if !group.machines.is_empty() || has_settings {
        after.groups.insert(args.group.clone(), group);
    }

    Ok(Change {
        after,
        named,
        removal,
        at_once: args.change.now,
        what: format!("members of {}", args.group),
        ..Change::default()
    })
}

async fn list_groups(site_args: &SiteArgs, json: bool, out: &mut Out) -> CommandResult {
    let declared = site_args.connect_to_read().await?.store.load().await?.declared();
    let named = declared.ordered_groups().into_iter().filter(|(name, _)| *name != ALL);
    let groups = named.map(|(name, group)| (name.as_str(), Some(group.priority))).chain([(ALL, None)]);

    let mut table = table(&["group", "priority", "machines", "modules"]);
    let mut rows = Vec::new();
    for (name, priority) in groups {
        let assigned =
            declared.values.iter().filter(|(setting, values)| setting.is_plan() && values.contains_key(name));
        let modules: Vec<_> = assigned.map(|(setting, _)| setting.module.as_str()).collect();
        let machines = declared.machines(name);

        table.add_row([
            name,
            &priority.map_or_else(|| "last".to_owned(), |priority| priority.to_string()),
            &machines.len().to_string(),
            &escaped(&modules.join(" ")),
        ]);
        rows.push(json!({"group": name, "priority": priority, "machines": machines, "modules": modules}));
    }

    print(out, json, &rows.into(), &list(table));
    Ok(Exit::Success)
}

/// Sets or removes an assignment or a config value.
pub(super) async fn change_value(
    operator: &Operator,
    target: &str,
    setting: ModuleSetting,
    value: Option<String>,
    args: &ChangeArgs,
    out: &mut Out,
) -> CommandResult {
    check_names(target, &setting.module)?;
    setting.key(target)?;

    let is_unassigned = setting.is_plan() && value.is_none();
    let origin = if is_unassigned { ChangeOrigin::Unassign } else { ChangeOrigin::Edit };

    let edit = |mut after: DeclaredState| {
        if value.is_some() {
            check_group_exists(&after, target)?;
        } else {
            check_removal(&after, target, &setting, args.now || args.removal != Removal::Undecided)?;
        }

        after.set(&setting, target, value.as_deref());
        let what = match &setting.config {
            Some(name) => format!("config {name} of {target}"),
            None => format!("assignment of {target}"),
        };
        // The target's machines get the setting even if it was declared before.
        let named = [(setting.clone(), target.to_owned())].into();
        Ok(Change {
            origin,
            after,
            named,
            at_once: args.now,
            removal: args.removal,
            what,
            ..Change::default()
        })
    };
    let done = operator.declare(edit, |_| Ok(())).await?;

    if value.is_some() {
        let connection = Some(&operator.connections.mesh);
        warn(unused_values(connection, &done.after, [&setting], &BTreeMap::new()).await);
    }
    print_and_wait(operator, target, "", &done, args, out).await
}

fn check_group_exists(declared: &DeclaredState, target: &str) -> Result<(), MeshError> {
    if !target.starts_with('@') || target == ALL || declared.groups.contains_key(target) {
        return Ok(());
    }

    let suggestion = hint(near(target, declared.groups.keys().map(String::as_str)));
    Err(MeshError::refused(format!(
        "there is no group {target}: create it with `quartermaster-mesh group add GROUP NODE`{suggestion}"
    )))
}

/// A setting can only be removed from the target that it is declared for.
fn check_removal(
    declared: &DeclaredState,
    target: &str,
    setting: &ModuleSetting,
    may_repeat: bool,
) -> Result<(), MeshError> {
    let name = setting.config.as_ref().unwrap_or(&setting.module);
    let targets = declared.targets(target);
    // The target whose value is in effect. For a machine, that may be one of its groups.
    let source = declared.sources(&targets, setting).next();

    match source {
        Some((source, _)) if source != target => Err(MeshError::refused(format!(
            "{target} inherits {name} from the group {source}: change the group instead"
        ))),
        // A removal is repeated for machines that have missed it, or that wait for a choice for their files.
        None if !may_repeat => Err(MeshError::refused(format!("{target} does not have {name}"))),
        _ => Ok(()),
    }
}

/// What a change has done, as text and as the JSON fields `updated` and `rollouts`.
pub(super) fn describe_change(done: &ChangeOutcome, has_heading: bool) -> (String, Map<String, Value>) {
    let mut lines = Vec::new();
    let has_other_output = has_heading || !done.rollouts.is_empty();
    if !done.updated.is_empty() || !has_other_output {
        lines.push(format!("updated {}\n", counted(done.updated.len(), "machine", "machines")));
    }

    let mut rollouts = Vec::new();
    for StartedRollout { module, rollout, machines, limit } in &done.rollouts {
        let count = counted(*machines, "machine", "machines");
        let name = escaped(module);
        let id = &rollout.id;
        if rollout.state == ModuleRolloutState::Paused {
            lines.push(format!(
                "the rollout to {count} is paused, because it replaces a paused rollout: run \
                 `quartermaster-mesh rollout resume {name}`\n"
            ));
        } else if *machines > 0 || rollout.linked.is_empty() {
            let first = if rollout.starts_with_canary() && *limit > 1 && *machines > 1 {
                "one first and then "
            } else {
                ""
            };
            let limit = if rollout.policy.is_default { limit.min(machines).max(&1) } else { limit };
            lines.push(format!("rolling out to {count}, {first}{limit} at a time: see `quartermaster-mesh rollout status {name} --id {id} --watch`\n"));
        }
        if !rollout.linked.is_empty() {
            let others = escaped(&Vec::from_iter(rollout.linked.clone()).join(", "));
            lines.push(format!(
                "{name} shares a service or a file with {others}, so these modules can only be \
                 rolled back together\n"
            ));
        }
        rollouts.push(json!({"module": module, "machines": machines, "id": id}));
    }

    let mut fields = Map::new();
    fields.insert("updated".to_owned(), json!(done.updated));
    fields.insert("rollouts".to_owned(), rollouts.into());
    (lines.concat(), fields)
}

/// Prints the warnings and the result of a change, and waits for it if `--wait` is given.
async fn print_and_wait(
    operator: &Operator,
    target: &str,
    heading: &str,
    done: &ChangeOutcome,
    args: &ChangeArgs,
    out: &mut Out,
) -> CommandResult {
    warn(&done.warnings);
    warn(machine_name_warnings(&done.after, &BTreeSet::new(), |node| node == target));

    let (text, mut value) = describe_change(done, !heading.is_empty());
    value.insert("target".to_owned(), target.into());
    print(out, args.json, &value.into(), &format!("{heading}{text}"));

    if !args.wait {
        return Ok(Exit::Success);
    }
    // A command that is repeated waits for the rollout that the first one has started.
    wait_for_single_change(operator, done, done.changed.keys(), args.unchecked, args.json, out).await
}
