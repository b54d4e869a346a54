//! What all cycles of an instance share.

use std::sync::Arc;

use quartermaster_proto::choria::csr::CsrPolicy;
pub use quartermaster_proto::helper::Features;
use secrecy::SecretString;

use super::ports::{ClaimPort, HelperPort, LinkPort, VaultPort};
use crate::control::RunStateReceiver;
use crate::journal::JournalHandle;
use crate::link::ReservedNames;
use crate::metrics::Recorder;
use crate::rollout::Rollout;
use crate::steps::{StepPort, StepSpec};

/// The settings of all cycles, and everything they use.
#[derive(Clone)]
pub struct CycleContext {
    pub settings: Arc<CycleSettings>,
    pub link: Arc<dyn LinkPort>,
    pub helper: Arc<dyn HelperPort>,
    pub vault: Arc<dyn VaultPort>,
    pub journal: JournalHandle,
    /// `None` if only one instance works at a time.
    pub claims: Option<Arc<dyn ClaimPort>>,
    /// Runs provider steps; `None` if none are configured.
    pub steps: Option<Arc<dyn StepPort>>,
    /// `None` only in tests.
    pub rollout: Option<Arc<Rollout>>,
    pub run_state: RunStateReceiver,
    pub recorder: Recorder,
    /// The wall clock, in Unix milliseconds.
    pub wall_ms: fn() -> i64,
}

#[derive(Debug, Default)]
pub struct CycleSettings {
    /// Which optional steps are enabled.
    pub features: Features,
    /// The configured `token`. It is sent with every `choria_provision` call.
    pub token: SecretString,
    /// Rules for certificate requests.
    pub csr: CsrPolicy,
    /// Names for which no server may get a certificate.
    pub reserved_names: ReservedNames,
    /// URL from which servers download updates.
    pub upgrades_repository: Option<String>,
    /// Continue the cycle if an update fails.
    pub upgrades_optional: bool,
    pub steps: SiteSteps,
}

/// The provider steps of a cycle, in order.
#[derive(Debug, Clone, Default)]
pub struct SiteSteps {
    /// Steps before `configure`.
    pub before: Arc<[StepSpec]>,
    /// Steps between `configure` and the restart.
    pub after: Arc<[StepSpec]>,
}
