//! Jinja templates. Each kind of value is a variable: `config.title`, `secret["admin-password"]`.
//!
//! These *references* are found before the template runs, so that its values can be requested. A run gives a
//! [`Template`] with one placeholder for each output, so that its values are checked like those of other
//! templates: none may change another setting of the file, and secrets must read back unchanged.
//!
//! An *output* is what one `{{ … }}` prints. To find the outputs in the result, the template runs a second
//! time and prints a *mark*, the output's number between two reserved characters, in place of each.

mod ansible;
mod budget;
#[cfg(test)]
mod cost_tests;
mod earlier;
mod extent;
mod fields;
pub mod fuzzing;
mod lazy;
#[cfg(test)]
mod limit_tests;
mod namespace;
mod stack;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minijinja::value::ValueKind;
use minijinja::{Error, ErrorKind, Value as JinjaValue};
use parking_lot::Mutex;
use quartermaster_mesh_proto::Kind;

use self::budget::{Budget, count_visits, error_text};
use super::{InsertedValue, Placeholder, Template, TemplatePart, Value, ValueFilter, json_string};

// limit: a Jinja template: {bytes} of output
// limit: a Jinja template with Ansible's rules: {bytes} for a string or a captured block
// limit: a Jinja template with the rules of 0.2.0: filters that split, quote or encode a string accept {bytes}
const MAX_OUTPUT: usize = 8 << 20;
// limit: a Jinja template with the rules of 0.2.0: {} levels of recursion
// limit: a Jinja value: only {} levels in some operations, such as conversion to JSON
const MAX_RECURSION: usize = 50;
const MAX_INDENT: usize = 200;
/// Unicode reserves these for use inside of a program. They enclose the number of an output.
const MARKS: [char; 2] = ['\u{fdd1}', '\u{fdd2}'];

/// Why a template can't be parsed or run. It never contains a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct JinjaError {
    pub line: usize,
    what: String,
    /// The template with that line, which may be an included one.
    pub template: Option<String>,
    missing_reference: Option<usize>,
}

#[derive(Debug, Clone)]
pub struct JinjaTemplate {
    code: Code,
    references: Vec<Placeholder>,
    /// The strings in its expressions. They are text of the template, not values.
    literals: Arc<BTreeSet<String>>,
    pub unfiltered_secrets: Vec<Placeholder>,
}

/// A variable without a kind, which only `default` or `is defined` keeps from being an error.
#[derive(Debug)]
pub(crate) struct UndefinedVariable {
    pub name: String,
    pub template: String,
    pub line: usize,
}

#[derive(Debug, Clone)]
enum Code {
    Ansible(Arc<ansible::Program>),
    /// The code of a template that must keep the results of version 0.2.0.
    Earlier(Arc<str>),
}

/// The state of one run of a template.
#[derive(Default)]
struct JinjaRun {
    prints_marks: bool,
    fail_at_output: Option<usize>,
    literals: Arc<BTreeSet<String>>,
    outputs: Vec<InsertedValue>,
    /// The input of each filter call, by its result.
    filter_inputs: BTreeMap<String, InsertedValue>,
    /// The secrets, and what filters made of them.
    secrets: BTreeSet<Vec<u8>>,
    budget: Budget,
    changed: ansible::ChangedValues,
}

/// A template after a run.
pub struct Rendered {
    pub template: Template,
    /// The flag says whether the output contains a secret.
    pub outputs: Vec<(InsertedValue, bool)>,
}

/// An error whose text is shown, so it must not contain a value.
fn template_error(what: impl Into<std::borrow::Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::WriteFailure, what)
}

/// Refuses a text that a filter could turn into a result of many times the limit.
fn check_text(text: &[u8]) -> Result<(), Error> {
    if text.len() > MAX_OUTPUT {
        return Err(template_error("a string is larger than 8 MiB"));
    }
    Ok(())
}

impl JinjaError {
    fn new(line: usize, what: impl Into<String>) -> Self {
        Self { line, what: what.into(), template: None, missing_reference: None }
    }
}

fn utf8(bytes: &[u8]) -> Result<&str, JinjaError> {
    std::str::from_utf8(bytes).map_err(|error| {
        let line = bytes.iter().take(error.valid_up_to()).filter(|byte| **byte == b'\n').count() + 1;
        JinjaError::new(line, "the template is not UTF-8")
    })
}

impl JinjaTemplate {
    pub const fn follows_ansible(&self) -> bool {
        matches!(self.code, Code::Ansible(_))
    }

    pub(crate) fn undefined_variables(&self) -> &[UndefinedVariable] {
        let Code::Ansible(program) = &self.code else { return &[] };
        &program.undefined
    }

    /// The name of the template that has this reference, which may be an included one.
    pub(crate) fn template_of(&self, found: &Placeholder) -> Option<&str> {
        let Code::Ansible(program) = &self.code else { return None };
        let at = self.references.iter().position(|reference| reference == found)?;
        program.reference_templates.get(at).map(String::as_str)
    }

    /// The first value that a run needs and doesn't have.
    pub(crate) fn first_missing(&self, values: &[Value]) -> Option<&Placeholder> {
        if values.iter().all(|value| value.exists) {
            return None;
        }

        let error = self.render(values).err()?;
        self.references.get(error.missing_reference?)
    }

    /// The values that the template refers to, as placeholders.
    pub fn references(&self) -> Template {
        Template { parts: self.references.iter().cloned().map(TemplatePart::Placeholder).collect() }
    }

    /// Runs the template with one value for each reference.
    pub fn render(&self, values: &[Value]) -> Result<Vec<u8>, JinjaError> {
        let (text, _) = self.run(values, JinjaRun::default())?;
        Ok(text.into_bytes())
    }

    /// Runs it again, and splits `content`, the result of `render`, into its text and its outputs.
    pub fn split(&self, values: &[Value], content: &[u8]) -> Result<Rendered, JinjaError> {
        let (marked, run) = self.run(values, JinjaRun { prints_marks: true, ..JinjaRun::default() })?;

        let mut parts = Vec::new();
        let mut outputs = Vec::new();
        let mut written_size = 0;
        for (at, piece) in marked.split(MARKS).enumerate() {
            let Some((index, output)) = run.marked_output(at, piece) else {
                parts.push(TemplatePart::Text(piece.into()));
                continue;
            };

            // A template can repeat a mark without paying for its output.
            written_size += output.written.as_bytes().len();
            if written_size > content.len() {
                return Err(JinjaError::new(1, CHANGED_BLOCK));
            }

            // Messages name an output after the reference with the same value, or call it "an expression".
            let source = self
                .references
                .iter()
                .zip(values)
                .find(|(_, value)| value.as_bytes() == output.intended.as_bytes());
            let (kind, name) = source.map_or(("an", "expression"), |(found, _)| (&found.kind, &found.name));
            // `line` holds the output's index for now. Finding the line takes another run, so `line_of` only
            // does that when a message needs it.
            let found = Placeholder {
                kind: kind.to_owned(),
                name: name.to_owned(),
                filters: Vec::new(),
                line: index,
                is_optional: false,
            };
            parts.push(TemplatePart::Placeholder(found));
            outputs.push((output.clone(), run.has_secret(output.intended.as_bytes())));
        }

        let template = Template { parts };
        // A filter on a block works on the marks in this run, and on the values in the real one. If that
        // gives another text, the outputs were not located correctly.
        let rejoined = template.join(outputs.iter().map(|(output, _)| output.written.as_bytes()));
        if rejoined.as_slice() != content {
            return Err(JinjaError::new(1, CHANGED_BLOCK));
        }
        Ok(Rendered { template, outputs })
    }

    /// The line of the output with this index.
    pub(crate) fn line_of(&self, values: &[Value], index: usize) -> usize {
        // Only errors have a line, so the run is made to fail at that output.
        let stopped = self
            .run(values, JinjaRun { prints_marks: true, fail_at_output: Some(index), ..JinjaRun::default() });
        stopped.err().map_or(1, |error| error.line)
    }

    fn run(&self, values: &[Value], run: JinjaRun) -> Result<(String, JinjaRun), JinjaError> {
        stack::with_large_stack(|| self.run_on_this_thread(values, run))
    }

    /// The thread must be a new one: it has the counters of the run, and drops its values.
    fn run_on_this_thread(
        &self,
        values: &[Value],
        mut run: JinjaRun,
    ) -> Result<(String, JinjaRun), JinjaError> {
        let _cleaner = extent::LoopCleaner;
        let secrets =
            self.references.iter().zip(values).filter(|(found, _)| found.kind == Kind::Secret.name());
        run.secrets.extend(secrets.map(|(_, value)| value.as_bytes().to_vec()));
        run.literals = Arc::clone(&self.literals);

        let run = Arc::new(Mutex::new(run));
        let text = match &self.code {
            Code::Ansible(program) => program.run(&self.references, values, &run),
            Code::Earlier(source) => self.run_earlier(source, values, &run),
        }?;

        // The look-up of a key can't fail, so it may have hidden that the visits were used up.
        count_visits(0).map_err(|error| JinjaError::new(1, error_text(&error)))?;
        if text.len() > MAX_OUTPUT {
            return Err(JinjaError::new(1, format!("the output is larger than {} MiB", MAX_OUTPUT >> 20)));
        }

        let mut run = std::mem::take(&mut *run.lock());
        drop(std::mem::take(&mut run.changed));
        Ok((text, run))
    }
}

impl JinjaRun {
    /// What to write for an output: its text, or its mark.
    fn output(&mut self, value: &Value) -> Result<String, Error> {
        let text = std::str::from_utf8(value.as_bytes()).map_err(|_| template_error(NOT_TEXT))?;
        let is_template_text =
            (text.is_empty() || self.literals.contains(text)) && !self.secrets.contains(value.as_bytes());
        // Text with marks comes from a macro or a block, whose outputs are recorded already.
        if !self.prints_marks || is_template_text || text.contains(MARKS) {
            return Ok(text.to_owned());
        }

        let index = self.outputs.len();
        if self.fail_at_output == Some(index) {
            return Err(template_error("rendering was canceled"));
        }

        self.budget.count_created(text.len())?;
        let plain =
            || InsertedValue { intended: value.clone(), written: value.clone(), ..InsertedValue::default() };
        self.outputs.push(self.filter_inputs.get(text).cloned().unwrap_or_else(plain));
        let [open, close] = MARKS;
        Ok(format!("{open}{index}{close}"))
    }

    /// Applies one of the filters that plain `${…}` placeholders have too, such as `json` or `base64`.
    fn apply(&mut self, filter: ValueFilter, value: &JinjaValue) -> Result<String, Error> {
        let value = match value.as_str().filter(|text| self.prints_marks && text.contains(MARKS)) {
            Some(captured) => text_value(&self.without_marks(captured)),
            None => to_placeholder_value(value)?,
        };
        check_text(value.as_bytes())?;
        let inserted = InsertedValue::new(value.clone(), &[filter])
            .map_err(|error| template_error(error.to_string()))?;
        self.record_filter_result(value.as_bytes(), inserted)
    }

    fn has_secret(&self, text: &[u8]) -> bool {
        /// A shorter secret may be a part of another value by chance.
        const MIN_SECRET_LENGTH: usize = 6;

        let text = crate::encoding::lossless(text);
        let mut secrets = self.secrets.iter().map(|secret| crate::encoding::lossless(secret));
        secrets.any(|secret| secret == text || (secret.len() >= MIN_SECRET_LENGTH && text.contains(&secret)))
    }

    /// The index and the output that a piece stands for. `at` is its position in a text that was split at
    /// [`MARKS`], where every second piece is the number of an output.
    fn marked_output(&self, at: usize, piece: &str) -> Option<(usize, &InsertedValue)> {
        if at.is_multiple_of(2) {
            return None;
        }

        let index: usize = piece.parse().ok()?;
        Some((index, self.outputs.get(index)?))
    }

    /// Replaces the marks in captured text with their outputs. A template can repeat a mark, so this stops
    /// when the text is too large for any use.
    fn without_marks(&self, text: &str) -> String {
        let mut out = String::new();
        for (at, piece) in text.split(MARKS).enumerate() {
            match self.marked_output(at, piece) {
                Some((_, output)) => out.push_str(&String::from_utf8_lossy(output.written.as_bytes())),
                None => out.push_str(piece),
            }
            if out.len() > MAX_OUTPUT {
                break;
            }
        }
        out
    }

    /// Records what a filter has made of `input`, and returns the filter's text.
    fn record_filter_result(&mut self, input: &[u8], inserted: InsertedValue) -> Result<String, Error> {
        let text =
            String::from_utf8(inserted.written.as_bytes().to_vec()).map_err(|_| template_error(NOT_TEXT))?;
        if self.prints_marks {
            if self.has_secret(input) {
                self.secrets.insert(inserted.intended.as_bytes().to_vec());
            }
            self.filter_inputs.insert(text.clone(), inserted);
        }
        Ok(text)
    }
}

const CHANGED_BLOCK: &str = "a filter changes the output of a macro or block that contains values, so their \
    escaping cannot be checked: apply the filter to the values instead";
const NOT_TEXT: &str = "a value is not UTF-8: use the filter `base64`";

fn to_json(value: &JinjaValue, depth: usize, out: &mut String) -> Result<(), Error> {
    if depth > MAX_RECURSION || out.len() > MAX_OUTPUT {
        return Err(template_error("a value is larger than 8 MiB, or nested too deeply"));
    }

    match value.kind() {
        ValueKind::Undefined => return Err(ErrorKind::UndefinedError.into()),
        ValueKind::None => out.push_str("null"),
        ValueKind::Bool => out.push_str(if value.is_true() { "true" } else { "false" }),
        ValueKind::Number => out.push_str(&value.to_string()),
        kind @ (ValueKind::Seq | ValueKind::Iterable | ValueKind::Map) => {
            let is_map = kind == ValueKind::Map;
            out.push(if is_map { '{' } else { '[' });
            for (at, item) in value.try_iter()?.enumerate() {
                if at > 0 {
                    out.push(',');
                }
                if is_map {
                    out.extend([json_string(&item.to_string()).as_str(), ":"]);
                    to_json(&value.get_item(&item)?, depth + 1, out)?;
                } else {
                    to_json(&item, depth + 1, out)?;
                }
            }
            out.push(if is_map { '}' } else { ']' });
        }
        _ => out.push_str(&json_string(&value.to_string())),
    }
    Ok(())
}

/// Converts to the value of a placeholder: a string becomes its characters, and anything else JSON.
fn to_placeholder_value(value: &JinjaValue) -> Result<Value, Error> {
    let mut json = String::new();
    let bytes = match value.kind() {
        ValueKind::String | ValueKind::Bytes => value.as_bytes().unwrap_or_default(),
        _ => {
            to_json(value, 0, &mut json)?;
            json.as_bytes()
        }
    };
    Ok(Value { is_json: !json.is_empty(), ..Value::bytes(bytes.to_vec()) })
}

fn text_value(text: &str) -> Value {
    Value::bytes(text.as_bytes().to_vec())
}
