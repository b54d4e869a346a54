//! `quartermaster-mesh config …`: sets and shows config values.

use std::path::PathBuf;

use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::cli::{list, table};
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::suggest::near;
use serde_json::json;

use super::groups::{ChangeArgs, change_value, is_declared};
use super::site::{CommandResult, SiteArgs, escaped, fail, print};
use crate::bus::entries::{get, read_entries};
use crate::error::MeshError;
use crate::operator::{Selection, needs, set_config, unset_config};
use crate::state::{DeclaredState, ModuleSetting};
use crate::wire::accounts::Account;
use crate::wire::key::{CONFIG, ConfigKey};
use crate::wire::value::Json;

#[derive(Debug, Clone, clap::Subcommand)]
pub enum ConfigCommand {
    /// Set a value
    Set {
        #[command(flatten)]
        args: ConfigArgs,
        /// The value as JSON; anything else is a string
        #[arg(value_name = "JSON", allow_hyphen_values = true, required_unless_present_any = ["file", "json_file"])]
        value: Option<String>,
        /// Take the text of this file as a string
        #[arg(long, value_name = "FILE", conflicts_with_all = ["value", "json_file"])]
        file: Option<PathBuf>,
        /// Take the JSON in this file
        #[arg(long, value_name = "FILE", conflicts_with = "value")]
        json_file: Option<PathBuf>,
    },
    /// List the declared values; for a machine, those that apply to it
    List {
        /// Only this machine or group
        #[arg(value_name = "NODE|@GROUP")]
        target: Option<String>,
        /// Only this module
        module: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print a declared value as JSON
    Get {
        /// The machine or the group
        #[arg(value_name = "NODE|@GROUP")]
        target: String,
        /// The module
        module: String,
        /// The key
        key: String,
        /// Print a string without quotes and escapes
        #[arg(long)]
        raw: bool,
    },
    /// Remove a value
    Unset(ConfigArgs),
    /// Show where a machine's value comes from
    Why {
        /// The machine
        node: String,
        /// The module
        module: String,
        /// The key
        key: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Clone, clap::Args)]
pub struct ConfigArgs {
    /// The machine or the group
    #[arg(value_name = "NODE|@GROUP")]
    node: String,
    /// The module
    #[arg(value_name = "MODULE")]
    module: String,
    /// The key
    #[arg(value_name = "KEY")]
    key: String,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Returns the config key that was probably meant, if the module needs a similar key but not this one. Returns `None` if its
/// needs are unknown, for example because it has no plan yet.
async fn similar_key(site_args: &SiteArgs, args: &ConfigArgs) -> Option<String> {
    let (_, bus) = site_args.connect(&Account::Controller).await.ok()?;
    let selection = Selection { node: Some(args.node.clone()), module: Some(args.module.clone()) };
    let needs = needs(&bus, &selection).await.ok()?;
    let keys: Vec<&str> =
        needs.iter().filter(|need| need.kind == "config").map(|need| need.name.as_str()).collect();
    if keys.contains(&args.key.as_str()) {
        return None;
    }
    near(&args.key, keys).map(str::to_owned)
}

/// The output with `--json`.
#[derive(serde::Serialize)]
struct ChangedConfig<'a> {
    node: &'a str,
    module: &'a str,
    key: &'a str,
    /// Exactly as stored; `null` after `unset`.
    value: Option<&'a Json>,
    revision: u64,
}

pub(super) async fn config(site_args: &SiteArgs, command: &ConfigCommand, out: &mut Out) -> CommandResult {
    let (args, value) = match command {
        ConfigCommand::Set { args, value: Some(value), .. } => {
            (args, Some(Json::read(value.trim()).unwrap_or_else(|| Json::string(value))))
        }
        ConfigCommand::Set { args, file, json_file, .. } => (
            args,
            file.as_ref()
                .or(json_file.as_ref())
                .map(|path| Json::from_file(path, json_file.is_some()))
                .transpose()?,
        ),
        ConfigCommand::List { target, module, json } => {
            return list_values(site_args, target.as_deref(), module.as_deref(), *json, out).await;
        }
        ConfigCommand::Get { target, module, key, raw } => {
            let setting = ModuleSetting { module: module.clone(), config: Some(key.clone()) };
            return get_value(site_args, target, &setting, *raw, out).await;
        }
        ConfigCommand::Unset(args) => (args, None),
        ConfigCommand::Why { node, module, key, json } => {
            let setting = ModuleSetting { module: module.clone(), config: Some(key.clone()) };
            return why(site_args, node, setting, *json, out).await;
        }
    };
    let ConfigArgs { node, module, key, change } = args;
    if value.as_ref().is_some_and(|value| value.get() == "null") {
        let help = "to remove a value, run `quartermaster-mesh config unset NODE MODULE KEY`";
        return Err(MeshError::refused(format!("null is not a valid value; {help}")));
    }
    if is_declared(site_args, node)? {
        let setting = ModuleSetting { module: module.clone(), config: Some(key.clone()) };
        let value = value.map(|value| value.get().to_owned());
        return change_value(&site_args.operator().await?, node, setting, value, change, out).await;
    }
    if value.is_some()
        && let Some(needed) = similar_key(site_args, args).await
    {
        let [module, node, needed, key] = [module, node, &needed, key].map(|name| escaped(name));
        say(&format!("warning: {module} on {node} needs `{needed}`, but not `{key}`\n"));
    }
    let (_, bus) = site_args.connect(&Account::Config).await?;
    let revision = match &value {
        Some(value) => set_config(&bus, node, module, key, value).await?,
        None => unset_config(&bus, node, module, key).await?,
    };
    if change.json {
        let done = ChangedConfig { node, module, key, value: value.as_ref(), revision };
        out.text(&format!("{}\n", serde_json::to_string(&done).unwrap_or_default()));
    } else {
        let what = if value.is_some() { "set" } else { "unset" };
        out.text(&format!("{} of {} on {} is {what}\n", escaped(key), escaped(module), escaped(node)));
    }
    Ok(Exit::Success)
}

/// On a broker with a fixed list of users, the values in the bucket count as declared for their machines.
async fn declared_values(site_args: &SiteArgs, target: Option<&str>) -> Result<DeclaredState, MeshError> {
    if is_declared(site_args, target.unwrap_or_default())? {
        return Ok(site_args.reader().await?.store.load().await?.declared());
    }
    let ((_, bus), mut declared) = (site_args.connect(&Account::Controller).await?, DeclaredState::default());
    for row in read_entries(&bus, CONFIG, ">").await? {
        if let (Some(ConfigKey { node, module, name, .. }), Some(value)) =
            (ConfigKey::read(&row.key), row.value)
        {
            declared.set(
                &ModuleSetting { module, config: Some(name) },
                &node,
                Some(&String::from_utf8_lossy(&value)),
            );
        }
    }
    Ok(declared)
}

async fn list_values(
    site_args: &SiteArgs,
    target: Option<&str>,
    module: Option<&str>,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let declared = declared_values(site_args, target).await?;
    let targets =
        target.map(|target| if target.starts_with('@') { vec![target] } else { declared.targets(target) });
    let (mut table, mut rows) = (table(&["target", "module", "key", "value"]), Vec::new());
    for (setting, values) in declared.values.iter().filter(|(setting, _)| {
        setting.config.is_some() && module.is_none_or(|module| module == setting.module)
    }) {
        let found: Vec<(&str, &str)> = match &targets {
            Some(targets) => declared.sources(targets, setting).take(1).collect(),
            None => values.iter().map(|(target, value)| (target.as_str(), value.as_str())).collect(),
        };
        for (target, value) in found {
            table.add_row([target, &setting.module, setting.name(), value].map(escaped));
            rows.push(json!({"target": target, "module": setting.module, "key": setting.config, "value": Json::read(value)}));
        }
    }
    print(out, json, &rows.into(), &list(table));
    Ok(Exit::Success)
}

async fn get_value(
    site_args: &SiteArgs,
    target: &str,
    setting: &ModuleSetting,
    raw: bool,
    out: &mut Out,
) -> CommandResult {
    let declared = declared_values(site_args, Some(target)).await?;
    let targets = if target.starts_with('@') { vec![target] } else { declared.targets(target) };
    let Some((_, value)) = declared.sources(&targets, setting).next() else {
        return Ok(fail(&escaped(&format!(
            "{} of {} is not set for {}",
            setting.name(),
            setting.module,
            targets.join(", ")
        ))));
    };
    out.text(
        &serde_json::from_str::<String>(value).ok().filter(|_| raw).unwrap_or_else(|| format!("{value}\n")),
    );
    Ok(Exit::Success)
}

async fn why(
    site_args: &SiteArgs,
    node: &str,
    setting: ModuleSetting,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let operator = site_args.reader().await?;
    let (connections, declared) = (&operator.connections, operator.store.load().await?.declared());
    let targets = declared.targets(node);
    let sources: Vec<_> = declared.sources(&targets, &setting).collect();
    let (current, _) = get(&connections.mesh, setting.bucket(), &setting.key(node)?).await?;
    let current = current.as_deref().map(String::from_utf8_lossy);
    let mut lines: Vec<_> = sources.iter().map(|(target, value)| format!("{value} from {target}")).collect();
    lines.iter_mut().skip(1).for_each(|line| line.insert_str(0, "overrides "));
    if sources.is_empty() {
        lines.push(format!("not set for {}", targets.join(", ")));
    }
    if current.as_deref() != sources.first().map(|(_, value)| *value) {
        let current = current.as_deref().unwrap_or("no value");
        lines.push(format!("{node} currently has {current}: see `quartermaster-mesh rollout status`"));
    }
    let listed: Vec<_> =
        sources.iter().map(|(target, value)| json!({"target": target, "value": Json::read(value)})).collect();
    let value = json!({"sources": listed, "current": current.as_deref().and_then(Json::read)});
    print(out, json, &value, &lines.iter().map(|line| escaped(line) + "\n").collect::<String>());
    Ok(if sources.is_empty() { Exit::Failure } else { Exit::Success })
}
