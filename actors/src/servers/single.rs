//! A ready-made [`ServerTracker`] for the tests of other modules: a single instance that can't reach running servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::BoxFuture;
use quartermaster_common::supervise::SendRefused;

use super::{DuplicatePolicy, InstancePort, ServerTracker};
use crate::control::{ControlHandle, RunState};
use crate::discovery::{SeenHost, SeenPort};
use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::model::OwnCredential;
use crate::servers::settings::{CanarySettings, RenewalSettings};
use crate::servers::wiring::TrackerSettings;
use crate::vault::VaultError;

/// An instance that is always able to provision. It holds the digest of its helper and configuration.
pub(crate) struct SingleInstance(pub String);

impl InstancePort for SingleInstance {
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, VaultError>> {
        Box::pin(async { Ok(None) })
    }

    fn own_credentials(&self) -> Vec<OwnCredential> {
        Vec::new()
    }

    fn digest(&self) -> String {
        self.0.clone()
    }

    fn renews(&self) -> bool {
        true
    }

    fn can_provision(&self) -> bool {
        true
    }
}

impl SeenPort for SingleInstance {
    fn noticed(&self, _: SeenHost) -> Result<(), SendRefused> {
        Ok(())
    }
}

impl TrackerSettings {
    /// The defaults of a single instance without the fleet connection, whose clock stands still.
    pub fn for_tests(control: ControlHandle, journal: JournalHandle, recorder: Recorder) -> Self {
        Self {
            canary: CanarySettings::default(),
            renewal: RenewalSettings::default(),
            identity: "prov1".to_owned(),
            duplicates: DuplicatePolicy::Allow,
            issues_credentials: true,
            is_partial: false,
            token_validity: None,
            instance: Arc::new(SingleInstance("4f2a".to_owned())),
            servers: None,
            networks: BTreeMap::new(),
            directory: Arc::default(),
            shared: None,
            admissions: None,
            scheduler: Arc::new(SingleInstance("4f2a".to_owned())),
            control,
            journal,
            recorder,
            clock: Arc::new(|| quartermaster_kit::time::WallClock::from_seconds(0)),
            once_steps: BTreeSet::new(),
            authorization_checker: None,
            fact_reader: None,
            preflight_checker: None,
            earlier_digests: Box::new(Vec::new),
        }
    }

    /// Replaces the digest of the instance's configuration, which identifies its revision.
    #[must_use]
    pub fn with_digest(self, digest: &str) -> Self {
        Self { instance: Arc::new(SingleInstance(digest.to_owned())), ..self }
    }
}

impl ServerTracker {
    /// The tracker of a single instance that has no fleet connection and doesn't enforce the canary rollout. Its
    /// clock starts at 0 and follows tokio's.
    pub fn for_tests(journal: &JournalHandle, recorder: &Recorder) -> Arc<Self> {
        let state = Arc::new(tokio::sync::watch::Sender::new(RunState::working()));
        let control = ControlHandle::new(state, recorder.clone(), journal.clone());

        let began = tokio::time::Instant::now();
        let now = move || {
            quartermaster_kit::time::WallClock::from_nanos(
                (super::UnixMillis(0) + began.elapsed()).0 * 1_000_000,
            )
        };

        let settings = TrackerSettings {
            canary: CanarySettings { only_warns: true, ..CanarySettings::default() },
            clock: Arc::new(now),
            ..TrackerSettings::for_tests(control, journal.clone(), recorder.clone())
        };
        settings.open()
    }

    /// Runs only the loop that confirms restarted servers. It never returns.
    pub async fn follow_servers(self: Arc<Self>) {
        self.fleet_scan.confirm_servers().await;
    }
}
