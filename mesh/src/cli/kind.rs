//! The one place where commands choose between the two kinds of mesh.
//!
//! With a fixed list of users, commands write directly into the broker's buckets. A mesh with its own broker
//! has a signed declaration with groups and rollouts, and members that have joined by themselves.
//!
//! A command that works in both asks the [`Mesh`]. One that needs a declaration or members calls
//! [`SiteArgs::own_broker`], which refuses the other kind.

use std::collections::BTreeSet;
use std::path::Path;

use futures::future::LocalBoxFuture;
use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::value::Json;

use super::fixed_users::FixedUsersMesh;
use super::groups::ChangeArgs;
use super::modules::PackedAssignment;
use super::own_broker::OwnBrokerMesh;
use super::site::SiteArgs;
use super::status::Findings;
use super::values::ConfigArgs;
use crate::control::state::DeclaredState;
use crate::error::MeshError;
use crate::operator::{OwnBrokerSite, Selection, Site};

pub(super) type MeshFuture<'a, T> = LocalBoxFuture<'a, Result<T, MeshError>>;

/// What the two kinds of mesh do differently. Changes print their results.
pub(super) trait Mesh {
    fn own_broker(&self) -> Result<OwnBrokerSite, MeshError>;

    fn assign<'a>(
        &'a self,
        packed: PackedAssignment,
        change: &'a ChangeArgs,
        out: &'a mut Out,
    ) -> MeshFuture<'a, Exit>;

    fn unassign<'a>(
        &'a self,
        target: &'a str,
        module: &'a str,
        change: &'a ChangeArgs,
        out: &'a mut Out,
    ) -> MeshFuture<'a, Exit>;

    /// `None` removes the value.
    fn set_value<'a>(
        &'a self,
        args: &'a ConfigArgs,
        value: Option<Json>,
        out: &'a mut Out,
    ) -> MeshFuture<'a, Exit>;

    /// The config values, for a command about this machine or group.
    fn values<'a>(&'a self, target: Option<&'a str>) -> MeshFuture<'a, DeclaredState>;

    /// Makes the broker refuse the keys that the directory no longer has, and removes these members. Returns
    /// those that were members.
    fn revoke<'a>(&'a self, members: &'a [String]) -> MeshFuture<'a, Vec<String>>;

    /// Completes a sentence about a machine that `remove` doesn't know.
    fn unknown_machine(&self) -> &'static str;

    /// What the operator must do after the accounts in the broker's configuration have changed.
    fn next_step(&self, configuration: &Path) -> Option<String>;

    /// Asks these machines, and with `with_members` all that have joined, about the selected modules.
    fn poll_findings<'a>(
        &'a self,
        selection: &'a Selection,
        nodes: BTreeSet<String>,
        with_members: bool,
    ) -> MeshFuture<'a, Findings>;
}

impl SiteArgs {
    pub(super) fn mesh(&self) -> Result<Box<dyn Mesh + '_>, MeshError> {
        let Some(mut broker) = OwnBrokerSite::open(&Site::open(&self.site)?)? else {
            return Ok(Box::new(FixedUsersMesh { site_args: self }));
        };

        broker.servers = self.servers.clone().unwrap_or(broker.servers);
        Ok(Box::new(OwnBrokerMesh { site_args: self, broker }))
    }

    pub(super) fn own_broker(&self) -> Result<OwnBrokerSite, MeshError> {
        self.mesh()?.own_broker()
    }
}
