//! Commands in a mesh with a fixed list of users: changes are written directly into the buckets.
//!
//! This kind of mesh has neither groups nor rollouts, so commands that need them are refused. `own_broker`
//! implements [`Mesh`] for the other kind.
//!
//! An assignment is written with the account `Controller`. `check_direct_write` renders the machine's files
//! in memory, to warn of what a change would break.

use std::collections::BTreeSet;
use std::path::Path;

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::clock::now;
use quartermaster_common::exit::Exit;
use quartermaster_common::suggest::near;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::key::{CONFIG, ConfigKey};
use quartermaster_mesh_proto::value::Json;
use serde_json::json;

use super::groups::ChangeArgs;
use super::kind::{Mesh, MeshFuture};
use super::modules::PackedAssignment;
use super::site::{SiteArgs, escaped, fail, print, warn};
use super::status::Findings;
use super::values::ConfigArgs;
use crate::broker::entries::read_entries;
use crate::control::state::{DeclaredState, ModuleSetting, PLAN};
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::operator::preview::check_direct_write;
use crate::operator::{
    AssignResult, OwnBrokerSite, Selection, Site, assign_with, assigned_plans, check_assignment, needs,
    remove_assignment, set_config, unset_config,
};

pub(super) struct FixedUsersMesh<'a> {
    pub site_args: &'a SiteArgs,
}

impl Mesh for FixedUsersMesh<'_> {
    fn own_broker(&self) -> Result<OwnBrokerSite, MeshError> {
        Err(MeshError::NoOwnBroker)
    }

    fn assign<'a>(
        &'a self,
        packed: PackedAssignment,
        change: &'a ChangeArgs,
        out: &'a mut Out,
    ) -> MeshFuture<'a, Exit> {
        Box::pin(async move {
            refuse_group(&packed.order.node)?;
            if packed.order.file.as_ref().is_some_and(|file| file.contents.rollout.is_some()) {
                return Err(MeshError::NoOwnBroker);
            }

            let (site, connection) = self.site_args.connect(&Account::Controller).await?;
            let current = assigned_plans(&connection, &packed.order).await?;
            let order = packed.publish(&connection, &current).await?;
            // This builds the entry without writing it, so that a change that must fail is refused first.
            let (value, _) = check_assignment(&connection, &site.signer()?, &order).await?;
            let setting = ModuleSetting::new(&order.module, PLAN);
            warn(
                check_direct_write(
                    &connection,
                    &order.node,
                    &setting,
                    Some(&String::from_utf8_lossy(&value)),
                )
                .await?,
            );

            let AssignResult { serial, revision, digest, missing_providers, warnings, .. } =
                assign_with(&connection, &site.signer()?, &order, change.removal).await?;
            warn(missing_providers.iter().chain(&warnings));

            let digest = digest.map(|digest| digest.to_string());
            let value = json!({
                "node": order.node, "module": order.module,
                "serial": serial, "revision": revision, "digest": digest,
            });
            let what = match digest {
                Some(digest) => format!("templates {digest}"),
                None => "without a plan: none of its files are written".to_owned(),
            };
            let [node, module] = [&order.node, &order.module].map(|name| escaped(name));
            let text =
                format!("{module} is assigned to {node}, serial {serial}, revision {revision}, {what}\n");
            print(out, change.json, &value, &text);
            Ok(Exit::Success)
        })
    }

    fn unassign<'a>(
        &'a self,
        target: &'a str,
        module: &'a str,
        change: &'a ChangeArgs,
        out: &'a mut Out,
    ) -> MeshFuture<'a, Exit> {
        Box::pin(async move {
            refuse_group(target)?;
            let (site, connection) = self.site_args.connect(&Account::Controller).await?;
            let revision =
                remove_assignment(&connection, &site.signer()?, target, module, change.removal).await?;

            let is_removed = revision.is_some();
            let value =
                json!({"node": target, "module": module, "removed": is_removed, "revision": revision});
            let [node, module] = [target, module].map(escaped);
            let text = if is_removed { format!("{module} was removed from {node}\n") } else { String::new() };
            print(out, change.json, &value, &text);
            Ok(if is_removed { Exit::Success } else { fail(&format!("{module} is not assigned to {node}")) })
        })
    }

    fn set_value<'a>(
        &'a self,
        args: &'a ConfigArgs,
        value: Option<Json>,
        out: &'a mut Out,
    ) -> MeshFuture<'a, Exit> {
        Box::pin(async move {
            let ConfigArgs { node, module, key, change } = args;
            refuse_group(node)?;

            if value.is_some()
                && let Some(needed) = similar_key(self.site_args, args).await
            {
                let [module, node, needed, key] = [module, node, &needed, key].map(|name| escaped(name));
                say(&format!(
                    "warning: {module} on {node} uses the config key `{needed}`, but not `{key}`; \
                     check the spelling\n"
                ));
            }

            // The account for values can't read plans, and may be all that this directory has.
            match self.site_args.connect(&Account::Controller).await {
                Ok((_, connection)) => {
                    let setting = ModuleSetting { module: module.clone(), config: Some(key.clone()) };
                    warn(
                        check_direct_write(&connection, node, &setting, value.as_ref().map(Json::get))
                            .await?,
                    );
                }
                Err(error) => warn([format!("the change could not be validated: {error}")]),
            }

            let (_, connection) = self.site_args.connect(&Account::Config).await?;
            let revision = match &value {
                Some(value) => set_config(&connection, node, module, key, value).await?,
                None => unset_config(&connection, node, module, key).await?,
            };

            if change.json {
                let done = ChangedConfig { node, module, key, value: value.as_ref(), revision };
                out.text(&format!("{}\n", serde_json::to_string(&done).unwrap_or_default()));
            } else {
                let what = if value.is_some() { "set" } else { "unset" };
                out.text(&format!(
                    "{} of {} on {} is {what}\n",
                    escaped(key),
                    escaped(module),
                    escaped(node)
                ));
            }
            Ok(Exit::Success)
        })
    }

    /// The values in the bucket count as declared for their machines.
    fn values<'a>(&'a self, target: Option<&'a str>) -> MeshFuture<'a, DeclaredState> {
        Box::pin(async move {
            refuse_group(target.unwrap_or_default())?;
            let (_, connection) = self.site_args.connect(&Account::Controller).await?;

            let mut declared = DeclaredState::default();
            for row in read_entries(&connection, CONFIG, ">").await? {
                if let Some((key, value)) = ConfigKey::read(&row.key).zip(row.value) {
                    let setting = ModuleSetting { module: key.module, config: Some(key.name) };
                    declared.set(&setting, &key.node, Some(&String::from_utf8_lossy(&value)));
                }
            }
            Ok(declared)
        })
    }

    /// Nothing is sent: the broker refuses a removed account once it has reloaded its configuration.
    fn revoke<'a>(&'a self, _: &'a [String]) -> MeshFuture<'a, Vec<String>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn unknown_machine(&self) -> &'static str {
        "has no accounts"
    }

    fn next_step(&self, configuration: &Path) -> Option<String> {
        Some(format!("reload {} in the broker (nats-server --signal reload)", configuration.display()))
    }

    /// No account may ask the machines here. This kind of mesh has no `status`, so the brokers' certificates
    /// are checked instead.
    fn poll_findings<'a>(
        &'a self,
        _: &'a Selection,
        _: BTreeSet<String>,
        _: bool,
    ) -> MeshFuture<'a, Findings> {
        Box::pin(async move {
            if Site::open(&self.site_args.site)?.settings()?.broker_ca.is_some()
                && let Some(certificates) = self.site_args.connect(&Account::Controller).await?.1.certificates
                && let Some(problem) = certificates.problem(now().seconds()).await
            {
                warn([format!("{problem}: run `quartermaster-mesh init`")]);
            }
            Ok(Findings::new())
        })
    }
}

fn refuse_group(target: &str) -> Result<(), MeshError> {
    if target.starts_with('@') { Err(MeshError::NoOwnBroker) } else { Ok(()) }
}

/// Returns the config key that was probably meant, if the module needs a similar key but not this one.
/// Returns `None` if its needs are unknown, for example because it has no plan yet.
async fn similar_key(site_args: &SiteArgs, args: &ConfigArgs) -> Option<String> {
    let (_, connection) = site_args.connect(&Account::Controller).await.or_log("connect to the broker")?;
    let selection = Selection { node: Some(args.node.clone()), module: Some(args.module.clone()) };
    let needs = needs(&connection, &selection).await.or_log("read the needs")?;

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
