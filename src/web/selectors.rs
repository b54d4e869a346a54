//! The field *Selectors* of the pages `/hosts` and `/outdated`, which takes what `--select` takes, separated by
//! spaces.

use maud::{Html, html};
use quartermaster_common::page::Text;
use quartermaster_common::shell;
use serde::Deserialize;

use super::list::InvalidParameter;
use crate::api::is_column_selector;

/// The query parameter `select`, as it was typed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub(super) struct SelectorInput(String);

impl SelectorInput {
    pub(super) fn as_str(&self) -> &str {
        self.0.trim()
    }

    /// Each selector. One that contains a space is written in quotes, as in a shell.
    pub(super) fn selectors(&self) -> Result<Vec<String>, InvalidParameter> {
        Ok(shell::split(&self.0)?)
    }

    /// Whether the page reads the inventory. Such a page gets no live updates, because each would look up every server.
    pub(super) fn has_columns(&self) -> bool {
        self.selectors().is_ok_and(|selectors| selectors.iter().any(|text| is_column_selector(text)))
    }

    pub(super) fn field(&self, is_admin: bool) -> Html {
        let example = if is_admin { "network=east row.role=db" } else { "network=east label.role=db" };
        html! {
            label.wide {
                "Selectors "
                input id="select" type="search" name="select" value=(Text(self.as_str())) maxlength="1000"
                    placeholder=(example) autocomplete="off" spellcheck="false" autocapitalize="none";
            }
        }
    }
}

/// Query parameters of `/outdated`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct OutdatedParameters {
    pub select: SelectorInput,
}
