//! The limits of a run that MiniJinja's fuel doesn't cover: the size and the depth of a value, the items that
//! are visited, and the bytes that are created.

use std::cell::Cell;

use minijinja::value::DynObject;
use minijinja::{Error, ErrorKind};

use super::template_error;

/// The bytes that an item of a list or map counts for.
pub(super) const ITEM_SIZE: usize = 24;
// limit: a Jinja value: {bytes}, where a part that it contains twice counts twice
// limit: a Jinja template: {bytes} for the fields of a format string
const MAX_SIZE: usize = 64 << 20;
/// A stored value may have 128 levels.
// limit: a Jinja value: {} levels
const MAX_DEPTH: usize = 150;
// limit: a Jinja template: may process {} items to measure, compare and print its values
const MAX_VISITS: usize = 200_000_000;
// limit: a Jinja template with Ansible's rules: {bytes} for the output of all blocks and the inner lists that filters create, together
const MAX_CREATED: usize = 128 << 20;
// limit: a Jinja template: {} arguments for `map`
const MAX_MAP_ARGUMENTS: usize = 100;

thread_local! {
    /// The items that the run on this thread has gone through.
    static VISITS: Cell<usize> = const { Cell::new(0) };
}

/// What a run has used so far.
#[derive(Default)]
pub(super) struct Budget {
    /// The bytes that were created without paying their full price in fuel.
    created: usize,
}

impl Budget {
    pub(crate) fn count_created(&mut self, bytes: usize) -> Result<(), Error> {
        self.created = self.created.saturating_add(bytes);
        if self.created > MAX_CREATED {
            return Err(template_error("the template creates more than 128 MiB of text and lists"));
        }
        Ok(())
    }
}

/// Once this has failed, it fails for the rest of the run.
pub(super) fn count_visits(count: usize) -> Result<(), Error> {
    let visits = VISITS.get().saturating_add(count);
    VISITS.set(visits);
    if visits > MAX_VISITS {
        return Err(template_error(
            "the template processes more than 200,000,000 items of lists and mappings",
        ));
    }
    Ok(())
}

#[cfg(test)]
pub(super) fn visits() -> usize {
    VISITS.get()
}

pub(super) fn check_depth(levels: usize) -> Result<(), Error> {
    if levels > MAX_DEPTH {
        return Err(template_error(
            "a value is nested too deeply: it has more than 150 levels, or contains itself",
        ));
    }
    Ok(())
}

/// Refuses the size of a value with all that it contains, before it is allocated.
pub(super) fn check_size(bytes: usize) -> Result<(), Error> {
    if bytes > MAX_SIZE {
        return Err(template_error("a value, including its nested values, is larger than 64 MiB"));
    }
    Ok(())
}

/// The filter `map` can apply itself, and then recurses once for each argument.
pub(super) fn check_map_arguments(count: usize) -> Result<(), Error> {
    if count > MAX_MAP_ARGUMENTS {
        return Err(template_error("`map` has more than 100 arguments"));
    }
    Ok(())
}

/// MiniJinja's types of objects are private, so only their names tell them apart.
pub(super) fn is_library_type(object: &DynObject, name: &str) -> bool {
    let module = object.type_name().strip_suffix(name);
    module.is_some_and(|module| module.starts_with("minijinja::") && module.ends_with("::"))
}

/// The text of an error of a run. The library's details are left out, because they may quote a value.
pub(super) fn error_text(error: &Error) -> String {
    /// The details that name one of the library's limits, and have no value.
    const LIMITS: [&str; 4] = [
        "recursion limit exceeded",
        "range has too many elements",
        "repeated string is too large",
        "repeated sequence is too large",
    ];

    let detail = error.detail().unwrap_or_default();
    match error.kind() {
        // `template_error` gives our own errors this kind, and their texts have no values.
        ErrorKind::WriteFailure => detail.to_owned(),
        ErrorKind::OutOfFuel => "the template needs more than 1,000,000 steps or 64 MB".to_owned(),
        kind if LIMITS.contains(&detail) => format!("{kind}: {detail}"),
        kind => kind.to_string(),
    }
}
