//! `quartermaster-mesh config …`: manages config values, which `mesh-config` resolves.

use crate::mesh::{DeclaredState, MeshError, ModuleSetting, Selection, get, needs, set_config, unset_config};
use crate::near::near;
use quartermaster_proto::mesh::accounts::Account;
use quartermaster_proto::mesh::value::Json;
use serde_json::json;

use super::groups::{ChangeArgs, change_value, is_declared};
use super::site::{SiteArgs, escaped, print, run_async};
use quartermaster::cli::out::{Out, say};
use quartermaster::exit::Exit;

#[derive(Debug, Clone, clap::Subcommand)]
pub enum ConfigCommand {
    /// Set a value
    Set {
        #[command(flatten)]
        args: ConfigArgs,
        /// The value as JSON; anything else is a string
        #[arg(value_name = "JSON", allow_hyphen_values = true)]
        value: String,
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
async fn similar_key(place: &SiteArgs, args: &ConfigArgs) -> Option<String> {
    let (_, bus) = place.connect(&Account::Controller).await.ok()?;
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

pub(super) fn config(place: &SiteArgs, command: &ConfigCommand, out: &mut Out) -> Exit {
    let (args, value) = match command {
        ConfigCommand::Set { args, value } => {
            (args, Some(Json::read(value.trim()).unwrap_or_else(|| Json::string(value))))
        }
        ConfigCommand::Unset(args) => (args, None),
        ConfigCommand::Why { node, module, key, json } => {
            return run_async(why(
                place,
                node,
                ModuleSetting { module: module.clone(), config: Some(key.clone()) },
                *json,
                out,
            ));
        }
    };
    let ConfigArgs { node, module, key, change } = args;
    if value.as_ref().is_some_and(|value| value.get() == "null") {
        say("refused: null is not a valid value; to remove a value, run `quartermaster-mesh config unset`\n");
        return Exit::Failure;
    }
    run_async(async {
        if value.is_some()
            && !node.starts_with('@')
            && let Some(needed) = similar_key(place, args).await
        {
            say(&format!(
                "warning: {} on {} needs `{}`, but not `{}`\n",
                escaped(module),
                escaped(node),
                escaped(&needed),
                escaped(key)
            ));
        }
        if is_declared(place, node)? {
            let setting = ModuleSetting { module: module.clone(), config: Some(key.clone()) };
            return change_value(
                place,
                node,
                setting,
                value.map(|value| value.get().to_owned()),
                change,
                out,
            )
            .await;
        }
        let (_, bus) = place.connect(&Account::Config).await?;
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
    })
}

async fn why(
    place: &SiteArgs,
    node: &str,
    setting: ModuleSetting,
    json: bool,
    out: &mut Out,
) -> Result<Exit, MeshError> {
    let (broker, connections) = place.connect_service().await?;
    let declared = DeclaredState::load(&connections.state, &broker.controller.public()).await?;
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
        lines.push(format!(
            "{node} currently has {}: see `quartermaster-mesh rollout status`",
            current.as_deref().unwrap_or("no value")
        ));
    }
    let listed: Vec<_> =
        sources.iter().map(|(target, value)| json!({"target": target, "value": Json::read(value)})).collect();
    let value = json!({"sources": listed, "current": current.as_deref().and_then(Json::read)});
    print(out, json, &value, &lines.iter().map(|line| escaped(line) + "\n").collect::<String>());
    Ok(if sources.is_empty() { Exit::Failure } else { Exit::Success })
}
