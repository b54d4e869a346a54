//! The section `admission` of the configuration file, which says what a machine needs in order to enroll under a
//! new name. `decision.rs` applies these settings.
//!
//! `section!` generates the configuration reference from the comments on the fields. Fields after `and` are not
//! configuration keys.

use std::path::PathBuf;
use std::time::Duration;

use quartermaster_common::{choices, section};
use secrecy::SecretString;

choices! {
    /// Which machines may take a name that is not bound to a host key.
    pub enum NewNames { "invited" => Invited, "anyone" => Anyone }
}

choices! {
    /// Whether a machine needs host key attestation to take a new name.
    pub enum AttestationRequirement { "required" => Required, "optional" => Optional }
}

section! {
    #[derive(Debug)]
    pub struct AdmissionSettings {
        /// Which machines may enroll under a new name: `invited` ones (with a join token), or `anyone`. Others stay
        /// `pending` until you `accept` them.
        new: NewNames = NewNames::Invited, example "invited";
        /// Whether a new name needs host key attestation. With `optional` and `new: anyone`, a machine without it is
        /// admitted, but its name is not bound.
        machine_keys: AttestationRequirement = AttestationRequirement::Required, example "required";
        /// How long an attempt waits for the host key attestation.
        attestation_within as "evidence_within": Duration = ATTESTATION_WITHIN, in Duration::from_millis(100)..=Duration::from_mins(1), example "5s";
        /// Maximum number of `pending` machines with new names. Others are refused without being listed.
        max_pending: usize = 1000, in 1..=100_000, example "1000";
        /// File with the secret that authenticates shared admission records: at least 16 characters, the same on all
        /// instances. The path is relative to this file. Default: `broker_provisioning_password`, if it is long enough.
        key_file: Option<PathBuf> = None, example "admission-secret";
    }
    and {
        /// The content of `key_file`, or its default.
        secret: SecretString = SecretString::default();
        /// The configuration has no section `admission`, so new names are open and only confirmed servers are
        /// protected.
        is_implicit: bool = false;
        /// The names of confirmed servers are protected. That needs the fleet connection, which confirms them.
        protects_names: bool = false;
    }
}

/// The default of `admission.evidence_within`.
pub(crate) const ATTESTATION_WITHIN: Duration = Duration::from_secs(5);
