//! Jinja with the results of Ansible's `template` module.
//!
//! MiniJinja parses and runs a template, but its values don't behave like Python's: it sorts maps, can't
//! change a list, and compares a text with a number. So `translate` and `expression` check the template and
//! rewrite it, until only control flow is left to MiniJinja. Every operation becomes a call of a filter in
//! `runtime`.

mod call;
mod changes;
mod equality;
mod expression;
mod filters;
mod methods;
mod operators;
mod python;
mod runtime;
mod source;
mod stored;
mod translate;

use std::collections::BTreeMap;
use std::sync::Arc;

use minijinja::{Error, ErrorKind, Value as JinjaValue};
use parking_lot::Mutex;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::ANSIBLE_NAMES;

pub(super) use self::changes::ChangedValues;
use self::python::UndefinedValue;
pub(super) use self::python::recorded_extent;
use self::runtime::Printer;
use super::budget::error_text;
use super::{JinjaError, JinjaRun, UndefinedVariable};
use crate::template::{Placeholder, Value};

/// A template and those that it includes, translated.
#[derive(Debug, Default)]
pub(super) struct Program {
    main: String,
    units: BTreeMap<String, TranslatedTemplate>,
    /// The number of line breaks at the end of the main template.
    final_newlines: usize,
    /// One for each reference, in the same order.
    pub reference_templates: Vec<String>,
    pub undefined: Vec<UndefinedVariable>,
}

#[derive(Debug, Default)]
struct TranslatedTemplate {
    code: String,
    /// For each line of the code after the first: the line of the template, and the tag there.
    origins: Vec<(usize, String)>,
}

impl Program {
    /// Renders the main template with one value for each reference.
    pub(super) fn run(
        &self,
        references: &[Placeholder],
        values: &[Value],
        run: &Arc<Mutex<JinjaRun>>,
    ) -> Result<String, JinjaError> {
        let printer = Arc::new(Mutex::new(Printer::default()));
        let mut environment = runtime::environment(run, &printer);
        for (name, unit) in &self.units {
            environment.add_template(name, &unit.code).map_err(|error| self.explain(&error))?;
        }

        let rendered =
            environment.get_template(&self.main).and_then(|main| main.render(context(references, values)));
        let mut text = rendered.map_err(|error| self.explain(&error))?;

        // Ansible restores the final line breaks, unless the result is nothing, or one value that is not
        // text.
        if printer.lock().only_value(&text).is_none_or(|value| value.as_str().is_some()) {
            // To find out where each `{{ … }}` lands, the parent module runs a template again with numbered
            // marks in place of the values. A value may end with line breaks, so the values are put back
            // first.
            let present = source::final_newlines(&run.lock().without_marks(&text));
            text.push_str(&"\n".repeat(self.final_newlines.saturating_sub(present)));
        }
        Ok(text)
    }

    /// Turns an error in the translated code into one that names the line and the tag of the original.
    fn explain(&self, mut error: &Error) -> JinjaError {
        use std::error::Error as _;

        // An error in an included template is wrapped. The innermost one with a line has the real place.
        while let Some(inner) = error.source().and_then(|source| source.downcast_ref::<Error>()) {
            if inner.line().is_none() {
                break;
            }
            error = inner;
        }

        let name = error.name().unwrap_or(&self.main);
        // Lines count from 1, and the first one has no origin.
        let origin = self.units.get(name).and_then(|unit| unit.origins.get(error.line()?.checked_sub(2)?));
        let reason = error_text(error);
        let what = match origin {
            // Running out of fuel, the limit on instructions, is not the fault of the tag where it happens.
            Some((_, tag)) if !tag.is_empty() && error.kind() != ErrorKind::OutOfFuel => {
                format!("{reason}, in `{tag}`")
            }
            _ => reason,
        };
        JinjaError {
            line: origin.map_or(1, |(line, _)| *line),
            what,
            template: Some(name.to_owned()),
            missing_reference: error
                .source()
                .and_then(|source| source.downcast_ref::<UndefinedValue>()?.reference),
        }
    }
}

/// The variables of a run: a map of values for each kind, and the names that Ansible defines.
fn context(references: &[Placeholder], values: &[Value]) -> JinjaValue {
    let mut variables = BTreeMap::from([("ansible_managed", JinjaValue::from("Ansible managed"))]);
    let mut kinds: BTreeMap<&str, BTreeMap<&str, JinjaValue>> = BTreeMap::new();
    for (at, (found, value)) in references.iter().zip(values).enumerate() {
        let names = kinds.entry(&found.kind).or_default();
        let converted = names.entry(&found.name).or_insert_with(|| stored::to_jinja_value(at, found, value));
        if found.kind == Kind::Machine.name() && ANSIBLE_NAMES.contains(&found.name.as_str()) {
            variables.insert(&found.name, converted.clone());
        }
    }

    variables.extend(kinds.into_iter().map(|(kind, names)| (kind, JinjaValue::from_pairs(names))));
    JinjaValue::from_pairs(variables)
}

/// Expressions that call each filter, test and method with `a` as its input, and these arguments.
#[cfg(test)]
pub(super) fn calls_of_all_builtins(arguments: &str) -> Vec<String> {
    use self::filters::BuiltinKind;

    let filters = BuiltinKind::Filter.names().map(|name| format!("a | {name}({arguments})"));
    let tests = BuiltinKind::Test.names().map(|name| format!("[a] | select('{name}', {arguments})"));
    let methods = methods::names().map(|name| format!("a.{name}({arguments})"));
    filters.chain(tests).chain(methods).collect()
}
