//! Decodes the claims of tokens and the outputs of actions into derived types. An error names the field, but never
//! its value, which may be secret.

use quartermaster_kit::json::{JsonError, Object};
use quartermaster_kit::text::escape_bounded;
use serde::Deserialize;

/// Maximum length of a path in error messages, in characters.
const MAX_PATH: usize = 60;

/// A field is missing, repeated or of the wrong type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{problem}", path.as_ref().map_or_default(|path| format!("`{path}`: ")))]
pub struct FieldError {
    /// Such as `permissions.streams`. `None` for a problem of the whole object.
    pub path: Option<String>,
    problem: JsonError,
}

/// `object` is one JSON value, whose limits the caller has checked.
pub(super) fn decode<'de, T: Deserialize<'de>>(object: &'de str) -> Result<T, FieldError> {
    match serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_str(object)) {
        Ok(Object(value)) => Ok(value),
        Err(error) => Err(FieldError {
            path: error.path().iter().next().map(|_| escape_bounded(&error.path().to_string(), MAX_PATH)),
            problem: JsonError::invalid(error.inner()),
        }),
    }
}
