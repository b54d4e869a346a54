//! The filters of Jinja and Ansible for numbers, which parse and round as Python does.

use minijinja::Value;

use super::operators::{OUT_OF_RANGE, binary, require_finite, truncate};
use super::python::{JinjaResult, float, integer, is_float, is_number, template_error};
use super::{Builtin, Call};
use crate::template::jinja::lazy;

/// The prefixes of the powers of 1024.
const UNITS: &str = "BKMGTPEZY";

pub(super) const FILTERS: &[Builtin] = &[
    Builtin("int", "default base", to_integer),
    Builtin("float", "default", |call| {
        to_float(call.input).map_or_else(|| Ok(call.value_or("default", 0.0)), require_finite)
    }),
    Builtin("abs", "", |call| {
        Ok(if is_float(call.input) {
            float(call.input)?.abs().into()
        } else {
            integer(call.input)?.unsigned_abs().into()
        })
    }),
    Builtin("round", "precision method", round),
    Builtin("pow", "y", |call| require_finite(float(call.input)?.powf(float(call.required_argument("y")?)?))),
    Builtin("root", "base", |call| {
        require_finite(float(call.input)?.powf(float(&call.value_or("base", 2))?.recip()))
    }),
    Builtin("log", "base", |call| {
        let number = float(call.input)?;
        require_finite(match call.get("base") {
            None => number.ln(),
            Some(base) if *base == Value::from(10) => number.log10(),
            Some(base) => number.log(float(base)?),
        })
    }),
    Builtin("human_to_bytes", "default_unit", human_to_bytes),
    Builtin("human_readable", "", human_readable),
];

/// Python allows white space around a number, and `_` between its digits.
fn digits(value: &Value) -> Option<String> {
    let text = value.as_str()?.trim();
    let is_digit = |c: char| c.is_ascii_hexdigit();
    let mut neighbours = text.split('_').zip(text.split('_').skip(1));
    let is_valid = neighbours.all(|(a, b)| a.ends_with(is_digit) && b.starts_with(is_digit));
    is_valid.then(|| text.replace('_', ""))
}

fn to_float(value: &Value) -> Option<f64> {
    if is_number(value) { float(value).ok() } else { digits(value)?.parse().ok() }
}

fn to_integer(call: &Call<'_>) -> JinjaResult {
    let (base, prefix) = match call.size_or("base", 10)? {
        2 => (2, "0b"),
        8 => (8, "0o"),
        10 => (10, ""),
        16 => (16, "0x"),
        _ => return Err(call.unsupported("base")),
    };
    let parsed = digits(call.input).and_then(|digits| {
        let digits = digits.to_lowercase();
        let has_prefix = digits.trim_start_matches(['+', '-']).starts_with(prefix);
        let digits = if has_prefix { digits.replacen(prefix, "", 1) } else { digits };
        i128::from_str_radix(&digits, base).ok()
    });

    match (parsed.or_else(|| integer(call.input).ok()), to_float(call.input)) {
        (Some(number), _) => Ok(number.into()),
        (None, Some(number)) if number.is_finite() => Ok(truncate(number)?.into()),
        _ => Ok(call.value_or("default", 0)),
    }
}

fn round(call: &Call<'_>) -> JinjaResult {
    let precision = call.value_or("precision", 0);
    let number = float(call.input)?;
    let scale = float(&binary(&10.into(), "**", &precision)?)?;

    // Adding zero turns -0.0 into 0.0.
    match call.string_or("method", "common")? {
        "ceil" => require_finite((number * scale).ceil() / scale + 0.0),
        "floor" => require_finite((number * scale).floor() / scale + 0.0),
        "common" => {
            let places = usize::try_from(integer(&precision)?).map_err(|_| call.unsupported("precision"))?;
            if !is_float(call.input) {
                return Ok(integer(call.input)?.into());
            }
            // Like Python, this rounds the exact value, and a half to the even digit.
            require_finite(format!("{number:.places$}").parse().unwrap_or(f64::NAN))
        }
        _ => Err(call.unsupported("method")),
    }
}

fn human_readable(call: &Call<'_>) -> JinjaResult {
    let mut size = float(call.input)?;
    let mut unit = "Bytes".to_owned();
    for prefix in UNITS.chars().skip(1) {
        if size >= 1024.0 {
            size /= 1024.0;
            unit = format!("{prefix}B");
        }
    }
    Ok(format!("{size:.2} {unit}").into())
}

fn human_to_bytes(call: &Call<'_>) -> JinjaResult {
    let text = call.text()?;
    let number_end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(number_end);
    let unit = if unit.trim().is_empty() { call.string_or("default_unit", "B")? } else { unit.trim() };

    let is_unit =
        |prefix: char| unit.eq_ignore_ascii_case(&prefix.to_string()) || unit == format!("{prefix}B");
    let power = UNITS.chars().zip(0..).find(|(prefix, _)| is_unit(*prefix));

    let (Ok(number), Some((_, power))) = (number.parse::<f64>(), power) else {
        return Err(template_error("`human_to_bytes` needs a size such as 512, 1.5M or 2 GB"));
    };
    Ok(truncate((number * 1024_f64.powi(power)).round_ties_even())?.into())
}

pub(super) fn range(call: &Call<'_>) -> JinjaResult {
    let bound = |value| isize::try_from(integer(value)?).map_err(|_| template_error(OUT_OF_RANGE));
    let bounds = call.rest.positional.iter().map(bound).collect::<JinjaResult<Vec<_>>>()?;

    match bounds[..] {
        [end] => lazy::range(end, None, None),
        [start, end] => lazy::range(start, Some(end), None),
        [start, end, step] => lazy::range(start, Some(end), Some(step)),
        _ => Err(template_error("`range` needs one to three numbers")),
    }
}
