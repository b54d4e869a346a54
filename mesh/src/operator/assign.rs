//! Checks modules, assigns them to nodes and removes them, with signed entries in the assignments bucket.
//!
//! The serial number of the signature grows with each change, so that a machine can refuse an old entry. A
//! provider that doesn't offer what a plan requests is an error. A missing one is only a warning, because it
//! may be assigned later.

use quartermaster_common::suggest::{hint, near};
use quartermaster_mesh_proto::plan::{
    Assignment, Digest, FilePlan, JinjaRules, ModuleFile, Placement, Plan, Planned, Reference, Validators,
    read_assignment,
};
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::signature::restoring;
use quartermaster_mesh_proto::transition::{ChangeCause, Transition};
use quartermaster_mesh_proto::{FieldError, esc, is_name, key};
use quartermaster_mesh_render::archive;
use quartermaster_mesh_render::check::plans::{assignment_faults, merge_warnings, plan_for, plan_warnings};

use super::removal::check_reported_support;
use super::state::{Selection, reports};
use super::{Removal, StoredPlans};
use crate::broker::BrokerConnection;
use crate::broker::entries::{BucketEntry, EntryWrite, put, read_entries, serial_after};
use crate::broker::fetch::Fetcher;
use crate::control::setup::create_provider_bucket;
use crate::control::state::{DeclaredState, ModuleSetting, PLAN, read_plan};
use crate::error::MeshError;
use crate::signer::SigningNkey;

#[derive(Debug, Clone)]
pub struct NewAssignment {
    pub node: String,
    pub module: String,
    /// The module file; `None` for a module without files to render.
    pub file: Option<ModuleFile>,
    /// Values that are part of the assignment, such as the node's ports and directories. They take precedence
    /// over those of the module file.
    pub placement: Placement,
    /// Location of the templates. It takes precedence over the one in the module file.
    pub reference: Option<Reference>,
}

impl NewAssignment {
    /// Jinja files that don't name their rules keep those of the `current` plans. Returns a warning for each
    /// file whose rules change.
    pub(crate) fn keep_jinja_rules(&mut self, current: &DeclaredState) -> Result<Vec<String>, MeshError> {
        let Some(file) = &mut self.file else { return Ok(Vec::new()) };
        let stored = StoredPlans::of(current, &self.module);
        let machines = current.machines(&self.node);

        *file = stored.resolve(file, &self.node, &machines, JinjaRules::Ansible)?;
        Ok(stored.rule_change_warnings(file, &self.node, &machines))
    }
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
    pub missing_providers: Vec<String>,
    /// Probable mistakes in the templates.
    pub warnings: Vec<String>,
}

/// Checks a module with its templates and, if it is valid, writes its assignment. For a provider, also
/// creates the bucket in which it answers the modules that use it. A file with `"engine":"jinja"` keeps the
/// rules that it has in the module's stored assignments.
///
/// # Errors
/// The module is invalid, its templates can't be fetched, or the broker doesn't store the assignment.
pub async fn assign(
    connection: &BrokerConnection,
    signer: &SigningNkey,
    new_assignment: &NewAssignment,
) -> Result<AssignResult, MeshError> {
    assign_with(connection, signer, new_assignment, Removal::Undecided).await
}

/// Like [`assign`], with a choice for the files that leave the module.
pub(crate) async fn assign_with(
    connection: &BrokerConnection,
    signer: &SigningNkey,
    new_assignment: &NewAssignment,
    removal: Removal,
) -> Result<AssignResult, MeshError> {
    let mut new_assignment = new_assignment.clone();
    if new_assignment.file.as_ref().is_some_and(|file| !file.without_rules.is_empty()) {
        let current = assigned_plans(connection, &new_assignment).await?;
        new_assignment.keep_jinja_rules(&current)?;
    }

    let (value, checked) = check_assignment(connection, signer, &new_assignment).await?;
    let entry_key = key::module_key(&new_assignment.node, &new_assignment.module)?;
    let value = String::from_utf8_lossy(&value).into_owned();

    let entries = read_entries(connection, key::ASSIGNMENTS, &entry_key).await?;
    let old = stored_plan(&entries);
    let new = read_plan(&value);
    check_reported_support(
        connection,
        &new_assignment.node,
        &new_assignment.module,
        [old.as_ref(), new.as_ref()],
        removal,
    )
    .await?;

    let entry = signed_entry(
        &entry_key,
        Some(value),
        signer,
        checked.serial,
        transition(&entries, new.as_ref(), removal),
    );
    Ok(AssignResult { revision: entry.write(connection, Some(checked.revision)).await?, ..checked })
}

fn stored_plan(entries: &[BucketEntry]) -> Option<Plan> {
    entries.iter().find_map(|row| read_plan(&String::from_utf8_lossy(row.value.as_deref()?)))
}

/// What becomes of the files that leave the module when the plan `new` replaces the `stored` entry.
fn transition(stored: &[BucketEntry], new: Option<&Plan>, removal: Removal) -> Transition {
    let paths = |plan: Option<&Plan>| plan.into_iter().flat_map(Plan::paths).map(ShortDigest::of).collect();
    let old = stored.iter().find_map(|row| Transition::read(row.transition.as_deref()?)).unwrap_or_default();

    let mut transition = Transition { cause: removal.cause().unwrap_or_default(), ..Transition::default() };
    transition.inherit_choices(&old, &paths(stored_plan(stored).as_ref()), &paths(new));
    transition
}

/// An assignment or its removal, with the transition as a header.
fn signed_entry(
    entry_key: &str,
    value: Option<String>,
    signer: &SigningNkey,
    serial: u64,
    transition: Transition,
) -> EntryWrite {
    let subject = key::kv_subject(key::ASSIGNMENTS, entry_key);
    let cause = transition.cause;

    let mut entry = EntryWrite::new(key::ASSIGNMENTS, entry_key, value, Some((signer, serial)));
    entry.transition = transition.header(signer.expose(), serial, &subject);
    // The signature is for another subject, so that earlier releases, which would delete the files, refuse it.
    if cause == ChangeCause::Restore && entry.value.is_none() {
        entry.signature = Some(signer.sign(serial, &restoring(&subject), b""));
    }
    entry
}

/// Reads the assignments that decide the rules of a module's Jinja files, as if they were a declaration: the
/// node's own, or else those of all nodes.
pub(crate) async fn assigned_plans(
    connection: &BrokerConnection,
    new_assignment: &NewAssignment,
) -> Result<DeclaredState, MeshError> {
    check_names(&new_assignment.node, &new_assignment.module)?;
    let mut declared = DeclaredState::default();
    let has_jinja = new_assignment
        .file
        .iter()
        .flat_map(|file| &file.contents.files)
        .find_map(FilePlan::jinja_rules)
        .is_some();
    if !has_jinja {
        return Ok(declared);
    }

    let entry_key = key::module_key(&new_assignment.node, &new_assignment.module)?;
    let mut rows = read_entries(connection, key::ASSIGNMENTS, &entry_key).await?;
    if rows.iter().all(|row| row.value.is_none()) {
        rows =
            read_entries(connection, key::ASSIGNMENTS, &format!("*.{}", esc(&new_assignment.module))).await?;
    }

    let setting = ModuleSetting::new(&new_assignment.module, PLAN);
    for row in rows {
        if let (Some([node, _]), Some(text)) = (key::parts(&row.key), row.value) {
            declared.set(&setting, &node, Some(&String::from_utf8_lossy(&text)));
        }
    }
    Ok(declared)
}

/// Like [`assign`], but returns the assignment instead of writing it. The revision is that of the current
/// one.
pub(crate) async fn check_assignment(
    connection: &BrokerConnection,
    signer: &SigningNkey,
    new_assignment: &NewAssignment,
) -> Result<(Vec<u8>, AssignResult), MeshError> {
    let node = new_assignment.node.as_str();
    let module = new_assignment.module.as_str();
    check_names(node, module)?;
    let entry_key = key::module_key(node, module)?;

    let (plan, warnings) = match &new_assignment.file {
        Some(file) => {
            let (plan, warnings) = checked_plan(connection, new_assignment, file).await?;
            (Some(plan), warnings)
        }
        None => (None, Vec::new()),
    };

    // Providers may be on any node.
    let needs_providers = plan.as_ref().is_some_and(|plan| !plan.contents.provisions.is_empty());
    let keys = if needs_providers { ">".to_owned() } else { format!("{}.>", esc(node)) };

    let mut revision = 0;
    let mut last_serial = 0;
    let mut other_assignments = Vec::new();
    for row in read_entries(connection, key::ASSIGNMENTS, &keys).await? {
        let parsed = row.value.as_deref().and_then(|value| read_assignment(&row.key, value).ok());
        if row.key == entry_key {
            revision = row.revision;
            last_serial = row.serial(&signer.public()).unwrap_or_default();
        } else if let Some((other, _)) = parsed {
            other_assignments.push(other);
        }
    }

    let mut shared = Vec::new();
    let mut missing_providers = Vec::new();
    if let Some(plan) = &plan {
        for other in other_assignments.iter().filter(|other| other.node == node) {
            shared.extend(shared_paths(plan, other).into_iter().map(|path| (path, other.module.clone())));
        }

        let providers = provider_faults(plan, &other_assignments);
        if let Some(file) = new_assignment.file.as_ref().filter(|_| !providers.wrong.is_empty()) {
            return Err(MeshError::Refused(
                providers.wrong.iter().map(|fault| file.source.describe(fault)).collect(),
            ));
        }
        missing_providers = providers.missing;
    }

    let digest = plan.as_ref().map(|plan| plan.templates.digest);
    let is_provider = plan.as_ref().is_some_and(|plan| !plan.contents.provides.is_empty());
    let serial = serial_after(last_serial);
    let validators = new_assignment.file.as_ref().map_or_default(|file| file.validators.clone());
    let value = encode_assignment(node, module, plan, &validators)?;

    if is_provider {
        create_provider_bucket(connection, module).await?;
    }
    Ok((value, AssignResult { revision, serial, digest, shared, missing_providers, warnings }))
}

/// Signs any bytes and writes them as an assignment, without checking them. For tests of how readers handle
/// invalid assignments.
pub async fn assign_unchecked(
    connection: &BrokerConnection,
    signer: &SigningNkey,
    node: &str,
    module: &str,
    value: Vec<u8>,
) -> Result<u64, MeshError> {
    let entry_key = key::module_key(node, module)?;
    Ok(put(connection, key::ASSIGNMENTS, &entry_key, value, Some((signer, serial_after(0))), None).await?)
}

/// Removes a module from a node with a signed removal. Returns the revision of the removal, or `None` if the
/// module was not assigned. The bucket may lack an assignment after a restore from a backup, so the removal
/// is also written if the node still reports the module.
pub async fn unassign(
    connection: &BrokerConnection,
    signer: &SigningNkey,
    node: &str,
    module: &str,
) -> Result<Option<u64>, MeshError> {
    remove_assignment(connection, signer, node, module, Removal::Undecided).await
}

/// Like [`unassign`], with a choice for the files that leave the module.
pub(crate) async fn remove_assignment(
    connection: &BrokerConnection,
    signer: &SigningNkey,
    node: &str,
    module: &str,
    removal: Removal,
) -> Result<Option<u64>, MeshError> {
    check_names(node, module)?;
    let entry_key = key::module_key(node, module)?;

    let entries = read_entries(connection, key::ASSIGNMENTS, &entry_key).await?;
    let selection = Selection { node: Some(node.to_owned()), module: Some(module.to_owned()) };
    let is_assigned = entries.iter().any(|row| row.value.is_some());
    // The files of an earlier removal may wait for this choice.
    let decides_earlier = removal != Removal::Undecided && !entries.is_empty();
    if !is_assigned && !decides_earlier && reports(connection, &selection).await?.is_empty() {
        return Ok(None);
    }

    let last = entries.iter().filter_map(|row| row.serial(&signer.public()).ok()).max().unwrap_or_default();
    let serial = serial_after(last);

    check_reported_support(connection, node, module, [stored_plan(&entries).as_ref(), None], removal).await?;
    Ok(Some(
        signed_entry(&entry_key, None, signer, serial, transition(&entries, None, removal))
            .write(connection, None)
            .await?,
    ))
}

/// Fetches the templates and checks the module against them. Returns its plan and the warnings.
async fn checked_plan(
    connection: &BrokerConnection,
    new_assignment: &NewAssignment,
    file: &ModuleFile,
) -> Result<(Plan, Vec<String>), MeshError> {
    let Some(reference) = new_assignment.reference.clone().or_else(|| file.reference.clone()) else {
        let fault =
            FieldError::new("templates.reference", "is missing: add it to the file, or use --templates");
        return Err(MeshError::refused(file.source.describe(&fault)));
    };

    let fetched = Fetcher::new(Some(connection.clone())).fetch(&reference).await;
    let bytes =
        fetched.map_err(|source| MeshError::Templates { reference: reference.to_string(), source })?;

    let digest = Digest::of(&bytes);
    // The digest in the file belongs to the file's own reference, not to one that overrides it.
    if new_assignment.reference.is_none()
        && let Some(declared) = file.digest.filter(|declared| *declared != digest)
    {
        let what = format!("is {declared}, but {reference} has the digest {digest}");
        return Err(MeshError::refused(file.source.describe(&FieldError::new("templates.digest", what))));
    }

    let templates = archive::read(&bytes).map_err(|error| MeshError::refused(error.to_string()))?;
    let plan = plan_for(file, &new_assignment.placement, reference, digest);
    let faults =
        assignment_faults(&new_assignment.node, &new_assignment.module, &file.source, &plan, &templates);
    let warnings = [merge_warnings(&file.contents), plan_warnings(&plan, &templates)].concat();
    if faults.is_empty() { Ok((plan, warnings)) } else { Err(MeshError::Refused(faults)) }
}

pub(crate) fn check_names(node: &str, module: &str) -> Result<(), FieldError> {
    for (what, name) in [("the machine's name", node), ("the module's name", module)] {
        if !is_name(name) {
            return Err(FieldError::new(
                what,
                "must be 1 to 255 bytes long, without `/` or control characters",
            ));
        }
    }
    Ok(())
}

/// Encodes an assignment. Fails if readers couldn't parse it.
pub(crate) fn encode_assignment(
    node: &str,
    module: &str,
    plan: Option<Plan>,
    validators: &Validators,
) -> Result<Vec<u8>, FieldError> {
    let planned = plan.map_or(Planned::Nothing, |plan| Planned::Plan(Box::new(plan)));
    let assignment = Assignment { node: node.to_owned(), module: module.to_owned(), planned };
    let bytes = assignment.encode_with(validators);

    match read_assignment(&key::module_key(node, module)?, &bytes)?.0.planned {
        Planned::Unreadable(fault) => Err(fault),
        _ => Ok(bytes),
    }
}

/// Returns the paths that another plan on the same node writes too. The engine lets only one module write a
/// path.
pub(super) fn shared_paths(plan: &Plan, other: &Assignment) -> Vec<String> {
    let Some(other_plan) = other.plan() else { return Vec::new() };
    let other_paths = paths(other_plan);
    paths(plan).into_iter().filter(|path| other_paths.contains(path)).map(str::to_owned).collect()
}

/// Returns every path that a plan writes.
pub(crate) fn paths(plan: &Plan) -> Vec<&str> {
    plan.paths().collect()
}

/// Problems with the providers of a plan.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ProviderFaults {
    /// Providers that are assigned but don't provide what is requested. Waiting doesn't help.
    pub(super) wrong: Vec<FieldError>,
    /// Providers that are not assigned yet.
    pub(super) missing: Vec<String>,
}

/// Checks all providers of a plan. A provider without a valid plan may provide anything.
pub(super) fn provider_faults(plan: &Plan, other_assignments: &[Assignment]) -> ProviderFaults {
    let mut found = ProviderFaults::default();
    for (at, entry) in plan.contents.provisions.iter().enumerate() {
        let is_provider = |other: &&Assignment| {
            other.module == entry.provider && entry.at.as_ref().is_none_or(|node| *node == other.node)
        };
        let field = format!("provisions[{at}]");
        let provider = &entry.provider;

        let mut assigned = other_assignments.iter().filter(is_provider).peekable();
        if assigned.peek().is_none() {
            let machine = match &entry.at {
                Some(at) => format!("{at} does not have"),
                None => "no machine has".to_owned(),
            };
            let known = other_assignments
                .iter()
                .filter(|other| other.plan().is_some_and(|plan| !plan.contents.provides.is_empty()));
            let suggestion = hint(near(provider, known.map(|other| other.module.as_str())));
            found.missing.push(format!("{field}.provider: {machine} the module `{provider}`{suggestion}"));
            continue;
        }

        let Some(plans) = assigned.map(Assignment::plan).collect::<Option<Vec<&Plan>>>() else { continue };
        let offered = plans.into_iter().flat_map(|plan| &plan.contents.provides).map(String::as_str);
        let offered: Vec<&str> = offered.collect();
        if !offered.contains(&entry.provision.as_str()) {
            let suggestion = hint(near(&entry.provision, offered));
            let wanted = &entry.provision;
            let what = format!("`{provider}` does not provide `{wanted}`{suggestion}");
            found.wrong.push(FieldError::new(format!("{field}.provision"), what));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quartermaster_mesh_proto::plan::read_module_file;
    use quartermaster_mesh_render::archive::Templates;
    use quartermaster_mesh_render::check::plans::{plan_faults, provision_faults};

    use super::*;

    fn file(text: &str) -> ModuleFile {
        read_module_file(text.as_bytes()).unwrap().0
    }

    fn reference() -> Reference {
        "file:/t".parse().unwrap()
    }

    fn faults(module: &str, text: &str, template: &str) -> Vec<String> {
        let templates: Templates = [("t".to_owned(), Arc::from(template.as_bytes()))].into();
        let plan = plan_for(&file(text), &Placement::new(), reference(), Digest::of(b""));
        plan_faults("web1", module, &plan, &templates).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_file_of_consumers_is_private_owned_and_of_what_the_module_provides() {
        let module = |write: &str, mode: &str, provides: &str| {
            let text = format!(
                r#"{{"files":[{{"path":"/a","template":"t","owner-at-runtime":"{write}","mode":"{mode}"}}],"provides":["{provides}"]}}"#
            );
            faults("db", &text, "${consumers:sql}")
        };
        assert_eq!(module("owned", "0600", "sql"), Vec::<String>::new());
        for (write, mode, provides) in
            [("owned", "0640", "sql"), ("seed", "0600", "sql"), ("owned", "0600", "other")]
        {
            assert_eq!(module(write, mode, provides).len(), 1, "{write} {mode} {provides}");
        }
    }

    #[test]
    fn a_provider_has_a_name_that_a_bucket_can_have() {
        let text = r#"{"files":[],"provides":["sql"]}"#;
        assert_eq!(faults("data.base", text, "").len(), 1);
        assert_eq!(faults("data-base", text, ""), Vec::<String>::new());
        assert_eq!(faults("data.base", r#"{"files":[]}"#, ""), Vec::<String>::new());
    }

    #[test]
    fn a_machines_placement_goes_before_the_modules() {
        let module = file(r#"{"placement":{"port":{"http":80,"admin":81},"dir":{"data":"/d"}}}"#);
        let machine = file(r#"{"placement":{"port":{"http":3000}}}"#).placement;
        let plan = plan_for(&module, &machine, reference(), Digest::of(b""));
        let bytes = encode_assignment("web1", "forge", Some(plan), &module.validators).unwrap();
        let text = String::from_utf8(bytes).unwrap();
        assert!(
            text.contains(r#""placement":{"dir":{"data":"/d"},"port":{"admin":81,"http":3000}}"#),
            "{text}"
        );
        assert_eq!(
            encode_assignment("web1", "x", None, &Validators::new()).unwrap(),
            br#"{"node":"web1","module":"x"}"#
        );
    }

    #[test]
    fn a_catalog_has_a_provider_for_everything() {
        let uses = |provider: &str, provision: &str| {
            let text = format!(
                r#"{{"provisions":[{{"provision":"{provision}","provider":"{provider}","credential":"none"}}]}}"#
            );
            provision_faults(&[
                ("forge".to_owned(), file(&text)),
                ("db".to_owned(), file(r#"{"provides":["sql"]}"#)),
            ])
        };
        assert_eq!(uses("db", "sql"), []);
        let fault =
            |field, what| vec![("forge".to_owned(), FieldError::new(format!("provisions[0].{field}"), what))];
        assert_eq!(uses("pg", "sql"), fault("provider", "the module catalog has no module `pg`"));
        assert_eq!(uses("db", "kv"), fault("provision", "`db` does not provide `kv`"));
    }

    fn assignment(key: &str, plan: &str) -> Assignment {
        let (node, module) = key.split_once('.').unwrap();
        let templates =
            format!(r#""templates":{{"reference":"file:/t","digest":"sha256:{}"}}"#, "0".repeat(64));
        let plan = if plan.is_empty() {
            String::new()
        } else {
            format!(r#","provisioning":{{{templates},{plan}}}"#)
        };
        let text = format!(r#"{{"node":"{node}","module":"{module}"{plan}}}"#);
        read_assignment(key, text.as_bytes()).unwrap().0
    }

    fn check(entry: &str, wrong: &[&str], missing: &[&str]) {
        let other_assignments = [
            assignment("db1.db", r#""provides":["sql"]"#),
            assignment("db1.bare", ""),
            assignment("web2.app", r#""provisions":[]"#),
        ];
        let text = format!(r#""provisions":[{{"credential":"none",{entry}}}]"#);
        let consumer = assignment("web1.web", &text);
        let found = provider_faults(consumer.plan().unwrap(), &other_assignments);
        let messages: Vec<_> = found.wrong.iter().map(ToString::to_string).collect();
        assert_eq!((messages.as_slice(), found.missing.as_slice()), (&owned(wrong)[..], &owned(missing)[..]));
    }

    fn owned(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn a_provider_is_there_or_not_and_provides_what_is_asked_of_it_or_not() {
        check(r#""provision":"sql","provider":"db""#, &[], &[]);
        check(r#""provision":"sql","provider":"db","at":"db1""#, &[], &[]);
        check(r#""provision":"anything","provider":"bare""#, &[], &[]);
        check(
            r#""provision":"SQL","provider":"db""#,
            &["provisions[0].provision: `db` does not provide `SQL`; did you mean `sql`?"],
            &[],
        );
        check(
            r#""provision":"kv","provider":"app""#,
            &["provisions[0].provision: `app` does not provide `kv`"],
            &[],
        );
        check(
            r#""provision":"sql","provider":"DB""#,
            &[],
            &["provisions[0].provider: no machine has the module `DB`; did you mean `db`?"],
        );
        check(
            r#""provision":"sql","provider":"db","at":"db2""#,
            &[],
            &["provisions[0].provider: db2 does not have the module `db`"],
        );
    }
}
