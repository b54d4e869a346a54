//! Bounds the result of a format, such as `%5d` or `{:5}`, before MiniJinja allocates it.

use std::sync::LazyLock;

use fancy_regex::Regex;
use minijinja::formatting::FormatStyle;
use minijinja::value::ValueKind;
use minijinja::{Error, Value};

use super::budget::check_size;
use super::extent::measure_by_walking;
use super::template_error;

/// Each matches an escaped delimiter, or a field. The group of a field has its width and precision.
const PRINTF_FIELD: &str = r"%%|%(?:\([^)]*\))?([-+#0-9 .]*)";
const STR_FORMAT_FIELD: &str = r"(?s)\{\{|\{(?:\[[^\]]*\]|[^:}\[])*(?::(?:.[<>^])?)?([^}]*)";

/// Fails if the widths, the precisions and the values of the fields could be too large together.
pub(super) fn check_fields(style: FormatStyle, pattern: &str, args: &[Value]) -> Result<(), Error> {
    static PRINTF: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(PRINTF_FIELD).ok());
    static STR_FORMAT: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(STR_FORMAT_FIELD).ok());

    let unreadable = || template_error("the fields of the format string cannot be parsed");
    let field = if style == FormatStyle::Printf { &PRINTF } else { &STR_FORMAT };
    let field = field.as_ref().ok_or_else(unreadable)?;

    measure_by_walking(&args.iter().cloned().collect::<Value>())?;
    let is_named = style == FormatStyle::Printf && pattern.contains("%(");
    let largest = largest_value(args, is_named)?;

    let mut size = pattern.len();
    for found in field.captures_iter(pattern) {
        let Some(layout) = found.map_err(|_| unreadable())?.get(1) else { continue };
        size = size.saturating_add(largest).saturating_add(sum_of_numbers(layout.as_str()));
        check_size(size)
            .map_err(|_| template_error("the fields of a format string are larger than 64 MiB"))?;
    }
    Ok(())
}

/// Any field may print the largest argument. With names, the arguments are the members of a map.
fn largest_value(args: &[Value], is_named: bool) -> Result<usize, Error> {
    let values = match args {
        [map] if is_named && map.kind() == ValueKind::Map => {
            map.try_iter()?.map(|key| map.get_item(&key)).collect::<Result<_, _>>()?
        }
        _ => args.to_vec(),
    };

    let mut largest = 0;
    for value in &values {
        largest = largest.max(measure_by_walking(value)?.size);
    }
    Ok(largest)
}

fn sum_of_numbers(layout: &str) -> usize {
    let numbers = layout.split(|c: char| !c.is_ascii_digit()).filter(|digits| !digits.is_empty());
    numbers.map(|digits| digits.parse().unwrap_or(usize::MAX)).fold(0, usize::saturating_add)
}
