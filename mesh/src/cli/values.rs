//! `quartermaster-mesh config …`: sets and shows config values.
//!
//! A machine's own value takes precedence over those of its groups.

use std::path::PathBuf;

use quartermaster_common::cli::out::Out;
use quartermaster_common::cli::{list, table};
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::value::{Json, shown};
use serde_json::json;

use super::bare_value::Ambiguity;
use super::groups::ChangeArgs;
use super::site::{CommandResult, SiteArgs, escaped, fail, print, warn};
use crate::broker::entries::get;
use crate::control::state::ModuleSetting;
use crate::error::MeshError;
use crate::operator::config_dir::value_from_file;

#[derive(Debug, Clone, clap::Subcommand)]
pub enum ConfigCommand {
    /// Set a value
    Set {
        #[command(flatten)]
        args: ConfigArgs,
        /// The value as JSON; anything else is a string
        #[arg(value_name = "JSON", allow_hyphen_values = true, required_unless_present_any = ["file", "json_file"])]
        value: Option<String>,
        /// Use the content of this file as a string value
        #[arg(long, value_name = "FILE", conflicts_with_all = ["value", "json_file"])]
        file: Option<PathBuf>,
        /// Read the value from this JSON file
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
    pub(super) node: String,
    /// The module
    #[arg(value_name = "MODULE")]
    pub(super) module: String,
    /// The key
    #[arg(value_name = "KEY")]
    pub(super) key: String,
    #[command(flatten)]
    pub(super) change: ChangeArgs,
}

pub(super) async fn config(site_args: &SiteArgs, command: &ConfigCommand, out: &mut Out) -> CommandResult {
    let (args, value) = match command {
        ConfigCommand::Set { args, value: Some(value), .. } => {
            // A Jinja template would read an argument such as `no` or `1.10` differently than it looks.
            if let Some(ambiguity) = Ambiguity::of(value) {
                // The site directory may only have the account that writes values. It then stays unknown
                // whether the module has such templates.
                let declared = site_args.mesh()?.values(Some(&args.node)).await.unwrap_or_default();
                warn(ambiguity.check(&declared, &args.module)?);
            }
            (args, Some(Json::read(value.trim()).unwrap_or_else(|| Json::string(value))))
        }
        ConfigCommand::Set { args, file, json_file, .. } => {
            let path = file.as_ref().or(json_file.as_ref());
            let value = path.map(|path| value_from_file(path, json_file.is_some())).transpose()?;
            (args, value)
        }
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

    if value.as_ref().is_some_and(|value| value.get() == "null") {
        let help = "to remove a value, run `quartermaster-mesh config unset NODE MODULE KEY`";
        return Err(MeshError::refused(format!("null is not a valid value; {help}")));
    }
    site_args.mesh()?.set_value(args, value, out).await
}

async fn list_values(
    site_args: &SiteArgs,
    target: Option<&str>,
    module: Option<&str>,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let declared = site_args.mesh()?.values(target).await?;
    let targets =
        target.map(|target| if target.starts_with('@') { vec![target] } else { declared.targets(target) });

    let mut table = table(&["target", "module", "key", "value"]);
    let mut rows = Vec::new();
    for (setting, values) in &declared.values {
        let is_selected = !setting.is_plan() && module.is_none_or(|module| module == setting.module);
        if !is_selected {
            continue;
        }

        // A machine's `targets` are itself and its groups, by precedence, so the first source applies.
        let found: Vec<(&str, &str)> = match &targets {
            Some(targets) => declared.sources(targets, setting).take(1).collect(),
            None => values.iter().map(|(target, value)| (target.as_str(), value.as_str())).collect(),
        };
        for (target, value) in found {
            table.add_row([target, &setting.module, setting.name(), &shown(value)].map(escaped));
            rows.push(json!({
                "target": target, "module": setting.module, "key": setting.config, "value": Json::read(value),
            }));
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
    let declared = site_args.mesh()?.values(Some(target)).await?;
    let targets = if target.starts_with('@') { vec![target] } else { declared.targets(target) };
    let Some((_, value)) = declared.sources(&targets, setting).next() else {
        return Ok(fail(&escaped(&format!(
            "{} of {} is not set for {}",
            setting.name(),
            setting.module,
            targets.join(", ")
        ))));
    };

    if raw && let Ok(text) = serde_json::from_str::<String>(value) {
        out.text(&text);
    } else {
        out.text(&format!("{}\n", value.trim_end()));
    }
    Ok(Exit::Success)
}

async fn why(
    site_args: &SiteArgs,
    node: &str,
    setting: ModuleSetting,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let operator = site_args.connect_to_read().await?;
    let declared = operator.store.load().await?.declared();
    let targets = declared.targets(node);
    let sources: Vec<_> = declared.sources(&targets, &setting).collect();

    // During a rollout, the machine may not have the declared value yet.
    let (current, _) = get(&operator.connections.mesh, setting.bucket(), &setting.key(node)?).await?;
    let current = current.as_deref().map(String::from_utf8_lossy);

    let mut lines: Vec<_> =
        sources.iter().map(|(target, value)| format!("{} from {target}", shown(value))).collect();
    for line in lines.iter_mut().skip(1) {
        line.insert_str(0, "overrides ");
    }
    if sources.is_empty() {
        lines.push(format!("not set for {}", targets.join(", ")));
    }
    if current.as_deref() != sources.first().map(|(_, value)| *value) {
        let current = shown(current.as_deref().unwrap_or("no value"));
        lines.push(format!("{node} currently has {current}: see `quartermaster-mesh rollout status`"));
    }

    let listed: Vec<_> =
        sources.iter().map(|(target, value)| json!({"target": target, "value": Json::read(value)})).collect();
    let value = json!({"sources": listed, "current": current.as_deref().and_then(Json::read)});
    print(out, json, &value, &lines.iter().map(|line| escaped(line) + "\n").collect::<String>());
    Ok(if sources.is_empty() { Exit::Failure } else { Exit::Success })
}
