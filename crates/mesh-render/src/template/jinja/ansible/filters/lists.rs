//! The filters of Jinja and Ansible for lists.
//!
//! The calls of `spend`, `bounded` and `deep_size` stop a template that needs too much time or memory.

use std::cmp::Ordering;
use std::sync::Arc;

use minijinja::Value;
use minijinja::value::{Enumerator, Object, ObjectRepr};

use super::equality::{is_among, is_equal};
use super::operators::{binary, compare, is_sequence, item, like, sorted};
use super::python::{
    ITEM_SIZE, Outcome, UndefinedValue, bounded, deep_size, defined, expected, hashable, is, items, list,
    missing, string, text, tuple,
};
use super::{Builtin, Call, Family, own_size, texts};
use crate::template::jinja::budget::{check_map_arguments, check_size, count_visits};

pub(super) const FILTERS: &[Builtin] = &[
    Builtin("list", "", |call| Ok(list(call.items()?))),
    Builtin("length count", "", |call| {
        call.input.len().map(Value::from).ok_or_else(|| expected("a list or text", call.input))
    }),
    Builtin("first", "", |call| {
        Ok(call.items()?.into_iter().next().unwrap_or_else(|| missing("[] | first")))
    }),
    Builtin("last", "", |call| Ok(call.items()?.pop().unwrap_or_else(|| missing("[] | last")))),
    Builtin("reverse", "", |call| {
        let reversed = call.items()?.into_iter().rev();
        if call.input.as_str().is_some() { like(call.input, reversed.collect()) } else { Ok(list(reversed)) }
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
pub(super) fn follow(call: &Call<'_>, value: &Value, path: Option<&Value>) -> Outcome {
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
fn attribute(call: &Call<'_>, value: &Value) -> Outcome {
    let found = follow(call, value, call.get("attribute"))?;
    Ok(match call.get("default") {
        Some(default) if is::<UndefinedValue>(&found) => default.clone(),
        _ => found,
    })
}

fn attributes(call: &Call<'_>) -> Outcome<Vec<Value>> {
    call.items()?.iter().map(|item| attribute(call, item)).collect()
}

pub(super) fn sort_key(call: &Call<'_>, value: &Value) -> Outcome {
    match value.as_str() {
        Some(text) if !call.flag("case_sensitive") => Ok(text.to_lowercase().into()),
        _ => defined(value),
    }
}

/// Pairs of a sort key and its item.
fn keyed(call: &Call<'_>) -> Outcome<Vec<(Value, Value)>> {
    let mut pairs = Vec::new();
    let mut size = 0;
    for item in call.items()? {
        let key = sort_key(call, &attribute(call, &item)?)?;
        size += own_size(&key);
        check_size(size)?;
        pairs.push((key, item));
    }
    Ok(pairs)
}

fn sum(call: &Call<'_>) -> Outcome {
    let mut sum = call.value_or("start", 0);
    for item in attributes(call)? {
        sum = binary(&sum, "+", &item)?;
        // A sum of lists or texts is copied for each item.
        count_visits(bounded(own_size(&sum))? / ITEM_SIZE)?;
    }
    Ok(sum)
}

fn extreme(call: &Call<'_>, wanted: Ordering) -> Outcome {
    let mut pairs = keyed(call)?.into_iter();
    let Some((mut best_key, mut best_item)) = pairs.next() else {
        return Ok(missing(&format!("[] | {}", call.name)));
    };

    for (key, item) in pairs {
        if compare(&key, &best_key)? == wanted {
            best_key = key;
            best_item = item;
        }
    }
    Ok(best_item)
}

fn sort(call: &Call<'_>) -> Outcome {
    let paths: Vec<Option<Value>> = match call.get("attribute").and_then(Value::as_str) {
        Some(paths) => paths.split(',').map(|path| Some(path.into())).collect(),
        None => vec![call.get("attribute").cloned()],
    };

    let mut pairs = Vec::new();
    let mut size = 0;
    for item in call.items()? {
        let mut keys = Vec::new();
        for path in &paths {
            let key = sort_key(call, &follow(call, &item, path.as_ref())?)?;
            size += ITEM_SIZE + own_size(&key);
            check_size(size)?;
            keys.push(key);
        }
        pairs.push((list(keys), item));
    }
    Ok(list(sorted(pairs, call.flag("reverse"))?.into_iter().map(|(_, item)| item)))
}

fn unique(call: &Call<'_>) -> Outcome {
    let mut pairs = keyed(call)?;

    // Among lists or maps, Ansible doesn't ignore the case of texts.
    if call.get("attribute").is_none() && pairs.iter().any(|(key, _)| hashable(key).is_err()) {
        for (key, item) in &mut pairs {
            key.clone_from(item);
        }
    }
    distinct(call, pairs)
}

/// The first item for each key.
fn distinct(call: &Call<'_>, pairs: Vec<(Value, Value)>) -> Outcome {
    let mut seen = Vec::new();
    let mut kept = Vec::new();
    for (key, item) in pairs {
        (call.context.spend)(seen.len())?;
        if !is_among(&seen, &key)? {
            seen.push(key);
            kept.push(item);
        }
    }
    Ok(list(kept))
}

fn group(call: &Call<'_>) -> Outcome {
    call.count_created(own_size(call.input))?;

    let mut runs: Vec<(Value, Vec<Value>)> = Vec::new();
    for (key, item) in sorted(keyed(call)?, false)? {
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
fn items_if_true(call: &Call<'_>) -> Outcome<Vec<Value>> {
    if call.input.is_true() { call.items() } else { Ok(Vec::new()) }
}

/// Has two forms: `map(attribute=…)` selects a part of each item, and `map("name", …)` applies that filter.
fn map(call: &Call<'_>) -> Outcome {
    const ATTRIBUTES: Builtin = Builtin("map", "attribute default", |call| {
        call.need("attribute")?;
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
        items.iter().map(|item| Family::Filter.call(call.context, string(&filter)?, item, args.clone()));
    results.collect::<Outcome<Vec<_>>>().map(list)
}

fn select(call: &Call<'_>) -> Outcome {
    // `select` keeps the items that pass the test, and `reject` those that fail it.
    let wanted = call.name.starts_with("select");

    let mut kept = Vec::new();
    for item in items_if_true(call)? {
        let mut verdict = attribute(call, &item)?;
        if let Some(test) = call.get("test") {
            verdict = Family::Test.call(call.context, string(test)?, &verdict, call.rest.clone())?;
        }
        if defined(&verdict)?.is_true() == wanted {
            kept.push(item);
        }
    }
    Ok(list(kept))
}

/// Ansible leaves the order of the result open. Here it is that of the lists, so that a file stays the same.
fn combine_sets(call: &Call<'_>) -> Outcome {
    let left = call.items()?;
    let right = items(call.need("b")?)?;

    let mut pairs = Vec::new();
    for item in left.iter().chain(&right) {
        (call.context.spend)(left.len() + right.len())?;
        let is_kept = match call.name {
            "union" => true,
            "intersect" => is_among(&left, item)? && is_among(&right, item)?,
            "difference" => !is_among(&right, item)?,
            _ => is_among(&left, item)? != is_among(&right, item)?,
        };
        if is_kept {
            pairs.push((defined(item)?, item.clone()));
        }
    }
    distinct(call, pairs)
}

pub(super) fn flatten(value: &Value, levels: usize, skips_nulls: bool) -> Outcome<Vec<Value>> {
    let mut flat = Vec::new();
    for item in items(value)? {
        let is_null = item.is_none() || matches!(item.as_str(), Some("None" | "null"));
        if levels > 0 && is_sequence(&item) {
            flat.extend(flatten(&item, levels - 1, skips_nulls)?);
            bounded(flat.len() * ITEM_SIZE)?;
        } else if !(skips_nulls && is_null) {
            flat.push(defined(&item)?);
        }
    }
    Ok(flat)
}

fn positive(call: &Call<'_>, name: &str) -> Outcome<usize> {
    let count = call.size_or(name, 0)?;
    bounded(count * ITEM_SIZE)?;
    if count == 0 { Err(call.unsupported(name)) } else { Ok(count) }
}

fn batch(call: &Call<'_>) -> Outcome {
    let size = positive(call, "linecount")?;
    let mut items = call.items()?;
    if let Some(filler) = call.get("fill_with") {
        items.resize(items.len().next_multiple_of(size), filler.clone());
    }
    call.with_new_items(list(items.chunks(size).map(list)))
}

fn slices(call: &Call<'_>) -> Outcome {
    let count = positive(call, "slices")?;
    let items = call.items()?;

    let mut rest = items.iter();
    call.with_new_items(list((0..count).map(|at| {
        let mut column: Vec<_> = rest.by_ref().take(items.len() / count).collect();
        // The first columns share the items that are left over. The others get the filler, if there is one.
        let is_longer = at < items.len() % count;
        column.extend(if is_longer { rest.next() } else { call.get("fill_with") });
        list(column)
    })))
}

fn all_lists(call: &Call<'_>) -> Outcome<Vec<Vec<Value>>> {
    let all = || std::iter::once(call.input).chain(&call.rest.positional);
    let count: usize = all().filter_map(Value::len).sum();
    check_size(count.saturating_mul(ITEM_SIZE))?;
    all().map(items).collect()
}

fn zip(call: &Call<'_>) -> Outcome {
    let lists = all_lists(call)?;
    let lengths = lists.iter().map(Vec::len);
    let length = if call.name == "zip" { lengths.min() } else { lengths.max() };
    let length = length.unwrap_or_default();
    check_size(length.saturating_mul(lists.len() * ITEM_SIZE))?;

    let filler = call.value_or("fillvalue", ());
    let row = |at: usize| tuple(lists.iter().map(|items| items.get(at).unwrap_or(&filler)));
    call.with_new_items(list((0..length).map(row)))
}

fn product(call: &Call<'_>) -> Outcome {
    let mut rows: Vec<Vec<Value>> = vec![Vec::new()];
    for (items, width) in all_lists(call)?.into_iter().zip(1..) {
        let column_size = rows.len().saturating_mul(items.len() * ITEM_SIZE);
        (call.context.spend)(column_size)?;
        check_size(column_size.saturating_mul(width))?;

        let longer =
            rows.iter().flat_map(|row| items.iter().map(|item| row.iter().chain([item]).cloned().collect()));
        rows = longer.collect();
    }
    call.with_new_items(list(rows.into_iter().map(tuple)))
}
