//! Commands in a mesh with its own broker: changes are declared first, and machines can be asked.
//!
//! An [`Operator`] stores each change in the mesh's signed declaration, from where machines get it at once or
//! in a rollout. `fixed_users` implements [`Mesh`] for the other kind of mesh.

use std::collections::BTreeSet;
use std::path::Path;

use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::value::Json;

use super::groups::{ChangeArgs, change_value};
use super::kind::{Mesh, MeshFuture};
use super::modules::PackedAssignment;
use super::site::{SiteArgs, warn};
use super::status::{Findings, poll_findings};
use super::values::ConfigArgs;
use crate::control::state::{ANY_NODE, DeclaredState, ModuleSetting, PLAN, with_node};
use crate::error::MeshError;
use crate::operator::{
    Intent, Operator, OwnBrokerSite, Selection, check_assignment, create_missing_stores, write_registry,
};

pub(super) struct OwnBrokerMesh<'a> {
    pub site_args: &'a SiteArgs,
    pub broker: OwnBrokerSite,
}

impl OwnBrokerMesh<'_> {
    async fn connect(&self, intent: Intent) -> Result<Operator, MeshError> {
        Box::pin(Operator::connect(self.broker.clone(), intent)).await
    }
}

impl Mesh for OwnBrokerMesh<'_> {
    fn own_broker(&self) -> Result<OwnBrokerSite, MeshError> {
        Ok(self.broker.clone())
    }

    fn assign<'a>(
        &'a self,
        packed: PackedAssignment,
        change: &'a ChangeArgs,
        out: &'a mut Out,
    ) -> MeshFuture<'a, Exit> {
        Box::pin(async move {
            let operator = self.connect(Intent::Change).await?;
            let Operator { broker, connections, .. } = &operator;
            let (_, connection) = self.site_args.connect(&Account::Controller).await?;

            // The new plan is built from the stored plans, so `serve` must first restore any that the broker has lost.
            operator.wait_for_serve().await?;
            let current = operator.store.load().await?.declared();
            let assignment = packed.publish(&connection, &current).await?;
            let (plan, checked) = check_assignment(&connection, &broker.controller, &assignment).await?;
            warn(checked.missing_providers.iter().chain(&checked.warnings));

            // `init` may have run before the broker did. So this creates what machines need there: the
            // streams, and the registry, which says where each kind of value is and has the vault's public
            // key.
            let vault_key = operator.vault_key_to_register().await?;
            write_registry(&connection, &broker.controller, vault_key.as_deref(), false).await?;
            create_missing_stores(connections, broker.settings.replicas).await?;

            // The plan names no machine, so that a group can share it.
            let setting = ModuleSetting::new(&assignment.module, PLAN);
            let plan = with_node(&String::from_utf8_lossy(&plan), ANY_NODE);
            change_value(&operator, &assignment.node, setting, Some(plan), change, out).await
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
            let operator = self.connect(Intent::Change).await?;
            change_value(&operator, target, ModuleSetting::new(module, PLAN), None, change, out).await
        })
    }

    fn set_value<'a>(
        &'a self,
        args: &'a ConfigArgs,
        value: Option<Json>,
        out: &'a mut Out,
    ) -> MeshFuture<'a, Exit> {
        Box::pin(async move {
            let operator = self.connect(Intent::Change).await?;
            let setting = ModuleSetting { module: args.module.clone(), config: Some(args.key.clone()) };
            let value = value.map(|value| value.get().to_owned());

            change_value(&operator, &args.node, setting, value, &args.change, out).await
        })
    }

    fn values<'a>(&'a self, _: Option<&'a str>) -> MeshFuture<'a, DeclaredState> {
        Box::pin(async move {
            let operator = self.connect(Intent::Read).await?;
            Ok(operator.store.load().await?.declared())
        })
    }

    fn revoke<'a>(&'a self, members: &'a [String]) -> MeshFuture<'a, Vec<String>> {
        Box::pin(async move {
            Box::pin(Operator::connect_to_revoke(self.broker.clone())).await?.remove(members).await
        })
    }

    fn unknown_machine(&self) -> &'static str {
        "is not a member of the mesh: see `quartermaster-mesh machine list`"
    }

    /// The operator needn't reload this broker after a change of accounts.
    fn next_step(&self, _: &Path) -> Option<String> {
        None
    }

    fn poll_findings<'a>(
        &'a self,
        selection: &'a Selection,
        nodes: BTreeSet<String>,
        with_members: bool,
    ) -> MeshFuture<'a, Findings> {
        Box::pin(async move {
            let operator = self.connect(Intent::Read).await?;
            poll_findings(&operator, selection, nodes, with_members).await
        })
    }
}
