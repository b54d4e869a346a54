//! Python's operators, for Jinja templates that must give the same results as in Ansible.
//!
//! Translated templates call these in place of MiniJinja's own, which mix types more freely. Types have their
//! Python names; `Markup` is text that is already escaped for HTML.

use std::cmp::Ordering;

use minijinja::Value;
use minijinja::formatting::{FormatStyle, format};
use minijinja::value::ValueKind;

use super::equality::{is_among, is_equal};
use super::python::{
    Date, Dict, ITEM_SIZE, JinjaResult, UndefinedValue, check_output_size, dict, escaped, float, integer,
    is_float, is_number, is_object, items, list, members, require_defined, require_hashable, string,
    template_error, text, tuple, type_error, type_name, undefined_value,
};
use crate::template::jinja::budget::{check_depth, check_size};
use crate::template::jinja::extent::{measure, measure_by_walking, record};
use crate::template::jinja::fields::check_fields;

pub(super) const OUT_OF_RANGE: &str = "a number is out of range, or divided by zero";

pub(super) fn binary(left: &Value, operator: &str, right: &Value) -> JinjaResult {
    let left = &require_defined(left)?;
    let right = &require_defined(right)?;

    // A range equals no value of another type, not even a list with the same items.
    let is_one_range = (left.kind() == ValueKind::Iterable) != (right.kind() == ValueKind::Iterable);
    Ok(match operator {
        "==" | "!=" if is_one_range => (operator == "!=").into(),
        "==" => is_equal(left, right)?.into(),
        "!=" => (!is_equal(left, right)?).into(),
        "<" => compare(left, right)?.is_lt().into(),
        "<=" => compare(left, right)?.is_le().into(),
        ">" => compare(left, right)?.is_gt().into(),
        ">=" => compare(left, right)?.is_ge().into(),
        "in" => contains(right, left)?.into(),
        "not in" => (!contains(right, left)?).into(),
        "~" => (text(left)? + &text(right)?).into(),
        _ if is_number(left) && is_number(right) => arithmetic(left, operator, right)?,
        "+" => add(left, right)?,
        "*" if is_number(left) => repeat(right, left)?,
        "*" => repeat(left, right)?,
        "%" if right.is_tuple() => printf(string(left)?, &items(right)?)?,
        "%" => printf(string(left)?, std::slice::from_ref(right))?,
        _ => return Err(mismatch(left, operator, right)),
    })
}

fn mismatch(left: &Value, operator: &str, right: &Value) -> minijinja::Error {
    template_error(format!(
        "`{operator}` does not work between `{}` and `{}`: convert one of them with a filter such as `int`",
        type_name(left),
        type_name(right)
    ))
}

/// Python's `pattern % args`. Each argument is first converted as Python would for its letter, such as the
/// `s` of `%s`, and MiniJinja then does the layout. With `%(name)s`, the argument is a map.
pub(super) fn printf(pattern: &str, args: &[Value]) -> JinjaResult {
    check_fields(FormatStyle::Printf, pattern, args)?;

    let is_named = pattern.contains("%(");
    let plain = pattern.replace("%%", "");
    let conversions: Vec<_> =
        plain.split('%').skip(1).map(|rest| rest.chars().find(char::is_ascii_alphabetic)).collect();
    if !is_named && conversions.len() != args.len() {
        return Err(template_error("the number of values does not match the format string"));
    }

    let mut converted = Vec::new();
    for (value, conversion) in args.iter().zip(conversions) {
        converted.push(match conversion {
            _ if is_named => for_named_fields(value)?,
            Some('s') => text(value)?.into(),
            Some('d' | 'i') if is_float(value) => truncate(float(value)?)?.into(),
            Some('d' | 'i' | 'o' | 'x' | 'X') => integer(value)?.into(),
            _ => float(value)?.into(),
        });
    }

    let has_width = |field: &str| field.rsplit(')').any(|spec| spec.starts_with(is_padding));
    if plain.split('%').skip(1).any(has_width) {
        for value in args {
            check_padded(value)?;
        }
    }
    Ok(format(FormatStyle::Printf, pattern, &converted)?.into())
}

fn is_padding(c: char) -> bool {
    c.is_ascii_digit() || matches!(c, '-' | '.')
}

/// Refuses to pad text beyond ASCII, because MiniJinja counts bytes where Python counts characters.
pub(super) fn check_padded(value: &Value) -> JinjaResult<()> {
    if text(value)?.is_ascii() {
        return Ok(());
    }
    Err(template_error(
        "a format string with a field width supports only ASCII text: use the method `ljust` or `rjust`",
    ))
}

fn for_named_fields(map: &Value) -> JinjaResult {
    let mut fields = members(map)?;
    for value in fields.values_mut().filter(|value| !is_number(value)) {
        *value = text(value)?.into();
    }
    dict(fields)
}

pub(super) fn truncate(number: f64) -> JinjaResult<i128> {
    format!("{:.0}", number.trunc()).parse().map_err(|_| template_error(OUT_OF_RANGE))
}

pub(super) fn require_finite(number: f64) -> JinjaResult {
    if number.is_finite() { Ok(number.into()) } else { Err(template_error(OUT_OF_RANGE)) }
}

fn arithmetic(left: &Value, operator: &str, right: &Value) -> JinjaResult {
    let is_fraction = operator == "/" || (operator == "**" && float(right)? < 0.0);
    if is_fraction || is_float(left) || is_float(right) {
        return require_finite(float_arithmetic(float(left)?, operator, float(right)?));
    }
    integer_arithmetic(integer(left)?, operator, integer(right)?)
        .map(Value::from)
        .ok_or_else(|| template_error(OUT_OF_RANGE))
}

fn integer_arithmetic(left: i128, operator: &str, right: i128) -> Option<i128> {
    // In Python, the remainder has the sign of the divisor.
    let remainder = || left.checked_rem(right)?.checked_add(right)?.checked_rem(right);
    match operator {
        "+" => left.checked_add(right),
        "-" => left.checked_sub(right),
        "*" => left.checked_mul(right),
        "%" => remainder(),
        "//" => left.checked_sub(remainder()?)?.checked_div(right),
        _ => left.checked_pow(right.try_into().ok()?),
    }
}

fn float_arithmetic(left: f64, operator: &str, right: f64) -> f64 {
    let rest = left % right;
    let has_wrong_sign = rest != 0.0 && (rest < 0.0) != (right < 0.0);
    match operator {
        "+" => left + right,
        "-" => left - right,
        "*" => left * right,
        "/" => left / right,
        "%" if has_wrong_sign => rest + right,
        "%" => rest.copysign(right),
        "//" => {
            let truncated = (left - rest) / right;
            let floored = if has_wrong_sign { truncated - 1.0 } else { truncated };
            floored.round().copysign(left / right)
        }
        _ => left.powf(right),
    }
}

fn add(left: &Value, right: &Value) -> JinjaResult {
    Ok(match (type_name(left), type_name(right)) {
        ("str", "str") => [string(left)?, string(right)?].concat().into(),
        ("str" | "Markup", "str" | "Markup") => Value::from_safe_string(escaped(left)? + &escaped(right)?),
        ("list", "list") | ("tuple", "tuple") => concatenate(left, right)?,
        _ => return Err(mismatch(left, "+", right)),
    })
}

fn concatenate(left: &Value, right: &Value) -> JinjaResult {
    let extent = measure(left)?.joined(measure(right)?);
    let mut all = items(left)?;
    all.extend(items(right)?);

    let sum = sequence_of_same_type(left, all)?;
    record(&sum, extent);
    Ok(sum)
}

pub(super) fn sequence_of_same_type(model: &Value, items: Vec<Value>) -> JinjaResult {
    Ok(match type_name(model) {
        "str" | "Markup" => {
            inherit_markup(model, items.iter().filter_map(Value::as_str).collect::<String>().into())
        }
        "tuple" => tuple(items),
        "list" => list(items),
        _ => return Err(type_error("a list or text", model)),
    })
}

/// Text that is made from escaped text counts as escaped too.
pub(super) fn inherit_markup(model: &Value, result: Value) -> Value {
    if model.is_safe() && result.as_str().is_some() {
        Value::from_safe_string(result.to_string())
    } else {
        result
    }
}

fn repeat(sequence: &Value, times: &Value) -> JinjaResult {
    let times = usize::try_from(integer(times)?.max(0)).unwrap_or(usize::MAX);
    check_output_size(sequence.as_bytes().map_or(0, <[u8]>::len).saturating_mul(times))?;
    if let Some(text) = sequence.as_str() {
        return Ok(inherit_markup(sequence, text.repeat(times).into()));
    }

    let once = items(sequence)?;
    let count = once.len().saturating_mul(times);
    check_output_size(count.saturating_mul(ITEM_SIZE))?;
    check_size((measure(sequence)?.size - ITEM_SIZE).saturating_mul(times))?;
    sequence_of_same_type(sequence, once.into_iter().cycle().take(count).collect())
}

pub(super) fn compare(left: &Value, right: &Value) -> JinjaResult<Ordering> {
    compare_at(left, right, 0)
}

fn compare_at(left: &Value, right: &Value, level: usize) -> JinjaResult<Ordering> {
    check_depth(level)?;
    require_defined(left)?;
    require_defined(right)?;

    match (type_name(left), type_name(right)) {
        ("bool" | "int" | "float", "bool" | "int" | "float")
        | ("str" | "Markup", "str" | "Markup")
        | ("date", "date") => Ok(left.cmp(right)),
        ("list", "list") | ("tuple", "tuple") => {
            for (a, b) in left.try_iter()?.zip(right.try_iter()?) {
                if !is_equal(&a, &b)? {
                    return compare_at(&a, &b, level + 1);
                }
            }
            Ok(left.len().cmp(&right.len()))
        }
        _ => Err(mismatch(left, "<", right)),
    }
}

/// Sorts pairs of a key and an item. Equal keys keep their order.
pub(super) fn sorted<T>(mut pairs: Vec<(Value, T)>, is_reversed: bool) -> JinjaResult<Vec<(Value, T)>> {
    // MiniJinja's order has no limits of its own.
    let mut size = 0;
    for (key, _) in &pairs {
        size += measure_by_walking(key)?.size;
        check_size(size)?;
    }

    // MiniJinja orders all values. If Python can compare each with the next, it has the same order.
    pairs.sort_by(|(a, _), (b, _)| if is_reversed { b.cmp(a) } else { a.cmp(b) });
    for ((a, _), (b, _)) in pairs.iter().zip(pairs.iter().skip(1)) {
        compare(a, b)?;
    }
    Ok(pairs)
}

fn contains(container: &Value, item: &Value) -> JinjaResult<bool> {
    match container.as_str() {
        Some(text) => Ok(text.contains(string(item)?)),
        None if is_object::<Dict>(container) => {
            Ok(!container.get_item(&require_hashable(item)?)?.is_undefined())
        }
        None => is_among(&items(container)?, item),
    }
}

/// `parent[key]`. `path` names the result if it is undefined.
pub(super) fn item(parent: &Value, key: &Value, path: &str) -> JinjaResult {
    if is_object::<UndefinedValue>(parent) {
        return Ok(parent.clone());
    }
    if is_object::<Date>(parent) {
        return Err(type_error("a list or a mapping", parent));
    }
    // Python doesn't take a float as an index, not even 1.0.
    if is_float(key) && parent.kind() != ValueKind::Map {
        return Ok(undefined_value(path));
    }

    let found = parent.get_item(&require_defined(key)?)?;
    if found.kind() == ValueKind::Invalid {
        // MiniJinja gives out the error in a value only through an iterator.
        return Value::from(vec![found]).try_iter()?.checked().collect();
    }
    Ok(if found.is_undefined() { undefined_value(path) } else { inherit_markup(parent, found) })
}

pub(super) fn slice(value: &Value, start: &Value, until: &Value, step: &Value) -> JinjaResult {
    if is_object::<UndefinedValue>(value) {
        return Ok(value.clone());
    }

    let mut all = items(value)?;
    let step = if step.is_none() { 1 } else { integer(step)? };
    let stride = usize::try_from(step.unsigned_abs())
        .ok()
        .filter(|stride| *stride > 0)
        .ok_or_else(|| template_error(OUT_OF_RANGE))?;
    if step < 0 {
        all.reverse();
    }

    let bound = |bound: &Value, default: usize| match bound.kind() {
        ValueKind::None => Ok(default),
        // In the reversed list, the index n becomes -1 - n.
        _ => integer(bound).map(|index| position(if step < 0 { -1 - index } else { index }, all.len())),
    };
    let part = all.get(bound(start, 0)?..bound(until, all.len())?).unwrap_or_default();
    sequence_of_same_type(value, part.iter().step_by(stride).cloned().collect())
}

/// A negative index counts from the end. The result is within `0..=length`.
pub(super) fn position(index: i128, length: usize) -> usize {
    let distance = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX).min(length);
    if index < 0 { length - distance } else { distance }
}

pub(super) fn is_sequence(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable)
}
