//! Rewrites an instance's error about a field of a request, so that it names the command's flags instead.
//!
//! The flags come from the same definitions as the command line. `at` keeps the JSON pointer, for scripts.

use super::args::{argument, fields_with_options};
use crate::api::client::ErrorBody;
use crate::api::{FieldKind, find_operation};

/// Leaves other errors as they are.
pub(super) fn name_flags(operation: &str, error: &mut ErrorBody) {
    let (Some(operation), Some(at)) = (find_operation(operation), &error.at) else { return };
    let Some(what) = error.message.strip_prefix(&format!("{at}: ")) else { return };
    let invalid = fields_with_options(operation).find(|field| at.strip_prefix('/') == Some(&field.name));
    let Some(invalid) = invalid else { return };

    let flag_of = |field| argument(field).get_long().map(|long| format!("--{long}"));
    let mut what = what.to_owned();
    // An error about a list quotes the user's own items, such as a label that is called `key`.
    if invalid.kind != FieldKind::List {
        for field in fields_with_options(operation) {
            if let Some(flag) = flag_of(field) {
                what = what.replace(&format!("`{}`", field.name), &flag);
            }
        }
    }

    error.message = format!("{}: {what}", flag_of(invalid).unwrap_or_else(|| invalid.value_name.clone()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ApiError;

    #[test]
    fn errors_name_flags() {
        for (operation, at, what, expected) in [
            ("pause", "/why", "it is empty", "--reason: it is empty"),
            ("hosts", "/most", "too many", "--limit: too many"),
            ("invite", "/valid_for", "`soon` is no time", "--valid-for: `soon` is no time"),
            ("host", "/name", "it has a space", "NAME: it has a space"),
            ("accept", "/key", "`key` or `without_key`", "--key: --key or --without-key"),
            ("accept", "/labels", "`key` is set twice", "--label: `key` is set twice"),
            ("diff", "/after", "no name", "/after: no name"),
        ] {
            let mut error = ErrorBody::from(&ApiError::BadInput { at: at.to_owned(), what: what.to_owned() });
            name_flags(operation, &mut error);
            assert_eq!((error.message.as_str(), error.at.as_deref()), (expected, Some(at)));
        }
    }
}
