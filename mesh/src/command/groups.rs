//! `quartermaster-mesh group …`, and how other commands change what is declared for groups and machines.

use quartermaster_runtime::cli::out::Out;
use quartermaster_runtime::cli::{list, table};
use quartermaster_runtime::exit::Exit;
use serde_json::json;

use super::site::{CommandResult, SiteArgs, counted, escaped, print};
use crate::error::MeshError;
use crate::operator::{DeclaredState, Edit, ModuleSetting, Site, declare};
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
    now: bool,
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
    let edit = |declared: &DeclaredState| {
        let mut group = declared.groups.get(&args.group).cloned().unwrap_or_default();
        let nodes = args.nodes.iter().flat_map(NamePattern::names);
        if let GroupCommand::Add { priority, .. } = command {
            group.priority = priority.unwrap_or(group.priority);
            group.machines.extend(nodes);
        } else if nodes.filter(|node| group.machines.remove(node)).count() == 0 {
            return Err(MeshError::refused(format!("none of these machines is in {}", args.group)));
        }
        Ok(Edit::Group(group))
    };
    change(site_args, &args.group, &edit, &args.change, out).await
}

async fn list_groups(site_args: &SiteArgs, json: bool, out: &mut Out) -> CommandResult {
    let (broker, connections) = site_args.connect_service().await?;
    let declared = DeclaredState::load(&connections.state, &broker.controller.public()).await?;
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
    site_args: &SiteArgs,
    target: &str,
    setting: ModuleSetting,
    value: Option<String>,
    args: &ChangeArgs,
    out: &mut Out,
) -> CommandResult {
    let edit = |declared: &DeclaredState| {
        let name = setting.config.as_ref().unwrap_or(&setting.module);
        match declared.sources(&declared.targets(target), &setting).next() {
            Some((source, _)) if value.is_none() && source != target => Err(MeshError::refused(format!(
                "{target} has {name} from {source}: change the group instead"
            ))),
            // With --now, the removal is written anyway, for a broker that was restored from a backup.
            None if value.is_none() && !args.now => {
                Err(MeshError::refused(format!("{target} does not have {name}")))
            }
            _ => Ok(Edit::Value(setting.clone(), value.clone())),
        }
    };
    change(site_args, target, &edit, args, out).await
}

async fn change(
    site_args: &SiteArgs,
    target: &str,
    edit: &dyn Fn(&DeclaredState) -> Result<Edit, MeshError>,
    args: &ChangeArgs,
    out: &mut Out,
) -> CommandResult {
    let _lock = Site::open(&site_args.site)?.lock()?;
    let (broker, connections) = site_args.connect_service().await?;
    let declared = DeclaredState::load(&connections.state, &broker.controller.public()).await?;
    let versions = site_args.site.join("versions.json");
    declared.check_versions(&versions)?;
    let edit = edit(&declared)?;
    let done = declare(&connections, &broker.controller, &declared, target, &edit, args.now).await?;
    DeclaredState::load(&connections.state, &broker.controller.public()).await?.check_versions(&versions)?;
    let mut lines = Vec::new();
    if let Edit::Group(group) = &edit {
        lines.push(format!("{target} has {}\n", counted(group.machines.len(), "machine")));
    }
    if !done.changed.is_empty() || lines.is_empty() && done.rollouts.is_empty() {
        lines.push(format!("updated {}\n", counted(done.changed.len(), "machine")));
    }
    let mut rollouts = Vec::new();
    for rollout in &done.rollouts {
        let (machines, limit) = (counted(rollout.machines, "machine"), rollout.limit());
        let watch = format!("quartermaster-mesh rollout status {} --watch", escaped(&rollout.module));
        lines.push(format!("rolling out to {machines}, {limit} at a time: see `{watch}`\n"));
        rollouts.push(json!({"module": rollout.module, "machines": rollout.machines}));
    }
    let value = json!({"target": target, "updated": done.changed, "rollouts": rollouts});
    print(out, args.json, &value, &lines.concat());
    Ok(Exit::Success)
}
