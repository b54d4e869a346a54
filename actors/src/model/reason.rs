//! The reasons for which a server needs attention, each with a one-line fix and a runbook. `status`, `hosts` and
//! the web UI group servers by these reasons, and `--cause` selects servers by them.
//!
//! The names are stored in the journal and published in the API, so they never change. The doc comments of the
//! variants are the runbooks: docs/reasons.md is generated from them, so their links are relative to docs/.

use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};

use super::failure::RULES;
use super::{AttemptOutcome, HostState};

/// Where the packages install the page that has a section for each reason.
const RUNBOOK: &str = "file:///usr/share/doc/quartermaster/reasons.md";
/// How an operator returns a server that we cannot reach to provisioning mode. It continues a sentence.
pub const RESET_SERVER: &str =
    "set `plugin.choria.server.provision = true` in its server.conf and restart Choria";
/// Error message of a server whose provisioning token differs from ours.
pub(crate) const WRONG_TOKEN: &str = "Incorrect provision token";

named_enum! {
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum FailureReason {
        /// The server answered discovery, but not a later provisioning request.
        ///
        /// **Likely cause:** It was switched off, or lost its broker connection. If all servers fail, suspect the
        /// network or the broker's permissions.
        ///
        /// **Fix:** Check that it is running and can reach the broker. If the servers are gone for good, run
        /// `quartermaster forget --cause no_reply --reason gone`.
        NoReply = "no_reply",
        /// The server refused a request, because the setting `token` differs from the token in its provisioning.jwt.
        ///
        /// **Likely cause:** `token` was changed, or the image has a different provisioning.jwt.
        ///
        /// **Fix:** If `token` was changed, revert it. Otherwise, put a provisioning.jwt with your token into the
        /// image and onto these servers, and restart Choria.
        ///
        /// **Don't change `token` to match these servers**, because all others could no longer be renewed. To accept
        /// both tokens, set the other as `previous_token`, unless you have retired it. To replace the token, use
        /// [`rotate token`](rotation.md#the-provisioning-token).
        WrongToken = "wrong_token",
        /// The server answered a provisioning request with an error.
        ///
        /// **Fix:** Read `journalctl -u choria-server` on it. If it refused `configure`, check its disk space and
        /// file permissions. If it refused `restart`, Choria can't read the new configuration: compare that with
        /// `quartermaster helper test --identity NAME`.
        Refused = "refused",
        /// Quartermaster can't parse the server's RPC reply.
        ///
        /// **Fix:** Check that its Choria version is compatible, and read
        /// [Choria's log](troubleshooting.md#where-is-chorias-log).
        InvalidReply = "invalid_reply",
        /// The server's provisioning.jwt has expired.
        ///
        /// **Likely cause:** The server was built from an old image.
        ///
        /// **Fix:** Put a new one into the image and onto the waiting servers, and restart Choria.
        ExpiredJwt = "expired_jwt",
        /// The server's provisioning.jwt was not signed with the key in `jwt_verify_cert`, or is not valid yet.
        ///
        /// **Likely cause:** The image is wrong, or the machine is unauthorized. Treat many at once as an attack.
        ///
        /// **Fix:** If the server is yours, give it a correctly signed provisioning.jwt, and restart Choria.
        InvalidJwt = "invalid_jwt",
        /// The helper failed, exceeded `helper_timeout` or returned an invalid response, or a rule could not be
        /// evaluated. With rules, this reason is shown as `rules`; `--cause` accepts both names.
        ///
        /// **Fix:** Correct the error that `quartermaster helper test --identity NAME` shows. If the helper only
        /// fails in the service, check the sandboxing options of the systemd unit.
        Helper = "helper",
        /// The rules or the helper produced a configuration that is empty, is too large for the broker, or would keep
        /// the server out of service. It was not sent.
        ///
        /// **Fix:** Correct the problem that `quartermaster helper test --identity NAME` shows. If that test passes,
        /// but the server was [rescued twice](rescue.md#what-quartermaster-does), check the configuration's broker
        /// addresses and file paths.
        UnfitReply = "unfit_reply",
        /// Quartermaster lost its broker connection during provisioning. The server is not at fault.
        ///
        /// **Likely cause:** The broker restarted or is down, or the network failed.
        ///
        /// **Fix:** Test the connections and their credentials with `quartermaster check --connect`.
        Connection = "connection",
        /// The server requested a certificate for a forbidden name, such as a broker's or one in `cert_deny_list`.
        ///
        /// **Fix:** Rename the server, or change the setting that the error names.
        Csr = "csr",
        /// The server could not prove possession of its new Ed25519 key.
        ///
        /// **Likely cause:** A delayed request made it generate another key.
        ///
        /// **Fix:** A single failure needs no action. If it repeats, read Choria's log on the server, and look for a
        /// second machine with that name.
        KeyProof = "key_proof",
        /// Quartermaster could not verify the server's provisioning.jwt, issue its credentials or encrypt its private
        /// key.
        ///
        /// **Likely cause:** A signing key, the signing token, the CA or `jwt_verify_cert` is unreadable or has
        /// expired.
        ///
        /// **Fix:** Correct what `quartermaster check` reports.
        Signing = "signing",
        /// The server could not upgrade Choria to the version that the helper requested.
        ///
        /// **Fix:** Check that its provisioning.jwt [allows upgrades](helpers.md#upgrade-choria), that it can reach
        /// `upgrades_repository`, and that the repository has that version.
        Update = "update",
        /// A provider step failed. Earlier steps were undone, unless the server
        /// [may rely on them](providers/index.md#failures).
        ///
        /// **Fix:** Correct the provider's error, which `quartermaster host NAME` shows. For a server in service, a
        /// `once` step is outstanding: wait for its renewal, or run
        /// `quartermaster reprovision NAME --reason outstanding`.
        Step = "step",
        /// A provider step may or may not have taken effect. The server is not retried until you act, unless it was
        /// being reprovisioned.
        ///
        /// **Likely cause:** The provider timed out or crashed, or Quartermaster stopped during the step.
        ///
        /// **Fix:** Check the external system, and undo the step there if it was done. Then provision the server with
        /// `quartermaster retry NAME --reason checked`, or only delete its record with
        /// `quartermaster forget NAME --reason checked`.
        StepUnknown = "step_unknown",
        /// The provider steps of an unfinished attempt could not be undone. Quartermaster keeps trying, and
        /// provisions the server only afterwards.
        ///
        /// **Fix:** Correct the provider's error, which `quartermaster host NAME` and the log show.
        Undo = "undo",
        /// One request got two different replies, so nothing was configured.
        ///
        /// **Likely cause:** A clone has the same name, or somebody with a provisioning.jwt is forging replies.
        ///
        /// **Fix:** Rename the clone. With admission, `accept` also resolves the conflict, unless both machines have
        /// the same host key. If there is no clone, find and block the intruder in the broker's provisioning account,
        /// and replace the provisioning token with `quartermaster rotate token`.
        Conflict = "conflict",
        /// A machine in provisioning mode has the name of a running server, so it is not provisioned.
        ///
        /// **Likely cause:** It is a clone, or a host name was reused.
        ///
        /// **Fix:** Rename one of them, or shut the new one down with `quartermaster reject NAME --reason duplicate`.
        Duplicate = "duplicate",
        /// The server was configured and restarted, but is in provisioning mode again.
        ///
        /// **Likely cause:** The configuration doesn't turn that mode off, or Choria can't write the file.
        ///
        /// **Fix:** Read [Choria's log](troubleshooting.md#where-is-chorias-log), and check the configuration with
        /// `quartermaster helper test --identity NAME`.
        CameBack = "came_back",
        /// Another provisioner, or a crashed instance, holds Choria's provisioning lock on the server. Quartermaster
        /// tries again when the lock has expired.
        ///
        /// **Fix:** Wait. If the problem persists, stop the other provisioner.
        Busy = "busy",
        /// An entry in the journal (the database in `state_dir`) can't be read. It may concern this server, so its
        /// provider steps were not undone.
        ///
        /// **Fix:** Undo the steps in the external systems if necessary. Then run
        /// `quartermaster retry NAME --reason checked`.
        Journal = "journal",
        /// The attempt was interrupted inside Quartermaster. That is normal during a failover, when an instance loses
        /// its leadership or its claim on the server.
        ///
        /// **Fix:** If there was no failover, report a bug with the log.
        Internal = "internal",
        /// The machine was not admitted under its name, and waits for your approval.
        ///
        /// **Likely cause:** It has no valid invitation, or the name belongs to another server, as after a
        /// reinstallation.
        ///
        /// **Fix:** `quartermaster host NAME` shows the cause and, unless the machine may have been removed, an
        /// `accept` command. Before you run that, compare its key with
        /// `cat /etc/ssh/ssh_host_*_key.pub | ssh-keygen -lf -` on the machine.
        Pending = "pending",
        /// The server was configured and told to restart, but did not come back. If it appears later, it becomes
        /// `serving`.
        ///
        /// **Fix:** Read [Choria's log](troubleshooting.md#where-is-chorias-log) on the server, and check these
        /// causes:
        ///
        /// - **Choria is not running, can't reach the broker, or has invalid credentials.** Correct a wrong
        ///   configuration in the rules or the helper, and [rescue the server](rescue.md).
        /// - **[Clock skew](troubleshooting.md#clock-skew)** makes Choria ignore requests. Synchronize the clock.
        /// - **`/etc/choria/plugin.d/choria.cfg` sets `middleware_hosts`**, which overrides the configuration. Remove
        ///   the line from the server and the image, and restart Choria.
        /// - **The server is gone for good.** Run `quartermaster forget NAME --reason gone`.
        Unconfirmed = "unconfirmed",
    }
}

impl FailureReason {
    /// The reason for servers that need attention although no attempt has failed. A pending server was not admitted
    /// under its name, and an unconfirmed server was not seen after its restart.
    pub(crate) const fn of_state(state: HostState) -> Option<Self> {
        match state {
            HostState::Pending => Some(Self::Pending),
            HostState::Unconfirmed => Some(Self::Unconfirmed),
            _ => None,
        }
    }

    /// The names by which `--cause` selects failures: the reasons, the *causes*, and the alias `rules` for `helper`.
    ///
    /// A cause is a value of the metric label `cause`, such as the step in which an attempt failed.
    pub fn selectors() -> impl Iterator<Item = &'static str> {
        Self::ALL.into_iter().map(Self::name).chain(AttemptOutcome::labels()).chain([RULES])
    }

    /// The fix for this server and others with the same reason. A command comes last in the text, so that it can be
    /// copied and run unchanged.
    pub fn fix(self, host: &str) -> String {
        let text = match self {
            Self::NoReply => {
                "check that they are running, or: quartermaster forget --cause no_reply --reason gone"
            }
            Self::WrongToken => "revert `token` if it changed, or replace the servers' provisioning.jwt",
            Self::Refused | Self::InvalidReply | Self::KeyProof | Self::CameBack => {
                "read `journalctl -u choria-server` on the server, and run: quartermaster host {host}"
            }
            Self::ExpiredJwt => "replace provisioning.jwt in the image and on the servers; restart Choria",
            Self::InvalidJwt => "sign the servers' provisioning.jwt with the key of `jwt_verify_cert`",
            Self::Helper | Self::UnfitReply => "quartermaster helper test --identity {host}",
            Self::Connection => "quartermaster check --connect",
            Self::Csr => "rename the server, or change `cert_deny_list` or `allow_reserved_names`",
            Self::Signing => "quartermaster check",
            Self::Update => {
                "check that provisioning.jwt allows upgrades, and that `upgrades_repository` has the version"
            }
            Self::Step | Self::Undo | Self::Pending => "quartermaster host {host}",
            Self::StepUnknown | Self::Journal => {
                "check the server's provider steps manually, then run: quartermaster retry {host} --reason checked"
            }
            Self::Conflict => "rename the clone; if there is none, look for a machine that forges replies",
            Self::Duplicate => {
                "rename one of the two machines, or run: quartermaster reject {host} --reason duplicate"
            }
            Self::Busy => "wait for the lock to expire, or stop the other provisioner",
            Self::Internal => {
                "report a bug with the log, unless the instance has just lost leadership or its \
                claim on the server"
            }
            Self::Unconfirmed => {
                return format!(
                    "read `journalctl -u choria-server` on each server. If it cannot connect, {RESET_SERVER}. To list \
                     the servers, run: quartermaster hosts --state unconfirmed"
                );
            }
        };
        text.replace("{host}", host)
    }

    pub fn runbook(self) -> String {
        format!("{RUNBOOK}#{}", self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::FailureReason as R;
    use crate::model::{AttemptError as E, CallFailure, Step};

    #[test]
    fn stored_name_is_the_shown_name() {
        for reason in R::ALL {
            assert_eq!(serde_json::json!(reason), reason.name());
        }
    }

    #[test]
    fn reason_ignores_the_message() {
        let text = || "no reply: token is expired".to_owned();
        let call = |kind| E::Call { step: Step::Jwt, tries: 2, reason: text(), kind, refusal: None };

        for (error, reason) in [
            (call(CallFailure::NoReply), R::NoReply),
            (call(CallFailure::WrongToken), R::WrongToken),
            (call(CallFailure::Refused), R::Refused),
            (call(CallFailure::InvalidReply), R::InvalidReply),
            (call(CallFailure::TooLarge), R::UnfitReply),
            (call(CallFailure::Other), R::Internal),
            (E::InvalidReply { step: Step::Gencsr, reason: "x".to_owned() }, R::InvalidReply),
            (E::Connection { step: Step::Jwt, reason: text(), may_have_arrived: true }, R::Connection),
            (E::invalid_token(text()), R::InvalidJwt),
            (E::KeyReplaced, R::KeyProof),
            (E::Csr(text()), R::Csr),
            (E::EmptyConfiguration, R::UnfitReply),
            (E::ServerToken(text()), R::Signing),
            (E::Certificate(text()), R::Signing),
            (E::SealKey(text()), R::Signing),
            (E::Update { version: text(), reason: text() }, R::Update),
            (E::ProviderStep { step: text(), error: text() }, R::Step),
            (E::NotUndone { first: None, left: text(), asks_operator: true }, R::StepUnknown),
            (E::NotUndone { first: None, left: text(), asks_operator: false }, R::Undo),
            (E::Conflict, R::Conflict),
            (E::Duplicate, R::Duplicate),
            (E::CameBack, R::CameBack),
            (E::AuthorityLost, R::Internal),
            (E::ActorStuck, R::Internal),
        ] {
            assert_eq!(error.reason(), reason, "{error}");
        }
    }
}
