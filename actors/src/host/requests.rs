//! The Choria requests that a provisioning attempt sends to its server, with one function for each request.
//!
//! `provision.rs` gives their order. Each function builds the input, sends it through `Attempt::call`, which retries
//! and writes the journal, and checks the reply before storing anything from it.
//!
//! Two secrets have similar names. *provisioning.jwt* is a signed file on the server, whose claims we verify. The
//! *provisioning token* is a shared secret within that file, which the server expects in our requests. `Attempt::token`
//! returns the one to send. While that token is being rotated, `call_with_token` tries both the previous and the new
//! one, so it takes a closure that builds the input.

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::agents::{
    ConfigureInput, CsrInput, CsrReply, Gen25519Input, Gen25519Reply, InventoryReply, JwtInput, JwtReply,
    MessageReply, ShutdownInput,
};
use quartermaster_proto::choria::attestation::AdmissionFacts;
use quartermaster_proto::choria::csr::CheckedCsr;
use quartermaster_proto::choria::sign;
use tokio::time::Instant;
use tracing::{Instrument as _, info_span};
use zeroize::Zeroizing;

use super::attempt::{Attempt, AttemptStop};
use super::configuration::restart_request;
use super::helper_run::MAX_MESSAGE_CHARS;
use super::server_data::ServerKey;
use super::{Material, Resume};
use crate::journal::ServerDetails;
use crate::model::{
    AttemptError, AttemptOutcome, CONFIGURE, CallFailure, GEN25519, GENCSR, INVENTORY, JWT, RESTART,
    RemoteAction, SHUTDOWN,
};

impl Attempt {
    /// Fetches and verifies the server's provisioning.jwt. The reply also has a new ECDH public key, with which a
    /// private key from the helper is encrypted for the server.
    pub(super) async fn jwt(&mut self) -> Result<(), AttemptStop> {
        let input = |attempt: &Self| JwtInput { token: attempt.token().into() }.to_json();
        let reply: JwtReply = self.call_with_token(JWT, input, None).await?;
        if reply.jwt.is_empty() {
            return Err(AttemptError::invalid_token("the server sent no provisioning.jwt".to_owned()).into());
        }

        self.server.ecdh_public = reply.ecdh_public;
        self.server.provisioning_jwt = reply.jwt.clone().into();

        let verified =
            self.context.vault.verify_token(reply.jwt).instrument(info_span!("step", step = "token"));
        let claims = self.unless_stopped(verified).await?.map_err(AttemptStop::from)?;
        self.check_token(&claims)?;

        // `chpd` says that the server enters provisioning mode by default.
        if !claims.provisions_by_default {
            static WARNED: std::sync::Once = std::sync::Once::new();
            WARNED.call_once(|| {
                tracing::warn!(
                    "provisioning.jwt was created without --default, so servers that \
                use it may fail to start when they are reprovisioned"
                );
            });
        }
        self.server.claims = Some(claims);
        Ok(())
    }

    /// Makes the server create a key pair and sign a nonce with it.
    pub(super) async fn gen25519(&mut self) -> Result<(), AttemptStop> {
        let nonce = self.nonce.clone();
        let input = |attempt: &Self| {
            Gen25519Input { token: attempt.token().into(), nonce: nonce.as_str().into() }.to_json()
        };
        let mut reply: Gen25519Reply = self.call_with_token(GEN25519, input, None).await?;
        let verified_public_key = sign::verify_nonce(&reply.public_key, &nonce, &reply.signature)
            .map_err(|error| AttemptError::KeyProof(error.to_string()))?;

        // The signature check ignores case; pass the lowercase form to the helper.
        reply.public_key.make_ascii_lowercase();
        reply.signature.make_ascii_lowercase();
        self.server.key = Some(ServerKey {
            reply,
            verified_public_key,
            late_replies_at_creation: self.conflict.late(GEN25519.name),
        });
        Ok(())
    }

    /// Whether the server has replaced the key that this attempt uses.
    ///
    /// Each `gen25519` request replaces the key, and a request that timed out can still reach the server, for example
    /// when a suspended broker resumes.
    pub(super) fn is_key_replaced(&self) -> bool {
        self.server
            .key
            .as_ref()
            .is_some_and(|key| self.conflict.late(GEN25519.name) > key.late_replies_at_creation)
    }

    /// Fetches the server's facts and version with Choria's action `inventory`, for a deployment that has no use for
    /// host key attestation.
    pub(super) async fn inventory(&mut self) -> Result<(), AttemptStop> {
        self.inventory_with_attestation().await.map(drop)
    }

    /// Fetches the server's facts and version. Removes and returns the host key attestation and the machine's secret
    /// invitation, which only admission may see.
    pub(super) async fn inventory_with_attestation(&mut self) -> Result<AdmissionFacts, AttemptStop> {
        let reply = self.call::<InventoryReply>(INVENTORY, &Zeroizing::new("{}".to_owned()), None).await;
        // If the server has answered an earlier request, silence may be due to the size of its facts.
        let has_answered =
            self.server.claims.is_some() || self.server.key.is_some() || self.server.csr.is_some();
        let mut reply = reply.map_err(|stop| if has_answered { add_payload_hint(stop) } else { stop })?;

        let facts = AdmissionFacts::take_from(&mut reply.raw);
        self.server.inventory = Some(reply);
        Ok(facts)
    }

    /// Fetches a certificate request and checks it.
    pub(super) async fn gencsr(&mut self) -> Result<(), AttemptStop> {
        let input = |attempt: &Self| {
            CsrInput {
                token: attempt.token().into(),
                cn: attempt.identity.as_str().into(),
                ..CsrInput::default()
            }
            .to_json()
        };
        let reply: CsrReply = self.call_with_token(GENCSR, input, None).await?;

        let CheckedCsr { csr, public_key, fresh, .. } =
            self.context.settings.check_csr(&self.identity, &reply.csr)?;
        self.server.csr = Some(CsrReply { csr, public_key, ssldir: reply.ssldir });
        self.server.csr_key = Some(fresh);
        Ok(())
    }

    /// Tells the server to exit. `reason` is shown to operators.
    pub(super) async fn shutdown(&mut self, reason: &str) -> Result<AttemptOutcome, AttemptStop> {
        let input = |attempt: &Self| ShutdownInput { token: attempt.token().into() }.to_json();
        match self.call_with_token::<MessageReply>(SHUTDOWN, input, None).await {
            // The server may stop before it has sent its reply. If it is still running, discovery finds it
            // again.
            Ok(_) | Err(AttemptStop::Failed(AttemptError::Call { kind: CallFailure::NoReply, .. })) => {
                Ok(AttemptOutcome::ShutDown { message: escape_bounded(reason, MAX_MESSAGE_CHARS) })
            }
            Err(stop) => Err(stop),
        }
    }

    /// Sends the configuration to the server, unless the machine has lost its name.
    ///
    /// `material` is the input of `configure` as JSON, without the provisioning token. If the reply is lost, the next
    /// attempt sends the same material again.
    pub(super) async fn configure(&mut self, material: Material) -> Result<(), AttemptStop> {
        // The machine may have lost its name since it was admitted, and must then get no configuration.
        self.require_name_not_lost().await?;

        let input: ConfigureInput<'_> = serde_json::from_str(material.expose()).map_err(|error| {
            let reason = format!(
                "the interrupted attempt cannot be resumed, because its saved configuration \
                cannot be read: {error}"
            );
            AttemptError::Helper { reason, details: None }
        })?;

        let request =
            |attempt: &Self| ConfigureInput { token: attempt.token().into(), ..input.clone() }.to_json();
        let sent = ServerDetails::sent(&input);
        self.call_with_token::<MessageReply>(CONFIGURE, request, Some(Resume::Configure(material.clone())))
            .await?;

        let reported = self.progress.take_details().unwrap_or_default();
        let sent_at = Some((self.context.wall_ms)() / 1000);
        self.progress.note_details(ServerDetails { sent_at, sent, ..reported });

        if self.is_key_replaced() {
            // The configuration contains a token for a key that the server no longer has.
            return Err(AttemptStop::KeyReplaced);
        }
        self.note_configured();
        Ok(())
    }

    /// Restarts the server, which then leaves provisioning mode. `sent_before`: an earlier attempt may have sent the
    /// restart already.
    pub(super) async fn restart(&mut self, sent_before: bool) -> Result<AttemptOutcome, AttemptStop> {
        let restart_sent_at = Instant::now();
        let input = |attempt: &Self| restart_request(attempt.token()).to_json();
        self.context.tracker.fleet_scan.expect_restart(&self.identity);

        // If an earlier attempt restarted the server, it is most likely no longer in provisioning mode and won't
        // reply. If it still is, discovery finds it again.
        let action = RemoteAction { may_be_gone: sent_before, ..RESTART };
        match self.call_with_token::<MessageReply>(action, input, Some(Resume::Restart { sent: true })).await
        {
            Ok(_) | Err(AttemptStop::End(AttemptOutcome::AlreadyServing)) => {
                // In the background: a new machine may attest its host key in the seconds before it restarts.
                self.spawn_late_attestation_poll(restart_sent_at);
                Ok(AttemptOutcome::Provisioned)
            }
            Err(stop) => Err(stop),
        }
    }
}

/// Adds a hint to a timeout of `inventory`. A server whose reply is too large for the broker sends none, and only
/// says so in its own log.
fn add_payload_hint(stop: AttemptStop) -> AttemptStop {
    let AttemptStop::Failed(AttemptError::Call {
        step,
        tries,
        reason,
        kind: kind @ CallFailure::NoReply,
        refusal,
    }) = stop
    else {
        return stop;
    };

    let reason = format!(
        "{reason}; the server answered earlier requests, so its facts may exceed the broker's maximum payload"
    );
    AttemptError::Call { step, tries, reason, kind, refusal }.into()
}
