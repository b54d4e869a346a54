//! Checks modules, plans and templates without a broker, for their authors.
//!
//! A plan comes from the module's file, or from an assignment.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use quartermaster_common::file::decode;
use quartermaster_mesh_proto::plan::{
    Contents, Digest, ModuleFile, ModuleSource, Placement, Plan, Planned, Reference, read_assignment,
    read_module_file,
};
use quartermaster_mesh_proto::registry::RegistryEntry;
use quartermaster_mesh_proto::{FieldError, Kind, key};

use crate::archive::{self, ArchiveError, MAX_ENTRIES, MAX_FETCHED, MAX_TEMPLATE, MAX_UNPACKED, Templates};
use crate::check;
use crate::check::mistakes::{module_mistakes, sign_of_jinja};
use crate::check::plans::{
    PlanFault, merge_warnings, plan_faults, plan_for, plan_warnings, provision_faults,
};
use crate::template::{Template, broken_placeholders, near_misses, utf16_placeholder};

/// The file that declares a module.
pub const MODULE: &str = "module.json";
/// The directory with the module's templates, next to its file.
const TEMPLATES: &str = "templates";

#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("failed to read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("the templates are invalid")]
    Archive(#[from] ArchiveError),
}

/// The findings for one file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    pub file: PathBuf,
    /// Errors, each with its location.
    pub faults: Vec<String>,
    /// Probable mistakes.
    pub warnings: Vec<String>,
    /// Unknown fields of the plan. They are among the faults too.
    pub unknown: Vec<String>,
    /// Placeholders as `kind:name`, each with the files or lines that use it.
    pub needs: Vec<(String, Vec<String>)>,
}

/// Reads a file of at most `MAX_FETCHED` bytes.
pub fn read_file(path: &Path) -> Result<Vec<u8>, OfflineError> {
    let fault = |source| OfflineError::Read { path: path.to_owned(), source };
    let limit = u64::try_from(MAX_FETCHED).unwrap_or(u64::MAX);
    let mut bytes = Vec::new();
    File::open(path).map_err(fault)?.take(limit + 1).read_to_end(&mut bytes).map_err(fault)?;
    if bytes.len() > MAX_FETCHED { Err(ArchiveError::TooLong(bytes.len()).into()) } else { Ok(bytes) }
}

/// Reads a module's file or an assignment as editors save it: with a byte order mark, or in UTF-16.
pub fn read_document(path: &Path) -> Result<Vec<u8>, OfflineError> {
    let text = decode(&read_file(path)?)
        .map_err(|error| OfflineError::Read { path: path.to_owned(), source: io::Error::other(error) })?;
    Ok(text.as_bytes().to_vec())
}

/// Reads templates from an archive, or from a directory with the contents of one. The same limits apply to
/// both.
pub fn read_templates(path: &Path) -> Result<Templates, OfflineError> {
    read_templates_for(path, None)
}

/// Like [`read_templates`], but also reads templates that the plan names if they look like an editor's files.
pub fn read_templates_for(path: &Path, plan: Option<&Contents>) -> Result<Templates, OfflineError> {
    if !path.is_dir() {
        return Ok(archive::read(&read_file(path)?)?);
    }

    let files = plan.iter().flat_map(|plan| &plan.files).map(|file| &file.template);
    let items = plan.iter().flat_map(|plan| &plan.items).map(|item| &item.template);
    read_directory(path, MAX_UNPACKED, &files.chain(items).collect::<Vec<_>>())
}

/// Whether this is a swap, lock or backup file of an editor or a file manager.
pub fn is_editor_file(path: &str) -> bool {
    /// How the names of such files start and end.
    const PATTERNS: [(&str, &str); 8] = [
        ("", "~"),
        ("#", "#"),
        (".#", ""),
        (".~lock.", "#"),
        (".", ".kate-swp"),
        (".goutputstream-", ""),
        ("", "___jb_tmp___"),
        ("", "___jb_old___"),
    ];

    let name = path.rsplit('/').next().unwrap_or(path);
    let is_swap = matches!(
        name.as_bytes(),
        [b'.', .., b'.', b's', b'w', b'a'..=b'p' | b'x'] | [.., b'.', b's', b'w', b'p' | b'o']
    );
    // Vim creates `4913` to test whether it can write to a directory.
    let is_known = matches!(name, "4913" | ".DS_Store" | "Thumbs.db");
    is_swap || is_known || PATTERNS.iter().any(|(start, end)| name.starts_with(start) && name.ends_with(end))
}

/// Reads all files below a directory, up to `limit` bytes in total. An editor's files are only read if they
/// are in `planned_names`.
fn read_directory(path: &Path, limit: u64, planned_names: &[&String]) -> Result<Templates, OfflineError> {
    let mut templates = Templates::new();
    let mut left = limit;
    let mut directories = vec![path.to_owned()];

    while let Some(directory) = directories.pop() {
        let fault = |source| OfflineError::Read { path: directory.clone(), source };
        for entry in fs::read_dir(&directory).map_err(fault)? {
            let entry = entry.map_err(fault)?;
            let kind = entry.file_type().map_err(fault)?;
            let found = entry.path();
            let name = found.strip_prefix(path).unwrap_or(&found).to_string_lossy().into_owned();
            if kind.is_dir() {
                directories.push(found);
            } else if is_editor_file(&name) && !planned_names.contains(&&name) {
                continue;
            } else if kind.is_file() {
                let bytes = read_file(&found)?;
                let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
                if length > MAX_TEMPLATE {
                    return Err(ArchiveError::Template(name).into());
                }
                left = left.checked_sub(length).ok_or(ArchiveError::Bomb)?;
                templates.insert(name, bytes.into());
            } else {
                return Err(ArchiveError::NotAFile(name).into());
            }

            if templates.len() > MAX_ENTRIES {
                return Err(ArchiveError::TooMany.into());
            }
        }
    }
    Ok(templates)
}

/// Checks a module's file, an assignment, a module's directory, or a module catalog: a directory with a
/// directory for each module. Without `templates`, those beside each file are used. Returns nothing for a
/// directory without modules.
pub fn check(path: &Path, templates: Option<&Path>) -> Result<Vec<Findings>, OfflineError> {
    if !path.is_dir() {
        return Ok(vec![check_file(path, templates)?.0]);
    }
    let own = path.join(MODULE);
    if own.exists() {
        return Ok(vec![check_file(&own, templates)?.0]);
    }

    check_catalog(path)
}

/// Checks each module of a module catalog, and then that each service which one requests from another is
/// offered.
fn check_catalog(path: &Path) -> Result<Vec<Findings>, OfflineError> {
    let unreadable = |source| OfflineError::Read { path: path.to_owned(), source };
    let mut files = Vec::new();
    for entry in fs::read_dir(path).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let file = entry.path().join(MODULE);
        if file.exists() {
            files.push((entry.file_name().to_string_lossy().into_owned(), file));
        }
    }
    files.sort_unstable();

    let mut all = Vec::new();
    let mut modules = Vec::new();
    for (name, file) in files {
        let (findings, module) = check_file(&file, None)?;
        all.push(findings);
        if let Some(module) = module {
            modules.push((name, module));
        }
    }

    for (module, fault) in provision_faults(&modules) {
        let file = path.join(&module).join(MODULE);
        if let Some(findings) = all.iter_mut().find(|findings| findings.file == file)
            && let Some((_, read)) = modules.iter().find(|(name, _)| *name == module)
        {
            findings.faults.push(with_line(&read.source, &fault));
        }
    }
    Ok(all)
}

fn check_file(file: &Path, templates: Option<&Path>) -> Result<(Findings, Option<ModuleFile>), OfflineError> {
    let text = read_document(file)?;
    let beside = file.parent().map(|directory| directory.join(TEMPLATES)).filter(|beside| beside.is_dir());
    let module = read_module_file(&text).ok().map(|(module, _)| module);
    let contents = module.as_ref().map(|module| &module.contents);
    let templates =
        templates.or(beside.as_deref()).map(|path| read_templates_for(path, contents)).transpose()?;

    // A module has the name of its directory.
    let absolute = if file.ends_with(MODULE) { fs::canonicalize(file).ok() } else { None };
    let name = absolute.as_deref().and_then(Path::parent).and_then(Path::file_name);
    let name = name.map(|name| name.to_string_lossy().into_owned());

    let findings = check_plan(&text, name.as_deref(), templates.as_ref());
    Ok((Findings { file: file.to_owned(), ..findings }, module))
}

/// Checks a plan as `assign` does: an entry of the assignments bucket, or the file of the module with this
/// name. If `templates` are given, their placeholders are checked too.
pub(crate) fn check_plan(text: &[u8], name: Option<&str>, templates: Option<&Templates>) -> Findings {
    let mut findings = Findings::default();
    let read = read_plan(text, name, &mut findings);
    let source = ModuleSource::new(MODULE, text, findings.unknown.clone());
    let (node, module, plan) = match read {
        Ok(read) => read,
        Err(fault) => {
            findings.faults.push(with_line(&source, &fault));
            return findings;
        }
    };

    let mistakes = module_mistakes(&source, &plan.contents, templates);
    findings.faults.extend(mistakes.iter().map(|fault| with_line(&source, fault)));

    let Some(templates) = templates else { return findings };
    let describe = |fault: PlanFault| match fault.in_file(&source) {
        Some(fault) => with_line(&source, &fault),
        None => fault.to_string(),
    };
    findings.faults.extend(plan_faults(&node, &module, &plan, templates).into_iter().map(describe));
    findings.warnings.extend(plan_warnings(&plan, templates));

    if let Ok(sources) = check::read(&plan.contents, templates) {
        // Config values are not known here.
        let hidden = sources.files.iter().flat_map(|template| template.hidden_values(&plan, |_| false));
        findings.faults.extend(hidden.map(|hidden| hidden.to_string()));

        // The registry says who supplies each kind of value. It is in the broker, so the defaults stand in.
        let registry: BTreeMap<Kind, RegistryEntry> =
            RegistryEntry::defaults(None).into_iter().map(|entry| (entry.kind, entry)).collect();
        let needs = check::needs(&node, &module, &plan, &sources, &registry);
        let needs = needs.into_iter().map(|need| (format!("{}:{}", need.kind, need.name), need.by));
        findings.needs = needs.collect();
    }
    findings
}

/// [`Findings`] name their file, so their messages only add the line.
fn with_line(source: &ModuleSource, fault: &FieldError) -> String {
    format!("line {}: {fault}", source.line_of(&fault.place))
}

/// Returns node, module and plan. For a module file, dummy values replace the node-specific fields.
fn read_plan(
    text: &[u8],
    name: Option<&str>,
    findings: &mut Findings,
) -> Result<(String, String, Plan), FieldError> {
    // A text with `node` and `module` is an assignment, and any other is a module's file.
    let names = serde_json::from_slice::<serde_json::Value>(text).ok().and_then(|value| {
        let name = |member| value.get(member)?.as_str().map(str::to_owned);
        Some((name("node")?, name("module")?))
    });
    if let Some((node, module)) = names {
        let (assignment, unknown) = read_assignment(&key::module_key(&node, &module)?, text)?;
        findings.unknown = unknown;
        return match assignment.planned {
            Planned::Plan(plan) => Ok((node, module, *plan)),
            Planned::Unreadable(fault) => Err(fault),
            Planned::Nothing => {
                Err(FieldError::new("provisioning", "is missing: no files of this module will be written"))
            }
        };
    }

    let (file, unknown) = read_module_file(text)?;
    findings.unknown = unknown;
    findings.warnings = merge_warnings(&file.contents);
    let reference = Reference::File("/templates".to_owned());
    let plan = plan_for(&file, &Placement::new(), reference, Digest::of(b""));
    Ok(("node".to_owned(), name.unwrap_or("module").to_owned(), plan))
}

/// Checks a single template: its syntax, filters and kinds of placeholders.
pub fn check_template(text: &[u8], filters: bool) -> Findings {
    let mut findings = Findings::default();
    let template = match Template::parse(text, filters) {
        Ok(template) => template,
        Err(error) => {
            findings.faults.push(error.to_string());
            return findings;
        }
    };
    let broken = broken_placeholders(text);
    findings.faults.extend(broken.iter().map(|(line, what)| format!("line {line}: {what}")));

    // Without the template's entry, it is unknown whether the file is managed, or has an engine.
    findings.warnings = near_misses(text, &template, false);
    findings.warnings.extend(utf16_placeholder(text).map(|line| {
        format!(
            "line {line}: only a managed file can have placeholders in UTF-16: save the template as UTF-8"
        )
    }));
    let alone: Templates = [(String::new(), text.into())].into();
    let jinja = sign_of_jinja("", Some(&alone));
    findings
        .warnings
        .extend(jinja.map(|sign| format!("this template needs \"engine\":\"jinja\", because {sign}")));

    let mut needs: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for found in template.placeholders() {
        let shown = format!("{}:{}", found.kind, found.name);
        if Kind::from_name(&found.kind).is_none() {
            findings.faults.push(format!("line {}: {shown}: unknown kind of placeholder", found.line));
        }
        needs.entry(shown).or_default().push(format!("line {}", found.line));
    }
    findings.needs = needs.into_iter().collect();
    findings
}

#[cfg(test)]
mod tests {

    use tempfile::TempDir;

    use super::*;

    const FORGE: &str = r#"{"files":[{"path":"/a","template":"sub/a","owner-at-runtime":"owned"}]}"#;

    fn templates(text: &str) -> Templates {
        let dir = TempDir::new().unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(dir.path().join("sub/a"), text).unwrap();
        read_templates(dir.path()).unwrap()
    }

    #[test]
    fn every_placeholder_that_cannot_be_is_named_with_its_line() {
        let findings =
            check_plan(FORGE.as_bytes(), None, Some(&templates("${config:a}\n${foo:b}\n${secret:c}")));
        let expected = [
            "template `sub/a`, line 2: foo b: unknown kind of placeholder",
            "template `sub/a`, line 3: secret c: the module's plan does not list this secret",
        ];
        assert_eq!(findings.faults, expected);
        let needs: Vec<_> = findings.needs.iter().map(|(need, by)| (need.as_str(), by.join(" "))).collect();
        assert_eq!(needs.len(), 3);
        assert_eq!(needs[0], ("config:a", "/a".to_owned()));
    }

    #[test]
    fn a_plan_is_checked_as_a_modules_file_and_as_an_entry_of_the_mirror() {
        assert_eq!(check_plan(FORGE.as_bytes(), None, Some(&templates("x"))).faults, Vec::<String>::new());
        let path = FORGE.replace("/a", "a");
        assert_eq!(
            check_plan(path.as_bytes(), None, None).faults,
            ["line 1: files[0].path: is not an absolute path"]
        );
        let entry = r#"{"node":"web1","module":"forge"}"#;
        let missing = "line 1: provisioning: is missing: no files of this module will be written";
        assert_eq!(check_plan(entry.as_bytes(), None, None).faults, [missing]);
        let entry = r#"{"node":"web1","module":"forge","provisioning":{}}"#;
        let missing = "line 1: provisioning.templates.reference: is missing";
        assert_eq!(check_plan(entry.as_bytes(), None, None).faults, [missing]);
        assert_eq!(check_plan(b"{", None, None).faults.len(), 1);
    }

    #[test]
    fn a_template_is_checked_alone() {
        let findings = check_template(b"${config:a}\n${foo:b}\n${config:a}", false);
        assert_eq!(findings.faults, ["line 2: foo:b: unknown kind of placeholder"]);
        assert_eq!(
            findings.needs[0],
            ("config:a".to_owned(), vec!["line 1".to_owned(), "line 3".to_owned()])
        );
        assert_eq!(
            check_template(b"${config:a|jsn}", true).faults,
            ["line 1: config a: unknown filter `jsn`"]
        );
    }

    #[test]
    fn templates_that_would_be_refused_are_refused() {
        let dir = TempDir::new().unwrap();
        std::os::unix::fs::symlink("/etc/hostname", dir.path().join("a")).unwrap();
        assert!(matches!(read_templates(dir.path()), Err(OfflineError::Archive(ArchiveError::NotAFile(_)))));
        assert!(matches!(read_templates(&dir.path().join("none")), Err(OfflineError::Read { .. })));
    }

    fn catalog(modules: &[(&str, &str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, module, template) in modules {
            let directory = dir.path().join(name);
            fs::create_dir_all(directory.join(TEMPLATES)).unwrap();
            fs::write(directory.join(MODULE), module).unwrap();
            fs::write(directory.join("templates/t"), template).unwrap();
        }
        dir
    }

    fn faults(path: &Path) -> Vec<String> {
        check(path, None).unwrap().into_iter().flat_map(|found| found.faults).collect()
    }

    const DB: &str = r#"{"files":[{"path":"/c","template":"t","owner-at-runtime":"owned","mode":"0600"}],"provides":["sql"]}"#;
    const WEB: &str = r#"{"files":[{"path":"/w","template":"t","owner-at-runtime":"owned"}],"provisions":[{"provision":"sql","provider":"db","credential":"pair","name":"pw"}]}"#;

    #[test]
    fn a_catalog_is_looked_at_as_a_whole() {
        let good = catalog(&[("db", DB, "${consumers:sql}"), ("web", WEB, "${bound:sql:host}")]);
        assert_eq!(faults(good.path()), Vec::<String>::new());
        assert_eq!(faults(&good.path().join("web")), Vec::<String>::new());
        let open = DB.replace("0600", "0640");
        let bad = catalog(&[("db.x", &open, "${consumers:sql}"), ("web", WEB, "${bound:sql:host}")]);
        let found = faults(bad.path());
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(found[0].contains("`db.x` is not a valid provider name"), "{found:?}");
        assert_eq!(found[2], "line 1: provisions[0].provider: the module catalog has no module `db`");
        // A single module is checked in the same way, by its directory or its file.
        let alone = bad.path().join("db.x");
        for path in [alone.join(MODULE), alone] {
            assert_eq!(faults(&path), found[..2], "{}", path.display());
        }
    }

    #[test]
    fn a_directory_has_the_limits_of_an_archive() {
        let dir = TempDir::new().unwrap();
        for name in ["a", "b", "c"] {
            fs::write(dir.path().join(name), "1234").unwrap();
        }
        assert_eq!(read_directory(dir.path(), 12, &[]).unwrap().len(), 3);
        assert!(matches!(
            read_directory(dir.path(), 11, &[]),
            Err(OfflineError::Archive(ArchiveError::Bomb))
        ));
    }
}
