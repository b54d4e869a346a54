//! The released forms of the section `admission` and of the settings for preflight checks, with the released
//! constructors of `Admissions` and `Rehearser`, which runs those checks.
//!
//! These exist only for programs written against a release, so their fields and signatures must not change. They
//! convert to the current types, which this file imports as `living`, and delegate to them. The fields are documented
//! on the current types of the same names.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_runtime::clock::Clock;
use quartermaster_runtime::internal::ReleasedForm as _;
use quartermaster_runtime::{internal_released_form, internal_released_section};
use secrecy::SecretString;

use crate::admission::{AdmissionBucket, Admissions, EvidenceRequirement, NewNames};
use crate::host::CycleSettings;
use crate::internal as living;
use crate::journal::JournalHandle;
use crate::link::{Servers, SystemResolver};
use crate::metrics::Recorder;
use crate::preflight::{BindingLookup, Rehearser};
use crate::rules::Rules;
use crate::snapshot::SnapshotKeys;
use crate::vault::{KnownNetwork, VaultHandle};

/// The section `admission`.
#[derive(Debug, Clone)]
pub struct AdmissionSettings {
    pub new: NewNames,
    pub machine_keys: EvidenceRequirement,
    pub evidence_within: Duration,
    pub max_pending: usize,
    pub key_file: Option<PathBuf>,
    pub secret: SecretString,
}

// Generates the conversion `living()`, which copies the fields listed after `same`.
internal_released_form! {
    AdmissionSettings for living::AdmissionSettings;
    same: new, machine_keys, evidence_within, max_pending, key_file, secret;
}
internal_released_section!(AdmissionSettings);

impl Admissions {
    /// Creates the admission state from the bindings and invitations in the journal.
    #[expect(clippy::needless_pass_by_value, reason = "the signature is released")]
    pub fn new(
        settings: AdmissionSettings,
        bucket: Option<AdmissionBucket>,
        journal: JournalHandle,
        recorder: Recorder,
        clock: Clock,
    ) -> Self {
        settings.living().open(bucket, journal, recorder, clock)
    }
}

/// The settings, rules and keys of real provisioning attempts. Preflight checks use the same ones.
pub struct RehearsalSite {
    /// The settings of provisioning attempts.
    pub cycle: Arc<CycleSettings>,
    pub rules: Option<Arc<Rules>>,
    pub admission: Option<(AdmissionSettings, BindingLookup)>,
    pub network: Arc<KnownNetwork>,
    pub vault: VaultHandle,
    /// The keys that encrypt snapshots.
    pub keys: SnapshotKeys,
    /// Whether this instance has a fleet connection, and so can reprovision servers.
    pub calls_back: bool,
}

impl Rehearser {
    /// Creates the runner of preflight checks. `brokers` are those on which the deployment listens for servers in
    /// provisioning mode.
    pub fn new(site: RehearsalSite, brokers: Servers, resolver: SystemResolver) -> Self {
        let RehearsalSite { cycle, rules, admission, network, vault, keys, calls_back } = site;
        let admission = admission.map(|(settings, bindings)| (settings.living(), bindings));
        let site = living::RehearsalSite { cycle, rules, admission, network, vault, keys, calls_back };
        Self::with_resolver(site, living::ExternalPrograms::default(), brokers, Arc::new(resolver), None)
    }
}
