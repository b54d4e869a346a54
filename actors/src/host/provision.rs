//! The sequence of steps that takes a server from provisioning mode to service. [`Cycle::provision`] shows
//! the whole sequence; each step is a function below it.
//!
//! Evidence signs the server's new key, so it can only be fetched after `gen25519` or `gencsr`. The facts are
//! kept only once the machine may have the name, or another machine could replace those of its owner.
//!
//! The last argument of `call` and `call_with_token` says where the next cycle continues if this one is
//! interrupted after the request was sent.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::json;
use quartermaster_kit::provider::Members;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::agents::{
    ConfigureInput, CsrInput, CsrReply, Gen25519Input, Gen25519Reply, InventoryReply, JwtInput, JwtReply,
    MessageReply, ShutdownInput,
};
use quartermaster_proto::choria::chain::ServerTokenOrder;
use quartermaster_proto::choria::csr::CheckedCsr;
use quartermaster_proto::choria::evidence::{AdmissionFacts, FreshKey, MachineKey, MachineMark};
use quartermaster_proto::choria::sign;
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_proto::helper::{HelperInput, HelperReply, VerifiedMachine};
use quartermaster_proto::internal::CallQuestion;
use secrecy::{ExposeSecret as _, SecretString};
use tracing::{Instrument as _, info_span};
use zeroize::Zeroizing;

use super::cycle::{Cycle, CycleStop};
use super::decision::{
    HelperWish, OwnParts, ServerSoftware, configure_request, restart_request, update_request,
};
use super::ports::{HelperAnswer, HelperFailure};
use super::{Material, ReplyRecipient, Resume};
use crate::admission::Applicant;
use crate::journal::ServerDetails;
use crate::model::failure::{Failure, decider};
use crate::model::{
    CONFIGURE, CallFailure, CycleError, CycleOutcome, GEN25519, GENCSR, INVENTORY, JWT, RESTART,
    RemoteAction, RetryRule, SHUTDOWN, Step, UPDATE,
};
use crate::rollout::{DuplicateAction, DuplicateCheck, PlannedChange, ServerCredential};
use crate::snapshot::{SealedFacts, SentParts};
use crate::vault::{IssuedCertificate, SealedKey};

/// Maximum length of the helper's message, in characters.
const MAX_MESSAGE: usize = 300;
/// Maximum length of the helper's `revision`, in characters.
const MAX_REVISION: usize = 64;
/// A shorter wait in `take_slot` is not shown as a step.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// What the server has sent in this cycle.
#[derive(Default)]
pub(super) struct ServerData {
    /// The verified provisioning token.
    pub(super) claims: Option<Box<ProvisioningClaims>>,
    pub(super) provisioning_jwt: Zeroizing<String>,
    /// It has refused the site's earlier token, which is still in use while the site changes to a new one.
    pub(super) refuses_previous_token: bool,
    /// The helper's input is complete, and has not been stored with the server's state.
    pub(super) has_unrecorded_input: bool,
    /// The journal can read its facts from the snapshot for its record.
    pub(super) has_facts_in_snapshot: bool,
    /// The stored facts of its previous provisioning, unless its record contains them.
    pub(super) earlier_facts: Option<SealedFacts>,
    /// We have signed its certificate.
    pub(super) is_certified: bool,
    ecdh_public: String,
    pub(super) key: Option<ServerKey>,
    pub(super) inventory: Option<InventoryReply>,
    pub(super) csr: Option<CsrReply>,
    /// The key in its certificate request, which its machine's evidence can sign.
    pub(super) csr_key: Option<FreshKey>,
    /// What its machine has shown, and what follows from that. `None` if nothing depends on it.
    pub(super) applicant: Option<Applicant>,
    pub(super) machine: Option<VerifiedMachine>,
    /// All host keys that the machine has proven. `applicant` has the one by which admission decides.
    pub(super) host_keys: Vec<MachineKey>,
    /// A piece of the evidence, by which requests can single this machine out.
    pub(super) mark: Option<MachineMark>,
    /// Its row in the inventory, as a root for steps. Empty unless one of them reads it.
    pub(super) row: Members,
}

/// The key pair that the server created in this cycle.
pub(super) struct ServerKey {
    /// The fields that are passed to the helper.
    pub(super) reply: Gen25519Reply,
    /// The public key, whose possession the server has proven by signing our nonce.
    pub(super) proven: [u8; 32],
    /// Number of late replies to `gen25519` when the server created this key. Each of them had replaced an
    /// earlier key.
    late: usize,
}

impl Cycle {
    /// Provisions one server, or finishes what an earlier cycle left.
    pub(super) async fn provision(&mut self, resume: Option<Resume>) -> Result<CycleOutcome, CycleStop> {
        let resume = self.without_owed_steps(resume).await?;
        let interrupted_step = self.interrupted_step();
        match resume {
            None => {}
            Some(Resume::Undo) if interrupted_step.is_some() => {}
            Some(Resume::Undo) => return Ok(self.only_undo()),
            Some(Resume::Configure(material)) => return self.configure_and_restart(material).await,
            Some(Resume::Restart { sent }) => return self.finish_configured(sent).await,
        }

        let features = self.context.settings.features;
        // This begins to look for a running server of the same name. The result is only awaited further down.
        let duplicate = self.context.rollout.census.check_duplicate(&self.identity);

        // The verified token remains valid if only the key must be replaced.
        if features.jwt && self.server.claims.is_none() {
            self.jwt().await?;
        }
        if features.ed25519 {
            self.gen25519().await?;
        }

        // Evidence signs the key from `gen25519` or `gencsr`, so it can only be among the facts afterwards.
        let reads_evidence = self.reads_evidence();
        let mut facts = Ok(());
        if !reads_evidence {
            facts = self.inventory().await.map(drop);
            facts = self.unless_hopeless(facts)?;
        }
        if features.pki {
            self.gencsr().await?;
        }
        if reads_evidence {
            facts = self.identify_machine().await;
            facts = self.unless_hopeless(facts)?;
        }
        self.refuse_duplicate(duplicate).await?;
        self.server.earlier_facts =
            self.unless_stopped(self.context.rollout.records.earlier_facts(&self.identity)).await?;

        let result = match (facts, interrupted_step) {
            (Ok(()), None) => self.decide_and_configure().await,
            (Ok(()), Some(error)) => Err(error.into()),
            (Err(stop), _) => Err(stop),
        };
        match result {
            Err(stop) => self.put_back(stop).await,
            done => done,
        }
    }

    /// Gives the server what the site decides for it now.
    async fn decide_and_configure(&mut self) -> Result<CycleOutcome, CycleStop> {
        let features = self.context.settings.features;

        // Keep the facts only now, or another machine could replace those of the one that has the name.
        if let Some(inventory) = &self.server.inventory {
            self.progress
                .note_details(ServerDetails::reported(&inventory.version, (self.context.wall_ms)() / 1000));
        }
        self.server.has_unrecorded_input = true;

        let digest = self.context.rollout.digest();
        let decision = self.ask_helper().await?;
        if HelperWish::of(&decision)? == HelperWish::Shutdown {
            self.context.rollout.records.close_way_back(&self.identity);
            return self.shutdown(&decision.msg).await;
        }

        let upgrades = features.upgrades && self.update_request(&decision).is_some();
        // The reply only has to work if the server isn't upgraded first.
        if !upgrades {
            self.check_reply(&decision)?;
        }
        self.defer_if_unreachable(&decision).await?;
        self.look_up_row().await?;
        // Only now is the name tied to the host key, so a machine that the helper turns down takes none.
        self.bind_name(&decision).await?;

        let has_own_roots = !decision.ca.is_empty();
        let decision = self.with_certificate(decision, None).await?;
        // Only the certificate shows whether the reply's own roots go with today's signer.
        if has_own_roots && self.server.is_certified && !upgrades {
            self.spare_called_server(&decision)?;
        }
        let server_token = self.issue_token(&decision, None).await?;
        let key = match &decision.key {
            Some(pem) => Some(self.encrypt_key(pem).await?),
            None => None,
        };

        self.take_slot(digest, &decision, server_token.as_ref()).await?;
        // The outage may have begun during the wait for a slot.
        self.defer_if_unreachable(&decision).await?;
        // An update ends the cycle, and a later one configures the new version. If an optional update fails,
        // the reply is sent after all, and needs the check that was skipped above.
        if upgrades {
            if self.update(&decision).await? {
                return Ok(CycleOutcome::Updating);
            }
            self.check_reply(&decision)?;
        }

        // The site's own steps change other systems, such as DNS.
        self.run_steps(Step::Before).await?;
        // Steps can take minutes. They are undone if the network has become unreachable meanwhile.
        self.defer_if_unreachable(&decision).await?;
        let material = self.material(&decision, server_token.as_ref(), key.as_ref());
        self.configure_and_restart(material).await
    }

    pub(super) async fn configure_and_restart(
        &mut self,
        material: Material,
    ) -> Result<CycleOutcome, CycleStop> {
        // The machine may have lost its name since it was admitted, and must then get no configuration.
        self.check_name_is_kept().await?;
        self.configure(material).await?;
        self.finish_configured(false).await
    }

    /// `restart_sent`: an earlier cycle may have told the server to restart.
    async fn finish_configured(&mut self, restart_sent: bool) -> Result<CycleOutcome, CycleStop> {
        if !restart_sent && !self.context.rollout.records.is_put_back(&self.identity) {
            self.run_steps(Step::After).await?;

            // It may have started by itself while one of them was failing.
            if self.steps_open && self.context.rollout.records.served_for(&self.identity).is_some() {
                return Ok(CycleOutcome::AlreadyServing);
            }
        }

        let told_to_restart = tokio::time::Instant::now();
        let outcome = self.restart(restart_sent).await?;
        self.look_for_late_evidence(told_to_restart);
        Ok(outcome)
    }

    /// Fetches the provisioning token and a new ECDH public key, and verifies the token.
    async fn jwt(&mut self) -> Result<(), CycleStop> {
        let input = |cycle: &Self| JwtInput { token: cycle.token().into() }.to_json();
        let reply: JwtReply = self.call_with_token(JWT, input, None).await?;
        if reply.jwt.is_empty() {
            return Err(CycleError::Token("the server sent no provisioning.jwt".to_owned()).into());
        }

        self.server.ecdh_public = reply.ecdh_public;
        self.server.provisioning_jwt = reply.jwt.clone().into();

        let verified =
            self.context.vault.verify_with_reason(reply.jwt).instrument(info_span!("step", step = "token"));
        let claims = self.unless_stopped(verified).await?.map_err(CycleStop::from)?;
        self.check_token(&claims)?;

        // `chpd` says that the server enters provisioning mode by default.
        if !claims.chpd {
            static WARNED: std::sync::Once = std::sync::Once::new();
            WARNED.call_once(|| {
                tracing::warn!(
                    "provisioning.jwt was created without --default, so servers that \
                use it may fail to start when they are reprovisioned"
                )
            });
        }
        self.server.claims = Some(claims);
        Ok(())
    }

    /// Makes the server create a key pair and sign a nonce with it.
    async fn gen25519(&mut self) -> Result<(), CycleStop> {
        let nonce = self.nonce.clone();
        let input = |cycle: &Self| {
            Gen25519Input { token: cycle.token().into(), nonce: nonce.as_str().into() }.to_json()
        };
        let mut reply: Gen25519Reply = self.call_with_token(GEN25519, input, None).await?;
        let proven = sign::verify_nonce(&reply.public_key, &nonce, &reply.signature)
            .map_err(|error| CycleError::KeyProof(error.to_string()))?;

        // The signature check ignores case; pass the lowercase form to the helper.
        reply.public_key.make_ascii_lowercase();
        reply.signature.make_ascii_lowercase();
        self.server.key = Some(ServerKey { reply, proven, late: self.conflict.late(GEN25519.name) });
        Ok(())
    }

    /// Whether the server has replaced the key that this cycle uses. Each `gen25519` request replaces the
    /// key, and a request that timed out can still reach the server, for example when a suspended broker
    /// resumes.
    pub(super) fn key_is_replaced(&self) -> bool {
        self.server.key.as_ref().is_some_and(|key| self.conflict.late(GEN25519.name) > key.late)
    }

    /// Fetches the server's facts and version. Takes out and returns the evidence and the machine's secret
    /// invitation, which only admission may see.
    pub(super) async fn inventory(&mut self) -> Result<AdmissionFacts, CycleStop> {
        let reply = self.call::<InventoryReply>(INVENTORY, &Zeroizing::new("{}".to_owned()), None).await;
        let has_answered =
            self.server.claims.is_some() || self.server.key.is_some() || self.server.csr.is_some();
        let mut reply = reply.map_err(|stop| if has_answered { with_size_of_facts(stop) } else { stop })?;

        let facts = AdmissionFacts::take_from(&mut reply.raw);
        self.server.inventory = Some(reply);
        Ok(facts)
    }

    /// Fetches a certificate request and checks it.
    async fn gencsr(&mut self) -> Result<(), CycleStop> {
        let input = |cycle: &Self| {
            CsrInput {
                token: cycle.token().into(),
                cn: cycle.identity.as_str().into(),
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

    /// Asks the site's helper how to configure the server. Reuses the decision of an earlier cycle that found
    /// the server locked by another provisioner.
    async fn ask_helper(&mut self) -> Result<Arc<HelperReply>, CycleStop> {
        if let Some(decision) = &self.decision {
            return Ok(Arc::clone(decision));
        }

        self.enter(Step::Helper)?;
        let input = self.helper_input()?;
        let run = self.context.helper.run_on(self.identity.clone(), input);
        let HelperAnswer { decision, run, failure } =
            self.wait_for_decision(run.instrument(info_span!("step", step = "helper"))).await?;
        self.progress.note_helper(run);

        let decision = match decision {
            Ok(decision) => Arc::<HelperReply>::from(decision),
            Err(HelperFailure::Paused) => return Err(CycleOutcome::Interrupted.into()),
            Err(HelperFailure::Failed { reason, retry }) => {
                return Err(self.undecided(&reason, retry, failure));
            }
        };

        if HelperWish::of(&decision)? == HelperWish::Defer {
            return Err(CycleOutcome::Deferred { message: escape_bounded(&decision.msg, MAX_MESSAGE) }.into());
        }
        self.decision = Some(Arc::clone(&decision));
        Ok(decision)
    }

    /// Ends the cycle because the rules or the helper have failed.
    pub(super) fn undecided(&self, why: &str, retry: RetryRule, failure: Option<Failure>) -> CycleStop {
        let reason = format!("{} failed: {why}", decider(self.context.helper.is_rules()));
        let error = CycleError::Helper { reason, retry };
        let failure = failure.unwrap_or_else(|| Failure::new(error.reason(), why));
        CycleStop::failed(error, failure)
    }

    fn helper_input(&self) -> Result<HelperInput, CycleStop> {
        let inventory = match &self.server.inventory {
            Some(inventory) if self.context.helper.is_rules() => inventory.raw.get().to_owned(),
            Some(inventory) => json::sorted(inventory.raw.get()).map_err(|error| {
                CycleError::InvalidReply { step: Step::Inventory, reason: error.to_string() }
            })?,
            None => String::new(),
        };

        Ok(self.server_input(inventory)?)
    }

    /// What the helper and the provider steps learn about the server.
    pub(super) fn server_input(&self, inventory: String) -> Result<HelperInput, CycleError> {
        let claims = self.server.claims.as_ref().map(|claims| claims.helper_json());
        let shows_machine = self.context.settings.features.admission || self.context.helper.reads_machine();

        Ok(HelperInput {
            identity: self.identity.to_string(),
            csr: self.server.csr.clone(),
            ed25519_pubkey: self.server.key.as_ref().map(|key| key.reply.clone()),
            inventory,
            jwt: claims.transpose().map_err(|error| CycleError::Token(error.to_string()))?,
            machine: if shows_machine { self.server.machine.clone() } else { None },
        })
    }

    /// Ends the cycle if a running server has the same name, unless the site allows that.
    async fn refuse_duplicate(&mut self, check: DuplicateCheck) -> Result<(), CycleStop> {
        match self.unless_stopped(check.action()).await? {
            DuplicateAction::Provision => Ok(()),
            DuplicateAction::Wait => Err(CycleError::Duplicate.into()),
            DuplicateAction::Unknown => {
                let reason =
                    "the fleet connection cannot check whether a running server has the same name".to_owned();
                Err(CycleError::Connection { step: Step::Helper, reason, may_have_arrived: false }.into())
            }
            DuplicateAction::ShutDown => {
                Err(self.shutdown("a running server has the same name").await?.into())
            }
        }
    }

    async fn shutdown(&mut self, reason: &str) -> Result<CycleOutcome, CycleStop> {
        let input = |cycle: &Self| ShutdownInput { token: cycle.token().into() }.to_json();
        match self.call_with_token::<MessageReply>(SHUTDOWN, input, None).await {
            // The server may stop before it has sent its reply. If it is still running, discovery finds it
            // again.
            Ok(_) | Err(CycleStop::Failed(CycleError::Call { kind: CallFailure::NoReply, .. }, _)) => {
                Ok(CycleOutcome::ShutDown { message: escape_bounded(reason, MAX_MESSAGE) })
            }
            Err(stop) => Err(stop),
        }
    }

    /// Ends the cycle if the reply has no configuration, and if the server would not come into service with it
    /// and was called back, or `strict` is set.
    fn check_reply(&self, decision: &HelperReply) -> Result<(), CycleError> {
        let settings = &self.context.settings;
        let now = (self.context.wall_ms)() / 1000;

        // Even without `strict`, a server gets no bad reply if it has a better way: it can be put back, or it has
        // had its last call, and is safe in provisioning mode.
        if self.is_in_renewal()
            && let Err(error) = settings.require_fit(decision, self.recipient(), now)
            && (self.is_safe_after_last_call() || self.can_be_put_back())
        {
            return Err(error);
        }
        self.spare_called_server(decision)?;
        settings.check_reply(decision, self.recipient(), now)?;
        // A running server has had a preflight check, which `reprovision --force` may overrule.
        if self.is_in_renewal() { Ok(()) } else { settings.require_confirmable(decision) }
    }

    /// Keeps the server in provisioning mode while we can't reach the network to which the configuration sends it.
    async fn defer_if_unreachable(&self, reply: &HelperReply) -> Result<(), CycleStop> {
        let records = &self.context.rollout.records;
        if records.has_several_networks()
            && let Some(network) = self.context.settings.replies.network.placement_of(reply).network
            && let Some(message) = records.refusal_of(&network).await
        {
            return Err(CycleOutcome::Deferred { message }.into());
        }
        Ok(())
    }

    /// Fails if this reply would lock out a server that we have called back, unless an operator has forced that
    /// call. In provisioning mode, it can at least be reached.
    fn spare_called_server(&self, reply: &HelperReply) -> Result<(), CycleError> {
        // If the reply renames it, it may have been called under that name.
        let serves_as = reply.serves_as();
        let mut names = std::iter::once(&self.identity).chain(&serves_as);
        if !names.any(|name| self.context.rollout.records.is_in_unforced_renewal(name)) {
            return Ok(());
        }

        self.context.settings.require_to_come_up(reply, self.recipient(), (self.context.wall_ms)() / 1000)
    }

    /// Whether the server had its last call, and should now wait in provisioning mode. It should not if we only
    /// expected its policy to refuse the call, because it has obeyed.
    fn is_safe_after_last_call(&self) -> bool {
        let rollout = &self.context.rollout;
        let network = rollout.records.network_of(&self.identity);
        let caller = self.context.settings.replies.network.named(network.as_ref()).login();
        let has_refuted_it = || {
            rollout
                .outlook
                .last_policy(&self.identity)
                .is_some_and(|policy| policy.allows(&caller) == Some(false))
        };

        rollout.records.is_failure_foreseen(&self.identity) && !has_refuted_it()
    }

    pub(super) fn recipient(&self) -> ReplyRecipient<'_> {
        ReplyRecipient {
            identity: &self.identity,
            key: self.server.key.as_ref().map(|key| &key.reply),
            csr: self.server.csr.as_ref(),
            claims: self.server.claims.as_deref(),
            helper_would_sign: false,
        }
    }

    /// Adds a certificate if the reply has none and the site lets Quartermaster sign. `until` is its end in Unix
    /// seconds, if that is not the usual one.
    pub(super) async fn with_certificate(
        &mut self,
        decision: Arc<HelperReply>,
        until: Option<i64>,
    ) -> Result<Arc<HelperReply>, CycleStop> {
        let certifies = self.context.settings.certifies(&self.identity, &decision)?;
        let csr = match &self.server.csr {
            Some(request) if certifies => request.csr.clone(),
            _ => return Ok(decision),
        };

        self.enter(Step::Certificate)?;
        let issued = match until {
            Some(until) => self.context.vault.certify_until(self.identity.clone(), csr, until),
            None => self.context.vault.certify(self.identity.clone(), csr),
        };
        let issued = self.unless_stopped(issued.instrument(info_span!("step", step = "certificate"))).await?;
        let IssuedCertificate { certificate, ca } = issued.map_err(CycleError::Certificate)?;
        self.server.is_certified = true;

        let mut decision = Arc::unwrap_or_clone(decision);
        decision.certificate = certificate;
        if decision.ca.is_empty() {
            decision.ca = ca;
        }
        Ok(Arc::new(decision))
    }

    /// `None` if servers get no tokens. `until` is as for certificates.
    pub(super) async fn issue_token(
        &mut self,
        decision: &HelperReply,
        until: Option<i64>,
    ) -> Result<Option<SecretString>, CycleStop> {
        if !self.context.settings.features.ed25519 {
            return Ok(None);
        }

        self.enter(Step::ServerToken)?;
        let Some(ServerKey { proven, .. }) = self.server.key else {
            let reason = "the server has not proven possession of a key".to_owned();
            return Err(CycleError::ServerToken(reason).into());
        };

        let HelperReply { server_claims, configuration, .. } = decision;
        let order = ServerTokenOrder::new(&self.identity, proven, server_claims.as_ref(), configuration);
        let issued = match until {
            Some(until) => self.context.vault.issue_until(order, until),
            None => self.context.vault.issue(Box::new(order)),
        };
        let issued =
            self.unless_stopped(issued.instrument(info_span!("step", step = "server_token"))).await?;
        Ok(Some(issued.map_err(CycleError::ServerToken)?))
    }

    /// Encrypts the private key that the helper returned, so that only the server can read it.
    async fn encrypt_key(&mut self, pem: &SecretString) -> Result<SealedKey, CycleStop> {
        self.enter(Step::SealKey)?;
        if self.server.ecdh_public.is_empty() {
            let reason = "the server sent no ECDH key; set `features.jwt: true` to request one".to_owned();
            return Err(CycleError::SealKey(reason).into());
        }

        let sealed = self.context.vault.seal(pem.clone(), self.server.ecdh_public.clone());
        let sealed = self.unless_stopped(sealed.instrument(info_span!("step", step = "seal_key"))).await?;
        Ok(sealed.map_err(CycleError::SealKey)?)
    }

    /// Waits for the permission to configure the server. Staging limits how many servers are unconfirmed, so
    /// that a mistake reaches only a few. It judges each revision separately: `revision` is the digest of
    /// helper and configuration from before the helper ran.
    async fn take_slot(
        &mut self,
        mut revision: String,
        decision: &HelperReply,
        token: Option<&SecretString>,
    ) -> Result<(), CycleStop> {
        let rollout = Arc::clone(&self.context.rollout);

        // If the helper was replaced in the meantime, either version may have decided, so the revision names
        // both. Staging drops a waiting request whose revision doesn't begin with the current digest, and the
        // next cycle then asks the new helper.
        let current_digest = rollout.digest();
        if current_digest != revision && !current_digest.is_empty() {
            revision = format!("{revision}+{current_digest}");
        }
        let helper_revision = escape_bounded(&decision.revision, MAX_REVISION);
        if !helper_revision.is_empty() {
            revision = format!("{revision}+{helper_revision}");
        }

        let token = token.map(SecretString::expose_secret);
        let mut change = self.plan_change(revision, decision, token);
        let credential = change.credential;
        // A server that was called back just before its credentials expire waits in provisioning mode if the
        // new ones would lock it out just as soon.
        if rollout.renewal.should_keep_waiting(&self.identity, &credential) {
            let (kind, signer) =
                if token.is_some() { ("token", "`jwt_signing_token`") } else { ("certificate", "the CA") };
            let message =
                format!("the server's new {kind} would expire no later than its current one: renew {signer}");
            return Err(CycleOutcome::Deferred { message }.into());
        }

        change.diff = self.diff_of(decision, token);
        change.is_handover = self.is_handover(decision);
        change.snapshot = self.snapshot(decision, token, &credential).await;
        // This fails if the same reply has already locked the server out twice.
        self.examine_return(decision, &mut change)?;
        // This comes last, so that no other cycle takes the same place in slow start.
        if let Some(diff) = &change.diff {
            self.admit_change(diff, &change.revision).await?;
        }
        self.record_change(change).await
    }

    /// Whether only `--force` lets the server get this reply, with which it would be out of our reach.
    fn is_handover(&self, reply: &HelperReply) -> bool {
        let records = &self.context.rollout.records;
        let is_forced =
            records.is_in_renewal(&self.identity) && !records.is_in_unforced_renewal(&self.identity);
        is_forced && self.context.settings.require_fit(reply, self.recipient(), records.now().0).is_err()
    }

    /// What the server's record is to say about this reply and this token.
    pub(super) fn plan_change(
        &self,
        revision: String,
        reply: &HelperReply,
        token: Option<&str>,
    ) -> PlannedChange {
        let version = self.server.inventory.as_ref().map_or("", |inventory| &inventory.version);
        let credential =
            ServerCredential::new(reply, token, self.server.claims.as_deref()).of_version(version);

        // The record recognizes the server's replies by the token that signs them.
        let mut change = PlannedChange::new(revision, credential, token.filter(|_| reply.signs_replies()));
        change.serves_as = reply.serves_as();
        change.placement = self.context.settings.replies.network.placement_of(reply);
        change.earlier_facts.clone_from(&self.server.earlier_facts);
        change.accepts_checks = CallQuestion::for_version(version).is_some();
        change.settings = Some(SentParts::open_settings(reply, &self.identity));
        change
    }

    /// Waits until staging has let the change through, and has stored it.
    pub(super) async fn record_change(&mut self, change: PlannedChange) -> Result<(), CycleStop> {
        let rollout = Arc::clone(&self.context.rollout);
        let host = self.identity.clone();
        let mut slot = Box::pin(rollout.staging.take_slot(&host, change));
        let first_wait = self.unless_stopped(tokio::time::timeout(SHORT_WAIT, &mut slot)).await?;
        let is_granted = if let Ok(granted) = first_wait {
            granted
        } else {
            self.enter(Step::Staging)?;
            self.unless_stopped(slot).await?
        };

        if is_granted { Ok(()) } else { Err(CycleOutcome::Interrupted.into()) }
    }

    /// The input of `release_update`, or why the update is impossible. `None` if the helper wants no other
    /// version.
    fn update_request(&self, decision: &HelperReply) -> Option<Result<Zeroizing<String>, &'static str>> {
        let software = match &self.server.inventory {
            Some(inventory) => {
                ServerSoftware { version: &inventory.version, is_upgradable: inventory.upgradable }
            }
            None => ServerSoftware::default(),
        };

        let request = update_request(decision, software, self.context.settings.repository(), self.token())?;
        Some(request.map(|input| input.to_json()))
    }

    /// Updates the server's software. Returns false if the helper wants no other version, or if the update
    /// failed and updates are optional.
    async fn update(&mut self, decision: &HelperReply) -> Result<bool, CycleStop> {
        let Some(request) = self.update_request(decision) else { return Ok(false) };
        self.enter(Step::Update)?;

        // The input is built for each attempt, because a retry may use the site's other token.
        let input = |cycle: &Self| cycle.update_request(decision).and_then(Result::ok).unwrap_or_default();
        let reason = match request {
            Err(reason) => reason.to_owned(),
            Ok(_) => match self.call_with_token::<MessageReply>(UPDATE, input, None).await {
                Ok(_) => return Ok(true),
                Err(CycleStop::Failed(CycleError::Call { reason, .. }, _)) => reason,
                Err(stop) => return Err(stop),
            },
        };

        let error = CycleError::Update { version: decision.upgrade.clone(), reason };
        if self.context.settings.upgrades_optional {
            tracing::warn!(host = %self.identity, "{error}; continuing, because upgrades are optional");
            return Ok(false);
        }
        Err(error.into())
    }

    /// Builds the input of `configure`, without the site's token. It is built only once, so that all attempts
    /// send the same data, including those of later cycles.
    pub(super) fn material(
        &self,
        decision: &HelperReply,
        server_token: Option<&SecretString>,
        key: Option<&SealedKey>,
    ) -> Material {
        let csr_directory = self.server.csr.as_ref().map(|csr| csr.ssldir.as_str());
        let config = ConfigureInput::config_text(&decision.configuration);
        let own = OwnParts {
            server_token: server_token.map_or("", |token| token.expose_secret()),
            encrypted_key: key.map_or("", |key| key.pem.as_str()),
            ecdh_public: key.map_or("", |key| key.ecdh_public.as_str()),
            token: "",
        };
        Material::new(configure_request(decision, &config, csr_directory, own).to_json())
    }

    /// Sends the configuration to the server.
    async fn configure(&mut self, material: Material) -> Result<(), CycleStop> {
        let input: ConfigureInput<'_> = serde_json::from_str(material.expose()).map_err(|error| {
            let reason = format!(
                "the interrupted attempt cannot be resumed, because its saved configuration \
                cannot be read: {error}"
            );
            CycleError::Helper { reason, retry: RetryRule::Backoff }
        })?;

        let request =
            |cycle: &Self| ConfigureInput { token: cycle.token().into(), ..input.clone() }.to_json();
        let sent = ServerDetails::sent(&input);
        self.call_with_token::<MessageReply>(CONFIGURE, request, Some(Resume::Configure(material.clone())))
            .await?;

        let reported = self.progress.take_details().unwrap_or_default();
        let sent_at = Some((self.context.wall_ms)() / 1000);
        self.progress.note_details(ServerDetails { sent_at, sent, ..reported });

        if self.key_is_replaced() {
            // The configuration contains a token for a key that the server no longer has.
            return Err(CycleStop::KeyReplaced);
        }
        self.note_configured();
        Ok(())
    }

    /// Restarts the server, which then leaves provisioning mode. `sent_before`: an earlier cycle may have
    /// sent the restart already.
    async fn restart(&mut self, sent_before: bool) -> Result<CycleOutcome, CycleStop> {
        let input = |cycle: &Self| restart_request(cycle.token()).to_json();
        self.context.rollout.census.may_serve_soon(&self.identity);

        // If an earlier cycle restarted the server, it is most likely no longer in provisioning mode and
        // won't reply. If it still is, discovery finds it again.
        let action = RemoteAction { may_be_gone: sent_before, ..RESTART };
        match self.call_with_token::<MessageReply>(action, input, Some(Resume::Restart { sent: true })).await
        {
            Ok(_) | Err(CycleStop::End(CycleOutcome::AlreadyServing)) => Ok(CycleOutcome::Provisioned),
            Err(stop) => Err(stop),
        }
    }
}

/// A server whose reply is too large for the broker sends none, and only says so in its own log.
fn with_size_of_facts(stop: CycleStop) -> CycleStop {
    let CycleStop::Failed(CycleError::Call { step, tries, reason, kind: kind @ CallFailure::NoReply }, _) =
        stop
    else {
        return stop;
    };

    let reason = format!(
        "{reason}; the server answered earlier requests, so its facts may exceed the broker's maximum payload"
    );
    CycleError::Call { step, tries, reason, kind }.into()
}
