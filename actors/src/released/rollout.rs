//! The released forms of the settings for the canary rollout (`staging`) and for renewal, and the released
//! constructors of `Rollout`.
//!
//! These exist only for programs written against a release, so their fields and signatures must not change. They
//! convert to the current types (`living`), in which settings that were added later get their defaults.
//!
//! `internal_released_form!` generates the conversions, which copy the fields under `same`: `of` from the current type,
//! and `living` to it. `internal_released_section!` gives a form the defaults and configuration keys of the current
//! type, whose fields are documented.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_runtime::clock::Clock;
use quartermaster_runtime::internal::ReleasedForm;
use quartermaster_runtime::{internal_released_form, internal_released_section};

use crate::admission::Admissions;
use crate::control::ControlHandle;
use crate::discovery::SeenPort;
use crate::internal as living;
use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::rollout::settings::PercentRange;
use crate::rollout::{
    DuplicatePolicy, InstancePort, Percent, RehearsalPort, Rollout, RunningServers, SharedStore,
};

/// The section `staging`, which configures the canary rollout.
#[derive(Debug, Clone, Copy)]
pub struct StagingSettings {
    pub enabled: bool,
    pub canary: usize,
    pub max_unconfirmed: usize,
    pub confirm_within: Duration,
    pub pause_at: Percent,
    pub shared: bool,
    pub only_warns: bool,
}

internal_released_form! {
    StagingSettings for living::StagingSettings;
    same: enabled, canary, max_unconfirmed, confirm_within, pause_at, shared, only_warns;
}
internal_released_section!(StagingSettings);

impl StagingSettings {
    /// Whether the canary rollout may delay and pause provisioning.
    pub const fn has_brake(&self) -> bool {
        self.enabled && !self.only_warns
    }
}

/// The section `renewal`.
#[derive(Debug, Clone, Copy)]
pub struct RenewalSettings {
    pub enabled: bool,
    pub between: PercentRange,
    pub rate: u32,
}

internal_released_form! {
    RenewalSettings for living::RenewalSettings;
    same: enabled, between, rate;
}
internal_released_section!(RenewalSettings);

/// The configuration of the rollout, and its handles to the rest of the instance.
pub struct RolloutSettings {
    /// The name of this instance.
    pub identity: String,
    pub staging: StagingSettings,
    pub renewal: RenewalSettings,
    pub duplicates: DuplicatePolicy,
    /// `server_jwt_validity`; `None` if no tokens are issued.
    pub token_validity: Option<Duration>,
    /// Whether servers get a token or a certificate.
    pub issues_credentials: bool,
    /// Other instances provision servers too, and the records are not shared with them.
    pub is_partial: bool,
    pub instance: Arc<dyn InstancePort>,
    /// The requests to running servers. `None` without the fleet connection.
    pub servers: Option<Arc<dyn RunningServers>>,
    /// `None` if the records are in the journal.
    pub shared: Option<SharedStore>,
    /// Which machine may have which name. `None` without a section `admission`.
    pub admissions: Option<Arc<Admissions>>,
    /// Tells the fleet actor, which schedules attempts, about servers that are confirmed or being reprovisioned.
    /// This is unrelated to the fleet connection.
    pub fleet: Arc<dyn SeenPort>,
    pub control: ControlHandle,
    pub journal: JournalHandle,
    pub recorder: Recorder,
    pub clock: Clock,
}

impl From<RolloutSettings> for living::RolloutSettings {
    fn from(settings: RolloutSettings) -> Self {
        Self {
            identity: settings.identity,
            staging: settings.staging.living(),
            renewal: settings.renewal.living(),
            duplicates: settings.duplicates,
            token_validity: settings.token_validity,
            issues_credentials: settings.issues_credentials,
            is_partial: settings.is_partial,
            instance: settings.instance,
            servers: settings.servers,
            networks: BTreeMap::new(),
            directory: Arc::default(),
            shared: settings.shared,
            admissions: settings.admissions,
            fleet: settings.fleet,
            control: settings.control,
            journal: settings.journal,
            recorder: settings.recorder,
            clock: settings.clock,
            once_steps: BTreeSet::new(),
            authorization_checker: None,
            fact_reader: None,
            rehearser: None,
            earlier_digests: Box::new(Vec::new),
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl RolloutSettings {
    /// The defaults of a single instance without the fleet connection, whose clock stands still.
    pub fn for_tests(control: ControlHandle, journal: JournalHandle, recorder: Recorder) -> Self {
        let settings = living::RolloutSettings::for_tests(control, journal, recorder);
        Self {
            identity: settings.identity,
            staging: StagingSettings::of(&settings.staging),
            renewal: RenewalSettings::of(&settings.renewal),
            duplicates: settings.duplicates,
            token_validity: settings.token_validity,
            issues_credentials: settings.issues_credentials,
            is_partial: settings.is_partial,
            instance: settings.instance,
            servers: settings.servers,
            shared: settings.shared,
            admissions: settings.admissions,
            fleet: settings.fleet,
            control: settings.control,
            journal: settings.journal,
            recorder: settings.recorder,
            clock: settings.clock,
        }
    }

    #[must_use]
    pub fn with_digest(self, digest: &str) -> Self {
        Self { instance: Arc::new(crate::rollout::single::SingleInstance(digest.to_owned())), ..self }
    }
}

impl Rollout {
    /// Continues with the records in the journal. The owner has to supervise [`Self::child`].
    pub fn new(settings: RolloutSettings) -> Arc<Self> {
        living::RolloutSettings::from(settings).open()
    }

    /// Like [`Self::new`], but `rehearser` runs a preflight check before each server is reprovisioned.
    pub fn rehearsed(settings: RolloutSettings, rehearser: Arc<dyn RehearsalPort>) -> Arc<Self> {
        living::RolloutSettings { rehearser: Some(rehearser), ..settings.into() }.open()
    }
}
