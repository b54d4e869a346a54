//! Members of replies and states of earlier releases, which are still produced or accepted.

pub mod json;
pub mod states;
