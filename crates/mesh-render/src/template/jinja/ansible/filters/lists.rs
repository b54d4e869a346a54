//! The filters of Jinja and Ansible for lists.

use std::cmp::Ordering;
use std::sync::Arc;

use minijinja::Value;
use minijinja::value::{Enumerator, Object, ObjectRepr};

use super::equality::{is_among, is_equal};
use super::operators::{binary, compare, is_sequence, item, sequence_of_same_type, sorted};
use super::python::{
    ITEM_SIZE, JinjaResult, UndefinedValue, check_output_size, deep_size, is_object, items, list,
    require_defined, require_hashable, string, text, tuple, type_error, undefined_value,
};
use super::{Builtin, BuiltinKind, Call, shallow_size, texts};
use crate::template::jinja::budget::{check_map_arguments, check_size, count_visits};

pub(super) const FILTERS: &[Builtin] = &[
    Builtin("list", "", |call| Ok(list(call.items()?))),
    Builtin("length count", "", |call| {
        call.input.len().map(Value::from).ok_or_else(|| type_error("a list or text", call.input))
    }),
    Builtin("first", "", |call| {
        Ok(call.items()?.into_iter().next().unwrap_or_else(|| undefined_value("[] | first")))
    }),
    Builtin("last", "", |call| Ok(call.items()?.pop().unwrap_or_else(|| undefined_value("[] | last")))),
    Builtin("reverse", "", |call| {
        let reversed = call.items()?.into_iter().rev();
        if call.input.as_str().is_some() {
            sequence_of_same_type(call.input, reversed.collect())
        } else {
            Ok(list(reversed))
        }
    }),
    Builtin("join", "d attribute", |call| texts::join(&attributes(call)?, &text(&call.value_or("d", ""))?)),
    Builtin("sum", "attribute start", sum),
    Builtin("min", "case_sensitive attribute", |call| extreme(call, Ordering::Less)),
    Builtin("max", "case_sensitive attribute", |call| extreme(call, Ordering::Greater)),
    Builtin("sort", "reverse case_sensitive attribute", sort),
    Builtin("unique", "case_sensitive attribute", unique),
    Builtin("groupby", "attribute default case_sensitive", group),
    Builtin("map", "* **", map),
    Builtin("select reject", "test * **", select),
    Builtin("selectattr rejectattr", "attribute test * **", select),
    Builtin("union intersect difference symmetric_difference", "b", combine_sets),
    Builtin("flatten", "levels skip_nulls", |call| {
        deep_size(call.input, 0)?;
        let levels = call.size_or("levels", usize::MAX)?;
        Ok(list(flatten(call.input, levels, call.value_or("skip_nulls", true).is_true())?))
    }),
    Builtin("batch", "linecount fill_with", batch),
    Builtin("slice", "slices fill_with", slices),
    Builtin("zip", "*", zip),
    Builtin("zip_longest", "* fillvalue", zip),
    Builtin("product", "*", product),
    Builtin("chain", "*", |call| Ok(list(all_lists(call)?.concat()))),
];

/// A result of `groupby`: a pair whose parts also have names.
#[derive(Debug)]
struct Group([Value; 2]);

impl Object for Group {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Seq
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let index = match key.as_str() {
            Some("grouper") => 0,
            Some("list") => 1,
            _ => key.as_usize()?,
        };
        self.0.get(index).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Seq(2)
    }
}

/// Follows a path such as `ports.0.name`.
pub(super) fn value_at_path(call: &Call<'_>, value: &Value, path: Option<&Value>) -> JinjaResult {
    let Some(path) = path else { return Ok(value.clone()) };
    let Some(path) = path.as_str() else { return item(value, path, "attribute") };

    // Errors only quote the template, never a value.
    let shown = if call.context.run.lock().literals.contains(path) { path } else { "attribute" };

    let mut current = value.clone();
    for part in path.split('.') {
        let key = part.parse::<u64>().map_or_else(|_| Value::from(part), Value::from);
        current = item(&current, &key, shown)?;
    }
    Ok(current)
}

/// The part of a value that the argument `attribute` selects, or the value itself without that argument.
fn attribute(call: &Call<'_>, value: &Value) -> JinjaResult {
    let found = value_at_path(call, value, call.get("attribute"))?;
    Ok(match call.get("default") {
        Some(default) if is_object::<UndefinedValue>(&found) => default.clone(),
        _ => found,
    })
}

fn attributes(call: &Call<'_>) -> JinjaResult<Vec<Value>> {
    call.items()?.iter().map(|item| attribute(call, item)).collect()
}

pub(super) fn sort_key(call: &Call<'_>, value: &Value) -> JinjaResult {
    match value.as_str() {
        Some(text) if !call.flag("case_sensitive") => Ok(text.to_lowercase().into()),
        _ => require_defined(value),
    }
}

fn items_with_sort_keys(call: &Call<'_>) -> JinjaResult<Vec<(Value, Value)>> {
    let mut pairs = Vec::new();
    let mut size = 0;
    for item in call.items()? {
        let key = sort_key(call, &attribute(call, &item)?)?;
        size += shallow_size(&key);
        check_size(size)?;
        pairs.push((key, item));
    }
    Ok(pairs)
}

fn sum(call: &Call<'_>) -> JinjaResult {
    let mut sum = call.value_or("start", 0);
    for item in attributes(call)? {
        sum = binary(&sum, "+", &item)?;
        // A sum of lists or texts is copied for each item.
        count_visits(check_output_size(shallow_size(&sum))? / ITEM_SIZE)?;
    }
    Ok(sum)
}

fn extreme(call: &Call<'_>, wanted: Ordering) -> JinjaResult {
    let mut pairs = items_with_sort_keys(call)?.into_iter();
    let Some((mut best_key, mut best_item)) = pairs.next() else {
        return Ok(undefined_value(&format!("[] | {}", call.name)));
    };

    for (key, item) in pairs {
        if compare(&key, &best_key)? == wanted {
            best_key = key;
            best_item = item;
        }
    }
    Ok(best_item)
}

fn sort(call: &Call<'_>) -> JinjaResult {
    let paths: Vec<Option<Value>> = match call.get("attribute").and_then(Value::as_str) {
        Some(paths) => paths.split(',').map(|path| Some(path.into())).collect(),
        None => vec![call.get("attribute").cloned()],
    };

    let mut pairs = Vec::new();
    let mut size = 0;
    for item in call.items()? {
        let mut keys = Vec::new();
        for path in &paths {
            let key = sort_key(call, &value_at_path(call, &item, path.as_ref())?)?;
            size += ITEM_SIZE + shallow_size(&key);
            check_size(size)?;
            keys.push(key);
        }
        pairs.push((list(keys), item));
    }
    Ok(list(sorted(pairs, call.flag("reverse"))?.into_iter().map(|(_, item)| item)))
}

fn unique(call: &Call<'_>) -> JinjaResult {
    let mut pairs = items_with_sort_keys(call)?;

    // Among lists or maps, Ansible doesn't ignore the case of texts.
    if call.get("attribute").is_none() && pairs.iter().any(|(key, _)| require_hashable(key).is_err()) {
        for (key, item) in &mut pairs {
            key.clone_from(item);
        }
    }
    distinct(call, pairs)
}

/// The first item for each key.
fn distinct(call: &Call<'_>, pairs: Vec<(Value, Value)>) -> JinjaResult {
    let mut seen = Vec::new();
    let mut kept = Vec::new();
    for (key, item) in pairs {
        (call.context.charge_bytes)(seen.len())?;
        if !is_among(&seen, &key)? {
            seen.push(key);
            kept.push(item);
        }
    }
    Ok(list(kept))
}

fn group(call: &Call<'_>) -> JinjaResult {
    call.count_created(shallow_size(call.input))?;

    let mut runs: Vec<(Value, Vec<Value>)> = Vec::new();
    for (key, item) in sorted(items_with_sort_keys(call)?, false)? {
        match runs.last_mut() {
            Some((last, members)) if is_equal(last, &key)? => members.push(item),
            _ => runs.push((key, vec![item])),
        }
    }

    let mut groups = Vec::new();
    for (_, members) in runs {
        let Some(first) = members.first() else { continue };
        groups.push(Value::from_object(Group([attribute(call, first)?, list(members)])));
    }
    Ok(list(groups))
}

/// `map` and `select` treat any false input, such as null, as an empty list.
fn items_if_true(call: &Call<'_>) -> JinjaResult<Vec<Value>> {
    if call.input.is_true() { call.items() } else { Ok(Vec::new()) }
}

/// Has two forms: `map(attribute=…)` selects a part of each item, and `map("name", …)` applies that filter.
fn map(call: &Call<'_>) -> JinjaResult {
    const ATTRIBUTES: Builtin = Builtin("map", "attribute default", |call| {
        call.required_argument("attribute")?;
        attributes(call).map(list)
    });

    check_map_arguments(call.rest.positional.len())?;
    let items = items_if_true(call)?;
    let mut args = call.rest.clone();
    if args.positional.is_empty() {
        return ATTRIBUTES.call(call.context, call.name, &list(items), args);
    }

    let filter = args.positional.remove(0);
    let results =
        items.iter().map(|item| BuiltinKind::Filter.call(call.context, string(&filter)?, item, args.clone()));
    results.collect::<JinjaResult<Vec<_>>>().map(list)
}

fn select(call: &Call<'_>) -> JinjaResult {
    // `select` keeps the items that pass the test, and `reject` those that fail it.
    let wanted = call.name.starts_with("select");

    let mut kept = Vec::new();
    for item in items_if_true(call)? {
        let mut verdict = attribute(call, &item)?;
        if let Some(test) = call.get("test") {
            verdict = BuiltinKind::Test.call(call.context, string(test)?, &verdict, call.rest.clone())?;
        }
        if require_defined(&verdict)?.is_true() == wanted {
            kept.push(item);
        }
    }
    Ok(list(kept))
}

/// Ansible leaves the order of the result open. Here it is that of the lists, so that a file stays the same.
fn combine_sets(call: &Call<'_>) -> JinjaResult {
    let left = call.items()?;
    let right = items(call.required_argument("b")?)?;

    let mut pairs = Vec::new();
    for item in left.iter().chain(&right) {
        (call.context.charge_bytes)(left.len() + right.len())?;
        let is_kept = match call.name {
            "union" => true,
            "intersect" => is_among(&left, item)? && is_among(&right, item)?,
            "difference" => !is_among(&right, item)?,
            _ => is_among(&left, item)? != is_among(&right, item)?,
        };
        if is_kept {
            pairs.push((require_defined(item)?, item.clone()));
        }
    }
    distinct(call, pairs)
}

pub(super) fn flatten(value: &Value, levels: usize, skips_nulls: bool) -> JinjaResult<Vec<Value>> {
    let mut flat = Vec::new();
    for item in items(value)? {
        let is_null = item.is_none() || matches!(item.as_str(), Some("None" | "null"));
        if levels > 0 && is_sequence(&item) {
            flat.extend(flatten(&item, levels - 1, skips_nulls)?);
            check_output_size(flat.len() * ITEM_SIZE)?;
        } else if !(skips_nulls && is_null) {
            flat.push(require_defined(&item)?);
        }
    }
    Ok(flat)
}

fn positive_argument(call: &Call<'_>, name: &str) -> JinjaResult<usize> {
    let count = call.size_or(name, 0)?;
    check_output_size(count * ITEM_SIZE)?;
    if count == 0 { Err(call.unsupported(name)) } else { Ok(count) }
}

fn batch(call: &Call<'_>) -> JinjaResult {
    let size = positive_argument(call, "linecount")?;
    let mut items = call.items()?;
    if let Some(filler) = call.get("fill_with") {
        items.resize(items.len().next_multiple_of(size), filler.clone());
    }
    call.charge_new_items(list(items.chunks(size).map(list)))
}

fn slices(call: &Call<'_>) -> JinjaResult {
    let count = positive_argument(call, "slices")?;
    let items = call.items()?;

    let mut rest = items.iter();
    call.charge_new_items(list((0..count).map(|at| {
        let mut column: Vec<_> = rest.by_ref().take(items.len() / count).collect();
        // The first columns share the items that are left over. The others get the filler, if there is one.
        let is_longer = at < items.len() % count;
        column.extend(if is_longer { rest.next() } else { call.get("fill_with") });
        list(column)
    })))
}

fn all_lists(call: &Call<'_>) -> JinjaResult<Vec<Vec<Value>>> {
    let all = || std::iter::once(call.input).chain(&call.rest.positional);
    let count: usize = all().filter_map(Value::len).sum();
    check_size(count.saturating_mul(ITEM_SIZE))?;
    all().map(items).collect()
}

fn zip(call: &Call<'_>) -> JinjaResult {
    let lists = all_lists(call)?;
    let lengths = lists.iter().map(Vec::len);
    let length = if call.name == "zip" { lengths.min() } else { lengths.max() };
    let length = length.unwrap_or_default();
    check_size(length.saturating_mul(lists.len() * ITEM_SIZE))?;

    let filler = call.value_or("fillvalue", ());
    let row = |at: usize| tuple(lists.iter().map(|items| items.get(at).unwrap_or(&filler)));
    call.charge_new_items(list((0..length).map(row)))
}

fn product(call: &Call<'_>) -> JinjaResult {
    let mut rows: Vec<Vec<Value>> = vec![Vec::new()];
    for (items, width) in all_lists(call)?.into_iter().zip(1..) {
        let column_size = rows.len().saturating_mul(items.len() * ITEM_SIZE);
        (call.context.charge_bytes)(column_size)?;
        check_size(column_size.saturating_mul(width))?;

        let longer =
            rows.iter().flat_map(|row| items.iter().map(|item| row.iter().chain([item]).cloned().collect()));
        rows = longer.collect();
    }
    call.charge_new_items(list(rows.into_iter().map(tuple)))
}
