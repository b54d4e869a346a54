//! The filters that translated templates call. Templates themselves cannot name them.
//!
//! To get Python's behaviour, the translation turns every operation into one of these filters: `{{ a + b }}`
//! becomes roughly `{{ a|operator("+", b)|print }}`. This file builds the MiniJinja environment that has
//! them.

use std::sync::Arc;

use minijinja::value::{Rest, ValueKind, ValueOrKwargs};
use minijinja::{AutoEscape, Environment, State, UndefinedBehavior, Value};
use parking_lot::Mutex;

use super::call::{Arguments, Context, FUEL, charge_bytes, shallow_size};
use super::filters::BuiltinKind;
use super::python::{
    JinjaResult, Omit, check_output_size, float, is_float, items, list, printed, require_defined, string,
    template_error, tuple, type_name, undefined_value,
};
use super::{changes, methods, operators, stored};
use crate::template::jinja::extent::measure;
use crate::template::jinja::namespace::Namespace;
use crate::template::jinja::{JinjaRun, text_value};

/// An include counts as 10, and a call of a macro as about 6.
// limit: a Jinja template with Ansible's rules: {} levels of recursion, where an include counts as 10 and a macro call as about 6
const MAX_RECURSION: usize = 100;

/// In Ansible, a macro, a block or a template whose whole output is one value gives that value, with its
/// type.
#[derive(Default)]
pub(super) struct Printer {
    /// The last output of the current macro or block, with its value.
    last: Option<(String, Value)>,
    /// Empty text counts as a part of the output.
    has_empty_text: bool,
}

impl Printer {
    /// The value behind an output that consists of nothing else. No output at all is the value none.
    pub(crate) fn only_value(&self, output: &str) -> Option<Value> {
        if self.has_empty_text {
            return None;
        }

        match &self.last {
            Some((text, value)) if text == output => Some(value.clone()),
            _ if output.is_empty() => Some(Value::from(())),
            _ => None,
        }
    }

    /// Ends a macro or a block, and returns its result.
    fn captured(&mut self, output: Value) -> Value {
        // The function that Jinja's `joiner()` returns gives undefined at its first call, for no text.
        if output.is_undefined() {
            return "".into();
        }

        let value = output.as_str().and_then(|text| self.only_value(text));
        *self = Self::default();
        value.unwrap_or(output)
    }
}

/// Templates get no loader, and nothing that reads a file, the clock or environment variables.
pub(super) fn environment<'s>(run: &Arc<Mutex<JinjaRun>>, printer: &Arc<Mutex<Printer>>) -> Environment<'s> {
    let mut environment = Environment::empty();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_fuel(Some(FUEL));
    environment.set_recursion_limit(MAX_RECURSION);
    environment.add_global("omit", Value::from_object(Omit));
    environment.add_test("undefined", minijinja::tests::is_undefined);

    add_values(&mut environment);
    add_namespaces(&mut environment, run);
    add_operators(&mut environment);
    add_calls(&mut environment, run, printer);
    add_output(&mut environment, Arc::clone(run), printer);
    environment
}

fn within_limits(value: Value) -> JinjaResult {
    measure(&value)?;
    Ok(value)
}

/// Adds the filters for literals and variables. An unknown variable becomes an undefined value with its name,
/// which passes through members and filters, and is only an error where it is used, as in the filter
/// `defined`.
fn add_values(environment: &mut Environment<'_>) {
    environment.add_filter("list", |value: &Value| within_limits(list(items(value)?)));
    environment.add_filter("tuple", |value: &Value| within_limits(tuple(items(value)?)));
    environment.add_filter("dict", |value: &Value| within_limits(stored::from_alternating(&items(value)?)?));
    environment.add_filter("defined", require_defined);
    environment.add_filter("iterate", items);
    environment.add_filter("variable", |value: &Value, name: &str| {
        if value.is_undefined() { undefined_value(name) } else { value.clone() }
    });
}

fn add_namespaces(environment: &mut Environment<'_>, run: &Arc<Mutex<JinjaRun>>) {
    environment.add_function("namespace", |members: Option<ValueOrKwargs>| {
        within_limits(Namespace::create(members)?)
    });

    let shared = Arc::clone(run);
    environment.add_filter("assign", move |receiver: &Value, name: &str, value: &Value| {
        changes::assign(&shared, receiver, name, value)
    });

    // An imported template is a map of its variables, which may have the result of an earlier import.
    environment.add_filter("imported", |module: &Value| measure(module).map(drop));
}

fn add_operators(environment: &mut Environment<'_>) {
    environment.add_filter("item", operators::item);
    environment.add_filter("slice", operators::slice);
    // For `a.b`, Jinja prefers a method to a member of that name, so returning the member would differ from
    // Ansible. `path` names the result if it is undefined.
    environment.add_filter("attribute", |parent: &Value, name: &str, path: &str| {
        if methods::exists(parent, name) {
            return Err(template_error(format!(
                "`{name}` is a method: call it, or write `[\"{name}\"]` to read the key with that name"
            )));
        }
        operators::item(parent, &name.into(), path)
    });

    environment.add_filter("negate", |value: &Value| {
        if is_float(value) { Ok((-float(value)?).into()) } else { operators::binary(&0.into(), "-", value) }
    });

    environment.add_filter(
        "operator",
        |state: &State<'_, '_>, left: &Value, operator: &str, right: &Value| -> JinjaResult {
            let result = operators::binary(left, operator, right)?;
            // An operator such as `in` has a small result, but goes through its whole right side.
            charge_bytes(state, shallow_size(&result).max(right.len().unwrap_or_default()))?;
            Ok(result)
        },
    );

    // A chain such as `a < b < c`.
    environment.add_filter("compare", |first: &Value, steps: Rest<Value>| -> JinjaResult<bool> {
        let mut left = first;
        for [operator, right] in steps.as_chunks().0 {
            if !operators::binary(left, string(operator)?, right)?.is_true() {
                return Ok(false);
            }
            left = right;
        }
        Ok(true)
    });
}

fn add_calls(environment: &mut Environment<'_>, run: &Arc<Mutex<JinjaRun>>, printer: &Arc<Mutex<Printer>>) {
    for family in [BuiltinKind::Filter, BuiltinKind::Test, BuiltinKind::Function] {
        let run = Arc::clone(run);
        environment.add_filter(
            family.name(),
            move |state: &State<'_, '_>, input: &Value, name: &str, args: Rest<Value>| {
                let context = Context { run: &run, charge_bytes: &|bytes| charge_bytes(state, bytes) };
                family.call(context, name, input, Arguments::read(&args)?)
            },
        );
    }

    let run = Arc::clone(run);
    let printer = Arc::clone(printer);
    environment.add_filter(
        "method",
        move |state: &mut State<'_, '_>, input: &Value, name: &str, args: Rest<Value>| -> JinjaResult {
            let result = methods::call(state, &run, name, input, Arguments::read(&args)?)?;
            check_output_size(result.as_bytes().map_or(0, <[u8]>::len))?;

            // The methods of an imported template are macros. A loop's `cycle` only looks like one.
            let is_macro = input.kind() == ValueKind::Map && type_name(input) == "object" && name != "cycle";
            Ok(if is_macro { printer.lock().captured(result) } else { result })
        },
    );
}

/// Adds the filters that feed the `Printer`. The translation puts `begin` at the start of each macro or
/// captured block, `print` on each `{{ … }}`, and `captured` on the result.
fn add_output(environment: &mut Environment<'_>, run: Arc<Mutex<JinjaRun>>, printer: &Arc<Mutex<Printer>>) {
    let shared = Arc::clone(printer);
    environment.add_filter("begin", move |_: &Value| {
        *shared.lock() = Printer::default();
        String::new()
    });

    let shared = Arc::clone(printer);
    environment.add_filter("captured", move |output: &Value| -> JinjaResult {
        check_output_size(output.as_bytes().map_or(0, <[u8]>::len))?;
        Ok(shared.lock().captured(output.clone()))
    });

    let shared = Arc::clone(&run);
    environment.set_formatter(move |out, state, value| {
        shared.lock().budget.count_created(shallow_size(value))?;
        minijinja::escape_formatter(out, state, value)
    });

    let shared = Arc::clone(printer);
    environment.add_filter("print", move |state: &State<'_, '_>, value: &Value| -> JinjaResult<String> {
        let python_text = text_value(&printed(value)?);

        // A template runs twice. The first run gives the file, and `output` returns the text as it is. In the
        // second, it saves the text and returns a numbered mark instead. The marks show where values are in
        // the file, for the check that none of them changes another setting, as a line break could.
        let text = run.lock().output(&python_text)?;
        charge_bytes(state, text.len())?;

        // If this is all that a macro or block prints, its result is `value` with its type. The value none
        // doesn't count as output.
        let mut printer = shared.lock();
        if !value.is_none() {
            printer.has_empty_text |= text.is_empty();
            printer.last = Some((text.clone(), value.clone()));
        }
        Ok(text)
    });
}
