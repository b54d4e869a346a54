//! The results of preflight checks, which predict what would happen if a running server were reprovisioned now. The
//! module `preflight` produces them, renewal acts on them, and the API and `quartermaster diff` display them.
//!
//! A result's `detail` has `NAME` in place of the server's name, so that servers with the same problem form one group.
//!
//! One preflight check tests several things. Its result publishes only the most severe problem, as `reason` and
//! `detail`. The field `checks`, which is not serialized, keeps every problem and which facts were used, so that
//! `PreflightResult::of_checks` can derive the result again when one of those changes.
//!
//! docs/reasons.md is generated from the comments of the reasons, so their links are relative to docs/.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use quartermaster_kit::named_enum;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::conditions::{ConditionGap, FactsVersion, PreflightChecks};

named_enum! {
    /// What a host would get if it were reprovisioned now, compared with what it has.
    #[derive(PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    #[schema(as = RehearsalResult)]
pub enum PreflightOutcome {
        /// It would get what it has.
        Same = "same",
        /// It would get something else.
        Differs = "differs",
        /// It would refuse the reprovision request, or not come back into service.
        WouldFail = "would_fail",
        /// Too little is known.
        Unknown = "unknown",
    }
}

named_enum! {
    /// Why reprovisioning would fail, or why its result is unknown.
    #[derive(PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    #[schema(as = RehearsalReason)]
pub enum PreflightReason {
        /// No broker in the server's provisioning.jwt answers, although one did before. The server might not come
        /// back from reprovisioning.
        ///
        /// **Fix:** Start the broker, or make it reachable from this instance.
        BrokerSilent = "broker_silent",
        /// The helper failed in a [dry run](helpers.md#dry-runs) for this server.
        ///
        /// **Fix:** Reproduce the error with `quartermaster helper test --identity NAME --dry-run`, and correct the
        /// helper. If `--real` works instead (with all side effects), correct how it handles `dry_run`.
        HelperFails = "helper_fails",
        /// The rules read the server's admission labels, which Quartermaster has lost, for example with its disk.
        ///
        /// **Fix:** Restore them with `quartermaster accept NAME --key KEY --label NAME=VALUE --reason restored`. To
        /// do without labels, run `quartermaster reprovision NAME --force --reason unlabelled`.
        LabelsUnknown = "labels_unknown",
        /// The inventory lookup failed, so the server's new configuration is unknown. While the inventory is only
        /// [rate-limiting](inventories.md#quotas-and-outages), `status` counts the server as not checked yet.
        ///
        /// **Fix:** See the error with `quartermaster helper test --identity NAME`, and repair the inventory. The
        /// lookup is retried automatically, or at once by `quartermaster diff NAME`.
        LookupFailed = "lookup_failed",
        /// A step that runs at every renewal needs a provider that can't be started.
        ///
        /// **Likely cause:** Its executable is missing or broken, or its schema has changed.
        ///
        /// **Fix:** See the error with `quartermaster check`, and repair or downgrade the provider. It is started
        /// again within ten minutes. After an intended schema change, restart Quartermaster.
        ProviderDown = "provider_down",
        /// The server's last renewal failed, so it was [rolled back](renewal.md#renewal-rollback). It is in service,
        /// but its credentials were not extended.
        ///
        /// **Fix:** Correct the cause that `quartermaster host NAME` shows. Then wait for the next attempt, or run
        /// `quartermaster reprovision NAME --reason corrected`.
        #[serde(rename = "put_back")]
RolledBack = "put_back",
        /// The provisioning.jwt that the server last presented expires before its renewal, or `jwt_verify_cert` no
        /// longer verifies it. The server would be stuck in provisioning mode.
        ///
        /// **Fix:** Revert a mistaken change of `jwt_verify_cert`. Otherwise, replace the file on the server, and run
        /// `quartermaster reprovision NAME --force --reason replaced`.
        ProvisioningJwt = "provisioning_jwt",
        /// No address in the server's provisioning.jwt leads to a broker that Quartermaster uses, so the server would
        /// not come back from reprovisioning.
        ///
        /// **Likely cause:** The broker has moved, or its DNS record was removed.
        ///
        /// **Fix:** Point the old address at the broker again, for example with a DNS alias. Or replace the file on
        /// the server, and run `quartermaster reprovision NAME --force --reason replaced`.
        BrokerGone = "broker_gone",
        /// The server would refuse a reprovision request, because the setting `token` differs from the token in its
        /// provisioning.jwt. [`rotate token`](rotation.md#the-provisioning-token) avoids this.
        ///
        /// **Fix:** Revert `token`, or add the old value as `previous_token`. Or replace provisioning.jwt on each
        /// server, restart Choria, and run `quartermaster reprovision NAME --force --reason replaced`.
        OtherToken = "other_token",
        /// The policy that the server was sent does not allow `reprovision` for the client identity of the fleet
        /// connection (section `fleet`).
        ///
        /// **Fix:**
        ///
        /// - **If the identity has changed**, give Quartermaster credentials with the previous name. An instance that
        ///   still has them can [roll out a new policy](clusters.md#instances-with-different-caller-ids).
        /// - **With `rpcauthprovider = aaasvc`**, create the client's token again with
        ///   `--agents choria_provision.reprovision`, as [when migrating](switching.md#3-connect-to-running-servers).
        /// - **If the policy is wrong**, correct `choria_provision.policy` in the rules or the helper, and on the
        ///   server. Then run `quartermaster reprovision NAME --force --reason corrected`.
        CallerDenied = "caller_denied",
        /// The server refused its last reprovision request.
        ///
        /// **Likely cause:** Its provisioning.jwt or action policy was changed.
        ///
        /// **Fix:** Correct that file, restart Choria, and run `quartermaster reprovision NAME --reason corrected`.
        CallRefused = "call_refused",
        /// The running machine would not be admitted again, so it would stay `pending`.
        ///
        /// **Likely cause:** Its name is now bound to a different SSH host key.
        ///
        /// **Fix:** If the machine is the right one, read its key with
        /// `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub`, and run
        /// `quartermaster accept NAME --key KEY --reason checked`.
        NotAdmitted = "not_admitted",
        /// Certificates may no longer be issued for the server's name.
        ///
        /// **Fix:** As the message says, change `certificates.names`, `cert_deny_list` or `allow_reserved_names`, or
        /// [allow the name in the CA or in Vault](certificates.md).
        NameRefused = "name_refused",
        /// A rule can't be evaluated for this server.
        ///
        /// **Likely cause:** It reads a missing fact or column.
        ///
        /// **Fix:** See the error with `quartermaster helper test --identity NAME`, and correct the rules or their
        /// lookup table.
        RulesFail = "rules_fail",
        /// The rules or the helper would defer the server, so it would wait out of service.
        ///
        /// **Likely cause:** Its row is missing from the lookup table.
        ///
        /// **Fix:** See which rule matches with `quartermaster helper test --identity NAME`, and correct the rules or
        /// the table.
        WouldDefer = "would_defer",
        /// With its new configuration, the server would not come into service, or Quartermaster could no longer reach
        /// or reprovision it.
        ///
        /// **Fix:** Correct the problem that `quartermaster helper test --identity NAME` shows. If it names a broker
        /// address that is right, [declare it](networks.md). To move the server out of reach on purpose, run
        /// `quartermaster reprovision NAME --force --reason moved`.
        ReplyUnfit = "reply_unfit",
        /// Quartermaster can't issue tokens or certificates.
        ///
        /// **Likely cause:** The signing token or the CA has expired, a key is unreadable, Vault refuses, or the
        /// broker would reject this CA.
        ///
        /// **Fix:** Run `quartermaster check --connect`. Replace the file that it names, or restore access to Vault.
        CannotSign = "cannot_sign",
        /// Quartermaster has no readable facts for this server. This is not a failure: such servers are renewed one
        /// at a time, which stores their facts.
        ///
        /// **Likely cause:** An earlier release or another provisioner configured the server.
        ///
        /// **Fix:** Wait, or run `quartermaster reprovision NAME --reason check`. If `quartermaster diff NAME`
        /// reports that the facts exceed the limit (36 KiB compressed, 1 MiB uncompressed), reduce them first. If
        /// only some instances report this reason, give all the same `facts_key_file`.
        FactsUnknown = "facts_unknown",
        /// Quartermaster can't verify that the addresses in the server's provisioning.jwt lead to its brokers. This
        /// is not a failure: such servers are renewed one at a time.
        ///
        /// **Likely cause:** The server uses different DNS names or networks than Quartermaster.
        ///
        /// **Fix:** Check that the server can reach one of these addresses, or test that with
        /// `quartermaster reprovision NAME --reason check`.
        RouteUnknown = "route_unknown",
        /// The helper may have side effects, so it was not run, and the server's new configuration is unknown. This
        /// is not a failure, and all other checks have passed.
        ///
        /// **Fix:** [Allow dry runs](helpers.md#dry-runs); a provider that acts as the helper must also declare the
        /// attribute `dry_run`. Or test one server with `quartermaster helper test --identity NAME`.
        HelperDecides = "helper_decides",
        /// The input of a provider step can't be evaluated for this server's renewal.
        ///
        /// **Likely cause:** It reads a missing fact or column, or the outputs of a `once` step, which renewals skip.
        ///
        /// **Fix:** Correct the step, for example with `try` or `once: true`. Restart Quartermaster, and run
        /// `quartermaster diff NAME`.
        StepFails = "step_fails",
        /// The server refused an [authorization check](reference/renewal.md#authorization-checks), so it would
        /// probably refuse a reprovision request. Quartermaster still tries to renew it.
        ///
        /// **Fix:** Choria's log names the action policy. In it, allow `reprovision` for the fleet connection's
        /// client identity. With `rpcauthprovider = aaasvc`, create that client's token with
        /// `--agents choria_provision.reprovision`. Then run `quartermaster diff NAME`.
        WouldRefuse = "would_refuse",
        /// With the server's [changed facts](changes.md#current-facts), the rules or the helper produce no usable
        /// configuration, or would shut it down.
        ///
        /// **Fix:** Correct the facts, the rules or the helper, and check with `quartermaster diff NAME`. To proceed
        /// regardless, run `quartermaster reprovision NAME --force --reason facts`.
        FactsChanged = "facts_changed",
        /// Several running machines answer to the server's name, so a clone could take the original's place.
        ///
        /// **Likely cause:** One machine was created from a copy of the other's disk.
        ///
        /// **Fix:** Switch the clone off, or rename it. Renewal continues after the next fleet scan.
        /// `quartermaster reprovision NAME --force --reason cloned` and emergency renewal don't wait for that.
        Cloned = "cloned",
        /// The preflight check has not run yet, the inventory's quota is used up, or a newer version has reported an
        /// unknown reason. This is not a failure.
        ///
        /// **Fix:** Wait, or run `quartermaster diff NAME`.
        #[serde(rename = "not_rehearsed", other)]
NotChecked = "not_rehearsed",
    }
}

impl PreflightReason {
    /// Whether reprovisioning would fail. Otherwise its result is unknown.
    pub const fn is_failure(self) -> bool {
        !matches!(self, Self::FactsUnknown | Self::RouteUnknown | Self::HelperDecides | Self::NotChecked)
    }

    /// The failure in a few words that are true of all servers with this reason. `None` if the reason is no failure.
    pub const fn failure_summary(self) -> Option<&'static str> {
        Some(match self {
            Self::ProvisioningJwt => "provisioning.jwt would no longer be accepted",
            Self::BrokerGone => "provisioning.jwt points to none of this deployment's brokers",
            Self::BrokerSilent => "the broker in provisioning.jwt is not responding",
            Self::OtherToken => "provisioning.jwt contains a different provisioning token",
            Self::CallerDenied => {
                "the server's policy does not allow reprovision requests from this instance"
            }
            Self::CallRefused => "the last reprovision request was refused",
            Self::NotAdmitted => "the running machine would not be admitted",
            Self::NameRefused => "no certificate would be issued for the server's name",
            Self::LabelsUnknown => "the admission labels that the rules need are missing",
            Self::LookupFailed => "the inventory lookup fails",
            Self::RulesFail => "the rules fail",
            Self::HelperFails => "the helper fails",
            Self::ProviderDown => "a provider cannot be started",
            Self::StepFails => "a provider step would fail",
            Self::FactsChanged => "provisioning would fail with the current facts",
            Self::WouldRefuse => "a reprovision request would be refused",
            Self::Cloned => "several running machines share the same name",
            Self::WouldDefer => "provisioning would be deferred",
            Self::ReplyUnfit => "the new configuration would not work",
            Self::CannotSign => "no credentials can be signed",
            Self::RolledBack => "the last renewal failed and was rolled back",
            _ => return None,
        })
    }

    /// Whether not even an emergency renewal is allowed: the server might never reach the provisioning broker, or
    /// might get the configuration of another kind of machine.
    pub(crate) const fn forbids_emergency_renewal(self) -> bool {
        matches!(self, Self::ProvisioningJwt | Self::BrokerGone | Self::BrokerSilent | Self::LabelsUnknown)
    }

    /// Whether the server's facts can cause this failure, if the rules, the helper or a provider step read them.
    pub(crate) const fn may_depend_on_facts(self) -> bool {
        matches!(
            self,
            Self::HelperFails
                | Self::LookupFailed
                | Self::RulesFail
                | Self::WouldDefer
                | Self::ReplyUnfit
                | Self::StepFails
                | Self::FactsChanged
        )
    }

    /// A sort key that puts the most severe reason first. A failure that forbids even an emergency renewal must not
    /// be hidden by another.
    pub(crate) const fn severity_key(self) -> (bool, bool, Self) {
        (!self.forbids_emergency_renewal(), !self.is_failure(), self)
    }

    /// The fix for this server and others with the same reason. A command comes last, for copying.
    pub fn fix(self, host: &str) -> String {
        let text = match self {
            Self::ProvisioningJwt => {
                "replace the server's provisioning.jwt, then run: quartermaster reprovision {host} --force \
                 --reason replaced"
            }
            Self::BrokerGone => {
                "point the old address at the broker again, or replace the server's provisioning.jwt and run: \
                 quartermaster reprovision {host} --force --reason replaced"
            }
            Self::BrokerSilent => {
                "start that broker, or make it reachable from this instance; renewal then \
                continues automatically"
            }
            Self::LabelsUnknown => {
                "restore the server's labels: quartermaster accept {host} --key KEY --label NAME=VALUE --reason restored"
            }
            Self::LookupFailed => {
                "check the inventory service; to see the error, run: quartermaster helper test \
                --identity {host}"
            }
            Self::HelperFails => {
                "correct the helper; to see the error, run: quartermaster helper test --identity {host}"
            }
            Self::ProviderDown => {
                "repair the provider and restart Quartermaster (after an intended schema change, only restart); to \
                 see the error, run: quartermaster check"
            }
            Self::RolledBack => {
                "correct the error of its last attempt, then run: quartermaster reprovision {host} --reason corrected"
            }
            Self::OtherToken => {
                "revert `token`, or add the old value as `previous_token`; or replace the server's \
                 provisioning.jwt, restart Choria on it, and run: quartermaster reprovision {host} --force \
                 --reason replaced"
            }
            Self::CallerDenied => {
                "give the fleet connection the client identity that the server's policy allows, or add its \
                 identity to `fleet.callers` as in docs/clusters.md#instances-with-different-caller-ids; with `aaasvc`, \
                 create its token with `--agents choria_provision.reprovision`; or correct the policy on the \
                 server and run: quartermaster reprovision {host} --force --reason corrected"
            }
            Self::CallRefused => {
                "correct the server's provisioning.jwt or action policy and restart Choria on it, then run: \
                 quartermaster reprovision {host} --reason corrected"
            }
            Self::NotAdmitted => {
                "accept the host key of the running machine; for details, run: quartermaster host \
                {host}"
            }
            Self::NameRefused => {
                "change `certificates.names`, `cert_deny_list` or `allow_reserved_names`, or allow the CA to sign \
                 this name"
            }
            Self::RulesFail | Self::WouldDefer | Self::ReplyUnfit => {
                "correct the rules, their lookup table or the helper; to see the result, run: quartermaster helper \
                 test --identity {host}"
            }
            Self::StepFails => {
                "correct the step and restart Quartermaster, then run: quartermaster diff {host}"
            }
            Self::WouldRefuse => {
                "allow `reprovision` for the fleet connection in the server's action policy (with `aaasvc`, create \
                 the connection's token with `--agents choria_provision.reprovision`), then run: quartermaster \
                 diff {host}"
            }
            Self::FactsChanged => {
                "correct the server's facts, or change the rules or the helper to accept them, then run: \
                 quartermaster diff {host}"
            }
            Self::Cloned => {
                "switch the clones off and wait for the next fleet scan, or run: quartermaster reprovision {host} \
                 --force --reason cloned"
            }
            Self::CannotSign => "quartermaster check --connect",
            Self::FactsUnknown => {
                "a server's next renewal or reprovisioning stores its facts, so that it can be checked. To do that \
                 now for one server, run: quartermaster reprovision {host} --reason check"
            }
            Self::RouteUnknown => {
                "wait for the server's next renewal, or to test it now, run: quartermaster reprovision {host} \
                 --reason check"
            }
            Self::HelperDecides => {
                "set `helper_dry_run` as described in docs/helpers.md#dry-runs; or run the helper with its side \
                 effects: quartermaster helper test --identity {host}"
            }
            Self::NotChecked => "quartermaster diff {host}",
        };
        text.replace("{host}", host)
    }
}

/// A setting, a policy or another part that a host would get in another form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct PartChange {
    /// Name of a setting. Names in brackets stand for other parts, such as `(signer)`, `(roots)` and `(callers)`.
    pub name: String,
    /// What the host has. Null if it lacks this part, and `[redacted]` if it may be secret.
    pub from: Option<String>,
    /// What it would get, in the same form.
    pub to: Option<String>,
}

impl PartChange {
    pub(crate) const VERSION: &str = "(version)";
    pub(crate) const LIFETIME: &str = "(lifetime)";
    const STATE: &str = "(state)";

    /// Whether the change is part of the server's configuration. False for a Choria upgrade, a shutdown and the
    /// lifetime of credentials.
    pub(crate) fn is_configuration_change(&self) -> bool {
        ![Self::VERSION, Self::STATE, Self::LIFETIME].contains(&self.name.as_str())
    }

    /// A policy's part is named after its file, such as `(rpcutil.policy)` or `(default.rego)`.
    pub(crate) fn is_policy(&self) -> bool {
        self.name.starts_with('(') && self.name.contains('.')
    }

    pub(crate) fn shutdown() -> Self {
        Self {
            name: Self::STATE.to_owned(),
            from: Some("serving".to_owned()),
            to: Some("shut down".to_owned()),
        }
    }
}

impl fmt::Display for PartChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match (&self.from, &self.to) {
            // A secret value is redacted on both sides.
            (Some(from), Some(to)) if from == to => write!(f, "{name}: changed"),
            (Some(from), Some(to)) => write!(f, "{name}: {from} → {to}"),
            (None, Some(_)) if self.is_policy() => write!(f, "{name}: added"),
            (None, Some(to)) => write!(f, "{name}: added as {to}"),
            (_, None) => write!(f, "{name}: removed"),
        }
    }
}

/// The result of a preflight check.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[schema(as = Rehearsal)]
pub struct PreflightResult {
    /// The result.
    pub result: PreflightOutcome,
    /// Why reprovisioning would fail, or what is unknown. Null if there is neither.
    pub reason: Option<PreflightReason>,
    /// The same in words, with `NAME` for the name of the host. Empty without a reason.
    pub detail: String,
    /// Where `NAME` in `detail` stands for the host, in bytes. Elsewhere it is a part of the message.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) name_at: Vec<usize>,
    /// The known differences. A host that has some is out of date, whatever the result.
    pub changes: Vec<PartChange>,
    /// The unified diff of each changed policy, by its name in `changes`. Only in responses to admins.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub policy_diffs: BTreeMap<String, String>,
    #[serde(skip)]
    pub(crate) checks: PreflightChecks,
}

impl PreflightResult {
    pub fn new(problem: Option<(PreflightReason, String)>, changes: Vec<PartChange>) -> Self {
        let (reason, detail) = problem.unzip();
        let result = match reason {
            Some(reason) if reason.is_failure() => PreflightOutcome::WouldFail,
            // A known difference says more than that something else is unknown.
            _ if !changes.is_empty() => PreflightOutcome::Differs,
            Some(_) => PreflightOutcome::Unknown,
            None => PreflightOutcome::Same,
        };
        Self {
            result,
            reason,
            detail: detail.unwrap_or_default(),
            name_at: Vec::new(),
            changes,
            policy_diffs: BTreeMap::new(),
            checks: PreflightChecks::default(),
        }
    }

    /// Builds the result for the server `name` from its raw checks. The most severe problem becomes the reason.
    ///
    /// Each message is escaped and truncated. It ends with `STORED_FACTS_NOTE` if other facts might avoid the problem,
    /// and the check had only the facts from the server's last attempt instead of its current ones.
    pub(crate) fn of_checks(mut checks: PreflightChecks, changes: Vec<PartChange>, name: &str) -> Self {
        // The problems may come from an earlier result that used other facts, so remove that result's note.
        for (_, detail) in &mut checks.problems {
            detail.truncate(detail.trim_end_matches(STORED_FACTS_NOTE).len());
        }

        checks.problems.sort_by_key(|(reason, _)| reason.severity_key());
        let most_severe =
            checks.problems.first().map(|(reason, detail)| (*reason, escape_bounded(detail, usize::MAX)));
        let found = Self::new(most_severe, changes).without_name(name);

        // Truncate only after the name was replaced. Otherwise names of different lengths would cut the same message
        // at different places, and servers with the same problem would not form one group.
        let final_detail = |reason: Option<PreflightReason>, detail: &str| {
            let depends_on_facts = reason.is_some_and(|reason| checks.depends_on_facts(reason));
            let note = if depends_on_facts && checks.uses_stored_facts() { STORED_FACTS_NOTE } else { "" };
            escape_bounded(detail, MAX_DETAIL) + note
        };
        let detail = final_detail(found.reason, &found.detail);
        let problems =
            checks.problems.iter().map(|(reason, detail)| (*reason, final_detail(Some(*reason), detail)));
        checks.problems = problems.collect();

        Self { detail, checks, ..found }
    }

    /// Notes which facts of the running server the check has used. `None` stands for the stored ones.
    pub(crate) fn with_current_facts(mut self, facts: Option<FactsVersion>, name: &str) -> Self {
        self.checks.current_facts = facts;
        Self::of_checks(self.checks, self.changes, name)
    }

    /// The result without the problems that have this reason, after the server has shown them to be wrong.
    pub(crate) fn without(mut self, reason: PreflightReason, name: &str) -> Self {
        if self.checks.problems.iter().all(|(found, _)| *found != reason) {
            return self;
        }
        self.checks.problems.retain(|(found, _)| *found != reason);
        Self::of_checks(self.checks, self.changes, name)
    }

    /// The result as the renewal forecast counts it. If the inventory's quota is used up, which ends by itself,
    /// `LookupFailed` becomes `NotChecked`.
    ///
    /// The server then counts as not checked yet instead of failing. All other reasons stay the same.
    pub(crate) fn for_renewal_forecast(&self, name: &str) -> Cow<'_, Self> {
        if self.checks.outage.is_none() {
            return Cow::Borrowed(self);
        }

        let mut checks = self.checks.clone();
        for (reason, _) in &mut checks.problems {
            *reason = self.checks.for_renewal_forecast(*reason);
        }
        Cow::Owned(Self::of_checks(checks, self.changes.clone(), name))
    }

    /// Whether the inventory or the helper has failed, even if a more severe problem hides that. `reason` is included
    /// because `checks` is empty in a result from `new` or from JSON.
    pub(crate) fn has_lookup_or_helper_failure(&self) -> bool {
        let mut reasons = self.checks.problems.iter().map(|(reason, _)| *reason).chain(self.reason);
        reasons.any(|reason| matches!(reason, PreflightReason::LookupFailed | PreflightReason::HelperFails))
    }

    /// Replaces the server's name in `detail` with `NAME`, so that servers with the same problem form one group.
    ///
    /// Only whole names match, so `web1` is not replaced in `web10`. `name_at` notes each place for `detail_for`.
    pub(crate) fn without_name(mut self, name: &str) -> Self {
        let is_part_of_name = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');

        for word in std::mem::take(&mut self.detail).split_inclusive(|c| !is_part_of_name(c)) {
            match word.strip_prefix(name) {
                Some(rest) if !rest.starts_with(is_part_of_name) => {
                    self.name_at.push(self.detail.len());
                    self.detail.extend([NAME, rest]);
                }
                _ => self.detail.push_str(word),
            }
        }
        self
    }

    pub(crate) fn not_yet() -> Self {
        Self::new(
            Some((PreflightReason::NotChecked, "no preflight check has run yet".to_owned())),
            Vec::new(),
        )
    }

    /// The result as an admin sees it.
    #[must_use]
    pub fn with_policy_diffs(mut self) -> Self {
        let changed =
            self.changes.iter().filter_map(|change| self.checks.policy_diffs.get_key_value(&change.name));
        self.policy_diffs = changed.map(|(name, diff)| (name.clone(), diff.to_string())).collect();
        self
    }

    pub fn changes_policy(&self) -> bool {
        self.changes.iter().any(PartChange::is_policy)
    }

    pub fn shuts_down(&self) -> bool {
        self.changes == [PartChange::shutdown()]
    }

    /// Whether the server's new configuration is unknown, even if no check fails.
    pub(crate) fn is_configuration_unknown(&self) -> bool {
        let mut reasons = self.checks.problems.iter().map(|(reason, _)| *reason).chain(self.reason);
        reasons.any(|reason| matches!(reason, PreflightReason::HelperDecides | PreflightReason::FactsUnknown))
    }

    pub fn would_fail(&self) -> bool {
        self.result == PreflightOutcome::WouldFail
    }

    pub const fn is_outdated(&self) -> bool {
        !self.changes.is_empty()
    }

    /// The reason and each change. The lines of a policy's diff follow its change, and are indented.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.reason.is_some() {
            lines.push(self.detail.clone());
        }
        for change in &self.changes {
            lines.push(change.to_string());
            let diff = self.policy_diffs.get(&change.name).map_or("", String::as_str);
            // Output to a terminal loses the tabs between the columns of a policy.
            lines.extend(diff.split_terminator('\n').map(|line| format!("  {}", line.replace('\t', "  "))));
        }
        lines
    }
}

const NAME: &str = "NAME";
/// Ends the detail of a failure that may only be due to outdated facts. The note has no date, which would split the
/// groups.
const STORED_FACTS_NOTE: &str =
    " (checked with stored facts; if they are outdated, use `reprovision --force`)";
/// Maximum length of a reason, in characters.
const MAX_DETAIL: usize = 400;
const MAX_WARNINGS: usize = 10;

/// The policy warnings of these preflight checks. Each warning appears once, with an example server and a count.
pub fn policy_warnings<'a>(found: impl IntoIterator<Item = (&'a str, &'a PreflightResult)>) -> Vec<String> {
    let mut examples = BTreeMap::new();
    for (host, preflight) in found {
        for warning in &preflight.checks.warnings {
            examples.entry(warning).or_insert((host, 0)).1 += 1;
        }
    }

    let lines = examples.into_iter().take(MAX_WARNINGS).map(|(warning, (host, count))| match count {
        1 => format!("{host}: {warning}"),
        _ => format!("{host} and {} more: {warning}", count - 1),
    });
    lines.collect()
}

/// The `detail` of a preflight check result, with the server's name in place of `NAME`.
pub fn detail_for(preflight: &PreflightResult, host: &str) -> String {
    let mut detail = preflight.detail.clone();
    // Going backwards keeps the remaining offsets valid. A place no longer has `NAME` if truncation has cut it off.
    for &start in preflight.name_at.iter().rev() {
        let place = start..start.saturating_add(NAME.len());
        if detail.get(place.clone()) == Some(NAME) {
            detail.replace_range(place, host);
        }
    }
    detail
}

/// Hosts whose preflight checks have the same result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RehearsalGroup)]
pub struct PreflightGroup {
    /// What was found.
    #[serde(flatten)]
    pub preflight: PreflightResult,
    /// Number of hosts.
    pub hosts: usize,
    /// Their names, in order. Only `diff` lists all of them.
    pub names: Vec<String>,
    /// What to do, with the first host as the example. Empty without a reason.
    #[serde(rename = "remedy")]
    pub fix: String,
}

impl PreflightGroup {
    /// Groups servers by what was found, and lists at most `max_names` of each group. The groups are ordered by result,
    /// and then by size.
    pub fn collect<'a>(
        found: impl IntoIterator<Item = (&'a str, &'a PreflightResult)>,
        max_names: usize,
    ) -> Vec<Self> {
        let mut by_result = BTreeMap::<_, Vec<&str>>::new();
        for (host, preflight) in found {
            // `checks` is not displayed, so differences in it must not split a group.
            let shown = PreflightResult { checks: PreflightChecks::default(), ..preflight.clone() };
            by_result.entry(shown).or_default().push(host);
        }

        let mut groups = Vec::new();
        for (preflight, mut hosts) in by_result {
            hosts.sort_unstable();
            let fix = preflight.reason.zip(hosts.first()).map(|(reason, host)| reason.fix(host));
            groups.push(Self {
                preflight,
                hosts: hosts.len(),
                names: hosts.into_iter().take(max_names).map(str::to_owned).collect(),
                fix: fix.unwrap_or_default(),
            });
        }

        groups.sort_by_key(|group| (group.preflight.result, std::cmp::Reverse(group.hosts)));
        groups
    }

    /// Keeps only `most` groups, preferring failures and then large groups. They are ordered by result again.
    pub fn keep_most_important(groups: &mut Vec<Self>, most: usize) {
        groups.sort_by_key(|group| std::cmp::Reverse((group.preflight.would_fail(), group.hosts)));
        groups.truncate(most);
        groups.sort_by_key(|group| group.preflight.result);
    }
}

/// What the latest preflight checks say about the hosts that this instance has records of.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = FleetOutlook)]
pub struct RenewalForecast {
    /// Number of hosts that would get what they have.
    pub same: usize,
    /// Number of hosts that would get something else, including those that are switched off.
    pub outdated: usize,
    /// Number of hosts that are not absent, and are not reprovisioned because that would fail.
    pub would_fail: usize,
    /// Number of hosts for which the result of reprovisioning is unknown.
    pub unknown: usize,
    /// Number of hosts that have not been checked since the last change. Their earlier results still count above.
    #[serde(rename = "unrehearsed")]
    pub not_checked: usize,
    /// Of `same`, the number of hosts whose result is older than the last change of the rules, their table or the keys.
    #[serde(default)]
    pub same_before_change: usize,
    /// One group for each reason why reprovisioning would fail or its result is unknown, with the details of its first host.
    pub reasons: Vec<PreflightGroup>,
    /// Number of serving hosts whose renewal is due within 30 days, and would not extend their credentials.
    pub blocked: usize,
    /// The cause for the first of them, and what to do. Null if there is none.
    pub blocked_by: Option<String>,
    /// Number of absent hosts whose certificate has expired. They cannot connect when they are switched on.
    pub locked_out: usize,
    /// Number of hosts that were reprovisioned and shut down by the rules or the helper.
    pub retired: usize,
    /// Number of hosts that the rules would shut down at their renewal, although nobody has asked for that.
    #[serde(default)]
    pub would_shut_down: usize,
    /// With admission, the number of serving hosts whose name is bound to no machine.
    pub unbound: usize,
    /// With `renewal.put_back`, the number of hosts in service whose rollback is limited, because they have no verified
    /// SSH host key.
    #[serde(default)]
    pub limited_rollback: usize,
    /// The name of the first of those hosts. Null if there is none.
    #[serde(default)]
    pub limited_rollback_example: Option<String>,
    /// Number of hosts that count as serving, but did not answer when they were last asked.
    pub silent: usize,
    /// The name of the first of those hosts. Null if there is none.
    #[serde(default)]
    pub silent_example: Option<String>,
    /// True if this instance has the fleet connection, with which it sees and reprovisions running hosts.
    pub sees_servers: bool,
    /// True once it has asked all running hosts to answer.
    #[serde(rename = "has_census")]
    pub has_fleet_scan: bool,
    /// True if `renewal.enabled` is set.
    pub renews: bool,
    /// Whether rules, and not a helper, produce the configuration of servers.
    #[serde(default)]
    pub has_rules: bool,
    /// Number of hosts that count against `renewal.max_failures`, because they failed after reprovisioning.
    #[serde(default)]
    pub failed: usize,
    /// True while renewal is stopped, because `renewal.max_failures` hosts have failed.
    #[serde(default)]
    pub is_stopped: bool,
    /// Number of new hosts that have waited on this instance for the canary rollout for longer than `staging.confirm_within`.
    #[serde(default)]
    pub awaiting_canary: usize,
    /// The serving hosts with a condition that is not true, unless a field above counts them for it.
    #[serde(default)]
    pub(crate) gaps: Option<Vec<ConditionGap>>,
    /// Name of the first host that counts in `failed`. Null if there is none.
    #[serde(default)]
    pub failed_example: Option<String>,
    /// The hosts that are out of service, or cannot be renewed in time.
    #[serde(default)]
    pub attention: RecordedAttention,
}

/// The hosts whose record shows that they need attention. Each counts once, however many problems it has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecordedAttention {
    /// Number of hosts.
    pub hosts: usize,
    /// Number of these that have stopped responding.
    pub not_responding: usize,
    #[serde(skip)]
    pub(crate) names: Arc<BTreeSet<Identity>>,
}

/// The unmet renewal conditions in a renewal forecast. `None` if the instance is too old to report conditions.
pub fn unmet_conditions_of(forecast: &RenewalForecast) -> Option<&[ConditionGap]> {
    forecast.gaps.as_deref()
}
