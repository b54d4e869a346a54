//! Finds mistakes in a module that cause no error on a machine, but give the wrong file: unknown fields,
//! Jinja templates without `engine`, placeholders that are copied as text, and Jinja variables without their prefix.
//!
//! Only the operator's commands look for them. Machines go on writing what an earlier release has accepted.

use quartermaster_common::file::decode_any;
use quartermaster_common::suggest::{hint, near};
use quartermaster_mesh_proto::plan::{Contents, ModuleSource, Plan, TemplateEngine, WriteMode};
use quartermaster_mesh_proto::{FieldError, Kind};

use super::ParsedTemplate;
use crate::archive::Templates;
use crate::template::jinja::JinjaTemplate;
use crate::template::{broken_placeholders, utf16_placeholder};

/// The names that are suggested for an unknown field.
const FIELDS: &str = "at collection collections command comment comment-end credential digest engine files filters \
    format group items jinja jinja2 local managed merge mode name on-change owner owner-at-runtime path placement \
    provider provides provision provisions reference reload restart rollout secrets start template templates validate";

/// The mistakes that a module's file shows. Without `templates`, only their names are checked.
pub fn module_mistakes(
    source: &ModuleSource,
    contents: &Contents,
    templates: Option<&Templates>,
) -> Vec<FieldError> {
    let mut mistakes: Vec<_> = source.unknown.iter().map(|place| unknown_field(place)).collect();

    for entry in source.template_entries().into_iter().filter(|entry| !entry.has_engine) {
        let Some((field, name)) = entry.template else { continue };
        let Some(sign) = sign_of_jinja(&name, templates) else { continue };

        let fix = match entry.path {
            Some(_) => "add \"engine\":\"jinja\", or \"engine\":\"placeholders\" if it is not Jinja",
            None => "an item cannot use Jinja, so write `${KIND:NAME}`, and add \"engine\":\"placeholders\"",
        };
        let what =
            format!("`{name}` looks like Jinja, because {sign}, but would be written unrendered: {fix}");
        mistakes.push(FieldError::new(format!("{}.{field}", entry.place), what));
    }

    mistakes.extend(templates.into_iter().flat_map(|all| unrendered_placeholders(source, contents, all)));
    mistakes
}

fn unrendered_placeholders(
    source: &ModuleSource,
    contents: &Contents,
    templates: &Templates,
) -> Vec<FieldError> {
    let mut mistakes = Vec::new();
    for entry in source.template_entries() {
        let Some((field, name)) = entry.template else { continue };
        let Some(bytes) = templates.get(&name) else { continue };
        let file = contents.files.iter().find(|file| entry.path.as_ref() == Some(&file.path));
        let is_jinja = file.is_some_and(|file| file.engine == TemplateEngine::Jinja);
        let is_managed = file.is_some_and(|file| matches!(file.write, WriteMode::Managed(_)));

        let mut found = if is_jinja { Vec::new() } else { broken_placeholders(bytes) };
        if !is_managed && let Some(line) = utf16_placeholder(bytes) {
            let what = "placeholders in a UTF-16 template would be written unrendered: save it as UTF-8";
            found.push((line, what.to_owned()));
        }

        let place = format!("{}.{field}", entry.place);
        for (line, what) in found {
            mistakes.push(FieldError::new(place.clone(), format!("`{name}`, line {line}: {what}")));
        }
    }
    mistakes
}

fn unknown_field(place: &str) -> FieldError {
    let name = place.rsplit('.').next().unwrap_or(place);
    // A field of another object is misplaced, not misspelled.
    let is_misplaced = FIELDS.split(' ').any(|field| field == name);
    let help = match near(name, FIELDS.split(' ')) {
        _ if is_misplaced => " at this place: move or remove it".to_owned(),
        None => ": remove it, or correct its name".to_owned(),
        similar => hint(similar),
    };
    FieldError::new(place, format!("unknown field{help}"))
}

/// Why the template with this name looks like Jinja, if it does.
pub fn sign_of_jinja(name: &str, templates: Option<&Templates>) -> Option<String> {
    if name.rsplit_once('.').is_some_and(|(_, extension)| extension.eq_ignore_ascii_case("j2")) {
        return Some("its name ends in .j2".to_owned());
    }

    let text = decode_any(templates?.get(name)?);
    text.match_indices("{{").find_map(|(at, _)| {
        let (before, tag) = text.split_at_checked(at)?;
        let inner = tag.trim_start_matches('{').trim_start_matches(['-', '+']).trim_start();
        let is_read =
            |kind: &&str| inner.strip_prefix(*kind).is_some_and(|rest| rest.starts_with(['.', '[']));

        let kind = [Kind::Config, Kind::Secret].map(Kind::name).into_iter().find(is_read)?;
        Some(format!("its line {} has `{{{{ {kind}.`", before.matches('\n').count() + 1))
    })
}

/// A Jinja variable that is always undefined, although the module has a value with its name. The template then
/// uses its default instead of that value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error(
    "template `{template}`, line {line}: `{name}` is always undefined, although a value has this name: write \
     `{kind}.{name}`"
)]
pub struct HiddenValue {
    template: String,
    line: usize,
    name: String,
    kind: &'static str,
}

impl HiddenValue {
    /// Whether it is the same mistake, even if an edit has moved it.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.template == other.template && self.name == other.name
    }
}

impl ParsedTemplate {
    pub fn hidden_values(&self, plan: &Plan, has_config_value: impl Fn(&str) -> bool) -> Vec<HiddenValue> {
        let kind_of = |name: &str| {
            if has_config_value(name) {
                return Some(Kind::Config);
            }
            if plan.contents.secrets.iter().any(|secret| secret.name == name) {
                return Some(Kind::Secret);
            }
            plan.placement.iter().find(|(_, values)| values.contains_key(name)).map(|(kind, _)| *kind)
        };

        let variables = self.jinja.iter().flat_map(JinjaTemplate::undefined_variables);
        let hidden = variables.filter_map(|variable| {
            let kind = kind_of(&variable.name)?.name();
            let (template, name) = (variable.template.clone(), variable.name.clone());
            Some(HiddenValue { template, line: variable.line, name, kind })
        });
        hidden.collect()
    }
}
