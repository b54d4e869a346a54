//! `quartermaster-mesh bind`: sets the values of a provider that has no helper.
//!
//! Normally the provider's helper program answers a consumer with the values to use. This command writes that
//! answer instead, with the helper's account.

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::plan::ProvisionPlan;
use quartermaster_mesh_proto::records::Bound;
use quartermaster_mesh_proto::vault::Binding;
use serde_json::json;

use super::site::{CommandResult, SiteArgs, escaped, print};
use crate::error::MeshError;
use crate::operator::{self, Selection, Site, modules, unbind};

#[derive(Debug, Clone, clap::Args)]
pub struct BindArgs {
    /// The machine of the consuming module
    #[arg(value_name = "NODE")]
    node: String,
    /// The module that consumes the provision
    #[arg(value_name = "MODULE")]
    module: String,
    /// The provision: a service that the module requests from a provider, such as a database
    #[arg(value_name = "PROVISION")]
    provision: String,
    /// The provider's answer: {"state":"bound","as":..,"user":..,"values":{..}}
    #[arg(value_name = "JSON", required_unless_present_any = ["refuse", "remove"], conflicts_with_all = ["refuse", "remove"])]
    entry: Option<String>,
    /// The local name, if the module has the provision more than once
    #[arg(long, value_name = "NAME")]
    local: Option<String>,
    /// Refuse the provision, for this reason
    #[arg(long, value_name = "REASON", conflicts_with = "remove")]
    refuse: Option<String>,
    /// Remove the stored answer
    #[arg(long)]
    remove: bool,
    /// The provider module [default: the one in the consuming module's plan]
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
    let (_, connection) = site_args.connect(&account).await?;

    let binding = Binding {
        provider,
        provision: args.provision.clone(),
        node: args.node.clone(),
        module: args.module.clone(),
        local: args.local.clone(),
    };
    let (what, revision) = match &entry {
        Some(entry @ Bound::Refused { .. }) => {
            ("refused", operator::bind(&connection, &binding, entry).await?)
        }
        Some(entry) => ("bound", operator::bind(&connection, &binding, entry).await?),
        None => ("unbound", unbind(&connection, &binding).await?),
    };

    let Binding { provider, provision, node, module, local } = &binding;
    let account = account.name();
    let value = json!({
        "node": node, "module": module, "provision": provision, "local": local, "state": what,
        "provider": provider, "account": account, "revision": revision,
    });

    let [provision, module, node] = [provision, module, node].map(|name| escaped(name));
    let text = format!("{provision} of {module} on {node} is {what}, using the account {account}\n");
    say("note: this takes effect at once, without a rollout, like all values that come from a provider\n");
    print(out, args.json, &value, &text);
    Ok(Exit::Success)
}

/// Returns the provision's entry in the consumer's plan.
async fn planned_provision(site_args: &SiteArgs, args: &BindArgs) -> Result<ProvisionPlan, MeshError> {
    let (site, connection) = site_args.connect(&Account::Controller).await?;
    let selection = Selection { node: Some(args.node.clone()), module: Some(args.module.clone()) };
    let found = modules(&connection, &site.signer()?.public(), &selection).await?;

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
            "the plan of {} on {} has no provision `{}`{asked}; to bind it anyway, add --provider",
            args.module, args.node, args.provision
        ))
    })
}

/// Returns the account of the provider's helper on machine `at`. Without `at`, the provider must have exactly
/// one account.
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
        (Some(_), Some(_)) => Err(MeshError::refused(format!(
            "the provider {provider} is on several machines: choose one with --at"
        ))),
    }
}
