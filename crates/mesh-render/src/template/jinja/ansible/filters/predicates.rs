//! The tests of Jinja and Ansible, as in `{% if port is number %}`.

use minijinja::Value;
use minijinja::value::ValueKind;

use super::equality::{is_among, is_equal};
use super::operators::{binary, is_sequence};
use super::python::{
    Dict, JinjaResult, UndefinedValue, is_float, is_number, is_object, items, list, require_defined, string,
    template_error, text,
};
use super::{Builtin, BuiltinKind, Call};

pub(super) const TESTS: &[Builtin] = &[
    Builtin("defined", "", |call| Ok((!is_object::<UndefinedValue>(call.input)).into())),
    Builtin("undefined", "", |call| Ok(is_object::<UndefinedValue>(call.input).into())),
    Builtin("none", "", |call| Ok(call.input.is_none().into())),
    Builtin("boolean", "", |call| Ok((call.input.kind() == ValueKind::Bool).into())),
    Builtin("true", "", |call| test_sameas(call.input, &true.into())),
    Builtin("false", "", |call| test_sameas(call.input, &false.into())),
    Builtin("sameas", "other", |call| test_sameas(call.input, call.required_argument("other")?)),
    Builtin("number", "", |call| Ok(is_number(call.input).into())),
    Builtin("integer int", "", |call| Ok(call.input.is_integer().into())),
    Builtin("float", "", |call| Ok(is_float(call.input).into())),
    Builtin("string", "", |call| Ok(call.input.as_bytes().is_some().into())),
    Builtin("mapping", "", |call| Ok(is_object::<Dict>(call.input).into())),
    Builtin("sequence iterable", "", |call| {
        Ok((is_sequence(call.input) || is_object::<Dict>(call.input) || call.input.as_bytes().is_some())
            .into())
    }),
    Builtin("escaped safe", "", |call| Ok(call.input.is_safe().into())),
    Builtin("lower", "", |call| has_case(call, char::is_lowercase, char::is_uppercase)),
    Builtin("upper", "", |call| has_case(call, char::is_uppercase, char::is_lowercase)),
    Builtin("odd", "", |call| has_remainder(call, &2.into(), 1)),
    Builtin("even", "", |call| has_remainder(call, &2.into(), 0)),
    Builtin("divisibleby", "num", |call| has_remainder(call, call.required_argument("num")?, 0)),
    Builtin("== eq equalto != ne < lt lessthan <= le > gt greaterthan >= ge", "other", |call| {
        binary(call.input, comparison(call.name)?, call.required_argument("other")?)
    }),
    Builtin("in", "seq", |call| binary(call.input, "in", call.required_argument("seq")?)),
    Builtin("contains", "value", |call| binary(call.required_argument("value")?, "in", call.input)),
    Builtin("subset issubset", "b", |call| is_subset(call.input, call.required_argument("b")?)),
    Builtin("superset issuperset", "b", |call| is_subset(call.required_argument("b")?, call.input)),
    Builtin("any", "", |call| Ok(truths(call)?.contains(&true).into())),
    Builtin("all", "", |call| Ok((!truths(call)?.contains(&false)).into())),
    Builtin("truthy falsy", "convert_bool", |call| {
        let word = call.input.as_str().unwrap_or_default().trim().to_lowercase();
        let spells_false =
            call.flag("convert_bool") && matches!(word.as_str(), "n" | "no" | "off" | "0" | "f" | "false");
        let is_true = call.input.is_true() && !spells_false;
        let passes = if call.name == "truthy" { is_true } else { !is_true };
        Ok(passes.into())
    }),
    Builtin("version version_compare", "version operator strict version_type", |call| {
        check_scheme(call)?;
        let operator = comparison(call.string_or("operator", "eq")?)?;
        binary(&version(call.input)?, operator, &version(call.required_argument("version")?)?)
    }),
    Builtin("abs", "", |call| Ok(string(call.input)?.starts_with('/').into())),
    Builtin("startingwith", "prefix", |call| {
        Ok(call.text()?.starts_with(&text(call.required_argument("prefix")?)?).into())
    }),
    Builtin("endingwith", "suffix", |call| {
        Ok(call.text()?.ends_with(&text(call.required_argument("suffix")?)?).into())
    }),
    Builtin("filter", "", |call| Ok(BuiltinKind::Filter.find(string(call.input)?).is_some().into())),
    Builtin("test", "", |call| Ok(BuiltinKind::Test.find(string(call.input)?).is_some().into())),
];

/// `sameas` is Python's `is`. Whether two equal numbers or strings are one object depends on the interpreter,
/// so that case is refused.
fn test_sameas(left: &Value, right: &Value) -> JinjaResult {
    let is_alike = left.kind() == right.kind() && is_equal(left, right)?;
    if is_alike && !matches!(left.kind(), ValueKind::Bool | ValueKind::None) {
        return Err(template_error("`sameas` is only reliable for true, false and none: use `==`"));
    }
    Ok(is_alike.into())
}

fn has_case(call: &Call<'_>, wanted: fn(char) -> bool, other: fn(char) -> bool) -> JinjaResult {
    let text = call.text()?;
    Ok((text.contains(wanted) && !text.contains(other)).into())
}

fn has_remainder(call: &Call<'_>, divisor: &Value, remainder: i32) -> JinjaResult {
    binary(&binary(call.input, "%", divisor)?, "==", &remainder.into())
}

fn is_subset(part: &Value, whole: &Value) -> JinjaResult {
    let whole = items(whole)?;
    for item in items(part)? {
        if !is_among(&whole, &item)? {
            return Ok(false.into());
        }
    }
    Ok(true.into())
}

fn truths(call: &Call<'_>) -> JinjaResult<Vec<bool>> {
    call.items()?.iter().map(|item| Ok(require_defined(item)?.is_true())).collect()
}

fn comparison(name: &str) -> JinjaResult<&'static str> {
    Ok(match name {
        "==" | "=" | "eq" | "equalto" => "==",
        "!=" | "<>" | "ne" => "!=",
        "<" | "lt" | "lessthan" => "<",
        "<=" | "le" => "<=",
        ">" | "gt" | "greaterthan" => ">",
        ">=" | "ge" => ">=",
        _ => return Err(template_error("the operator must be one of ==, !=, <, <=, > and >=")),
    })
}

/// All schemes agree on versions of three numbers. Others are only compared in the default scheme.
fn check_scheme(call: &Call<'_>) -> JinjaResult<()> {
    if !call.flag("strict") && call.string_or("version_type", "loose")? == "loose" {
        return Ok(());
    }

    for version in [call.text()?, text(call.required_argument("version")?)?] {
        let parts: Vec<&str> = version.split('.').collect();
        let is_three_numbers = parts.len() == 3 && parts.iter().all(|part| part.parse::<u64>().is_ok());
        if !is_three_numbers {
            return Err(template_error(
                "`strict` and `version_type` are only supported for versions such as 1.2.3",
            ));
        }
    }
    Ok(())
}

/// Splits a version into a list that is compared item by item, as in Ansible's default scheme: `1.10rc2`
/// becomes `[1, 10, "rc", 2]`.
fn version(value: &Value) -> JinjaResult {
    if !value.is_true() {
        return Err(template_error("a version cannot be empty"));
    }

    let text = text(value)?;
    let class = |byte: &u8| (byte.is_ascii_digit(), byte.is_ascii_lowercase());
    let parts = text.split('.').flat_map(|part| part.as_bytes().chunk_by(|a, b| class(a) == class(b)));
    let values = parts
        .map(String::from_utf8_lossy)
        .map(|part| part.parse::<i128>().map_or_else(|_| Value::from(&part), Value::from));
    Ok(list(values))
}
