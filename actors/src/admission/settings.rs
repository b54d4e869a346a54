//! The section `admission` of the configuration file, which says what a machine needs to get a new name.
//!
//! The comments on the fields become the reference of the configuration keys. Fields after `and` are not
//! keys.

use std::path::PathBuf;
use std::time::Duration;

use quartermaster_runtime::{choices, section};
use secrecy::SecretString;

choices! {
    /// Who gets a name that is not bound.
    pub enum NewNames { "invited" => Invited, "anyone" => Anyone }
}

choices! {
    /// Whether a new name needs evidence.
    pub enum EvidenceRequirement { "required" => Required, "optional" => Optional }
}

section! {
    #[derive(Debug)]
    pub struct AdmissionSettings {
        /// Who gets a new name: a machine with an invitation, or any machine. Others are `pending` until `accept`.
        new: NewNames = NewNames::Invited, example "invited";
        /// With `optional` and `new: anyone`, a machine without evidence gets a new name too, which then stays unbound.
        machine_keys: EvidenceRequirement = EvidenceRequirement::Required, example "required";
        /// How long an attempt waits for the evidence of its machine.
        evidence_within: Duration = EVIDENCE_WITHIN, in Duration::from_millis(100)..=Duration::from_mins(1), example "5s";
        /// How many machines with new names are listed as `pending`. Further ones are refused without being listed.
        max_pending: usize = 1000, in 1..=100_000, example "1000";
        /// For several instances: file with a secret of at least 16 characters, relative to this file. It authenticates what
        /// they share, and must be the same for all. Default: `broker_provisioning_password`, if it is that long.
        key_file: Option<PathBuf> = None, example "admission-secret";
    }
    and {
        /// The content of `key_file`, or its default.
        secret: SecretString = SecretString::default();
    }
}

/// The default of `admission.evidence_within`.
pub const EVIDENCE_WITHIN: Duration = Duration::from_secs(5);
