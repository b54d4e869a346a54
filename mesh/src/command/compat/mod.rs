//! Forms of earlier releases that `quartermaster-mesh` still accepts. They are hidden from the help.
//!
//! In the first release, all commands belonged to `quartermaster`. It now starts this program with the same
//! arguments and sets `QM_OLD_COMMAND`. [`translate`] turns these arguments into today's.

mod arguments;
mod node_check;

pub(crate) use arguments::{Translated, translate};
pub(crate) use node_check::NodeCheckArgs;

// Options that `translate` adds to `mesh show`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ShowCompat {
    #[arg(long, hide = true)]
    old_states: bool,
}

impl ShowCompat {
    /// Replaces the `state` of a module in the output of `show --json` with the value that
    /// `quartermaster mesh show` had.
    pub(crate) fn rename_state(&self, module: &mut serde_json::Value) {
        if !self.old_states {
            return;
        }

        let Some(state) = module.get_mut("state") else { return };
        let old = match state.as_str() {
            Some("rejected") => "not believed",
            Some("unknown") => "not heard of",
            Some("unplanned") => "not filled",
            _ => return,
        };
        *state = old.into();
    }
}

#[cfg(test)]
mod tests;
