//! The field *Selectors* of the pages `/hosts` and `/outdated`, which takes what `--select` takes, separated by
//! spaces.

use quartermaster_common::shell;
use serde::Deserialize;

use crate::api::{ApiError, is_column_selector};

/// The query parameter `select`, as it was typed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub(super) struct SelectorInput(String);

impl SelectorInput {
    pub(super) fn as_str(&self) -> &str {
        self.0.trim()
    }

    /// Each selector. One that contains a space is written in quotes, as in a shell.
    pub(super) fn selectors(&self) -> Result<Vec<String>, ApiError> {
        shell::split(&self.0)
            .map_err(|error| ApiError::BadInput { at: "/select".to_owned(), what: error.to_string() })
    }

    /// Whether the page reads the inventory. Such a page gets no live updates, because each would look up every server.
    pub(super) fn has_columns(&self) -> bool {
        self.selectors().is_ok_and(|selectors| selectors.iter().any(|text| is_column_selector(text)))
    }
}
