//! The filters of Jinja and Ansible for maps.

use minijinja::Value;

use super::equality::{is_among, is_equal};
use super::lists::{flatten, sort_key, value_at_path};
use super::operators::{item, sorted};
use super::python::{
    Dict, ITEM_SIZE, JinjaResult, List, Members, UndefinedValue, check_output_size, dict, is_object, items,
    list, members, require_defined, tuple, type_error,
};
use super::{Builtin, Call, shallow_size};
use crate::template::jinja::budget::{check_depth, check_size, count_visits};

pub(super) const FILTERS: &[Builtin] = &[
    Builtin("items", "", pairs),
    Builtin("dictsort", "case_sensitive by reverse", sort),
    Builtin("dict2items", "key_name value_name", dict_to_items),
    Builtin("items2dict", "key_name value_name", items_to_dict),
    Builtin("combine", "* recursive list_merge", combine),
    Builtin("extract", "container morekeys", extract),
    Builtin("subelements", "subelements skip_missing", subelements),
];

pub(crate) fn pairs(call: &Call<'_>) -> JinjaResult {
    Ok(list(members(call.input)?.into_iter().map(|(key, value)| tuple([key, value]))))
}

/// The entries of a map, or a list of pairs.
pub(super) fn entries(value: &Value) -> JinjaResult<Vec<(Value, Value)>> {
    if is_object::<Dict>(value) {
        return Ok(members(value)?.into_iter().collect());
    }

    let pair = |item: &Value| {
        <[Value; 2]>::try_from(items(item)?).map(Into::into).map_err(|_| type_error("a pair", item))
    };
    items(value)?.iter().map(pair).collect()
}

/// Python's `dict(…)`.
pub(crate) fn from_arguments(call: &Call<'_>) -> JinjaResult {
    let count: usize = call.rest.positional.iter().filter_map(Value::len).sum();
    check_size(count.saturating_mul(ITEM_SIZE))?;

    let given = call.rest.positional.iter().map(entries).collect::<JinjaResult<Vec<_>>>()?;
    dict(given.into_iter().flatten().chain(call.rest.members()))
}

fn sort(call: &Call<'_>) -> JinjaResult {
    let mut pairs = Vec::new();
    for (key, value) in members(call.input)? {
        let by = match call.string_or("by", "key")? {
            "key" => &key,
            "value" => &value,
            _ => return Err(call.unsupported("by")),
        };
        pairs.push((sort_key(call, by)?, tuple([key, value])));
    }
    Ok(list(sorted(pairs, call.flag("reverse"))?.into_iter().map(|(_, pair)| pair)))
}

/// Turns `{a: 1}` into `[{key: a, value: 1}]`.
fn dict_to_items(call: &Call<'_>) -> JinjaResult {
    let key_name = call.value_or("key_name", "key");
    let value_name = call.value_or("value_name", "value");

    let mut entries = Vec::new();
    for (key, value) in members(call.input)? {
        entries.push(dict([(key_name.clone(), key), (value_name.clone(), value)])?);
    }
    Ok(list(entries))
}

fn items_to_dict(call: &Call<'_>) -> JinjaResult {
    let key_name = call.value_or("key_name", "key");
    let value_name = call.value_or("value_name", "value");

    let mut pairs = Vec::new();
    for entry in call.items()? {
        let key = require_defined(&item(&entry, &key_name, "key")?)?;
        let value = require_defined(&item(&entry, &value_name, "value")?)?;
        pairs.push((key, value));
    }
    dict(pairs)
}

/// Looks the input up in `container`, and then each of `morekeys` in the result.
fn extract(call: &Call<'_>) -> JinjaResult {
    let more = match call.get("morekeys") {
        Some(keys) if is_object::<List>(keys) => items(keys)?,
        Some(key) => vec![key.clone()],
        None => Vec::new(),
    };

    let mut current = call.required_argument("container")?.clone();
    for key in std::iter::once(call.input).chain(&more) {
        current = item(&current, key, "container[key]")?;
    }
    Ok(current)
}

fn combine(call: &Call<'_>) -> JinjaResult {
    let all = list(std::iter::once(call.input).chain(&call.rest.positional));

    // An argument may be a list of maps, so one level is flattened, without nulls.
    // Ansible begins with the last map, which matters for lists.
    let mut maps = flatten(&all, 1, true)?;
    let Some(last) = maps.pop() else { return dict(Members::new()) };
    maps.iter().rev().try_fold(last, |newer, older| merge(call, older, &newer, 0))
}

fn merge(call: &Call<'_>, older: &Value, newer: &Value, level: usize) -> JinjaResult {
    check_depth(level)?;
    count_visits(older.len().unwrap_or_default() + newer.len().unwrap_or_default())?;

    // As in Ansible, equal maps are not merged, so `append` doesn't double their lists.
    if is_equal(older, newer)? {
        return dict(members(newer)?);
    }

    let mut merged = members(older)?;
    for (key, new) in members(newer)? {
        let value = match merged.get(&key) {
            Some(old) if is_object::<Dict>(old) && is_object::<Dict>(&new) && call.flag("recursive") => {
                charge_inner_value(call, merge(call, old, &new, level + 1)?)?
            }
            Some(old) if is_object::<List>(old) && is_object::<List>(&new) => {
                charge_inner_value(call, merge_lists(call, items(old)?, items(&new)?)?)?
            }
            _ => new,
        };
        merged.insert(key, value);
    }
    dict(merged)
}

fn charge_inner_value(call: &Call<'_>, inner: Value) -> JinjaResult {
    call.count_created(shallow_size(&inner))?;
    Ok(inner)
}

fn merge_lists(call: &Call<'_>, mut old: Vec<Value>, new: Vec<Value>) -> JinjaResult {
    let mode = call.string_or("list_merge", "replace")?;
    // `_rp` means "remove present": items that are in both lists are only taken from the new one.
    if mode.ends_with("_rp") {
        for item in std::mem::take(&mut old) {
            if !is_among(&new, &item)? {
                old.push(item);
            }
        }
    }

    Ok(list(match mode {
        "replace" => new,
        "keep" => old,
        "append" | "append_rp" => [old, new].concat(),
        "prepend" | "prepend_rp" => [new, old].concat(),
        _ => return Err(call.unsupported("list_merge")),
    }))
}

/// Pairs each item with each element of the list that it has at a path, such as each user with each of their
/// groups.
fn subelements(call: &Call<'_>) -> JinjaResult {
    let parents = if is_object::<Dict>(call.input) {
        members(call.input)?.into_values().collect()
    } else {
        call.items()?
    };
    let path = call.required_argument("subelements")?;
    // This only refuses a path that is not a string.
    super::python::string(path)?;

    let mut pairs = Vec::new();
    for parent in parents {
        let children = value_at_path(call, &parent, Some(path))?;
        if is_object::<List>(&children) {
            pairs.extend(items(&children)?.iter().map(|child| tuple([&parent, child])));
            check_output_size(pairs.len() * ITEM_SIZE)?;
        } else if !(is_object::<UndefinedValue>(&children) && call.flag("skip_missing")) {
            return Err(type_error("a list", &children));
        }
    }
    Ok(list(pairs))
}
