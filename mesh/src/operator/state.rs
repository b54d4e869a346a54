//! Reads the state of a mesh, for display.
//!
//! It comes from the broker's buckets: the assignments, the machines' reports and needs, and the registry.

use std::collections::BTreeMap;

use quartermaster_common::suggest::{hint, near};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::{Assignment, Planned, read_assignment};
use quartermaster_mesh_proto::records::Need;
use quartermaster_mesh_proto::registry::RegistryEntry;
use quartermaster_mesh_proto::report::Report;
use quartermaster_mesh_proto::{Kind, esc, is_name, key};

use crate::broker::BrokerConnection;
use crate::broker::entries::{BucketEntry, read_entries};
use crate::control::status_poll::Finding;
use crate::error::MeshError;
use crate::logged::OrLog as _;

/// Selects modules. The comments of the fields are help texts of the command line.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub struct Selection {
    /// Show only this machine
    #[arg(value_name = "NODE")]
    pub node: Option<String>,
    /// Show only this module
    #[arg(value_name = "MODULE")]
    pub module: Option<String>,
}

impl Selection {
    /// A subject filter that includes the selected keys.
    fn key_filter(&self) -> String {
        match self.node.as_deref() {
            Some(node) if is_name(node) => format!("{}.>", esc(node)),
            _ => ">".to_owned(),
        }
    }

    pub fn includes(&self, node: &str, module: &str) -> bool {
        self.node.as_deref().is_none_or(|wanted| wanted == node)
            && self.module.as_deref().is_none_or(|wanted| wanted == module)
    }

    /// Returns a message if the selected machine has no modules, or lacks the selected one. It suggests a
    /// similar name.
    pub(crate) async fn explain_no_match(
        &self,
        connection: &BrokerConnection,
    ) -> Result<Option<String>, MeshError> {
        if self.node.is_none() {
            return Ok(None);
        }

        let assignments = async |keys: &str| {
            let rows = read_entries(connection, key::ASSIGNMENTS, keys).await?.into_iter();
            let read = |row: BucketEntry| {
                let (assignment, _) = read_assignment(&row.key, &row.value?).or_log("read an assignment")?;
                Some(assignment)
            };
            Ok::<Vec<_>, MeshError>(rows.filter_map(read).collect())
        };

        // The assignments of other machines are only needed to suggest a name.
        let of_selected_machine = assignments(&self.key_filter()).await?;
        let candidates =
            if of_selected_machine.is_empty() { assignments(">").await? } else { of_selected_machine };
        Ok(self.mismatch_among(&candidates))
    }

    pub(crate) fn mismatch_among(&self, all: &[Assignment]) -> Option<String> {
        let node = self.node.as_deref()?;
        let modules: Vec<_> =
            all.iter().filter(|one| one.node == node).map(|one| one.module.as_str()).collect();
        if modules.is_empty() {
            let similar = near(node, all.iter().map(|one| one.node.as_str()));
            return Some(format!("nothing is assigned to {node}{}", hint(similar)));
        }

        let module = self.module.as_deref().filter(|module| !modules.contains(module))?;
        Some(format!("{module} is not assigned to {node}{}", hint(near(module, modules))))
    }
}

/// A module that is assigned to a node.
#[derive(Debug, Clone)]
pub struct AssignedModule {
    pub assignment: Assignment,
    /// Revision in the assignments bucket.
    pub revision: u64,
    /// Serial number of the signature; 0 if there is no valid one.
    pub serial: u64,
    /// Why the signature is invalid. Readers that pin the controller's key ignore such an assignment.
    pub signature_error: Option<String>,
    /// Latest report of the node's client.
    pub report: Option<Report>,
    /// What the machine says now, if it was asked.
    pub(crate) polled: Option<Finding>,
}

impl AssignedModule {
    /// Returns the reason if the plan can't be parsed.
    pub fn fault(&self) -> Option<String> {
        if let Planned::Unreadable(fault) = &self.assignment.planned { Some(fault.to_string()) } else { None }
    }
}

/// Returns the latest reports, sorted by node and module.
pub async fn reports(connection: &BrokerConnection, selection: &Selection) -> Result<Vec<Report>, MeshError> {
    let found = read_entries(connection, key::APPLIED, &selection.key_filter()).await?;
    let read = |row: BucketEntry| Report::read(&row.value?).or_log("read a report");
    let mut found: Vec<Report> = found.into_iter().filter_map(read).collect();

    found.retain(|report| selection.includes(&report.node, &report.module));
    found.sort_by_cached_key(|report| (report.node.clone(), report.module.clone()));
    Ok(found)
}

/// Returns the needs, sorted by node, module, kind and name.
pub async fn needs(connection: &BrokerConnection, selection: &Selection) -> Result<Vec<Need>, MeshError> {
    let found = read_entries(connection, key::NEEDS, &selection.key_filter()).await?;
    let mut found: Vec<Need> = found
        .into_iter()
        .filter_map(|row| {
            Need::read(&row.value?).or_log(
                "read a value that a module \
            needs",
            )
        })
        .collect();

    found.retain(|need| selection.includes(&need.node, &need.module));
    found.sort_by_cached_key(|need| [&need.node, &need.module, &need.kind, &need.name].map(Clone::clone));
    Ok(found)
}

/// Returns all assigned modules with their latest reports, sorted by node and module.
pub async fn modules(
    connection: &BrokerConnection,
    controller: &PublicNkey,
    selection: &Selection,
) -> Result<Vec<AssignedModule>, MeshError> {
    let latest = reports(connection, selection).await?;
    let mut latest: BTreeMap<(String, String), Report> =
        latest.into_iter().map(|report| ((report.node.clone(), report.module.clone()), report)).collect();

    let mut found = Vec::new();
    for row in read_entries(connection, key::ASSIGNMENTS, &selection.key_filter()).await? {
        let Some(value) = &row.value else { continue };
        // Entries that are not assignments are ignored.
        let Ok((assignment, _)) = read_assignment(&row.key, value) else { continue };
        if selection.includes(&assignment.node, &assignment.module) {
            let report = latest.remove(&(assignment.node.clone(), assignment.module.clone()));
            let signed = row.serial(controller);
            let signature_error = signed.err().map(|error| error.to_string());
            let serial = signed.unwrap_or_default();
            found.push(AssignedModule {
                revision: row.revision,
                serial,
                signature_error,
                report,
                polled: None,
                assignment,
            });
        }
    }

    found.sort_by_cached_key(|assigned| {
        (assigned.assignment.node.clone(), assigned.assignment.module.clone())
    });
    Ok(found)
}

/// Returns the problems in the registry, each with its kind.
pub async fn registry_faults(
    connection: &BrokerConnection,
    controller: &PublicNkey,
) -> Result<Vec<(&'static str, String)>, MeshError> {
    let found: BTreeMap<String, BucketEntry> = read_entries(connection, key::REGISTRY, ">")
        .await?
        .into_iter()
        .map(|row| (row.key.clone(), row))
        .collect();

    let fault = |kind: Kind| {
        let row = found.get(kind.name());
        let Some((row, value)) = row.and_then(|row| Some((row, row.value.as_deref()?))) else {
            return Some("has no entry".to_owned());
        };
        if let Err(fault) = RegistryEntry::read(&row.key, value) {
            return Some(fault.to_string());
        }
        row.serial(controller).err().map(|error| error.to_string())
    };

    Ok(Kind::ALL.into_iter().filter_map(|kind| Some((kind.name(), fault(kind)?))).collect())
}
