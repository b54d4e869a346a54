//! What a provisioning attempt has learned about its server: the verified token, the new key, the facts and the
//! attested host keys.
//!
//! `requests.rs` and `admission.rs` fill it in. The helper, the checks of the configuration, the provider steps and the
//! snapshot read it. A token, key or certificate request is stored here only after it has been checked. An attempt that
//! resumes an earlier one after `configure` fetches none of this, so any of these values may be missing.

use quartermaster_kit::provider::Members;
use quartermaster_proto::choria::agents::{CsrReply, Gen25519Reply, InventoryReply};
use quartermaster_proto::choria::attestation::{FreshKey, MachineKey, MachineMark};
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_proto::helper::{HelperInput, VerifiedMachine};
use zeroize::Zeroizing;

use super::ReplyRecipient;
use super::attempt::Attempt;
use crate::admission::Applicant;
use crate::model::{AttemptError, PendingMachine};
use crate::snapshot::SealedFacts;

/// What the server has sent in this attempt.
#[derive(Default)]
pub(super) struct ServerData {
    /// The claims of the server's provisioning.jwt, after its signature was verified.
    pub(super) claims: Option<Box<ProvisioningClaims>>,
    /// The text of that JWT.
    pub(super) provisioning_jwt: Zeroizing<String>,
    /// The server has refused `previous_token`, which is tried first while the provisioning token is being rotated.
    /// That token is the shared secret in our requests, and not the JWT.
    pub(super) refuses_previous_token: bool,
    /// The helper's input is complete, and is not in the server's record.
    ///
    /// If the attempt ends that way, `snapshot.rs` keeps the input for a while, so that `helper test` also finds the
    /// input of a server that was not configured.
    pub(super) has_unrecorded_input: bool,
    /// The journal can read the server's facts from the snapshot in its record.
    pub(super) has_facts_in_snapshot: bool,
    /// The stored facts of the server's previous provisioning, unless its record contains them.
    pub(super) earlier_facts: Option<SealedFacts>,
    /// We have signed the server's certificate.
    pub(super) is_certified: bool,
    /// The public key for which a private key from the helper is encrypted. Empty without `features.jwt`.
    pub(super) ecdh_public: String,
    pub(super) key: Option<ServerKey>,
    /// The reply to Choria's action `inventory`: the server's facts and version.
    pub(super) inventory: Option<InventoryReply>,
    pub(super) csr: Option<CsrReply>,
    /// The key in the certificate request, which the host key attestation can sign.
    pub(super) csr_key: Option<FreshKey>,
    /// The machine's request for admission: its name, host key and invitation. `None` if nothing depends on it.
    pub(super) applicant: Option<Applicant>,
    /// Why the machine may not have the name of a confirmed server. It is raised after the check for duplicates.
    pub(super) protected_name_refusal: Option<PendingMachine>,
    /// The verified host key and the labels from admission. `None` if the attempt has not established them.
    pub(super) machine: Option<VerifiedMachine>,
    /// All host keys that the machine has attested. `applicant` has the one by which admission decides.
    pub(super) host_keys: Vec<MachineKey>,
    /// A piece of the attestation, on which requests can filter to reach only this machine.
    pub(super) mark: Option<MachineMark>,
    /// The server's row in the inventory, as a value for provider steps. Empty unless one of them reads it.
    pub(super) row: Members,
}

/// The key pair that the server created in this attempt.
pub(super) struct ServerKey {
    /// The fields that are passed to the helper.
    pub(super) reply: Gen25519Reply,
    /// The public key, whose possession the server has proven by signing our nonce.
    pub(super) verified_public_key: [u8; 32],
    /// How many replies to `gen25519` had arrived after their timeout when the server created this key.
    ///
    /// Each `gen25519` request replaces the server's key, even one that timed out and is delivered later. So if the
    /// attempt's count of late replies grows beyond this number, the server no longer has this key.
    pub(super) late_replies_at_creation: usize,
}

impl Attempt {
    /// What the helper and the provider steps learn about the server. `inventory` is the JSON with its facts.
    ///
    /// The host key and labels (`machine`) are only included with admission, or if the rules refer to them.
    pub(super) fn server_input(&self, inventory: String) -> Result<HelperInput, AttemptError> {
        let claims = self.server.claims.as_ref().map(|claims| claims.helper_json());
        let shows_machine = self.context.settings.features.admission || self.context.helper.reads_machine();

        Ok(HelperInput {
            identity: self.identity.to_string(),
            csr: self.server.csr.clone(),
            ed25519_pubkey: self.server.key.as_ref().map(|key| key.reply.clone()),
            inventory,
            jwt: claims.transpose().map_err(|error| AttemptError::invalid_token(error.to_string()))?,
            machine: if shows_machine { self.server.machine.clone() } else { None },
        })
    }

    /// What the checks of a configuration need to know about the server that would receive it.
    pub(super) fn recipient(&self) -> ReplyRecipient<'_> {
        ReplyRecipient {
            identity: &self.identity,
            key: self.server.key.as_ref().map(|key| &key.reply),
            csr: self.server.csr.as_ref(),
            claims: self.server.claims.as_deref(),
            helper_would_sign: false,
        }
    }
}
