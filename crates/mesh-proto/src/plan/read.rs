//! Decodes and validates plans.
//!
//! A plan comes either from the module's file, which an operator writes, or from an assignment. Errors name their
//! place, such as `files[2].path`. Unknown fields are no error; their places are collected for the caller to
//! report.

use std::collections::BTreeSet;

use quartermaster_kit::json::Limits;

use super::shape::{
    Assignment, Attributes, CollectionPlan, Contents, Credential, FilePlan, Format, ItemPlan, Managed,
    MarkerPlace, MergeMode, Mode, OnChange, Placement, Plan, Planned, ProvisionPlan, SecretPlan,
    TemplateEngine, Templates, WriteMode,
};
use super::validators::{self, MODE_SUFFIX, Validators};
use super::{Digest, ModuleFileError, ModuleSource, PathPlan, Reference};
use crate::key::{is_bucket_name, is_name};
use crate::message::{Fields, ensure};
use crate::registry::Kind;
use crate::rollout::RolloutPolicy;
use crate::value::Json;
use crate::{FieldError, key};

type UnknownPlaces = Vec<String>;

/// Decodes an entry of the assignments bucket.
///
/// Returns the assignment and the places of unknown fields, for the log. If only the plan is invalid, the
/// assignment is still returned, with [`Planned::Unreadable`].
///
/// # Errors
/// The entry is not valid JSON, or doesn't match the machine and module in its key.
pub fn read_assignment(key: &str, value: &[u8]) -> Result<(Assignment, Vec<String>), FieldError> {
    let [node, module] = key::parts(key)
        .ok_or_else(|| FieldError::new("", "the entry's key does not consist of a machine and a module"))?;
    let mut fields = Fields::read(value, &Limits::FRAME)?;

    for (member, expected) in [("node", &node), ("module", &module)] {
        if fields.text(member)?.as_ref() != Some(expected) {
            return Err(fields.field_error(member, "does not match the entry's key"));
        }
        check_name(expected).map_err(|what| fields.field_error(member, what))?;
    }

    let mut unknown = UnknownPlaces::new();
    let place = fields.place_of("provisioning");
    let planned = match fields.take("provisioning") {
        None => Planned::Nothing,
        Some(value) => match Fields::of(value, place).and_then(|fields| read_plan(fields, &mut unknown)) {
            Ok(plan) => Planned::Plan(Box::new(plan)),
            Err(fault) => Planned::Unreadable(fault),
        },
    };

    Ok((Assignment { node, module, planned }, unknown))
}

/// A module's file: a plan without the parts that depend on the machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModuleFile {
    /// Location of the templates, if set.
    pub reference: Option<Reference>,
    /// Hash of the templates, if set.
    pub digest: Option<Digest>,
    /// Placement values for all machines.
    pub placement: Placement,
    pub contents: Contents,
    pub validators: Validators,
    /// The paths of the Jinja files that don't choose a set of rules. `contents` gives them Ansible's rules,
    /// but a file that is already in a stored plan keeps the rules that it has there.
    pub without_rules: BTreeSet<String>,
    pub source: ModuleSource,
}

impl ModuleFile {
    /// Decodes the file at the path `name`. Errors name that path and a line, now and in later checks.
    pub fn read_named(name: &str, text: &[u8]) -> Result<Self, ModuleFileError> {
        let invalid = |fault| ModuleFileError { file: ModuleSource::new(name, text, Vec::new()), fault };
        let (mut file, _) = read_module_file(text).map_err(invalid)?;
        name.clone_into(&mut file.source.name);
        Ok(file)
    }
}

/// Decodes a module's file. Also returns the places of unknown fields.
///
/// # Errors
/// The first problem found.
pub fn read_module_file(text: &[u8]) -> Result<(ModuleFile, Vec<String>), FieldError> {
    let mut fields = Fields::read(text, &Limits::FRAME)?;
    let mut unknown = UnknownPlaces::new();

    let (reference, digest) = read_templates(&mut fields, &mut unknown)?;
    let placement = read_placement(&mut fields, &mut unknown)?;
    let contents = read_contents(Origin::ModuleFile, &mut fields, &mut unknown)?;
    fields.collect_unknown(&mut unknown);

    // The files' `validate` commands are not part of `Contents`, so they take a second pass.
    let validators = validators::read_plan_validators(Fields::read(text, &Limits::FRAME)?)?;
    let without_rules = paths_without_rules(Fields::read(text, &Limits::FRAME)?)?;
    let source = ModuleSource::new("module.json", text, unknown.clone());
    Ok((ModuleFile { reference, digest, placement, contents, validators, without_rules, source }, unknown))
}

fn paths_without_rules(mut module: Fields<'_>) -> Result<BTreeSet<String>, FieldError> {
    let mut paths = BTreeSet::new();
    for (place, file) in module.list("files")? {
        let mut file = Fields::of(file, place)?;
        if !has_template(&file.required_text("owner-at-runtime")?) {
            continue;
        }
        let choice = file_template(&mut file, Origin::ModuleFile)?;
        if choice.engine == TemplateEngine::Jinja && !choice.names_rules {
            paths.insert(file.required_text("path")?);
        }
    }
    Ok(paths)
}

fn read_plan(mut fields: Fields<'_>, unknown: &mut UnknownPlaces) -> Result<Plan, FieldError> {
    let templates = match read_templates(&mut fields, unknown)? {
        (Some(reference), Some(digest)) => Templates { reference, digest },
        (None, _) => return Err(fields.field_error("templates.reference", "is missing")),
        (_, None) => return Err(fields.field_error("templates.digest", "is missing")),
    };
    let placement = read_placement(&mut fields, unknown)?;
    let contents = read_contents(Origin::Assignment, &mut fields, unknown)?;

    fields.collect_unknown(unknown);
    Ok(Plan { templates, placement, contents })
}

fn read_templates(
    fields: &mut Fields<'_>,
    unknown: &mut UnknownPlaces,
) -> Result<(Option<Reference>, Option<Digest>), FieldError> {
    let Some(mut inner) = fields.object("templates")? else { return Ok((None, None)) };

    let reference = inner.parsed_text("reference", str::parse)?;
    let digest = inner.parsed_text("digest", str::parse)?;
    inner.collect_unknown(unknown);
    Ok((reference, digest))
}

/// Reads the values that the plan carries itself, such as ports and directories.
fn read_placement(fields: &mut Fields<'_>, unknown: &mut UnknownPlaces) -> Result<Placement, FieldError> {
    let Some(mut inner) = fields.object("placement")? else { return Ok(Placement::new()) };

    let mut placement = Placement::new();
    for kind in Kind::PLACEMENT {
        if let Some(values) = inner.object(kind.name())? {
            placement
                .insert(kind, values.into_unread().map(|(name, value)| (name, Json::from(value))).collect());
        }
    }

    inner.collect_unknown(unknown);
    Ok(placement)
}

/// Values that must be unique in a plan.
#[derive(Default)]
struct UsedNames {
    paths: BTreeSet<String>,
    secrets: BTreeSet<String>,
    provisions: BTreeSet<(String, Option<String>)>,
    item_collections: BTreeSet<String>,
    collections: BTreeSet<String>,
}

impl UsedNames {
    fn add_path(&mut self, fields: &Fields<'_>, path: &str) -> Result<(), FieldError> {
        let is_new = self.paths.insert(path.to_owned());
        fields.ensure(is_new, "path", "is listed twice")
    }

    fn add_secret(&mut self, fields: &Fields<'_>, name: &str) -> Result<(), FieldError> {
        let is_new = self.secrets.insert(name.to_owned());
        fields.ensure(is_new, "name", "is already used by another secret of this plan")
    }
}

fn read_contents(
    origin: Origin,
    fields: &mut Fields<'_>,
    unknown: &mut UnknownPlaces,
) -> Result<Contents, FieldError> {
    let mut used_names = UsedNames::default();
    let mut files = Vec::new();
    let mut paths = Vec::new();
    read_each_object(fields, "files", unknown, |inner, unknown| {
        let path = inner.required_checked_text("path", check_path)?;
        used_names.add_path(inner, &path)?;

        let mode = inner.required_text("owner-at-runtime")?;
        if has_template(&mode) {
            files.push(read_file(origin, path, &mode, inner, unknown)?);
        } else {
            paths.push(path_without_template(path, &mode, inner, unknown)?);
        }
        Ok(())
    })?;

    let secrets = read_each_object(fields, "secrets", unknown, |inner, unknown| {
        read_secret(inner, unknown, &mut used_names)
    })?;
    let provisions = read_each_object(fields, "provisions", unknown, |inner, unknown| {
        read_provision(inner, unknown, &mut used_names)
    })?;

    let mut provides = Vec::new();
    for (place, name) in fields.texts("provides")? {
        check_name(&name).map_err(|what| FieldError::new(place, what))?;
        provides.push(name);
    }

    let items = read_each_object(fields, "items", unknown, |inner, unknown| {
        read_item(inner, unknown, &mut used_names)
    })?;
    let collections =
        read_each_object(fields, "collections", unknown, |inner, _| read_collection(inner, &mut used_names))?;
    let rollout = fields.object("rollout")?.map(RolloutPolicy::read).transpose()?;

    Ok(Contents { files, paths, secrets, provisions, provides, items, collections, rollout })
}

/// Reads an item that the module contributes to a collection.
fn read_item(
    inner: &mut Fields<'_>,
    unknown: &mut UnknownPlaces,
    used_names: &mut UsedNames,
) -> Result<ItemPlan, FieldError> {
    // Items have no other engine. Naming the engine confirms that a template is not Jinja although it looks
    // like it.
    if inner.take("engine").is_some_and(|engine| engine.get() != r#""placeholders""#) {
        unknown.push(inner.place_of("engine"));
    }

    let item = ItemPlan {
        collection: inner.required_checked_text("collection", check_line)?,
        template: inner.required_checked_text("template", check_line)?,
        format: text_format(inner)?,
    };

    let is_new = used_names.item_collections.insert(item.collection.clone());
    inner.ensure(is_new, "collection", "is listed twice")?;
    Ok(item)
}

/// Reads a collection that this module uses, with the syntax of the comments that name contributors.
fn read_collection(inner: &mut Fields<'_>, used_names: &mut UsedNames) -> Result<CollectionPlan, FieldError> {
    let found = CollectionPlan {
        collection: inner.required_checked_text("collection", check_line)?,
        comment: inner.required_checked_text("comment", check_comment)?,
        comment_end: inner.checked_text("comment-end", check_comment)?.filter(|end| !end.is_empty()),
    };

    let is_new = used_names.collections.insert(found.collection.clone());
    inner.ensure(is_new, "collection", "is listed twice")?;
    Ok(found)
}

fn read_each_object<T>(
    fields: &mut Fields<'_>,
    member: &str,
    unknown: &mut UnknownPlaces,
    mut read: impl FnMut(&mut Fields<'_>, &mut UnknownPlaces) -> Result<T, FieldError>,
) -> Result<Vec<T>, FieldError> {
    let mut found = Vec::new();
    for (place, item) in fields.list(member)? {
        let mut inner = Fields::of(item, place)?;
        found.push(read(&mut inner, unknown)?);
        inner.collect_unknown(unknown);
    }
    Ok(found)
}

fn has_template(mode: &str) -> bool {
    !matches!(mode, "absent" | "directory" | "link")
}

/// Reads an entry of `files` that is a directory or a link, or that must be absent.
fn path_without_template(
    path: String,
    mode: &str,
    fields: &mut Fields<'_>,
    unknown: &mut UnknownPlaces,
) -> Result<PathPlan, FieldError> {
    let for_content = ["template", "jinja", "jinja2", "engine", "filters", "format", "managed"];
    let (write, forbidden_for_mode): (_, &[&str]) = match mode {
        "absent" => (WriteMode::Absent, &["owner", "group", "mode", "target"]),
        "directory" => (WriteMode::Directory, &["validate", "target"]),
        _ => (WriteMode::Link(read_link_target(&path, fields)?), &["owner", "group", "mode"]),
    };
    for member in for_content.iter().chain(forbidden_for_mode) {
        if fields.take(member).is_some() {
            return Err(fields
                .field_error(member, format!("is not allowed with owner-at-runtime `{}`", write.as_str())));
        }
    }
    validators::read_file_validator(fields)?;

    let attributes = Attributes {
        owner: fields.checked_text("owner", check_account)?,
        group: fields.checked_text("group", check_account)?,
        mode: fields.parsed_text("mode", |text| {
            Mode::parse_for_directory(text).ok_or("must be an octal mode up to 3777, such as 0750")
        })?,
    };
    Ok(PathPlan { path, write, on_change: read_on_change(fields, unknown)?, attributes })
}

/// The target is written into the link as it is, so it may be relative, and needn't exist.
fn read_link_target(path: &str, fields: &mut Fields<'_>) -> Result<String, FieldError> {
    let target = fields.required_checked_text("target", |text| {
        let is_good = (1..=MAX_PATH).contains(&text.len()) && !text.contains(char::is_control);
        ensure(is_good, "must be 1 to 4,095 bytes without control characters")
    })?;

    let is_itself = target == path || path.rsplit('/').next() == Some(&target);
    fields.ensure(!is_itself, "target", "is the link itself: name the file that the link points to")?;
    Ok(target)
}

fn read_file(
    origin: Origin,
    path: String,
    mode: &str,
    fields: &mut Fields<'_>,
    unknown: &mut UnknownPlaces,
) -> Result<FilePlan, FieldError> {
    let TemplateChoice { template, engine, filters, .. } = file_template(fields, origin)?;
    // The command is only checked here, because it is not part of a `FilePlan`.
    validators::read_file_validator(fields)?;

    let managed = fields.object("managed")?;
    let format = text_format(fields)?;
    fields.ensure(format.is_none() || managed.is_none(), "format", "is already set in `managed`")?;

    // The module writes the whole file (`owned`), only its first content (`seed`), or a part of it
    // (`managed`). The suffix only serves to make releases without `validate` refuse the plan.
    let write = match (mode.strip_suffix(MODE_SUFFIX).unwrap_or(mode), managed) {
        ("owned", None) => WriteMode::Owned,
        ("seed", None) => WriteMode::Seed,
        ("managed", Some(inner)) => WriteMode::Managed(read_managed_part(inner, unknown)?),
        ("managed", None) => return Err(fields.field_error("managed", "is missing")),
        ("owned" | "seed", Some(_)) => {
            return Err(fields.field_error("managed", "requires owner-at-runtime `managed`"));
        }
        _ => {
            return Err(fields
                .field_error("owner-at-runtime", "must be owned, seed, managed, absent, directory or link"));
        }
    };

    Ok(FilePlan {
        path,
        template,
        engine,
        write,
        attributes: read_attributes(fields)?,
        on_change: read_on_change(fields, unknown)?,
        filters,
        format,
    })
}

/// Where a plan comes from.
#[derive(Clone, Copy, PartialEq)]
enum Origin {
    ModuleFile,
    Assignment,
}

/// The fields of a [`FilePlan`] that say how it is rendered.
struct TemplateChoice {
    template: String,
    engine: TemplateEngine,
    /// Whether placeholders can have filters. For Jinja, whether the results are those of Ansible.
    filters: bool,
    /// True if the template is named by the field `jinja` or `jinja2`.
    names_rules: bool,
}

/// Jinja has two sets of rules: those of Ansible, and those of version 0.2.0. In a module's file, `engine:
/// jinja` is read as Ansible's. An assignment keeps the meaning that it was signed with, so there only the
/// field `jinja2` selects Ansible's rules.
fn file_template(fields: &mut Fields<'_>, origin: Origin) -> Result<TemplateChoice, FieldError> {
    let engine = fields.parsed_text("engine", |word| {
        TemplateEngine::from_name(word).ok_or("must be `jinja` or `placeholders`")
    })?;
    let filters = fields.flag("filters")?;

    // These fields name the template in place of `template`, and so also select the engine.
    for (member, follows_ansible) in [("jinja", false), ("jinja2", true)] {
        if let Some(template) = fields.checked_text(member, check_line)? {
            return Ok(TemplateChoice {
                template,
                engine: TemplateEngine::Jinja,
                filters: follows_ansible,
                names_rules: true,
            });
        }
    }

    let template = fields.required_checked_text("template", check_line)?;
    let engine = engine.unwrap_or(TemplateEngine::Placeholders);
    let filters = match engine {
        TemplateEngine::Jinja => origin == Origin::ModuleFile,
        TemplateEngine::Placeholders => filters,
    };
    Ok(TemplateChoice { template, engine, filters, names_rules: false })
}

/// The format of a file or item that isn't managed.
fn text_format(fields: &mut Fields<'_>) -> Result<Option<Format>, FieldError> {
    let Some(word) = fields.text("format")? else { return Ok(None) };
    format_named(fields, &word, Format::name_when_unmanaged).map(Some)
}

fn format_named(
    fields: &Fields<'_>,
    word: &str,
    name: fn(Format) -> &'static str,
) -> Result<Format, FieldError> {
    let format = Format::ALL.into_iter().find(|format| name(*format) == word);
    format.ok_or_else(|| {
        fields.field_error("format", format!("must be one of {}", Format::ALL.map(name).join(", ")))
    })
}

fn read_managed_part(mut fields: Fields<'_>, unknown: &mut UnknownPlaces) -> Result<Managed, FieldError> {
    let word = fields.required_text("format")?;
    let format = format_named(&fields, &word, Format::name)?;
    let comment = fields.checked_text("comment", check_comment)?.filter(|comment| !comment.is_empty());

    // A block is found again by the comment lines around it.
    fields.ensure(format != Format::Block || comment.is_some(), "comment", "is missing")?;

    let place = match fields.text("at")?.as_deref() {
        None | Some("end") => MarkerPlace::End,
        Some("start") => MarkerPlace::Start,
        Some(_) => return Err(fields.field_error("at", "must be `start` or `end`")),
    };

    let comment_end = fields.checked_text("comment-end", check_comment)?.filter(|end| !end.is_empty());

    let merge = fields
        .parsed_text("merge", |word| MergeMode::from_name(word).ok_or("must be `path` or `replace`"))?;

    // Only YAML has the choice between setting single values and replacing whole top-level keys.
    let merge = match merge {
        _ if format == Format::Yaml => merge,
        Some(MergeMode::Replace) => return Err(fields.field_error("merge", "can be `replace` only for yaml")),
        Some(MergeMode::Path) | None => None,
    };

    fields.collect_unknown(unknown);
    Ok(Managed { format, comment, comment_end, place, merge })
}

fn read_attributes(fields: &mut Fields<'_>) -> Result<Attributes, FieldError> {
    let owner = fields.checked_text("owner", check_account)?;
    let group = fields.checked_text("group", check_account)?;

    // The suffix only serves to make releases that can't validate a secret's file refuse the plan.
    let mode = fields.parsed_text("mode", |text| match text.strip_suffix(MODE_SUFFIX) {
        Some("") => Ok(None),
        digits => {
            Mode::parse(digits.unwrap_or(text)).map(Some).ok_or("must be three octal digits, such as 0640")
        }
    })?;
    Ok(Attributes { owner, group, mode: mode.flatten() })
}

/// The attributes of a file that contains only a secret.
fn private_attributes(fields: &mut Fields<'_>, has_path: bool) -> Result<Attributes, FieldError> {
    let is_validated = validators::read_file_validator(fields)?.is_some();
    fields.ensure(
        has_path || !is_validated,
        "validate",
        "requires a `path`; alternatively, validate the file that contains the secret",
    )?;
    let attributes = read_attributes(fields)?;

    let is_private = !attributes.mode.is_some_and(Mode::is_open_to_others);
    fields.ensure(is_private, "mode", "allows other users to read a file that contains a secret")?;
    Ok(attributes)
}

fn read_on_change(
    fields: &mut Fields<'_>,
    unknown: &mut UnknownPlaces,
) -> Result<Option<OnChange>, FieldError> {
    let Some(mut inner) = fields.object("on-change")? else { return Ok(None) };

    let restart = inner.checked_text("restart", check_unit)?;
    let reload = inner.checked_text("reload", check_unit)?;
    let command: Vec<String> = inner.texts("command")?.into_iter().map(|(_, word)| word).collect();
    let start = inner.flag("start")?;

    let found = match (restart, reload, command.first()) {
        (Some(unit), None, None) => OnChange::Restart { unit, start },
        (None, Some(unit), None) => OnChange::Reload { unit, start },
        (None, None, Some(program)) => {
            check_path(program).map_err(|what| inner.field_error("command[0]", what))?;
            let has_nul = command.iter().any(|word| word.contains('\0'));
            inner.ensure(!has_nul, "command", "contains a NUL byte")?;
            OnChange::Command(command)
        }
        _ => {
            return Err(
                fields.field_error("on-change", "must have exactly one of restart, reload and command")
            );
        }
    };

    inner.collect_unknown(unknown);
    Ok(Some(found))
}

fn read_secret(
    fields: &mut Fields<'_>,
    unknown: &mut UnknownPlaces,
    used_names: &mut UsedNames,
) -> Result<SecretPlan, FieldError> {
    let name = fields.required_checked_text("name", check_name)?;
    used_names.add_secret(fields, &name)?;

    let path = fields.checked_text("path", check_path)?;
    if let Some(path) = &path {
        used_names.add_path(fields, path)?;
    }

    let attributes = private_attributes(fields, path.is_some())?;
    Ok(SecretPlan { name, path, attributes, on_change: read_on_change(fields, unknown)? })
}

/// Reads the use of a service, such as a database, that another module provides.
fn read_provision(
    fields: &mut Fields<'_>,
    unknown: &mut UnknownPlaces,
    used_names: &mut UsedNames,
) -> Result<ProvisionPlan, FieldError> {
    let provision = fields.required_checked_text("provision", check_name)?;
    let provider = fields.required_checked_text("provider", check_provider)?;
    let word = fields.required_text("credential")?;
    let credential = Credential::from_name(&word);
    let credential =
        credential.ok_or_else(|| fields.field_error("credential", "must be none, pair or issued"))?;

    let local = fields.checked_text("local", check_name)?;
    let is_new = used_names.provisions.insert((provision.clone(), local.clone()));
    fields.ensure(is_new, "provision", "is listed twice with the same `local`")?;

    let name = fields.checked_text("name", check_name)?;
    let path = fields.checked_text("path", check_path)?;
    if credential == Credential::None && (name.is_some() || path.is_some()) {
        let member = if name.is_some() { "name" } else { "path" };
        return Err(fields.field_error(member, "is not allowed with credential `none`"));
    }

    match (&name, &path) {
        // Templates refer to a credential like to a secret, so the two share their names.
        (Some(name), _) => used_names.add_secret(fields, name)?,
        (None, Some(_)) => return Err(fields.field_error("name", "is missing; it is required with `path`")),
        (None, None) => {}
    }
    if let Some(path) = &path {
        used_names.add_path(fields, path)?;
    }

    Ok(ProvisionPlan {
        provision,
        provider,
        credential,
        local,
        name,
        at: fields.checked_text("at", check_name)?,
        attributes: private_attributes(fields, path.is_some())?,
        path,
        on_change: read_on_change(fields, unknown)?,
    })
}

/// Maximum length of a path, in bytes.
const MAX_PATH: usize = 4_095;

type FieldCheck = Result<(), &'static str>;

/// An absolute path without `.`, `..`, empty parts and control characters.
pub(super) fn check_path(text: &str) -> FieldCheck {
    let parts = || text.split('/').skip(1);

    ensure(text.starts_with('/'), "is not an absolute path")?;
    ensure(text.len() <= MAX_PATH, "is longer than the maximum length of a path")?;
    ensure(!text.contains(char::is_control), "contains control characters")?;
    ensure(
        !parts().any(|part| matches!(part, "" | "." | "..")),
        "must not have empty components, `.` or `..`",
    )?;
    ensure(parts().all(|part| part.len() <= 255), "has a component longer than 255 bytes")
}

fn check_name(text: &str) -> FieldCheck {
    ensure(is_name(text), "must be 1 to 255 bytes long, without `/` or control characters")
}

fn check_provider(text: &str) -> FieldCheck {
    ensure(is_bucket_name(text), "is not a valid provider name: use only letters, digits, `_` and `-`")
}

/// Any text on one line, such as the name of a template or a collection.
fn check_line(text: &str) -> FieldCheck {
    let is_good = (1..=1_024).contains(&text.len()) && !text.contains(char::is_control);
    ensure(is_good, "must be 1 to 1,024 bytes without control characters")
}

/// The start or end of a comment. May be empty.
fn check_comment(text: &str) -> FieldCheck {
    let is_good = text.len() <= 64 && !text.contains(char::is_control);
    ensure(is_good, "must be at most 64 bytes without control characters")
}

/// The name of a user or group.
fn check_account(text: &str) -> FieldCheck {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.' | b'$');
    let is_good = (1..=64).contains(&text.len()) && !text.starts_with('-') && text.bytes().all(is_plain);
    ensure(is_good, "is not a valid user or group name")
}

fn check_unit(text: &str) -> FieldCheck {
    let is_plain =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b':' | b'_' | b'.' | b'\\' | b'@' | b'-');
    let is_good = (1..=255).contains(&text.len())
        && !text.starts_with('-')
        && text.contains('.')
        && text.bytes().all(is_plain);
    ensure(is_good, "is not a valid unit name, such as forge.service")
}
