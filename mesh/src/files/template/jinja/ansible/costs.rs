//! What a call of a builtin counts against the [`Budget`] of its run.
//!
//! A builtin may compare, print or copy all that it gets, so its input and its arguments are measured first.
//! The exceptions here keep a loop over a large list from measuring that list in each round.

use minijinja::{Error, Value};

use super::call::{Arguments, own_size};
use crate::files::template::jinja::budget::Budget;

/// These return a value that exists already, or check what they add themselves.
const PASS_ON: &str = "append d default extend extract insert mandatory ternary";
/// These don't look into the items of their input, or leave that to another builtin.
const SHALLOW: &str = "copy defined first get items iterable keys last length list map mapping none number \
    pop reject rejectattr select selectattr sequence setdefault string undefined update values";
/// The items of their results are new texts or lists, of any size.
const MAKE_ITEMS: &str = "batch lines partition product regex_findall regex_search rpartition rsplit slice \
    split splitext splitlines zip zip_longest";
/// All levels of their results are new.
const MAKE_TREES: &str = "from_json from_yaml";

fn is_among(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

pub(super) fn before_call(
    budget: &mut Budget,
    name: &str,
    input: &Value,
    args: &Arguments,
) -> Result<(), Error> {
    if is_among(PASS_ON, name) {
        return Ok(());
    }

    let deep_input = (!is_among(SHALLOW, name)).then_some(input);
    budget.measure(deep_input.into_iter().chain(args.values())).map(drop)
}

/// Fuel pays for the slots of a result. This counts what is in them.
pub(super) fn after_call(
    budget: &mut Budget,
    name: &str,
    input: &Value,
    result: &Value,
) -> Result<(), Error> {
    if result.as_object().is_none() {
        return Ok(());
    }

    let created = match name {
        "groupby" => own_size(input),
        _ if is_among(MAKE_ITEMS, name) => result.try_iter()?.map(|item| own_size(&item)).sum(),
        _ if is_among(MAKE_TREES, name) => budget.measure([result])?.size,
        _ => 0,
    };
    budget.count_created(created)
}
