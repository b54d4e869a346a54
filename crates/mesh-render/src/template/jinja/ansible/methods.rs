//! The methods of Python's texts, lists and maps.
//!
//! Templates for Ansible call them as in `name.split(".")` or `ports.append(80)`. Lists and maps are shared and
//! change in place, as in Python.

use minijinja::formatting::FormatStyle;
use minijinja::value::Kwargs;
use minijinja::{State, Value};
use minijinja_contrib::pycompat::unknown_method_callback;
use parking_lot::Mutex;

use super::call::{Arguments, Builtin, Call, Context, charge_bytes, shallow_size};
use super::changes::{check_change, prepare_change};
use super::equality::{index_of, is_equal};
use super::filters::{maps, texts};
use super::operators::{check_padded, inherit_markup, position, sorted};
use super::python::{
    Dict, JinjaResult, List, Members, UndefinedValue, dict, integer, is_number, is_object, items, list,
    members, require_hashable, string, template_error, text, type_error, type_name,
};
use crate::template::jinja::JinjaRun;
use crate::template::jinja::extent::measure_by_walking;
use crate::template::jinja::fields::check_fields;

/// The methods of texts that `minijinja-contrib` implements the same way as Python.
const CONTRIB_METHODS: &str = "capitalize count endswith find format isalnum isalpha isascii isdigit islower isnumeric \
    isspace isupper lower lstrip rfind rstrip startswith strip upper";
const LOOP_METHODS: [&str; 2] = ["cycle", "changed"];

const TEXT_METHODS: &[Builtin] = &[
    Builtin("split rsplit", "sep maxsplit", texts::split),
    Builtin("splitlines", "keepends", |call| {
        call.charge_new_items(list(texts::lines(&call.text()?, call.flag("keepends"))))
    }),
    Builtin("replace", "old new count", |call| {
        // Unlike the filter, the method only takes texts.
        let old = call.required_argument("old")?;
        let new = call.required_argument("new")?;
        string(old)?;
        string(new)?;
        texts::replace(call)
    }),
    Builtin("join", "items", |call| {
        let parts = items(call.required_argument("items")?)?;
        for part in &parts {
            string(part)?;
        }
        texts::join(&parts, &call.text()?)
    }),
    Builtin("title", "", |call| Ok(texts::title(&call.text()?, |c| !c.is_lowercase() && !c.is_uppercase()))),
    Builtin("ljust rjust center zfill", "width fillchar", texts::pad),
    Builtin("partition rpartition", "sep", texts::partition),
    Builtin("removeprefix", "prefix", |call| {
        let text = string(call.input)?;
        Ok(text.strip_prefix(string(call.required_argument("prefix")?)?).unwrap_or(text).into())
    }),
    Builtin("removesuffix", "suffix", |call| {
        let text = string(call.input)?;
        Ok(text.strip_suffix(string(call.required_argument("suffix")?)?).unwrap_or(text).into())
    }),
    Builtin("index", "sub", |call| {
        let text = string(call.input)?;
        let wanted = string(call.required_argument("sub")?)?;
        let (before, _) = text.split_once(wanted).ok_or_else(|| not_found(call))?;
        Ok(before.chars().count().into())
    }),
];

const LIST_METHODS: &[Builtin] = &[
    Builtin("index", "item", |call| Ok(index(call)?.into())),
    Builtin("count", "item", |call| {
        let item = call.required_argument("item")?;
        let mut count = 0;
        for other in call.items()? {
            count += usize::from(is_equal(&other, item)?);
        }
        Ok(count.into())
    }),
    Builtin("copy", "", |call| Ok(list(call.items()?))),
    Builtin("append", "item", |call| insert(call, i128::MAX, &[call.required_argument("item")?.clone()])),
    Builtin("extend", "items", |call| insert(call, i128::MAX, &items(call.required_argument("items")?)?)),
    Builtin("insert", "index item", |call| {
        insert(call, integer(call.required_argument("index")?)?, &[call.required_argument("item")?.clone()])
    }),
    Builtin("remove", "item", |call| {
        let at = index(call)?;
        change_list(call, |items| drop(items.remove(at)))
    }),
    Builtin("pop", "index", |call| {
        let index = integer(&call.value_or("index", -1))?;
        if call.input.get_item(&index.into())?.is_undefined() {
            return Err(not_found(call));
        }
        change_list(call, |items| items.remove(position(index, items.len())))
    }),
    Builtin("clear", "", |call| change_list(call, Vec::clear)),
    Builtin("reverse", "", |call| change_list(call, |items| items.reverse())),
    Builtin("sort", "reverse", |call| {
        let pairs = sorted(call.items()?.into_iter().map(|item| (item, ())).collect(), call.flag("reverse"))?;
        change_list(call, |items| *items = pairs.into_iter().map(|(item, ())| item).collect())
    }),
];

const MAP_METHODS: &[Builtin] = &[
    Builtin("keys", "", |call| Ok(list(call.items()?))),
    Builtin("values", "", |call| Ok(list(members(call.input)?.into_values()))),
    Builtin("items", "", maps::pairs),
    Builtin("copy", "", |call| dict(members(call.input)?)),
    Builtin("get setdefault", "key default", |call| {
        let key = require_hashable(call.required_argument("key")?)?;
        let found = call.input.get_item(&key)?;
        if !found.is_undefined() {
            return Ok(found);
        }

        let default = call.value_or("default", ());
        if call.name == "setdefault" {
            update(call, &dict([(key, default.clone())])?)?;
        }
        Ok(default)
    }),
    Builtin("update", "* **", |call| update(call, &maps::from_arguments(call)?)),
    Builtin("pop", "key default", |call| {
        let key = require_hashable(call.required_argument("key")?)?;
        let found = change_map(call, |members| members.shift_remove(&key))?;
        found.or_else(|| call.argument_even_if_none("default").cloned()).ok_or_else(|| not_found(call))
    }),
    Builtin("clear", "", |call| change_map(call, Members::clear).map(Value::from)),
];

pub(super) fn names() -> impl Iterator<Item = &'static str> {
    [TEXT_METHODS, LIST_METHODS, MAP_METHODS]
        .into_iter()
        .flatten()
        .flat_map(Builtin::names)
        .chain(CONTRIB_METHODS.split(' '))
        .chain(LOOP_METHODS)
}

fn find(receiver: &Value, name: &str) -> Option<&'static Builtin> {
    let table = match type_name(receiver) {
        "str" | "Markup" => TEXT_METHODS,
        "list" | "tuple" => LIST_METHODS,
        "dict" => MAP_METHODS,
        _ => return None,
    };
    table.iter().find(|method| method.names().any(|known| known == name))
}

pub(super) fn exists(receiver: &Value, name: &str) -> bool {
    find(receiver, name).is_some()
        || (receiver.as_str().is_some() && CONTRIB_METHODS.split(' ').any(|known| known == name))
}

/// Calls a method: one of the tables above, or else that of the library `minijinja-contrib`. An undefined
/// receiver is passed on, and only fails where it is used. Text that comes from escaped text counts as
/// escaped too.
pub(super) fn call(
    state: &mut State<'_, '_>,
    run: &Mutex<JinjaRun>,
    name: &str,
    receiver: &Value,
    mut args: Arguments,
) -> JinjaResult {
    if is_object::<UndefinedValue>(receiver) {
        return Ok(receiver.clone());
    }
    // A loop, or a template that was imported.
    if type_name(receiver) == "object" {
        if name == "changed" {
            // MiniJinja compares these with the last ones, without limits of its own.
            measure_by_walking(&list(args.values()))?;
        }
        return receiver.call_method(state, name, &library_arguments(args));
    }
    if !exists(receiver, name) {
        return Err(template_error(format!(
            "a value of the type `{}` has no method `{name}`",
            type_name(receiver)
        )));
    }

    if name == "format" {
        let values: Vec<Value> = args.values().cloned().collect();
        check_fields(FormatStyle::StrFormat, string(receiver)?, &values)?;
    }
    for value in args.values_mut() {
        *value = super::python::require_defined(value)?;
        if name == "format" {
            *value = format_argument(string(receiver)?, value)?;
        }
    }

    let result = match find(receiver, name) {
        Some(method) => method.call(
            Context { run, charge_bytes: &|bytes| charge_bytes(state, bytes) },
            name,
            receiver,
            args,
        )?,
        None => unknown_method_callback(state, receiver, name, &library_arguments(args))?,
    };
    Ok(inherit_markup(receiver, result))
}

/// Prepares an argument of `format`. The library prints some values unlike Python, so it gets their text,
/// unless the pattern needs the value itself: a number for `{:05}`, or a list or map for `{0[1]}`.
fn format_argument(pattern: &str, value: &Value) -> JinjaResult {
    let mut fields = pattern.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
    if fields.clone().any(|field| field.contains(':')) {
        // The library pads by bytes and Python by characters, so only ASCII is accepted.
        check_padded(value)?;
    }

    let needs_value =
        fields.any(|field| if is_number(value) { field.contains(':') } else { field.contains('[') });
    let text = text(value)?;
    Ok(if needs_value { value.clone() } else { text.into() })
}

fn library_arguments(Arguments { mut positional, named }: Arguments) -> Vec<Value> {
    if !named.is_empty() {
        positional.push(Kwargs::from_iter(named).into());
    }
    positional
}

fn not_found(call: &Call<'_>) -> minijinja::Error {
    template_error(format!("the argument of `{}` was not found in the value", call.name))
}

fn index(call: &Call<'_>) -> JinjaResult<usize> {
    let item = call.required_argument("item")?;
    index_of(&call.items()?, item)?.ok_or_else(|| not_found(call))
}

fn change_list<T: Into<Value>>(call: &Call<'_>, change: impl FnOnce(&mut Vec<Value>) -> T) -> JinjaResult {
    let list = call.input.downcast_object_ref::<List>().ok_or_else(|| type_error("a list", call.input))?;
    Ok(change(&mut list.0.lock()).into())
}

fn change_map<T>(call: &Call<'_>, change: impl FnOnce(&mut Members) -> T) -> JinjaResult<T> {
    let map = call.input.downcast_object_ref::<Dict>().ok_or_else(|| type_error("a mapping", call.input))?;
    Ok(change(&mut map.0.lock()))
}

fn insert(call: &Call<'_>, index: i128, new: &[Value]) -> JinjaResult {
    let added = list(new);
    prepare_change(call.context.run, call.input, &added)?;
    change_list(call, |items| {
        let at = position(index, items.len());
        items.splice(at..at, new.iter().cloned());
    })?;
    charge_added(call, &added)
}

fn update(call: &Call<'_>, new: &Value) -> JinjaResult {
    let added = members(new)?;
    prepare_change(call.context.run, call.input, new)?;
    change_map(call, |members| members.extend(added))?;
    charge_added(call, new)
}

/// Counts what was added to a list or a map against the limits of the run.
fn charge_added(call: &Call<'_>, added: &Value) -> JinjaResult {
    check_change(call.input, added)?;
    (call.context.charge_bytes)(shallow_size(added)).map(Value::from)
}
