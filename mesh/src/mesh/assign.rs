//! Assigns modules to nodes and removes them, with signed entries in the assignments bucket.

use quartermaster_proto::mesh::plan::{
    Assignment, Digest, ModuleFile, Placement, Plan, Reference, read_assignment,
};
use quartermaster_proto::mesh::{esc, key};

use super::checks::{encode, names, plan_faults, plan_for, providers, shared_paths};
use super::entries::{delete, put, read_entries, serial_after};
use super::error::MeshError;
use super::setup::prepare_bound;
use super::signer::SigningNkey;
use super::state::{Selection, reports};
use crate::archive;
use crate::client::bus::Bus;
use crate::client::templates::Fetcher;

#[derive(Debug, Clone)]
pub struct NewAssignment {
    pub node: String,
    pub module: String,
    /// The module file; `None` for a module without files to fill.
    pub file: Option<ModuleFile>,
    /// Placement values of the node. They take precedence over those of the module file.
    pub placement: Placement,
    /// Location of the templates. It takes precedence over the one in the module file.
    pub reference: Option<Reference>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignResult {
    /// Revision in the assignments bucket.
    pub revision: u64,
    /// Serial number of the signature.
    pub serial: u64,
    /// Digest of the template archive.
    pub digest: Option<Digest>,
    /// Paths that another module of the node writes too, each with the name of that module.
    pub shared: Vec<(String, String)>,
    /// A message for each provider that is not assigned yet.
    pub unserved: Vec<String>,
}

/// Checks a module with its templates and, if it is valid, writes its assignment. For a provider, also creates its bucket.
///
/// # Errors
/// The module is invalid, its templates can't be fetched, or the broker doesn't store the assignment.
pub async fn assign(
    bus: &Bus,
    signer: &SigningNkey,
    order: &NewAssignment,
) -> Result<AssignResult, MeshError> {
    let (value, checked) = check_assignment(bus, signer, order).await?;
    let own = key::module_key(&order.node, &order.module)?;
    let revision =
        put(bus, key::ASSIGNMENTS, &own, value, Some((signer, checked.serial)), Some(checked.revision))
            .await?;
    Ok(AssignResult { revision, ..checked })
}

/// Like [`assign`], but returns the assignment instead of writing it. The revision is that of the current one.
pub(crate) async fn check_assignment(
    bus: &Bus,
    signer: &SigningNkey,
    order: &NewAssignment,
) -> Result<(Vec<u8>, AssignResult), MeshError> {
    let (node, module) = (order.node.as_str(), order.module.as_str());
    names(node, module)?;
    let own = key::module_key(node, module)?;
    let mut shared = Vec::new();
    let plan = match &order.file {
        Some(file) => Some(checked(bus, order, file).await?),
        None => None,
    };
    let (mut before, mut last) = (0, 0);
    // Providers may be on any node.
    let is_bound = plan.as_ref().is_some_and(|plan| !plan.contents.provisions.is_empty());
    let meant = if is_bound { ">".to_owned() } else { format!("{}.>", esc(node)) };
    let mut others = Vec::new();
    for row in read_entries(bus, key::ASSIGNMENTS, &meant).await? {
        let read = row.value.as_deref().and_then(|value| read_assignment(&row.key, value).ok());
        if row.key == own {
            before = row.revision;
            last = row.serial(&signer.public()).unwrap_or_default();
        } else if let Some((other, _)) = read {
            others.push(other);
        }
    }
    let mut unserved = Vec::new();
    if let Some(plan) = &plan {
        for other in others.iter().filter(|other| other.node == node) {
            let Assignment { module, .. } = other;
            shared.extend(shared_paths(plan, other).into_iter().map(|path| (path, module.clone())));
        }
        let providers = providers(plan, &others);
        if !providers.wrong.is_empty() {
            return Err(MeshError::Refused(providers.wrong));
        }
        unserved = providers.missing;
    }
    let digest = plan.as_ref().map(|plan| plan.templates.digest);
    let is_provider = plan.as_ref().is_some_and(|plan| !plan.contents.provides.is_empty());
    let serial = serial_after(last);
    let value = encode(node, module, plan)?;
    if is_provider {
        prepare_bound(bus, module).await?;
    }
    Ok((value, AssignResult { revision: before, serial, digest, shared, unserved }))
}

/// Signs any bytes and writes them as an assignment, without checking them. For tests of how readers handle invalid assignments.
pub async fn assign_unchecked(
    bus: &Bus,
    signer: &SigningNkey,
    node: &str,
    module: &str,
    value: Vec<u8>,
) -> Result<u64, MeshError> {
    let own = key::module_key(node, module)?;
    put(bus, key::ASSIGNMENTS, &own, value, Some((signer, serial_after(0))), None).await
}

/// Removes a module from a node with a signed removal. Returns the revision of the removal, or `None` if the module was not
/// assigned. The bucket may lack an assignment after a restore from a backup, so the removal is also written if the node still
/// reports the module.
pub async fn unassign(
    bus: &Bus,
    signer: &SigningNkey,
    node: &str,
    module: &str,
) -> Result<Option<u64>, MeshError> {
    names(node, module)?;
    let own = key::module_key(node, module)?;
    let there = read_entries(bus, key::ASSIGNMENTS, &own).await?;
    let selection = Selection { node: Some(node.to_owned()), module: Some(module.to_owned()) };
    if !there.iter().any(|row| row.value.is_some()) && reports(bus, &selection).await?.is_empty() {
        return Ok(None);
    }
    let last = there.iter().filter_map(|row| row.serial(&signer.public()).ok()).max().unwrap_or_default();
    delete(bus, key::ASSIGNMENTS, &own, Some((signer, serial_after(last)))).await.map(Some)
}

async fn checked(bus: &Bus, order: &NewAssignment, file: &ModuleFile) -> Result<Plan, MeshError> {
    let refused = |why: String| MeshError::Refused(vec![why]);
    let Some(reference) = order.reference.clone().or_else(|| file.reference.clone()) else {
        return Err(refused(
            "templates.reference: is missing: add it to the file, or use --templates".to_owned(),
        ));
    };
    let fetched = Fetcher::new(Some(bus.clone())).fetch(&reference).await;
    let bytes =
        fetched.map_err(|source| MeshError::Templates { reference: reference.to_string(), source })?;
    let digest = Digest::of(&bytes);
    if order.reference.is_none()
        && let Some(declared) = file.digest.filter(|declared| *declared != digest)
    {
        return Err(refused(format!(
            "templates.digest: is {declared}, but {reference} has the digest {digest}"
        )));
    }
    let templates = archive::read(&bytes).map_err(|error| refused(error.to_string()))?;
    let plan = plan_for(file, &order.placement, reference, digest);
    let faults = plan_faults(&order.node, &order.module, &plan, &templates);
    if faults.is_empty() { Ok(plan) } else { Err(MeshError::Refused(faults)) }
}
