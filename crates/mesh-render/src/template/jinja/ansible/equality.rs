//! Equality of values, within the limits of a run.
//!
//! MiniJinja's `==` has the same results, but would follow a list that contains itself without end, and its
//! time would count for nothing. So values that may be lists or maps are only compared here.

use minijinja::Value;
use minijinja::tests::is_sameas;
use minijinja::value::{DynObject, ObjectRepr};

use super::python::JinjaResult;
use crate::template::jinja::budget::{check_depth, count_visits};

/// Comparing this much of two texts takes about as long as going to the next item.
const BYTES_PER_VISIT: usize = 1024;

pub(super) fn is_equal(left: &Value, right: &Value) -> JinjaResult<bool> {
    is_equal_at(left, right, 0)
}

/// The index of the first item that equals `wanted`.
pub(super) fn index_of(items: &[Value], wanted: &Value) -> JinjaResult<Option<usize>> {
    for (at, item) in items.iter().enumerate() {
        if is_equal(item, wanted)? {
            return Ok(Some(at));
        }
    }
    Ok(None)
}

pub(super) fn is_among(items: &[Value], wanted: &Value) -> JinjaResult<bool> {
    Ok(index_of(items, wanted)?.is_some())
}

fn is_equal_at(left: &Value, right: &Value, level: usize) -> JinjaResult<bool> {
    use ObjectRepr::{Iterable, Map, Seq};

    let text_size = left.as_bytes().zip(right.as_bytes()).map_or(0, |(a, b)| a.len().min(b.len()));
    count_visits(1 + text_size / BYTES_PER_VISIT)?;

    let (Some(first), Some(second)) = (left.as_object(), right.as_object()) else { return Ok(left == right) };
    if is_sameas(left, right) {
        return Ok(true);
    }

    check_depth(level)?;
    let has_same_shape = left.is_tuple() == right.is_tuple() && left.len() == right.len();
    match (first.repr(), second.repr()) {
        (Map, Map) => Ok(has_same_shape && has_equal_members(first, second, level + 1)?),
        (Seq | Iterable, Seq | Iterable) => Ok(has_same_shape && has_equal_items(left, right, level + 1)?),
        _ => Ok(left == right),
    }
}

fn has_equal_items(left: &Value, right: &Value, level: usize) -> JinjaResult<bool> {
    for (first, second) in left.try_iter()?.zip(right.try_iter()?) {
        if !is_equal_at(&first, &second, level)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn has_equal_members(left: &DynObject, right: &DynObject, level: usize) -> JinjaResult<bool> {
    for (key, first) in left.try_iter_pairs().into_iter().flatten() {
        let Some(second) = right.get_value(&key) else { return Ok(false) };
        if !is_equal_at(&first, &second, level)? {
            return Ok(false);
        }
    }
    Ok(true)
}
