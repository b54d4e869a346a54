//! `quartermaster-mesh publish`, `assign`, `unassign` and `check`: upload templates, assign modules, and
//! check them offline.
//!
//! Templates go to the broker's object store as one archive, which an assignment names by its reference.

use std::path::{Path, PathBuf};

use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;
use quartermaster_common::text::counted;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::plan::{Digest, ModuleFile, Placement, Reference};
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_proto::{Kind, key};
use quartermaster_mesh_render::archive::Templates;
use quartermaster_mesh_render::check::plans::{assignment_faults, plan_for};
use quartermaster_mesh_render::offline::{
    Findings, MODULE, OfflineError, check as check_modules, check_template, read_document, read_file,
    read_templates, read_templates_for,
};
use serde_json::{Value, json};

use super::groups::ChangeArgs;
use super::removal::RemovalArgs;
use super::render::{JinjaArgs, check_site};
use super::site::{CommandResult, SiteArgs, block_on, escaped, fail, print, print_json, warn};
use crate::broker::BrokerConnection;
use crate::cli::daemon::print_error;
use crate::control::state::DeclaredState;
use crate::error::MeshError;
use crate::operator::config_dir::ConfigDir;
use crate::operator::{NewAssignment, Published, bundle, object_name, publish_archive};

#[derive(Debug, Clone, clap::Args)]
pub struct PublishArgs {
    /// Directory of templates, or an archive of them (tar, plain or compressed with gzip or zstd)
    #[arg(value_name = "DIR|ARCHIVE")]
    templates: PathBuf,
    /// Name in the object store [default: a directory's name with the start of its digest, or an archive's
    /// file name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct AssignArgs {
    /// The machine or the group
    #[arg(value_name = "NODE|@GROUP")]
    node: String,
    /// The module
    #[arg(value_name = "MODULE")]
    module: String,
    /// The module's file (module.json); without this option, the module writes no files
    #[arg(long = "module", value_name = "FILE")]
    file: Option<PathBuf>,
    /// The module's templates: a reference printed by `publish`, or a directory to publish now [default: the
    /// reference in FILE]
    #[arg(long, value_name = "REFERENCE|DIR", requires = "file")]
    templates: Option<String>,
    /// A placement value, such as a port or path on this machine: `port.http=3000`,
    /// `dir.data=/var/lib/forge`; may be given more than once
    #[arg(long = "set", value_name = "KIND.NAME=VALUE", value_parser = parse_placement, requires = "file")]
    placement: Vec<(Kind, String, Json)>,
    #[command(flatten)]
    removal: RemovalArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub struct UnassignArgs {
    /// The machine or the group
    #[arg(value_name = "NODE|@GROUP")]
    node: String,
    /// The module
    #[arg(value_name = "MODULE")]
    module: String,
    #[command(flatten)]
    removal: RemovalArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Parses `KIND.NAME=VALUE`. A value that isn't valid JSON is a string.
fn parse_placement(text: &str) -> Result<(Kind, String, Json), String> {
    let (name, value) = text.split_once('=').ok_or("expected KIND.NAME=VALUE")?;
    let (kind, name) = name.split_once('.').ok_or("expected KIND.NAME=VALUE")?;
    let kind = Kind::from_name(kind).filter(|kind| kind.is_placement());
    let kind = kind.ok_or("the kind must be dir, access, port, seat or machine")?;
    if name.is_empty() {
        return Err("the name is empty".to_owned());
    }

    Ok((kind, name.to_owned(), Json::read(value).unwrap_or_else(|| Json::string(value))))
}

pub(super) async fn publish(site_args: &SiteArgs, args: &PublishArgs, out: &mut Out) -> CommandResult {
    let (name, bytes) = pack(&args.templates)?;
    let name = args.name.as_ref().unwrap_or(&name);
    let (_, connection) = site_args.connect(&Account::Controller).await?;
    let Published { reference, digest, is_new } = publish_archive(&connection, name, bytes).await?;

    let reference = reference.to_string();
    let digest = digest.to_string();
    let text = format!("reference {reference}\ndigest {digest}\n");
    print(out, args.json, &json!({"reference": reference, "digest": digest, "new": is_new}), &text);
    Ok(Exit::Success)
}

/// Returns an archive of templates and its name in the object store. A directory is packed, an archive is
/// read unchanged.
fn pack(path: &Path) -> Result<(String, Vec<u8>), MeshError> {
    if !path.is_dir() {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        return Ok((name, read_file(path)?));
    }

    let bytes = bundle(&read_templates(path)?)?;
    Ok((object_name(&archive_base_name(path), &Digest::of(&bytes)), bytes))
}

/// Returns the first part of a directory's object name: the directory's name, or that of its parent if it is
/// called `templates`.
fn archive_base_name(directory: &Path) -> String {
    let directory = std::fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
    let name = |path: &Path| path.file_name().map(|name| name.to_string_lossy().into_owned());
    match name(&directory).filter(|name| name != "templates") {
        Some(name) => name,
        None => directory.parent().and_then(name).unwrap_or_else(|| "templates".to_owned()),
    }
}

pub(super) async fn assign(site_args: &SiteArgs, args: &AssignArgs, out: &mut Out) -> CommandResult {
    let file = args.file.as_deref().map(module_file).transpose()?;
    let mut placement = Placement::new();
    for (kind, name, value) in &args.placement {
        placement.entry(*kind).or_default().insert(name.clone(), value.clone());
    }

    // `--templates` is a directory unless it is a valid reference.
    let reference: Option<Reference> = args.templates.as_deref().and_then(|text| text.parse().ok());
    let archive = match &args.templates {
        Some(directory) if reference.is_none() => {
            Some(PackedTemplates::read(&args.module, file.as_ref(), Path::new(directory))?)
        }
        _ => None,
    };

    let order =
        NewAssignment { node: args.node.clone(), module: args.module.clone(), file, placement, reference };

    // A mistake is reported without a broker, unless the check depends on the stored plans.
    let knows_rules = order.file.as_ref().is_none_or(|file| file.without_rules.is_empty());
    if knows_rules && let Some(archive) = &archive {
        archive.check(&order)?;
    }
    let change = ChangeArgs { removal: args.removal.choice(), ..args.change.clone() };
    site_args.mesh()?.assign(PackedAssignment { order, archive }, &change, out).await
}

/// An assignment whose templates may still have to be published.
pub(super) struct PackedAssignment {
    pub order: NewAssignment,
    archive: Option<PackedTemplates>,
}

impl PackedAssignment {
    /// `current` has the module's stored plans, whose Jinja rules are kept. The templates of an invalid plan
    /// aren't published.
    pub(super) async fn publish(
        mut self,
        connection: &BrokerConnection,
        current: &DeclaredState,
    ) -> Result<NewAssignment, MeshError> {
        warn(self.order.keep_jinja_rules(current)?);

        if let Some(archive) = self.archive {
            archive.check(&self.order)?;
            self.order.reference =
                Some(publish_archive(connection, &archive.name, archive.bytes).await?.reference);
        }
        Ok(self.order)
    }
}

/// A directory of templates, and its archive.
struct PackedTemplates {
    templates: Templates,
    /// The name in the object store.
    name: String,
    bytes: Vec<u8>,
}

impl PackedTemplates {
    fn read(module: &str, file: Option<&ModuleFile>, directory: &Path) -> Result<Self, MeshError> {
        if !directory.is_dir() {
            return Err(MeshError::NoTemplates(directory.to_owned()));
        }

        let templates = read_templates_for(directory, file.map(|file| &file.contents))?;
        let bytes = bundle(&templates)?;
        Ok(Self { templates, name: object_name(module, &Digest::of(&bytes)), bytes })
    }

    /// Checks the plan with these templates.
    fn check(&self, order: &NewAssignment) -> Result<(), MeshError> {
        let Some(file) = &order.file else { return Ok(()) };
        let reference = Reference::NatsObject { bucket: key::TEMPLATES.to_owned(), name: self.name.clone() };
        let plan = plan_for(file, &order.placement, reference, Digest::of(&self.bytes));

        let faults = assignment_faults(&order.node, &order.module, &file.source, &plan, &self.templates);
        if faults.is_empty() { Ok(()) } else { Err(MeshError::Refused(faults)) }
    }
}

fn module_file(path: &Path) -> Result<ModuleFile, MeshError> {
    ModuleFile::read_named(&path.display().to_string(), &read_document(path)?)
        .map_err(|error| MeshError::refused(error.to_string()))
}

pub(super) async fn unassign(site_args: &SiteArgs, args: &UnassignArgs, out: &mut Out) -> CommandResult {
    let change = ChangeArgs { removal: args.removal.choice(), ..args.change.clone() };
    site_args.mesh()?.unassign(&args.node, &args.module, &change, out).await
}

#[derive(Debug, Clone, clap::Args)]
pub struct CheckModulesArgs {
    /// A directory with mesh.yaml, a module's file or directory, an assignment, or a module catalog (a
    /// directory with one subdirectory per module, each with module.json and templates/)
    #[arg(value_name = "FILE|DIR")]
    path: PathBuf,
    /// The module's templates: an archive or a directory [default: the directory `templates` next to the
    /// file]
    #[arg(long, value_name = "PATH", conflicts_with = "template")]
    templates: Option<PathBuf>,
    /// FILE is a single template
    #[arg(long)]
    template: bool,
    /// With --template: allow filters in placeholders
    #[arg(long, requires = "template")]
    filters: bool,
    /// Also fail for warnings
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    jinja: JinjaArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn check(args: &CheckModulesArgs, out: &mut Out) -> Exit {
    if ConfigDir::is_at(&args.path) {
        return block_on(check_site(&args.path, args.jinja, args.strict, args.json, out));
    }
    if args.jinja.earlier_jinja {
        return fail(
            "--earlier-jinja needs a directory with mesh.yaml: for a single module, use the field \"jinja\" \
             instead of \"template\" to name the template",
        );
    }

    match findings(args) {
        Ok(found) if found.is_empty() => fail(&format!(
            "{} contains neither {MODULE} nor a subdirectory with that file",
            args.path.display()
        )),
        Ok(mut found) => {
            if args.strict {
                for found in &mut found {
                    found.faults.append(&mut found.warnings);
                }
            }
            print_findings(&found, args.json, out)
        }
        Err(error) => print_error(&error),
    }
}

fn findings(args: &CheckModulesArgs) -> Result<Vec<Findings>, OfflineError> {
    if !args.template {
        return check_modules(&args.path, args.templates.as_deref());
    }

    let findings = check_template(&read_file(&args.path)?, args.filters);
    Ok(vec![Findings { file: args.path.clone(), ..findings }])
}

/// Prints the result of `check`. The `needs` are the values that the templates use; only faults fail it.
fn print_findings(found: &[Findings], is_json: bool, out: &mut Out) -> Exit {
    let count: usize = found.iter().map(|found| found.faults.len()).sum();
    let needs = |found: &Findings| -> Vec<String> {
        found.needs.iter().map(|(need, by)| format!("{need}, used by {}", by.join(", "))).collect()
    };

    if is_json {
        let file = |found: &Findings| {
            json!({
                "file": found.file, "faults": found.faults, "warnings": found.warnings,
                "unknown": found.unknown, "needs": needs(found),
            })
        };
        print_json(out, &json!({"ok": count == 0, "files": found.iter().map(file).collect::<Value>()}));
    } else {
        for found in found {
            let needs = needs(found);
            let sections = [("fault:", &found.faults), ("warning:", &found.warnings), ("needs", &needs)];
            for (label, lines) in sections {
                for line in lines {
                    out.text(&format!("{}: {label} {}\n", found.file.display(), escaped(line)));
                }
            }
        }
        out.text(&format!(
            "checked {}, {}\n",
            counted(found.len(), "file", "files"),
            counted(count, "fault", "faults")
        ));
    }

    if count == 0 { Exit::Success } else { Exit::Failure }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn placement_is_read_from_the_command_line() {
        let check = |text: &str, kind: Kind, name: &str, value: &str| {
            let (found, found_name, json) = parse_placement(text).unwrap();
            assert_eq!((found, found_name.as_str(), json.get()), (kind, name, value));
        };
        check("port.http=3000", Kind::Port, "http", "3000");
        check("dir.data=/var/lib/forge", Kind::Dir, "data", "\"/var/lib/forge\"");
        check("access.a.b==", Kind::Access, "a.b", "\"=\"");
        for bad in ["port.http", "port=1", "config.a=1", "port.=1", "x.y=1"] {
            assert!(parse_placement(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_directory_of_templates_is_called_as_its_module() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("forge/templates");
        std::fs::create_dir_all(&directory).unwrap();
        assert_eq!(archive_base_name(&directory), "forge");
        assert_eq!(archive_base_name(&dir.path().join("forge")), "forge");
    }

    #[test]
    fn what_holds_no_module_is_no_catalog() {
        let dir = tempfile::tempdir().unwrap();
        let args = CheckModulesArgs {
            path: dir.path().to_owned(),
            templates: None,
            template: false,
            filters: false,
            strict: false,
            jinja: JinjaArgs { earlier_jinja: false },
            json: false,
        };
        assert_eq!(check(&args, &mut Out::new(Box::new(Vec::new()))), Exit::Failure);
    }
}
