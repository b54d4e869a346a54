//! Everything that the worker of a rollout reads and changes, as a trait, so that it can be tested without a
//! broker. The module `phase` implements it with the broker and the vault.
//!
//! A worker lives for one phase of a rollout.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::health::ChangeHealth;
use quartermaster_mesh_proto::rollout::ExpectedInput;

use super::schedule::{Ending, OnlineMachines};
use crate::control::state::{ModuleRollout, ModuleVersion, Progress, ProgressUpdate, RevisionRole};
use crate::error::MeshError;

pub(super) trait PhasePort: 'static {
    /// A version of the stored progress.
    type Stored;

    fn module(&self) -> &str;

    /// Reads the progress with its version. Returns `None` if the phase is over.
    async fn load_progress(&self) -> Result<Option<(Progress, Self::Stored)>, MeshError>;

    /// Stores an update by compare-and-swap, and returns the new version.
    async fn save_progress(
        &self,
        stored: &Self::Stored,
        update: &ProgressUpdate,
    ) -> Result<Self::Stored, MeshError>;

    /// Reads the rollout, and updates which machines are in the progress unless the module still has the
    /// `known` version. Returns `None` if the phase is over.
    async fn refresh(
        &self,
        progress: &mut Progress,
        known: &mut Option<ModuleVersion>,
    ) -> Result<Option<ModuleRollout>, MeshError>;

    /// Finds out which of the module's machines are online. `known` is [`OnlineMachines::known`] of the previous
    /// call.
    async fn find_online(&self, known: Option<BTreeSet<String>>) -> Result<OnlineMachines, MeshError>;

    /// Gives a machine a revision, unless the phase is over. Returns the inputs that it should have then.
    async fn give(&self, node: &str, role: RevisionRole) -> Result<Vec<ExpectedInput>, MeshError>;

    /// Whether these are still the machine's inputs of the target. A change with `--now` replaces them.
    fn is_target(&self, node: &str, expected: &[ExpectedInput]) -> bool;

    /// Asks a machine how it is doing with the `expected` inputs. Returns `None` if it doesn't answer.
    async fn health(&self, node: &str, expected: &[ExpectedInput])
    -> Result<Option<ChangeHealth>, MeshError>;

    /// Asks a machine whether the module is gone, which is then healthy. Returns `None` if it doesn't answer.
    async fn removal(&self, node: &str) -> Result<Option<ChangeHealth>, MeshError>;

    /// Whether a machine had one of the linked modules before their rollouts.
    fn had_linked_module(&self, node: &str) -> bool;

    /// In seconds.
    fn unix_time(&self) -> i64;

    /// Changes with each new connection to a broker.
    fn connection_number(&self) -> u64;

    /// Ends the phase, unless somebody else has.
    async fn end(&self, ending: &Ending) -> Result<(), MeshError>;
}
