//! The sequence of preflight checks for one server, which predicts what would happen if it were reprovisioned now.
//!
//! `PreflightChecker` creates a `PreflightBatch` for each group of servers. `PreflightBatch::run_preflight` then mirrors the
//! reprovision request and `Attempt::provision`, using the server's snapshot (the stored copy of its last provisioning)
//! instead of contacting it. Each check may return a `Problem`: why reprovisioning would fail, or why its result is
//! unknown. A check that passes with all of its inputs known adds its condition to `checks.observed`, so that
//! "unknown" is never shown as "passed".
//!
//! A whole batch uses one version of the rules. The helper is only run if it allows dry runs. A *trial* token or
//! certificate only shows whether we could sign one.

mod lifetime;
pub(super) mod steps;

use std::collections::HashMap;
use std::sync::Arc;

use quartermaster_common::clock;
use quartermaster_common::text::chain;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::AttestationError;
use quartermaster_proto::choria::authorization_check::AuthorizationCheck;
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_proto::helper::{HelperInput, HelperReply, VerifiedMachine, policy_findings};
use secrecy::ExposeSecret as _;
use tokio::sync::{Mutex, OnceCell};

use super::programs::ExternalPrograms;
use super::route::{Routes, brokers_of};
use super::{PreflightChecker, Problem, decision_reads_facts};
use crate::admission::Applicant;
use crate::helper::{DryRun, HelperHandle};
use crate::host::{HelperWish, ReplyRecipient, ServerSoftware, update_request};
use crate::model::conditions::{ConditionKind, PreflightChecks};
use crate::model::network::{BROKERS, BrokerSettings, PresentBrokers};
use crate::model::{AttemptError, PartChange, PreflightReason as Reason, PreflightResult};
use crate::preflight::forecast::port::PreflightInput;
use crate::preflight::settings::PreflightSettings;
use crate::rules::{PinnedRules, RulesError, RulesFailure};
use crate::snapshot::{PolicyDiffs, SentParts, ServerSnapshot, Signer, short_digest};
use crate::vault::{TrialCertificate, VaultError};

/// Maximum length of a version, in characters.
const MAX_VERSION: usize = 400;

/// What the preflight checks of several servers have in common, so that it is only computed once.
pub(super) struct PreflightBatch<'a> {
    settings: &'a PreflightSettings,
    programs: &'a ExternalPrograms,
    routes: &'a Routes,
    /// The servers are about to be reprovisioned, so costly checks run too.
    is_before_reprovision: bool,
    /// Why the steps of every renewal would fail.
    provider_failure: Option<Problem>,
    /// Set if the helper is missing or not executable.
    helper_failure: Option<Problem>,
    /// One version of the rules for the whole batch. `None` with a helper.
    rules: Option<PinnedRules<'a>>,
    /// The result of verifying each provisioning.jwt, by its digest.
    claims: Mutex<HashMap<u64, Result<Arc<ProvisioningClaims>, Problem>>>,
    /// The results of the trial token and the trial certificate, each signed on first use.
    token_signer: OnceCell<Result<Option<Signer>, Problem>>,
    certificate: OnceCell<Result<TrialCertificate, Problem>>,
    policy_diffs: parking_lot::Mutex<PolicyDiffs>,
}

/// One server, and what its checks have found so far.
struct CheckedServer<'a> {
    name: &'a Identity,
    snapshot: Option<ServerSnapshot>,
    /// The explanation to give if the decision needs facts that are not known.
    why_unknown: &'static str,
    /// The claims of its provisioning.jwt, once `verify_jwt` has accepted that.
    claims: Option<Arc<ProvisioningClaims>>,
    /// How its new configuration would differ from the last one. With any change, the server is outdated.
    changes: Vec<PartChange>,
    checks: PreflightChecks,
    /// The configuration that the rules or the helper have produced.
    reply: Option<HelperReply>,
    /// Its verified host key and admission labels; see `admit`.
    machine: Option<VerifiedMachine>,
}

impl CheckedServer<'_> {
    /// The problem to report if a check needs data that the snapshot doesn't have.
    fn unknown(&self) -> Problem {
        let why = match &self.snapshot {
            Some(snapshot) if !snapshot.has_facts() => snapshot.why_no_facts(),
            _ => self.why_unknown.to_owned(),
        };
        (Reason::FactsUnknown, format!("facts unknown: {why}"))
    }

    /// Converts a failure of the rules to a problem, and remembers whether an inventory outage caused it.
    fn note_rules_failure(&mut self, RulesFailure { error, outage }: RulesFailure) -> Problem {
        self.checks.outage = outage;
        match error {
            RulesError::Lookup(_) => (Reason::LookupFailed, chain(&error)),
            _ => (Reason::RulesFail, format!("the rules fail: {}", chain(&error))),
        }
    }

    /// Warnings about the action policies in the new configuration, and about unknown ones that it would replace.
    fn policy_warnings(&self) -> Vec<String> {
        let mut warnings = self.reply.as_ref().map_or_default(policy_findings);

        // Whether we have sent the server action policies, and would send some now. `None` means unknown.
        let has_ours = self.snapshot.as_ref().map(|snapshot| snapshot.sent.has_policies());
        let gets_some = self.reply.as_ref().map(|reply| !reply.action_policies.is_empty());
        match (has_ours, gets_some) {
            (None | Some(false), Some(true)) => warnings
                .push("reprovisioning replaces all action policies on the server. Quartermaster has no record of the \
                       current ones, so any that were added by other means are lost".to_owned()),
            (None, None) => warnings.push(
                "if the new configuration has action policies, reprovisioning replaces all those on the server. \
                 Quartermaster has no record of the current ones, so any that were added by other means are lost"
                    .to_owned(),
            ),
            _ => {}
        }
        warnings
    }

    fn csr(&self) -> Option<&str> {
        Some(&self.snapshot.as_ref()?.input.csr.as_ref()?.csr)
    }
}

impl<'a> PreflightBatch<'a> {
    /// Pins the current version of the rules, and runs the checks that are the same for all servers.
    pub(super) async fn begin(
        PreflightChecker { settings, programs, routes }: &'a PreflightChecker,
        is_before_reprovision: bool,
    ) -> Self {
        let rules = match &settings.rules {
            Some(rules) => Some(rules.pin().await),
            None => None,
        };
        Self {
            settings,
            programs,
            routes,
            is_before_reprovision,
            helper_failure: programs.check_helper(),
            provider_failure: programs.check_providers(is_before_reprovision).await,
            rules,
            claims: Mutex::default(),
            token_signer: OnceCell::new(),
            certificate: OnceCell::new(),
            policy_diffs: parking_lot::Mutex::default(),
        }
    }

    /// Runs all checks for one server. Each runs even if another has failed, so that a server that can't be
    /// reprovisioned still shows as outdated.
    pub(super) async fn run_preflight(&self, input: &PreflightInput) -> PreflightResult {
        let mut server = self.load_server(input);

        let problems = [
            self.verify_jwt(&mut server).await.err(),
            self.check_route(&server).await,
            self.check_token(&mut server),
            self.check_policy(&mut server),
            self.check_name(&server),
            self.decide(&mut server).await.err(),
            self.check_signer(&server).await.err(),
            self.check_steps(&mut server).await.err(),
            self.helper_failure.clone(),
        ];

        // Note whether the result may depend on the server's facts. It doesn't if the helper is missing, because
        // that fails with any facts.
        let has_facts = server.snapshot.as_ref().is_some_and(ServerSnapshot::has_facts);
        if has_facts && self.helper_failure.is_none() && self.may_decide_by_facts(server.name) {
            server.checks.reads_facts.push(ConditionKind::Decided);
        }

        let lifetime =
            input.term.and_then(|term| self.shorter_lifetime(&server, term, clock::now().seconds()));
        server.changes.extend(lifetime);

        server.checks.stored_at = server.snapshot.as_ref().map(|snapshot| snapshot.taken);
        server.checks.problems = problems.into_iter().flatten().collect();
        server.checks.warnings = server.policy_warnings();
        server.checks.has_limited_rollback =
            server.snapshot.as_ref().is_some_and(ServerSnapshot::has_limited_rollback);
        PreflightResult::of_checks(server.checks, server.changes, server.name.as_str())
    }

    /// Whether the predicted configuration may depend on this server's facts: the rules may read them, or the check
    /// runs a helper, which may read anything.
    fn may_decide_by_facts(&self, name: &Identity) -> bool {
        self.rules.as_ref().is_none_or(|rules| rules.reads_facts)
            && decision_reads_facts(self.settings, self.programs, name)
    }

    fn load_server<'c>(&self, input: &'c PreflightInput) -> CheckedServer<'c> {
        let (snapshot, why_unknown) = match self.open_snapshot(input) {
            Ok(snapshot) => (Some(snapshot), "the rules or the helper need more data than was stored"),
            Err(why) => (None, why),
        };
        CheckedServer {
            name: &input.host,
            snapshot,
            why_unknown,
            claims: None,
            changes: Vec::new(),
            checks: PreflightChecks::default(),
            reply: None,
            machine: None,
        }
    }

    /// Decrypts the server's snapshot. The error tells operators why it is missing or can't be used.
    fn open_snapshot(&self, input: &PreflightInput) -> Result<ServerSnapshot, &'static str> {
        let sealed = input.snapshot.as_ref().ok_or("none were stored when the server was provisioned")?;
        let Some(snapshot) = self.settings.keys.open(&input.host, sealed) else {
            return Err("the stored facts are encrypted with a different key; see `facts_key_file`");
        };

        let features = self.settings.attempt.features;
        let has_jwt = !snapshot.provisioning_jwt.is_empty();
        let has_same_features = snapshot.input.csr.is_some() == features.pki
            && snapshot.input.ed25519_pubkey.is_some() == features.ed25519
            && has_jwt == features.jwt;
        if !has_same_features {
            return Err("the server was provisioned with different `features`");
        }

        Ok(snapshot)
    }

    /// Verifies the server's provisioning.jwt, and keeps its claims for the later checks.
    async fn verify_jwt(&self, server: &mut CheckedServer<'_>) -> Result<(), Problem> {
        let Some(snapshot) = &server.snapshot else {
            // The server needs that file to connect in provisioning mode. That only matters if we can reprovision it.
            return if self.settings.reprovisions { Err(server.unknown()) } else { Ok(()) };
        };
        let jwt = &snapshot.provisioning_jwt;
        if jwt.is_empty() {
            return Ok(());
        }

        let digest = short_digest(jwt.as_bytes());
        let mut known = self.claims.lock().await;
        let verified = match known.get(&digest) {
            Some(verified) => verified.clone(),
            None => self.settings.vault.verify_provisioning(jwt).await.map(Arc::new).map_err(jwt_failure),
        };
        known.insert(digest, verified.clone());

        let claims = server.claims.insert(verified?);
        // Without the claim `chpd` (provision by default), Choria may not start after a reprovision request.
        if claims.provisions_by_default && self.settings.reprovisions {
            server.checks.observed.push(ConditionKind::Returns);
        }
        Ok(())
    }

    /// Checks that the server would find our brokers in provisioning mode.
    ///
    /// We may be unable to verify that, for example behind a load balancer. So the snapshot's `route` records whether
    /// a probe of the server's broker addresses reached our brokers when the server last arrived. If it didn't, and
    /// our brokers are unchanged, the addresses are assumed to work as they did then.
    async fn check_route(&self, server: &CheckedServer<'_>) -> Option<Problem> {
        if !self.settings.reprovisions {
            return None;
        }

        let brokers = brokers_of(server.claims.as_ref()?);
        let last_route = server.snapshot.as_ref()?.route;
        self.routes.check(brokers, last_route).await
    }

    /// Whether the server would accept our provisioning token.
    fn check_token(&self, server: &mut CheckedServer<'_>) -> Option<Problem> {
        if !self.settings.reprovisions {
            return None;
        }

        // `cht` is the secret token that the server expects in our requests. Without one it accepts any, but
        // with `jwt_verify_token` we would refuse the server.
        let expected = server.claims.as_ref().map_or("", |claims| claims.token.as_str());
        let is_checked =
            !expected.is_empty() || (self.settings.attempt.jwt_verify_token && server.claims.is_some());
        if is_checked && !self.settings.attempt.knows_token(expected) {
            let detail = "would refuse reprovision requests: `token` differs from the token in the server's \
                provisioning.jwt";
            return Some((Reason::OtherToken, detail.to_owned()));
        }

        server.checks.observed.extend(server.claims.is_some().then_some(ConditionKind::Obeys));
        None
    }

    /// Checks that the authorization policy that the server was last sent allows our reprovision request.
    fn check_policy(&self, server: &mut CheckedServer<'_>) -> Option<Problem> {
        let snapshot = server.snapshot.as_ref().filter(|_| self.settings.reprovisions)?;
        // If only the server can tell the result, the request is neither allowed nor refused here.
        let authority = snapshot.authority();
        let caller = self.settings.network.of_brokers(snapshot.sent.setting(BROKERS)).client_identity();
        server.checks.supports_authorization_check =
            AuthorizationCheck::for_version(&snapshot.version).is_some();
        server.checks.is_allowed = authority.allows(&caller) == Some(true);
        if server.checks.is_allowed {
            return None;
        }

        let refusal = authority.refusal(&caller)?;
        Some((Reason::CallerDenied, format!("would refuse reprovision requests: {refusal}")))
    }

    /// Checks that the current settings would accept the names in the server's last CSR.
    fn check_name(&self, server: &CheckedServer<'_>) -> Option<Problem> {
        let refusal = self.settings.attempt.check_csr(server.name, server.csr()?).err()?;
        Some(failure(&refusal))
    }

    /// Mirrors provisioning from admission up to signing: asks the rules or the helper, and checks their
    /// configuration.
    async fn decide(&self, server: &mut CheckedServer<'_>) -> Result<(), Problem> {
        // Whether the configuration renames the server is not known yet.
        let machine = self.admit(server, None)?;
        server.machine.clone_from(&machine);
        let (input, reply) = match (&self.rules, &self.programs.helper) {
            (Some(rules), _) => self.ask_rules(server, machine, rules).await?,
            (None, Some(helper)) => match self.ask_helper(server, machine, helper).await? {
                (input, DryRun::Replied(reply)) => (input, *reply),
                // The helper was not run, because it would mistake the dry run for a real one.
                (_, DryRun::Withheld(why)) => return self.check_without_helper(server, why).await,
            },
            (None, None) => {
                let why = "the helper is not run in preflight checks, because `helper_dry_run` is not set";
                return self.check_without_helper(server, why).await;
            }
        };

        match HelperWish::of(&reply).map_err(|error| failure(&error))? {
            HelperWish::Defer => {
                return Err((Reason::WouldDefer, format!("would be deferred: {}", reply.msg)));
            }
            HelperWish::Shutdown => {
                server.changes.push(PartChange::shutdown());
                return Ok(());
            }
            HelperWish::Configure => {}
        }

        let judged = self.check_configuration(server, &input, &reply).await;
        server.reply = Some(reply);
        judged
    }

    /// Works out how the new configuration differs from the last one, and checks that it can be signed and is usable.
    async fn check_configuration(
        &self,
        server: &mut CheckedServer<'_>,
        input: &HelperInput,
        reply: &HelperReply,
    ) -> Result<(), Problem> {
        // A failure to sign is only returned later, so that the changes are still worked out.
        let mut sent = SentParts::of(reply);
        let helper_signs = self.helper_would_sign(server, reply);
        let signed = self.sign(server, reply, helper_signs, &mut sent).await;
        if signed.is_ok() && !helper_signs && server.snapshot.is_some() {
            server.checks.observed.push(ConditionKind::Signed);
        }

        let Some(snapshot) = &server.snapshot else {
            signed?;
            return Err(server.unknown());
        };
        server.changes = snapshot.sent.changes_to(&sent);
        if !server.changes.is_empty() {
            let old = snapshot.sent_with_texts();
            server.changes = old.changes_to(&sent);
            server.checks.policy_diffs = self.policy_diffs.lock().of(&server.changes, &old, &sent);
        }

        if let Some(upgrade) = self.upgrade(snapshot, reply)? {
            server.changes.push(upgrade);
            // After the upgrade, the server may report other facts, and get another configuration.
            if self.rules.as_ref().is_none_or(|rules| rules.reads_facts) {
                signed?;
                return Err((
                    Reason::FactsUnknown,
                    "facts unknown: Choria would be upgraded first, which may change them".to_owned(),
                ));
            }
        }

        // As in provisioning, reject a configuration with which the server would certainly not come into service, or
        // could not be renewed again.
        let recipient = ReplyRecipient {
            identity: server.name,
            key: input.ed25519_pubkey.as_ref(),
            csr: input.csr.as_ref(),
            claims: server.claims.as_deref(),
            helper_would_sign: helper_signs,
        };
        self.settings
            .attempt
            .require_usable_and_renewable(reply, recipient, clock::now().seconds())
            .map_err(|error| failure(&error))?;

        // Check again, because only the reply tells whether the server gets another name.
        self.admit(server, reply.serves_as().as_ref())?;
        // With an upgrade, the result stays unverified: only the server can tell whether the repository has that
        // version.
        if server.changes.iter().all(PartChange::is_configuration_change) {
            server.checks.observed.push(ConditionKind::Decided);
        }
        signed?;
        // This comes last, because the tracker may withdraw the problem, and it must then not have hidden another.
        self.check_departure(server, reply)
    }

    /// Fails if the configuration would take the server out of our reach.
    fn check_departure(&self, server: &mut CheckedServer<'_>, reply: &HelperReply) -> Result<(), Problem> {
        let (sent, new) =
            (server.snapshot.as_ref().map(|snapshot| &snapshot.sent), BrokerSettings::of(reply));
        let present = sent.map_or(PresentBrokers::Unknown, |sent| sent.present_brokers(new));
        let directory = self.settings.network.directory();
        // A server that is in an unmonitored network already can't leave our reach.
        let is_in_reach = !sent.is_some_and(|sent| directory.place(sent.broker_settings()).is_unmonitored);
        let departure = directory.departure(new, present).filter(|_| is_in_reach);
        let Some(departure) = departure else { return Ok(()) };

        let problem = (Reason::ReplyUnfit, departure.to_string());
        server.checks.departure = Some(departure);
        Err(problem)
    }

    /// Evaluates the rules for the server, and returns their input and the configuration.
    async fn ask_rules(
        &self,
        server: &mut CheckedServer<'_>,
        machine: Option<VerifiedMachine>,
        rules: &PinnedRules<'_>,
    ) -> Result<(HelperInput, HelperReply), Problem> {
        if self.has_lost_labels(server) && rules.reads_labels(server.name) {
            return Err((
                Reason::LabelsUnknown,
                "the rules read admission labels, but this server's labels are unknown".to_owned(),
            ));
        }

        let input = self.input(server, machine, rules).ok_or_else(|| server.unknown())?;
        let reply = rules.decide(&input).await.map_err(|failure| server.note_rules_failure(failure))?;
        Ok((input, reply))
    }

    /// Runs the helper in a dry run. It may read anything, so it is only run if all of its input is known.
    async fn ask_helper(
        &self,
        server: &CheckedServer<'_>,
        machine: Option<VerifiedMachine>,
        helper: &HelperHandle,
    ) -> Result<(HelperInput, DryRun), Problem> {
        let stored = server.snapshot.as_ref().and_then(ServerSnapshot::helper_input);
        let stored = stored.ok_or_else(|| server.unknown())?;

        let has_admission = self.settings.attempt.features.admission;
        if has_admission && machine.is_none() {
            return Err(server.unknown());
        }

        let machine = machine.filter(|_| has_admission);
        let mut input = HelperInput { identity: server.name.to_string(), machine, ..stored };
        let run = self.settings.dry_run(helper, server.name, &mut input).await?;
        Ok((input, run))
    }

    /// Whether the helper would sign a certificate in a real run: it signed the last one, and has only left it out of
    /// this dry run.
    fn helper_would_sign(&self, server: &CheckedServer<'_>, reply: &HelperReply) -> bool {
        // If we issue no tokens, the signer of the server's last credentials can only be a CA.
        let has_signed = |snapshot: &ServerSnapshot| {
            let has_certificate = !self.settings.attempt.features.ed25519 && snapshot.sent.signer().is_some();
            has_certificate && !snapshot.is_certified
        };
        self.rules.is_none()
            && reply.certificate.is_empty()
            && self.settings.attempt.certifies(server.name, reply) != Ok(true)
            && server.snapshot.as_ref().is_some_and(has_signed)
    }

    /// Checks that admission would give the machine its name, and `serves_as` if the configuration renames it.
    ///
    /// Returns what the rules would see as `machine`, or `None` if the machine has never been asked to attest its
    /// host key.
    fn admit(
        &self,
        server: &CheckedServer<'_>,
        serves_as: Option<&Identity>,
    ) -> Result<Option<VerifiedMachine>, Problem> {
        let shown = server.snapshot.as_ref().and_then(|snapshot| snapshot.input.machine.clone());
        let Some((admission, binding_of)) = &self.settings.admission else { return Ok(shown) };
        let binding = binding_of(server.name);

        // The binding has the host key that owns the name. Without a snapshot, it is the best record of what the
        // machine has attested.
        let is_known = shown.is_some() || binding.key.is_some();
        let key = match shown {
            Some(machine) => machine.key,
            None => binding.key.clone(),
        };
        let applicant = Applicant {
            name: server.name.clone(),
            key: key.clone().ok_or(AttestationError::Missing),
            invitation: None,
            // Admission treats the machine as one that was sent a reprovision request.
            is_reprovisioned: true,
        };

        let labels = applicant
            .predict_readmission(admission, binding, serves_as.map(|name| (name, binding_of(name))))
            .map_err(|reason| (Reason::NotAdmitted, format!("would not be admitted: {reason}")))?;
        Ok(is_known.then(|| VerifiedMachine::new(key, labels)))
    }

    /// Whether the server's admission labels may have been lost. They are stored with the name's host key binding,
    /// and without that, the rules would run as if there were none.
    fn has_lost_labels(&self, server: &CheckedServer<'_>) -> bool {
        let Some((_, binding_of)) = &self.settings.admission else { return false };
        let binding = binding_of(server.name);
        let shown = server.snapshot.as_ref().and_then(|snapshot| snapshot.input.machine.as_ref());

        // Without a binding, the labels count as lost unless the snapshot shows that the machine had none.
        let is_unbound = binding.key.is_none() && binding.labels.is_empty();
        is_unbound && shown.is_none_or(|machine| !machine.labels.is_empty())
    }

    /// The input for the rules. `None` if they read something that is not known.
    fn input(
        &self,
        server: &CheckedServer<'_>,
        machine: Option<VerifiedMachine>,
        rules: &PinnedRules<'_>,
    ) -> Option<HelperInput> {
        if rules.reads_machine && machine.is_none() {
            return None;
        }

        let input = match &server.snapshot {
            Some(snapshot) if rules.reads_facts && !snapshot.has_facts() => return None,
            Some(snapshot) => {
                let jwt = server.claims.as_ref().and_then(|claims| claims.helper_json().ok());
                HelperInput { jwt, ..snapshot.input.clone() }
            }
            // Without a snapshot, rules that only need the server's name still show whether it would be deferred.
            // Example data stands in for the rest, so the resulting configuration is not compared with anything.
            None if rules.needs_only_name => HelperInput::example(*self.settings.attempt.features),
            None => return None,
        };
        Some(HelperInput { identity: server.name.to_string(), machine, ..input })
    }

    /// The Choria upgrade that the configuration would trigger, if any. Fails if a required upgrade is impossible.
    fn upgrade(&self, snapshot: &ServerSnapshot, reply: &HelperReply) -> Result<Option<PartChange>, Problem> {
        let attempt = &self.settings.attempt;
        if !attempt.features.upgrades {
            return Ok(None);
        }

        let software = ServerSoftware { version: &snapshot.version, is_upgradable: snapshot.is_upgradable };
        // The provisioning token can be empty, because the request is never sent.
        match update_request(reply, software, attempt.repository(), "") {
            Some(Ok(_)) => Ok(Some(PartChange {
                name: PartChange::VERSION.to_owned(),
                from: Some(escape_bounded(&snapshot.version, MAX_VERSION)),
                to: Some(escape_bounded(&reply.upgrade, MAX_VERSION)),
            })),
            Some(Err(why)) if !attempt.upgrades_optional => {
                Err(failure(&AttemptError::Update { version: reply.upgrade.clone(), reason: why.to_owned() }))
            }
            _ => Ok(None),
        }
    }

    /// Adds to `sent` the signing key and the root certificates that provisioning would use, so that a replaced key
    /// or CA shows as a change.
    async fn sign(
        &self,
        server: &CheckedServer<'_>,
        reply: &HelperReply,
        helper_signs: bool,
        sent: &mut SentParts,
    ) -> Result<(), Problem> {
        let attempt = &self.settings.attempt;
        if attempt.features.pki
            && !helper_signs
            && attempt.certifies(server.name, reply).map_err(|error| failure(&error))?
        {
            let trial = self.trial_certificate(server.name).await?;
            sent.set_signer(Signer::of_certificate(&trial.certificate));
            if reply.ca.is_empty() {
                sent.set_roots(&trial.ca);
            }
        }

        // Without tokens this passes `None`, which keeps the signer of the certificate.
        sent.set_signer(self.token_signer().await?);
        Ok(())
    }

    /// Replaces `check_configuration` if the helper can't be run. Always fails, with `why` as the reason that the
    /// configuration is unknown.
    ///
    /// It assumes that the server would get its last configuration again, and only checks the credentials that
    /// Quartermaster itself signs. A replaced signing key or CA therefore still shows as a change.
    async fn check_without_helper(&self, server: &mut CheckedServer<'_>, why: &str) -> Result<(), Problem> {
        if let Some(snapshot) = &server.snapshot {
            let mut sent = snapshot.sent.clone();
            if snapshot.is_certified
                && self.settings.attempt.may_certify(server.name).map_err(|error| failure(&error))?
            {
                let trial = self.trial_certificate(server.name).await?;
                sent.set_signer(Signer::of_certificate(&trial.certificate));
            }
            sent.set_signer(self.token_signer().await?);
            server.changes = snapshot.sent.changes_to(&sent);
            let features = self.settings.attempt.features;
            let signs_all = if features.pki { snapshot.is_certified } else { features.ed25519 };
            if signs_all {
                server.checks.observed.push(ConditionKind::Signed);
            }
        }

        Err((Reason::HelperDecides, why.to_owned()))
    }

    /// Checks that we can sign the server's credentials, even if its configuration is unknown.
    async fn check_signer(&self, server: &CheckedServer<'_>) -> Result<(), Problem> {
        let may_be_ours = server.snapshot.as_ref().is_none_or(|snapshot| snapshot.is_certified);
        if may_be_ours && self.settings.attempt.may_certify(server.name) == Ok(true) {
            self.trial_certificate(server.name).await?;
        }
        self.token_signer().await.map(drop)
    }

    /// The key that signs server tokens, from one trial token for each batch. `None` if no tokens are issued.
    async fn token_signer(&self) -> Result<Option<Signer>, Problem> {
        if !self.settings.attempt.features.ed25519 {
            return Ok(None);
        }

        let sign = || async {
            let token = self.settings.vault.trial_token().await.map_err(|error| cannot_sign(&error))?;
            Ok(Signer::of_token(token.expose_secret()))
        };
        self.token_signer.get_or_init(sign).await.clone()
    }

    /// Signs one trial certificate for each batch. Fails unless a certificate for this name can be issued, and the
    /// broker would accept it.
    async fn trial_certificate(&self, name: &Identity) -> Result<&TrialCertificate, Problem> {
        let sign = || async {
            let trial = self.settings.vault.trial_certificate().await.map_err(|error| cannot_sign(&error))?;
            match trial.limits.defect() {
                Some(defect) => Err((Reason::CannotSign, format!("credentials cannot be signed: {defect}"))),
                None => Ok(trial),
            }
        };
        let trial = self.certificate.get_or_init(sign).await.as_ref().map_err(Clone::clone)?;

        if let Some(why) = trial.limits.name_refusal(name) {
            return Err(failure(&AttemptError::Csr(why)));
        }

        // If HashiCorp Vault is the CA, it is asked to sign this name.
        match trial.ask_vault(name, self.is_before_reprovision).await {
            None => Ok(trial),
            Some(refusal) if refusal.is_bad_request() => {
                Err(failure(&AttemptError::Csr(refusal.to_string())))
            }
            Some(refusal) => Err((Reason::CannotSign, format!("credentials cannot be signed: {refusal}"))),
        }
    }
}

fn jwt_failure(error: VaultError) -> Problem {
    match error {
        VaultError::Verify(why) => {
            (Reason::ProvisioningJwt, format!("the server's provisioning.jwt would be rejected: {why}"))
        }
        // The fault is with our own keys, and not with the server's token.
        other => cannot_sign(&other),
    }
}

fn cannot_sign(error: &VaultError) -> Problem {
    (Reason::CannotSign, format!("credentials cannot be signed: {}", chain(error)))
}

/// The problem that predicts this error of a provisioning attempt.
fn failure(error: &AttemptError) -> Problem {
    match error {
        AttemptError::Csr(why) => (Reason::NameRefused, format!("would be refused a certificate: {why}")),
        other => (Reason::ReplyUnfit, other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gravest(problems: impl Iterator<Item = Problem>) -> Option<Problem> {
        let checks = PreflightChecks { problems: problems.collect(), ..PreflightChecks::default() };
        let found = PreflightResult::of_checks(checks, Vec::new(), "web1");
        Some((found.reason?, found.detail))
    }

    #[test]
    fn failed_lookup_hides_nothing_that_loses_the_server() {
        for more_severe in [Reason::ProvisioningJwt, Reason::BrokerGone, Reason::BrokerSilent] {
            let problems = [Reason::LookupFailed, more_severe].map(|reason| (reason, String::new()));
            assert_eq!(gravest(problems.into_iter()), Some((more_severe, String::new())));
        }
    }
}
