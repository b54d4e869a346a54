//! `quartermaster-mesh group …`, and how other commands change what is declared for groups and machines.

use std::collections::BTreeMap;

use quartermaster_runtime::cli::out::Out;
use quartermaster_runtime::cli::{list, table};
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::suggest::{hint, near};
use serde_json::{Map, Value, json};

use super::rollout::follow_active;
use super::site::{CommandResult, SiteArgs, counted, escaped, print, warn};
use crate::error::MeshError;
use crate::operator::{Change, Declared, Operator, StartedRollout, check_names, unused_values};
use crate::state::{ALL, DeclaredState, ModuleRolloutState, ModuleSetting};
use crate::wire::is_bucket_name;
use crate::wire::join::NamePattern;

#[derive(Debug, Clone, clap::Subcommand)]
pub enum GroupCommand {
    /// Add machines to a group, which is created if necessary; they get its modules and config values
    Add {
        #[command(flatten)]
        args: GroupArgs,
        /// If several groups of a machine have a value, the highest priority wins, then the first name [default: 0]
        #[arg(long, value_name = "N", allow_negative_numbers = true)]
        priority: Option<i32>,
    },
    /// Remove machines from a group; they lose its modules and config values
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
    change: ChangeArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub struct ChangeArgs {
    /// Change all machines at once, without a rollout
    #[arg(long)]
    pub now: bool,
    /// Follow the rollouts that this starts; the exit code is 1 unless all of them succeed
    #[arg(long)]
    pub wait: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

fn group_name(text: &str) -> Result<String, &'static str> {
    let name = text.strip_prefix('@').unwrap_or(text);
    is_bucket_name(name).then(|| format!("@{name}")).ok_or("use only letters, digits, `_` and `-`")
}

pub(super) async fn group(site_args: &SiteArgs, command: &GroupCommand, out: &mut Out) -> CommandResult {
    let args = match command {
        GroupCommand::Add { args, .. } | GroupCommand::Remove(args) => args,
        GroupCommand::List { json } => return list_groups(site_args, *json, out).await,
    };
    let edit = |mut after: DeclaredState| {
        let mut group = after.groups.remove(&args.group).unwrap_or_default();
        let nodes = args.nodes.iter().flat_map(NamePattern::names);
        if let GroupCommand::Add { priority, .. } = command {
            group.priority = priority.unwrap_or(group.priority);
            group.machines.extend(nodes);
        } else if nodes.filter(|node| group.machines.remove(node)).count() == 0 {
            return Err(MeshError::refused(format!("none of these machines is in {}", args.group)));
        }
        if !group.machines.is_empty() || after.values.values().any(|values| values.contains_key(&args.group))
        {
            after.groups.insert(args.group.clone(), group);
        }
        Ok(Change {
            after,
            at_once: args.change.now,
            what: format!("members of {}", args.group),
            ..Change::default()
        })
    };
    let operator = site_args.operator().await?;
    let done = operator.declare(edit, |_| Ok(())).await?;
    let size = done.after.groups.get(&args.group).map_or(0, |group| group.machines.len());
    finish(
        &operator,
        &args.group,
        &format!("{} has {}\n", args.group, counted(size, "machine")),
        &done,
        &args.change,
        out,
    )
    .await
}

async fn list_groups(site_args: &SiteArgs, json: bool, out: &mut Out) -> CommandResult {
    let declared = site_args.reader().await?.store.load().await?.declared();
    let (mut table, mut rows) = (table(&["group", "priority", "machines", "modules"]), Vec::new());
    let groups = declared.ordered_groups().into_iter().filter(|(name, _)| *name != "@all");
    for (name, priority) in
        groups.map(|(name, group)| (name.as_str(), Some(group.priority))).chain([("@all", None)])
    {
        let assigned = declared
            .values
            .iter()
            .filter(|(setting, values)| setting.config.is_none() && values.contains_key(name));
        let (modules, machines): (Vec<_>, _) =
            (assigned.map(|(setting, _)| setting.module.as_str()).collect(), declared.machines(name));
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

/// Whether changes are declared first. On a broker with a fixed list of users, they are written directly.
pub(super) fn is_declared(site_args: &SiteArgs, target: &str) -> Result<bool, MeshError> {
    match site_args.own_broker()? {
        None if target.starts_with('@') => Err(MeshError::NoOwnBroker),
        broker => Ok(broker.is_some()),
    }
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
    let name = setting.config.as_ref().unwrap_or(&setting.module);
    let edit = |mut after: DeclaredState| {
        let source =
            after.sources(&after.targets(target), &setting).next().map(|(source, _)| source.to_owned());
        let refusal = match source {
            Some(source) if value.is_none() && source != target => {
                format!("{target} has {name} from {source}: change the group instead")
            }
            // With --now, the removal is written anyway, for machines that have missed it.
            None if value.is_none() && !args.now => format!("{target} does not have {name}"),
            _ if value.is_some()
                && target.starts_with('@')
                && target != ALL
                && !after.groups.contains_key(target) =>
            {
                let like = hint(near(target, after.groups.keys().map(String::as_str)));
                format!(
                    "there is no group {target}: create it with `quartermaster-mesh group add GROUP NODE`{like}"
                )
            }
            _ => {
                after.set(&setting, target, value.as_deref());
                let what = setting.config.as_ref().map_or_else(
                    || format!("assignment of {target}"),
                    |name| format!("config {name} of {target}"),
                );
                let named = [(setting.clone(), target.to_owned())].into();
                return Ok(Change { after, named, at_once: args.now, what, ..Change::default() });
            }
        };
        Err(MeshError::refused(refusal))
    };
    let done = operator.declare(edit, |_| Ok(())).await?;
    warn(
        unused_values(
            &operator.connections.mesh,
            &done.after,
            value.as_ref().map(|_| &setting),
            &BTreeMap::new(),
        )
        .await,
    );
    finish(operator, target, "", &done, args, out).await
}

/// What a change has done, as text and as the members `updated` and `rollouts`.
pub(super) fn describe(done: &Declared, has_heading: bool) -> (String, Map<String, Value>) {
    let (mut lines, mut rollouts) = (Vec::new(), Vec::new());
    if !done.updated.is_empty() || !has_heading && done.rollouts.is_empty() {
        lines.push(format!("updated {}\n", counted(done.updated.len(), "machine")));
    }
    for StartedRollout { module, rollout, machines, limit } in &done.rollouts {
        let (count, name, id) = (counted(*machines, "machine"), escaped(module), &rollout.id);
        lines.push(if rollout.state == ModuleRolloutState::Paused {
            format!("the rollout to {count} is paused, like the one that it replaces: run `quartermaster-mesh rollout resume {name}`\n")
        } else {
            format!("rolling out to {count}, {limit} at a time: see `quartermaster-mesh rollout status {name} --id {id} --watch`\n")
        });
        rollouts.push(json!({"module": module, "machines": machines, "id": id}));
    }
    (
        lines.concat(),
        Map::from_iter([
            ("updated".to_owned(), json!(done.updated)),
            ("rollouts".to_owned(), rollouts.into()),
        ]),
    )
}

async fn finish(
    operator: &Operator,
    target: &str,
    heading: &str,
    done: &Declared,
    args: &ChangeArgs,
    out: &mut Out,
) -> CommandResult {
    let (text, mut value) = describe(done, !heading.is_empty());
    value.insert("target".to_owned(), target.into());
    print(out, args.json, &value.into(), &format!("{heading}{text}"));
    if !args.wait {
        return Ok(Exit::Success);
    }
    // A command that is repeated waits for the rollout that the first one has started.
    follow_active(operator, done, done.changed.keys(), args.json, out).await
}
