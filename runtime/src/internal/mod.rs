//! What the Quartermaster packages share only with each other and with their tests. It is public for technical
//! reasons, and is not part of the API: any release may change or remove it.

mod adapter;

pub use self::adapter::ReleasedForm;
pub use crate::child::directory::{AccountDirectory, GroupEntry, LookupError, UserEntry};
pub use crate::cli::columns::{fitted, wrap};
use crate::config::yaml::{self, YamlDocument, YamlError};
pub use crate::fold::fold_for_stdout;
pub use crate::login::without_login;
pub use crate::quote::{command_line, quoted};
pub use crate::simulator::{Simulator, is_simulated, replace_simulator};
pub use crate::threads::{ActorThread, cores, spawn, spawn_blocking};
pub use crate::utc::format_utc;

/// Reads the YAML of an inventory with up to this many values.
pub fn parse_inventory(text: &str, max_nodes: usize) -> Result<YamlDocument, YamlError> {
    yaml::parse_inventory(text, max_nodes)
}
