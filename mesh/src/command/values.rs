//! `quartermaster-mesh config …` and `bind`: set config values, and the values of a provider that has no helper.

use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::suggest::near;
use serde_json::json;

use super::groups::{ChangeArgs, change_value, is_declared};
use super::site::{CommandResult, SiteArgs, escaped, print};
use crate::bus::entries::get;
use crate::error::MeshError;
use crate::operator;
use crate::operator::{
    DeclaredState, ModuleSetting, Selection, Site, modules, needs, set_config, unbind, unset_config,
};
use crate::wire::accounts::Account;
use crate::wire::plan::ProvisionPlan;
use crate::wire::records::Bound;
use crate::wire::value::Json;
use crate::wire::vault::Binding;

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
        ConfigCommand::Set { args, value } => {
            (args, Some(Json::read(value.trim()).unwrap_or_else(|| Json::string(value))))
        }
        ConfigCommand::Unset(args) => (args, None),
        ConfigCommand::Why { node, module, key, json } => {
            let setting = ModuleSetting { module: module.clone(), config: Some(key.clone()) };
            return why(site_args, node, setting, *json, out).await;
        }
    };
    let ConfigArgs { node, module, key, change } = args;
    if value.as_ref().is_some_and(|value| value.get() == "null") {
        let help = "to remove a value, run `quartermaster-mesh config unset`";
        return Err(MeshError::refused(format!("null is not a valid value; {help}")));
    }
    if value.is_some()
        && !node.starts_with('@')
        && let Some(needed) = similar_key(site_args, args).await
    {
        let [module, node, needed, key] = [module, node, &needed, key].map(|name| escaped(name));
        say(&format!("warning: {module} on {node} needs `{needed}`, but not `{key}`\n"));
    }
    if is_declared(site_args, node)? {
        let setting = ModuleSetting { module: module.clone(), config: Some(key.clone()) };
        let value = value.map(|value| value.get().to_owned());
        return change_value(site_args, node, setting, value, change, out).await;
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

async fn why(
    site_args: &SiteArgs,
    node: &str,
    setting: ModuleSetting,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let (broker, connections) = site_args.connect_service().await?;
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
        let current = current.as_deref().unwrap_or("no value");
        lines.push(format!("{node} currently has {current}: see `quartermaster-mesh rollout status`"));
    }
    let listed: Vec<_> =
        sources.iter().map(|(target, value)| json!({"target": target, "value": Json::read(value)})).collect();
    let value = json!({"sources": listed, "current": current.as_deref().and_then(Json::read)});
    print(out, json, &value, &lines.iter().map(|line| escaped(line) + "\n").collect::<String>());
    Ok(if sources.is_empty() { Exit::Failure } else { Exit::Success })
}

#[derive(Debug, Clone, clap::Args)]
pub struct BindArgs {
    /// The consumer's machine
    #[arg(value_name = "NODE")]
    node: String,
    /// The consumer
    #[arg(value_name = "MODULE")]
    module: String,
    /// The provision
    #[arg(value_name = "PROVISION")]
    provision: String,
    /// The entry: {"state":"bound","as":..,"user":..,"values":{..}}
    #[arg(value_name = "JSON", required_unless_present_any = ["refuse", "remove"], conflicts_with_all = ["refuse", "remove"])]
    entry: Option<String>,
    /// The local name, if the module has the provision more than once
    #[arg(long, value_name = "NAME")]
    local: Option<String>,
    /// Refuse the provision, for this reason
    #[arg(long, value_name = "REASON", conflicts_with = "remove")]
    refuse: Option<String>,
    /// Remove the entry
    #[arg(long)]
    remove: bool,
    /// The provider [default: the one in the consumer's plan]
    #[arg(long, value_name = "MODULE")]
    provider: Option<String>,
    /// The provider's machine [default: the one in the plan, or the only one with an account of the provider]
    #[arg(long, value_name = "NODE")]
    at: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn bind(site_args: &SiteArgs, args: &BindArgs, out: &mut Out) -> CommandResult {
    let entry = match &args.refuse {
        Some(reason) => Some(Bound::Refused { reason: reason.clone() }),
        None => args.entry.as_ref().map(|text| Bound::read(text.as_bytes())).transpose()?,
    };
    let (provider, at) = if let Some(provider) = &args.provider {
        (provider.clone(), args.at.clone())
    } else {
        let planned = planned_provision(site_args, args).await?;
        (planned.provider, args.at.clone().or(planned.at))
    };
    let account = provider_account(&Site::open(&site_args.site)?, &provider, at)?;
    let (_, bus) = site_args.connect(&account).await?;
    let binding = Binding {
        provider,
        provision: args.provision.clone(),
        node: args.node.clone(),
        module: args.module.clone(),
        local: args.local.clone(),
    };
    let (what, revision) = match &entry {
        Some(entry @ Bound::Refused { .. }) => ("refused", operator::bind(&bus, &binding, entry).await?),
        Some(entry) => ("bound", operator::bind(&bus, &binding, entry).await?),
        None => ("unbound", unbind(&bus, &binding).await?),
    };
    let Binding { provider, provision, node, module, local } = &binding;
    let account = account.name();
    let value = json!({
        "node": node, "module": module, "provision": provision, "local": local, "state": what,
        "provider": provider, "account": account, "revision": revision,
    });
    let [provision, module, node] = [provision, module, node].map(|name| escaped(name));
    let text = format!("{provision} of {module} on {node} is {what}, as {account}\n");
    print(out, args.json, &value, &text);
    Ok(Exit::Success)
}

/// Returns the provision's entry in the consumer's plan.
async fn planned_provision(site_args: &SiteArgs, args: &BindArgs) -> Result<ProvisionPlan, MeshError> {
    let (site, bus) = site_args.connect(&Account::Controller).await?;
    let selection = Selection { node: Some(args.node.clone()), module: Some(args.module.clone()) };
    let found = modules(&bus, &site.signer()?.public(), &selection).await?;
    let plan = found.first().and_then(|assigned| assigned.assignment.plan());
    let named = plan.and_then(|plan| {
        let is_meant =
            |entry: &&ProvisionPlan| entry.provision == args.provision && entry.local == args.local;
        plan.contents.provisions.iter().find(is_meant).cloned()
    });
    let asked =
        args.local.as_ref().map_or_else(String::new, |local| format!(" with the local name `{local}`"));
    named.ok_or_else(|| {
        MeshError::refused(format!(
            "the plan of {} on {} has no provision `{}`{asked}; to bind it nevertheless, add --provider",
            args.module, args.node, args.provision
        ))
    })
}

/// Returns the account of the provider's helper on machine `at`. Without `at`, the provider must have exactly one account.
fn provider_account(site: &Site, provider: &str, at: Option<String>) -> Result<Account, MeshError> {
    let module = provider.to_owned();
    if let Some(node) = at {
        return Ok(Account::Provider { node, module });
    }
    let has = |account: &Account| matches!(account, Account::Provider { module, .. } if module == provider);
    let mut found = site.accounts()?.into_iter().filter(has);
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one),
        (None, _) => Err(MeshError::NoAccount {
            account: format!("provider.<node>.{provider}"),
            help: "create them with `quartermaster-mesh machine add NODE --provider MODULE`",
        }),
        (Some(_), Some(_)) => {
            Err(MeshError::refused(format!("{provider} is on several machines: choose one with --at")))
        }
    }
}
