//! What rehearsals find: for one server, and for many. These types carry the predictions to the API and to
//! `quartermaster diff`.
//!
//! docs/reasons.md is generated from the comments of the reasons, so their links are relative to docs/.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use quartermaster_kit::named_enum;
use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::conditions::{ConditionGap, FactsVersion, RehearsalChecks};

named_enum! {
    /// What a host would get if it were called back now, compared with what it has.
    #[derive(PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum RehearsalResult {
        /// It would get what it has.
        Same = "same",
        /// It would get something else.
        Differs = "differs",
        /// It would refuse the call, or not come back into service.
        WouldFail = "would_fail",
        /// Too little is known.
        Unknown = "unknown",
    }
}

/// Like `named_enum!`, with `EVERY` in place of `ALL`, whose length is released.
macro_rules! rehearsal_reasons {
    ( $( $(#[$attribute:meta])* $variant:ident = $text:expr, )+ ) => {
        /// Why a call would fail, or why its result is unknown.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
        #[serde(rename_all = "snake_case")]
        #[non_exhaustive]
        pub enum RehearsalReason {
            $( $(#[$attribute])* $variant, )+
        }

        impl RehearsalReason {
            /// All values, in the order of their declaration.
            pub const EVERY: &[Self] = &[$(Self::$variant),+];

            /// The text that stands for this value.
            pub const fn name(self) -> &'static str {
                match self {
                    $( Self::$variant => $text, )+
                }
            }

            /// The value with exactly this name, if there is one.
            pub fn from_name(name: &str) -> Option<Self> {
                Self::EVERY.iter().copied().find(|value| value.name() == name)
            }
        }
    };
}

rehearsal_reasons! {
    /// A server that is called back dials the brokers in its provisioning.jwt. Quartermaster has reached
    /// one of them before, and none of them answers now, so the server might not return. Start that
    /// broker, or let the instance reach it. Calls then continue by themselves.
    BrokerSilent = "broker_silent",
    /// The helper fails in a [dry run](helpers.md#dry-runs), and the message has its error.
    /// `quartermaster helper test --identity NAME` makes a real run, with all side effects, and `--dry-run` a
    /// dry one. If only that fails, correct how the helper treats `dry_run`.
    HelperFails = "helper_fails",
    /// The rules read the labels of the server's machine, and Quartermaster has lost them, for example
    /// with its disk. Give them back with
    /// `quartermaster accept NAME --key KEY --label NAME=VALUE --reason restored`. To call the server
    /// without labels, run `quartermaster reprovision NAME --force --reason unlabelled`.
    LabelsUnknown = "labels_unknown",
    /// The inventory can't be reached, limits requests, or gives an answer that can't be used. So nothing
    /// is known about what the server would get. `quartermaster helper test --identity NAME` shows the
    /// error. The inventory is asked again by itself, and at once by `quartermaster diff NAME`. While it only
    /// [limits requests](inventories.md#quotas-and-outages), `status` counts the server as not rehearsed.
    LookupFailed = "lookup_failed",
    /// A step that each renewal runs needs a provider that can't be started. `quartermaster check` tests
    /// it. Repair the provider, or put its earlier version back. It is started again within ten minutes,
    /// or when you restart Quartermaster. A schema that was meant to change needs that restart.
    ProviderDown = "provider_down",
    /// The server's last renewal had no usable reply, so it was [put back](renewal.md#put-a-server-back).
    /// It serves, but its credentials end when they did before. The message has the cause. Correct it,
    /// and run `quartermaster reprovision NAME --reason corrected` unless you want to wait for the next
    /// attempt.
    PutBack = "put_back",
    /// The provisioning.jwt that the server last showed expires before its renewal, or `jwt_verify_cert`
    /// no longer verifies it. If the server were called back then, it would not be provisioned again.
    ///
    /// If you have changed `jwt_verify_cert` by mistake, set it back. Otherwise, replace the file on the
    /// server, and run `quartermaster reprovision NAME --force --reason replaced`.
    ProvisioningJwt = "provisioning_jwt",
    /// A server that is called back dials the brokers in its provisioning.jwt, not those in its
    /// configuration. None of them leads to a broker where Quartermaster listens.
    ///
    /// Let the old address lead to the broker again, for example with an alias in DNS. Or replace the
    /// file on the server, and run `quartermaster reprovision NAME --force --reason replaced`.
    BrokerGone = "broker_gone",
    /// The setting `token` differs from the token in the server's provisioning.jwt, so the server would
    /// refuse its call. Set `token` back, or add the old one as `previous_token` and restart
    /// Quartermaster. [`rotate token`](rotation.md#the-provisioning-token) replaces the token without
    /// this gap.
    ///
    /// To keep the new token, replace the provisioning.jwt of each server and restart Choria there. Then
    /// run `quartermaster reprovision NAME --force --reason replaced`.
    OtherToken = "other_token",
    /// The policy that the server was sent does not allow the login `fleet` to call `reprovision`. If
    /// that login has changed, give Quartermaster one with the earlier name. If another instance still
    /// has that name, it can [introduce the new one](clusters.md#logins-with-different-names).
    ///
    /// A server with `rpcauthprovider = aaasvc` reads the login's token instead. Make that again, with
    /// `--agents choria_provision.reprovision`, as [for a switch](switching.md#3-let-it-see-running-servers).
    ///
    /// Otherwise, correct `choria_provision.policy` in the rules or the helper, and on the server. Then
    /// run `quartermaster reprovision NAME --force --reason corrected`.
    CallerDenied = "caller_denied",
    /// The server has refused its last call, and the message has its answer. Most often its
    /// provisioning.jwt or its policy was changed on the machine. Correct that file and restart Choria
    /// there. Then run `quartermaster reprovision NAME --reason corrected`.
    CallRefused = "call_refused",
    /// The running machine would be pending after its call, for example because its name was given to
    /// another host key. `quartermaster host NAME` shows the key to which the name belongs.
    ///
    /// If the running machine is the right one, read its key with
    /// `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub`, and run
    /// `quartermaster accept NAME --key KEY --reason checked`.
    NotAdmitted = "not_admitted",
    /// The server's name may no longer get a certificate. Change the setting that the message names:
    /// `certificates.names`, `cert_deny_list` or `allow_reserved_names`. If it names the constraints of
    /// the CA, or Vault has refused a trial certificate, [let these allow the name](certificates.md).
    NameRefused = "name_refused",
    /// A rule fails for this server, for example because a column or a fact is missing.
    /// `quartermaster helper test --identity NAME` shows the error. Correct the rules or their table.
    RulesFail = "rules_fail",
    /// The rules or the helper would defer the server, so it would wait in provisioning mode. Most often
    /// its row is missing from the table. `quartermaster helper test --identity NAME` shows which rule
    /// matches. Correct the rules or their table.
    WouldDefer = "would_defer",
    /// The server would not come into service with what it would get now, or Quartermaster could not
    /// reach or call it afterwards. `quartermaster helper test --identity NAME` says what is wrong.
    /// Correct the rules, their table or the helper. To hand the server over all the same, run
    /// `quartermaster reprovision NAME --force --reason moved`.
    ReplyUnfit = "reply_unfit",
    /// Quartermaster can't issue a token or certificate now. Its signing token or CA has expired, a key
    /// can't be read, Vault refuses, or the broker would refuse what the CA signs.
    /// `quartermaster check --connect` names the cause. Replace the file that it names, or repair the
    /// access to Vault.
    CannotSign = "cannot_sign",
    /// Quartermaster has no facts of this server that it can read, so it can't rehearse the call. That is
    /// normal if an earlier release or another provisioner configured the server. Such servers are
    /// renewed one at a time, and are known afterwards. To do that now, run
    /// `quartermaster reprovision NAME --reason check`.
    ///
    /// If the facts exceed the limit for one server, 36 KiB compressed or 1 MiB uncompressed,
    /// `quartermaster diff NAME` says so. Reduce them first, because reprovisioning alone changes nothing.
    ///
    /// If only some instances of a cluster report this, give all of them the same `facts_key_file`.
    FactsUnknown = "facts_unknown",
    /// Quartermaster can't tell where the addresses in the server's provisioning.jwt lead. The server may
    /// see other names or networks, so this is no failure, and such servers are renewed one at a time.
    /// Check on the server that it reaches one of these addresses. To try it, run
    /// `quartermaster reprovision NAME --reason check`.
    RouteUnknown = "route_unknown",
    /// The other checks have passed, and the rest depends on the helper. A helper may have side effects,
    /// so rehearsals only run it if you [allow dry runs](helpers.md#dry-runs). A provider must also
    /// declare the attribute `dry_run`.
    /// `quartermaster helper test --identity NAME` makes a real run with this server's input.
    HelperDecides = "helper_decides",
    /// A step that each renewal runs can't be filled in for this server. Most often it reads a fact or a
    /// column that is missing, or the outputs of a step with `once`, which a renewal skips. Correct the
    /// step, for example with `try` or `once: true`, and restart Quartermaster. `quartermaster diff NAME`
    /// shows whether that has worked.
    StepFails = "step_fails",
    /// The server [was asked](reference/renewal.md#the-question) whether it would obey a call, and has refused. Most
    /// often its policy was changed on the machine, and Choria's log there says which. Let it allow
    /// `reprovision` to the login `fleet`. With `rpcauthprovider = aaasvc`, make that login with
    /// `--agents choria_provision.reprovision`. `quartermaster diff NAME` asks again. Calls are still tried.
    WouldRefuse = "would_refuse",
    /// The running server reports [other facts](diff.md#current-facts) than when it was provisioned, and with
    /// these the rules or the helper give it no usable configuration, or shut it down. Only this server is
    /// affected. Correct its facts, or change the rules or the helper to accept them. Renewal then continues by
    /// itself, and `quartermaster diff NAME` checks the server again at once. To reprovision it regardless, run
    /// `quartermaster reprovision NAME --force --reason facts`.
    FactsChanged = "facts_changed",
    /// Several running machines answer to the server's name, for example because one is a copy of the other's
    /// disk. All of them would accept the reprovision request, and the copy could take the original's place.
    /// Switch the copy off, or give it a name of its own. Renewal continues after the next fleet scan.
    /// `quartermaster reprovision NAME --force --reason cloned` and emergency renewal don't wait for that.
    Cloned = "cloned",
    /// The server has not been rehearsed yet, the inventory's quota is used up, or a later version has found a
    /// reason that this one doesn't know. `quartermaster diff NAME` rehearses it now.
    #[serde(other)]
    NotRehearsed = "not_rehearsed",
}

impl RehearsalReason {
    /// Whether the call would fail. Otherwise its result is unknown.
    pub const fn is_failure(self) -> bool {
        !matches!(self, Self::FactsUnknown | Self::RouteUnknown | Self::HelperDecides | Self::NotRehearsed)
    }

    /// Whether the server might never arrive here, or get the configuration of another kind of machine.
    pub(crate) const fn forbids_last_call(self) -> bool {
        matches!(self, Self::ProvisioningJwt | Self::BrokerGone | Self::BrokerSilent | Self::LabelsUnknown)
    }

    /// Whether rules, a helper or a step that read facts can fail for this reason because of them.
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

    /// The gravest sorts first. A failure that forbids even a last call must not be hidden by another.
    pub(crate) const fn gravity(self) -> (bool, bool, Self) {
        (!self.forbids_last_call(), !self.is_failure(), self)
    }

    /// What to do about this server and others with the same reason. A command comes last, for copying.
    pub fn remedy(self, host: &str) -> String {
        let text = match self {
            Self::ProvisioningJwt => {
                "replace its provisioning.jwt, then: quartermaster reprovision {host} --force --reason replaced"
            }
            Self::BrokerGone => {
                "let that address lead to the broker again, or replace its provisioning.jwt, then: \
                 quartermaster reprovision {host} --force --reason replaced"
            }
            Self::BrokerSilent => "start that broker, or let this instance reach it; calls then continue",
            Self::LabelsUnknown => {
                "give it its labels again: quartermaster accept {host} --key KEY --label NAME=VALUE --reason restored"
            }
            Self::LookupFailed => "check the inventory; see: quartermaster helper test --identity {host}",
            Self::HelperFails => "correct the helper; see: quartermaster helper test --identity {host}",
            Self::ProviderDown => {
                "repair the provider unless its schema was meant to change, and restart Quartermaster; see: quartermaster check"
            }
            Self::PutBack => "correct the cause, then: quartermaster reprovision {host} --reason corrected",
            Self::OtherToken => {
                "set `token` back, add the old one as `previous_token`, or replace its provisioning.jwt and \
                 restart Choria there, then: quartermaster reprovision {host} --force --reason replaced"
            }
            Self::CallerDenied => {
                "give this instance the login that the policy names, or add it to `fleet.callers` as in docs/clusters.md#logins-with-different-names; \
                 with `aaasvc`, make that login with `--agents choria_provision.reprovision`; \
                 or correct the policy on the server, then: quartermaster reprovision {host} --force --reason corrected"
            }
            Self::CallRefused => {
                "correct its provisioning.jwt or its policy and restart Choria there, then: \
                 quartermaster reprovision {host} --reason corrected"
            }
            Self::NotAdmitted => "accept the key of the running machine; see: quartermaster host {host}",
            Self::NameRefused => {
                "change `certificates.names`, `cert_deny_list` or `allow_reserved_names`, or let the CA sign this name"
            }
            Self::RulesFail | Self::WouldDefer | Self::ReplyUnfit => {
                "correct the rules, their table or the helper; see: quartermaster helper test --identity {host}"
            }
            Self::StepFails => "correct the step and restart Quartermaster, then: quartermaster diff {host}",
            Self::WouldRefuse => {
                "let its policy allow `reprovision` to the login `fleet`, or with `aaasvc`, make that login with \
                 `--agents choria_provision.reprovision`; then: quartermaster diff {host}"
            }
            Self::FactsChanged => {
                "correct the server's facts, or let the rules or the helper accept them, then: quartermaster diff {host}"
            }
            Self::Cloned => {
                "switch the clones off and wait for the next fleet scan, or: quartermaster reprovision {host} --force --reason cloned"
            }
            Self::CannotSign => "quartermaster check --connect",
            Self::FactsUnknown => {
                "if its facts exceed the size limit, reduce them first; its next renewal stores them, or: \
                 quartermaster reprovision {host} --reason check"
            }
            Self::RouteUnknown => {
                "its next renewal shows it, or: quartermaster reprovision {host} --reason check"
            }
            Self::HelperDecides => {
                "set `helper_dry_run` as docs/helpers.md#dry-runs says; or make a real run: quartermaster helper test --identity {host}"
            }
            Self::NotRehearsed => "quartermaster diff {host}",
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
    const STATE: &str = "(state)";

    /// False for an upgrade and a shutdown.
    pub(crate) fn is_of_reply(&self) -> bool {
        ![Self::VERSION, Self::STATE].contains(&self.name.as_str())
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
            (None, Some(to)) => write!(f, "{name}: added as {to}"),
            (_, None) => write!(f, "{name}: removed"),
        }
    }
}

/// What a rehearsal has found.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Rehearsal {
    /// The result.
    pub result: RehearsalResult,
    /// Why the call would fail, or what is unknown. Null if there is neither.
    pub reason: Option<RehearsalReason>,
    /// The same in words, with `NAME` for the name of the host. Empty without a reason.
    pub detail: String,
    /// Where `NAME` in `detail` stands for the host, in bytes. Elsewhere it is a part of the message.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) name_at: Vec<usize>,
    /// The known differences. A host that has some is out of date, whatever the result.
    pub changes: Vec<PartChange>,
    #[serde(skip)]
    pub(crate) checks: RehearsalChecks,
}

impl Rehearsal {
    pub fn new(finding: Option<(RehearsalReason, String)>, changes: Vec<PartChange>) -> Self {
        let (reason, detail) = finding.unzip();
        let result = match reason {
            Some(reason) if reason.is_failure() => RehearsalResult::WouldFail,
            // A known difference says more than that something else is unknown.
            _ if !changes.is_empty() => RehearsalResult::Differs,
            Some(_) => RehearsalResult::Unknown,
            None => RehearsalResult::Same,
        };
        Self {
            result,
            reason,
            detail: detail.unwrap_or_default(),
            name_at: Vec::new(),
            changes,
            checks: RehearsalChecks::default(),
        }
    }

    /// The result for the server with this name.
    pub(crate) fn of_checks(mut checks: RehearsalChecks, changes: Vec<PartChange>, name: &str) -> Self {
        // The findings may be those of an earlier result, which has used other facts.
        for (_, detail) in &mut checks.findings {
            detail.truncate(detail.trim_end_matches(STORED_FACTS_NOTE).len());
        }

        checks.findings.sort_by_key(|(reason, _)| reason.gravity());
        let gravest =
            checks.findings.first().map(|(reason, detail)| (*reason, escape_bounded(detail, usize::MAX)));
        let found = Self::new(gravest, changes).without_name(name);

        // Cutting them earlier would let the length of the name decide the group.
        let complete = |reason: Option<RehearsalReason>, detail: &str| {
            let depends_on_facts = reason.is_some_and(|reason| checks.depends_on_facts(reason));
            let note = if depends_on_facts && checks.uses_stored_facts() { STORED_FACTS_NOTE } else { "" };
            escape_bounded(detail, MAX_DETAIL) + note
        };
        let detail = complete(found.reason, &found.detail);
        let findings =
            checks.findings.iter().map(|(reason, detail)| (*reason, complete(Some(*reason), detail)));
        checks.findings = findings.collect();

        Self { detail, checks, ..found }
    }

    /// Notes which facts of the running server the check has used. `None` stands for the stored ones.
    pub(crate) fn with_current_facts(mut self, facts: Option<FactsVersion>, name: &str) -> Self {
        self.checks.current_facts = facts;
        Self::of_checks(self.checks, self.changes, name)
    }

    /// The result once the server has shown that one finding was wrong.
    pub(crate) fn without(mut self, reason: RehearsalReason, name: &str) -> Self {
        if self.checks.findings.iter().all(|(found, _)| *found != reason) {
            return self;
        }
        self.checks.findings.retain(|(found, _)| *found != reason);
        Self::of_checks(self.checks, self.changes, name)
    }

    /// The result as the counts of the fleet have it; see [`RehearsalChecks::for_promise`].
    pub(crate) fn for_promise(&self, name: &str) -> Cow<'_, Self> {
        if self.checks.outage.is_none() {
            return Cow::Borrowed(self);
        }

        let mut checks = self.checks.clone();
        for (reason, _) in &mut checks.findings {
            *reason = self.checks.for_promise(*reason);
        }
        Cow::Owned(Self::of_checks(checks, self.changes.clone(), name))
    }

    /// Whether the inventory or the helper has failed.
    pub(crate) fn has_failed_program(&self) -> bool {
        let mut reasons = self.checks.findings.iter().map(|(reason, _)| *reason).chain(self.reason);
        reasons.any(|reason| matches!(reason, RehearsalReason::LookupFailed | RehearsalReason::HelperFails))
    }

    /// Replaces the server's name, so that servers with the same problem form one group.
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
        Self::new(Some((RehearsalReason::NotRehearsed, "not rehearsed yet".to_owned())), Vec::new())
    }

    pub fn shuts_down(&self) -> bool {
        self.changes == [PartChange::shutdown()]
    }

    /// Whether it is unknown what the server would get, even if nothing fails.
    pub(crate) fn lacks_reply(&self) -> bool {
        let mut reasons = self.checks.findings.iter().map(|(reason, _)| *reason).chain(self.reason);
        reasons.any(|reason| matches!(reason, RehearsalReason::HelperDecides | RehearsalReason::FactsUnknown))
    }

    pub fn would_fail(&self) -> bool {
        self.result == RehearsalResult::WouldFail
    }

    pub const fn is_outdated(&self) -> bool {
        !self.changes.is_empty()
    }

    /// The reason and each change.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.reason.is_some() {
            lines.push(self.detail.clone());
        }
        lines.extend(self.changes.iter().map(PartChange::to_string));
        lines
    }
}

const NAME: &str = "NAME";
/// Ends the detail of a failure that may only be due to outdated facts. It has no date, which would split the groups.
const STORED_FACTS_NOTE: &str =
    " (checked with stored facts; if they are outdated, use `reprovision --force`)";
/// Maximum length of a reason, in characters.
const MAX_DETAIL: usize = 400;
const MAX_WARNINGS: usize = 10;

/// What these rehearsals have found about policies, each finding once.
pub fn policy_warnings<'a>(found: impl IntoIterator<Item = (&'a str, &'a Rehearsal)>) -> Vec<String> {
    let mut examples = BTreeMap::new();
    for (host, rehearsal) in found {
        for warning in &rehearsal.checks.warnings {
            examples.entry(warning).or_insert((host, 0)).1 += 1;
        }
    }

    let worded = examples.into_iter().take(MAX_WARNINGS).map(|(warning, (host, count))| match count {
        1 => format!("{host}: {warning}"),
        _ => format!("{host} and {} more: {warning}", count - 1),
    });
    worded.collect()
}

/// The detail of a rehearsal as it was found for this server.
pub fn detail_for(rehearsal: &Rehearsal, host: &str) -> String {
    let mut detail = rehearsal.detail.clone();
    for &start in rehearsal.name_at.iter().rev() {
        let place = start..start.saturating_add(NAME.len());
        if detail.get(place.clone()) == Some(NAME) {
            detail.replace_range(place, host);
        }
    }
    detail
}

/// Hosts whose rehearsals have found the same.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RehearsalGroup {
    /// What was found.
    #[serde(flatten)]
    pub rehearsal: Rehearsal,
    /// Number of hosts.
    pub hosts: usize,
    /// Their names, in order. Only `diff` lists all of them.
    pub names: Vec<String>,
    /// What to do, with the first host as the example. Empty without a reason.
    pub remedy: String,
}

impl RehearsalGroup {
    /// Groups servers by what was found, and lists at most `named` of each group. The groups are ordered by result, and
    /// then by size.
    pub fn collect<'a>(found: impl IntoIterator<Item = (&'a str, &'a Rehearsal)>, named: usize) -> Vec<Self> {
        let mut by_rehearsal = BTreeMap::<_, Vec<&str>>::new();
        for (host, rehearsal) in found {
            let shown = Rehearsal { checks: RehearsalChecks::default(), ..rehearsal.clone() };
            by_rehearsal.entry(shown).or_default().push(host);
        }

        let mut groups = Vec::new();
        for (rehearsal, mut hosts) in by_rehearsal {
            hosts.sort_unstable();
            let remedy = rehearsal.reason.zip(hosts.first()).map(|(reason, host)| reason.remedy(host));
            groups.push(Self {
                rehearsal,
                hosts: hosts.len(),
                names: hosts.into_iter().take(named).map(str::to_owned).collect(),
                remedy: remedy.unwrap_or_default(),
            });
        }

        groups.sort_by_key(|group| (group.rehearsal.result, std::cmp::Reverse(group.hosts)));
        groups
    }

    /// Keeps only `most` groups, preferring failures and then large groups. They are ordered by result again.
    pub fn keep_most_important(groups: &mut Vec<Self>, most: usize) {
        groups.sort_by_key(|group| std::cmp::Reverse((group.rehearsal.would_fail(), group.hosts)));
        groups.truncate(most);
        groups.sort_by_key(|group| group.rehearsal.result);
    }
}

/// What the latest rehearsals say about the hosts that this instance has records of.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FleetOutlook {
    /// Number of hosts that would get what they have.
    pub same: usize,
    /// Number of hosts that would get something else, including those that are switched off.
    pub outdated: usize,
    /// Number of hosts that are not absent, and are not called back because that would fail.
    pub would_fail: usize,
    /// Number of hosts for which the result of a call is unknown.
    pub unknown: usize,
    /// Number of hosts that have not been rehearsed since the last change. Their earlier results still count above.
    pub unrehearsed: usize,
    /// Of `same`, the number of hosts whose result is older than the last change of the rules, their table or the keys.
    #[serde(default)]
    pub same_before_change: usize,
    /// One group for each reason why a call would fail or its result is unknown, with the details of its first host.
    pub reasons: Vec<RehearsalGroup>,
    /// Number of serving hosts whose renewal is due within 30 days, and would not extend their credentials.
    pub blocked: usize,
    /// The cause for the first of them, and what to do. Null if there is none.
    pub blocked_by: Option<String>,
    /// Number of absent hosts whose certificate has expired. They cannot connect when they are switched on.
    pub locked_out: usize,
    /// Number of hosts that were called back and shut down by the rules or the helper.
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
    /// True if this instance has the login `fleet`, with which it sees running hosts and calls them back.
    pub sees_servers: bool,
    /// True once it has asked all running hosts to answer.
    pub has_census: bool,
    /// True if `renewal.enabled` is set.
    pub renews: bool,
    /// Whether rules decide what servers get, and not a helper.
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
    /// The serving hosts with a condition that is not true, unless a member above counts them for it. Null for versions before 0.5.0.
    #[serde(default)]
    pub(crate) gaps: Option<Vec<ConditionGap>>,
}

/// `None` if the instance doesn't know conditions.
pub fn gaps_of(outlook: &FleetOutlook) -> Option<&[ConditionGap]> {
    outlook.gaps.as_deref()
}
