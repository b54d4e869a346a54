//! Calls of filters, tests and methods, with arguments by position or by name.
//!
//! A [`Builtin`] declares its parameters. Calling it binds the [`Arguments`] to them as Python does, and
//! passes the result to its function as a [`Call`]. Each call also uses up *fuel*, MiniJinja's budget of
//! steps, in proportion to the size of its result. That limits the time and memory of a template.

use minijinja::{Error, State, Value};
use parking_lot::Mutex;

use super::python::{
    ITEM_SIZE, JinjaResult, UndefinedValue, check_output_size, deep_size, integer, is_object, items, members,
    require_defined, string, template_error, text,
};
use crate::template::jinja::JinjaRun;
use crate::template::jinja::budget::check_size;
use crate::template::jinja::extent::{Extent, measure, measure_again, measure_by_walking};

/// Ansible's templates are translated into MiniJinja's, with a filter call for each operation. That takes
/// about four steps for one of the original, so users are told of a limit of 1,000,000.
// limit: a Jinja template with Ansible's rules: {} internal steps, about four for each step of the template
pub(super) const FUEL: u64 = 4_000_000;
// limit: a Jinja template with Ansible's rules: {} bytes that it creates count as an internal step
const BYTES_PER_FUEL: usize = 16;

/// A filter, test, function or method: its names, its parameters, and what it does. Names and parameters are
/// separated by spaces. The parameter `*` takes further arguments, and `**` those with other names.
#[derive(Clone, Copy)]
pub(super) struct Builtin(pub &'static str, pub &'static str, pub fn(&Call<'_>) -> JinjaResult);

#[derive(Clone, Default)]
pub(super) struct Arguments {
    pub positional: Vec<Value>,
    pub named: Vec<(String, Value)>,
}

/// The run that a call belongs to.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub run: &'a Mutex<JinjaRun>,
    /// Counts bytes against the limit of the run.
    pub charge_bytes: &'a dyn Fn(usize) -> JinjaResult<()>,
}

pub(super) struct Call<'a> {
    pub context: Context<'a>,
    pub name: &'a str,
    pub input: &'a Value,
    /// The arguments that the parameters `*` and `**` have collected.
    pub rest: Arguments,
    /// The other arguments, each with the name of its parameter.
    bound: Vec<(&'static str, Value)>,
}

pub(super) fn charge_bytes(state: &State<'_, '_>, bytes: usize) -> JinjaResult<()> {
    state.consume_fuel((check_output_size(bytes)? / BYTES_PER_FUEL + 1) as u64)
}

/// Leaves out the contents of nested values, which may be shared.
pub(super) fn shallow_size(value: &Value) -> usize {
    value.as_bytes().map_or_else(|| value.len().unwrap_or_default().saturating_mul(ITEM_SIZE), <[u8]>::len)
}

/// Fails if the values are too large together, or one of them is nested too deeply.
fn check_together<'v>(
    values: impl Iterator<Item = &'v Value>,
    extent_of: fn(&Value) -> JinjaResult<Extent>,
) -> JinjaResult<()> {
    let mut size = 0;
    for value in values {
        size += extent_of(value)?.size;
        check_size(size)?;
    }
    Ok(())
}

impl Arguments {
    /// Reads labels and values in turn. A label is the argument's name, empty for a positional argument, or
    /// `*` or `**` for a list or a map to unpack.
    pub(super) fn read(labelled: &[Value]) -> JinjaResult<Self> {
        let mut args = Self::default();
        let mut unpacked = 0;
        for [label, value] in labelled.as_chunks().0 {
            match string(label)? {
                "" => args.positional.push(value.clone()),
                "*" => {
                    unpacked += value.len().unwrap_or_default() * ITEM_SIZE;
                    check_size(unpacked)?;
                    args.positional.extend(items(value)?);
                }
                "**" => {
                    for (name, member) in members(value)? {
                        unpacked += ITEM_SIZE + deep_size(&name, 0)?;
                        check_size(unpacked)?;
                        args.named.push((name.to_string(), member));
                    }
                }
                name => args.named.push((name.to_owned(), value.clone())),
            }
        }
        Ok(args)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Value> {
        self.positional.iter().chain(self.named.iter().map(|(_, value)| value))
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Value> {
        self.positional.iter_mut().chain(self.named.iter_mut().map(|(_, value)| value))
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (Value, Value)> {
        self.named.iter().map(|(name, value)| (name.into(), value.clone()))
    }
}

impl Builtin {
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        let Self(names, ..) = *self;
        names.split(' ')
    }

    /// Whether it takes an argument with this name.
    pub(super) fn accepts(&self, name: &str) -> bool {
        let Self(_, signature, _) = *self;
        signature.split(' ').any(|parameter| parameter == name || parameter == "**")
    }

    pub(super) fn call(
        &self,
        context: Context<'_>,
        name: &str,
        input: &Value,
        args: Arguments,
    ) -> JinjaResult {
        let Self(_, signature, function) = *self;

        // An undefined value passes through all other builtins, so that a later `default` can replace it.
        let takes_missing =
            matches!(name, "default" | "d" | "defined" | "undefined" | "ternary" | "mandatory");
        let first_missing =
            std::iter::once(input).chain(args.values()).find(|value| is_object::<UndefinedValue>(value));
        if !takes_missing && let Some(missing) = first_missing {
            return Ok(missing.clone());
        }

        // Recorded sizes may be too large, so only a walk can refuse the call.
        let given = || std::iter::once(input).chain(args.values());
        check_together(given(), measure)
            .or_else(|_| check_together(given(), measure_again))
            .or_else(|_| check_together(given(), measure_by_walking))?;

        let parameters = || signature.split_whitespace();
        let mut positional = args.positional.into_iter();
        let mut bound: Vec<_> =
            parameters().take_while(|parameter| !parameter.starts_with('*')).zip(&mut positional).collect();
        let mut rest = Arguments { positional: positional.collect(), named: Vec::new() };
        for (key, value) in args.named {
            match parameters().find(|parameter| *parameter == key) {
                Some(parameter) if bound.iter().all(|(taken, _)| *taken != key) => {
                    bound.push((parameter, value));
                }
                _ => rest.named.push((key, value)),
            }
        }

        let takes = |marker| parameters().any(|parameter| parameter == marker);
        let has_too_many = !rest.positional.is_empty() && !takes("*");
        let has_unknown_name = !rest.named.is_empty() && !takes("**");
        if has_too_many || has_unknown_name {
            return Err(template_error(format!("`{name}` does not support these arguments")));
        }

        let result = function(&Call { context, name, input, rest, bound })?;
        // These builtins only return a boolean or a value that exists already, so its size isn't charged
        // again.
        (context.charge_bytes)(if takes_missing { 0 } else { shallow_size(&result) })?;
        Ok(result)
    }
}

impl Call<'_> {
    pub(super) fn argument_even_if_none(&self, name: &str) -> Option<&Value> {
        self.bound.iter().find(|(parameter, _)| *parameter == name).map(|(_, value)| value)
    }

    /// Treats an argument that is none as missing.
    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        self.argument_even_if_none(name).filter(|value| !value.is_none())
    }

    pub(super) fn required_argument(&self, name: &str) -> JinjaResult<&Value> {
        self.argument_even_if_none(name)
            .ok_or_else(|| template_error(format!("`{}` needs the argument `{name}`", self.name)))
    }

    pub(crate) fn value_or(&self, name: &str, default: impl Into<Value>) -> Value {
        self.argument_even_if_none(name).cloned().unwrap_or_else(|| default.into())
    }

    pub(super) fn flag(&self, name: &str) -> bool {
        self.argument_even_if_none(name).is_some_and(Value::is_true)
    }

    pub(crate) fn string_or<'s>(&'s self, name: &str, default: &'s str) -> JinjaResult<&'s str> {
        self.get(name).map_or(Ok(default), string)
    }

    /// A length or a count. A negative one is 0.
    pub(crate) fn size_or(&self, name: &str, default: usize) -> JinjaResult<usize> {
        let Some(value) = self.get(name) else { return Ok(default) };
        check_output_size(usize::try_from(integer(value)?.max(0)).unwrap_or(usize::MAX))
    }

    /// A negative or missing argument means no limit.
    pub(super) fn limit(&self, name: &str) -> JinjaResult<usize> {
        let Some(value) = self.get(name) else { return Ok(usize::MAX) };
        Ok(usize::try_from(integer(value)?).unwrap_or(usize::MAX))
    }

    /// The input as text, whatever its type.
    pub(super) fn text(&self) -> JinjaResult<String> {
        text(self.input)
    }

    /// The items of the input. An undefined one is an error, except for the filters that only pass it on.
    pub(super) fn items(&self) -> JinjaResult<Vec<Value>> {
        (self.context.charge_bytes)(self.input.len().unwrap_or_default())?;
        let items = items(self.input)?;

        let takes_missing = matches!(
            self.name,
            "map" | "select" | "reject" | "selectattr" | "rejectattr" | "list" | "first" | "last"
        );
        if takes_missing { Ok(items) } else { items.iter().map(require_defined).collect() }
    }

    /// Fuel only pays for the top level of a result, so new values below it are counted separately.
    pub(crate) fn count_created(&self, bytes: usize) -> JinjaResult<()> {
        self.context.run.lock().budget.count_created(bytes)
    }

    /// Returns a result whose items are new texts or lists, after counting them.
    pub(crate) fn charge_new_items(&self, result: Value) -> JinjaResult {
        self.count_created(result.try_iter()?.map(|item| shallow_size(&item)).sum())?;
        Ok(result)
    }

    /// Returns a result that is new at all levels, after counting it.
    pub(crate) fn charge_all_levels(&self, result: Value) -> JinjaResult {
        if result.as_object().is_some() {
            self.count_created(measure(&result)?.size)?;
        }
        Ok(result)
    }

    pub(super) fn unsupported(&self, argument: &str) -> Error {
        template_error(format!("`{}` does not support this value of `{argument}`", self.name))
    }
}
