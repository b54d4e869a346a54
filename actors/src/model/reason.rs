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
/// Error message of a server whose provisioning token differs from ours.
pub(crate) const WRONG_TOKEN: &str = "Incorrect provision token";

named_enum! {
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum FailureReason {
        /// The server answered discovery, but did not answer a later provisioning request.
        ///
        /// **Likely cause:** The server was switched off or has lost its connection to the broker. If all
        /// servers fail this way, suspect the network or the broker's permissions.
        ///
        /// **Fix:** Check that the server is running and can reach the broker. If the servers are gone for
        /// good, run `quartermaster forget --cause no_reply --reason gone`.
        NoReply = "no_reply",
        /// The server refused Quartermaster's request, because the setting `token` differs from the token in
        /// the server's provisioning.jwt.
        ///
        /// **Likely cause:** Somebody changed `token`, or the server was built from an image with a different
        /// provisioning.jwt.
        ///
        /// **Fix:** If `token` was changed, revert it and restart Quartermaster. Otherwise, put a
        /// provisioning.jwt with your token into the image and onto these servers, and restart Choria on
        /// them.
        ///
        /// **Don't change `token` to match these servers** while others are in service. Those expect the
        /// current token in reprovision requests, so all renewal would stop. To accept both tokens, set the
        /// other one as `previous_token`, unless you have retired it. To replace the token, use
        /// [`rotate token`](rotation.md#the-provisioning-token).
        WrongToken = "wrong_token",
        /// The server answered a provisioning request with an error. `quartermaster host NAME` shows the
        /// request and the error.
        ///
        /// **Likely cause:** If `configure` was refused, Choria often can't write its files. If `restart` was
        /// refused, Choria can't read its new configuration.
        ///
        /// **Fix:** Read `journalctl -u choria-server` on the server. For `configure`, check the disk space
        /// and the file permissions. For `restart`, compare the server's configuration with the output of
        /// `quartermaster helper test --identity NAME`.
        Refused = "refused",
        /// The server sent an RPC reply that Quartermaster can't parse.
        ///
        /// **Likely cause:** The server runs an incompatible version of Choria.
        ///
        /// **Fix:** Check the Choria version on the server, and read
        /// [Choria's log](troubleshooting.md#where-is-chorias-log).
        InvalidReply = "invalid_reply",
        /// The server's provisioning.jwt has expired, so Quartermaster does not provision it.
        ///
        /// **Likely cause:** The server was built from an old image.
        ///
        /// **Fix:** Put a new provisioning.jwt into the image and onto the waiting servers, and restart
        /// Choria on them.
        ExpiredJwt = "expired_jwt",
        /// The server's provisioning.jwt was not signed with the key in `jwt_verify_cert`, or is not valid
        /// yet.
        ///
        /// **Likely cause:** The server was built from the wrong image, or it is an unauthorized machine.
        /// Treat many such servers at once as an attack.
        ///
        /// **Fix:** If the server is yours, give it a provisioning.jwt that is signed with the right key, and
        /// restart Choria on it.
        InvalidJwt = "invalid_jwt",
        /// The helper or the rules failed, so there is no configuration for the server. If you use rules,
        /// `status` and the web UI show this reason as `rules`. `--cause` accepts both names.
        ///
        /// **Likely cause:** The helper exited with an error, ran longer than `helper_timeout` or returned an
        /// invalid response, or a rule could not be evaluated.
        ///
        /// **Fix:** Run `quartermaster helper test --identity NAME`, which runs the helper or the rules as
        /// the service does, and correct the error that it shows. If the helper works by hand but not in the
        /// service, check the sandboxing options of the systemd unit.
        Helper = "helper",
        /// The rules or the helper produced an unusable configuration, so Quartermaster did not send it.
        ///
        /// **Likely cause:** The configuration is empty, is too large for the broker, or would keep the
        /// server out of service.
        ///
        /// **Fix:** Run `quartermaster helper test --identity NAME`, and correct the problem that it shows. A
        /// configuration from which the server had to be [rescued twice](rescue.md#what-quartermaster-does)
        /// may pass that test. In that case, check its broker addresses and file paths.
        UnfitReply = "unfit_reply",
        /// Quartermaster lost its connection to the broker while it was provisioning the server. The server
        /// is not at fault.
        ///
        /// **Likely cause:** The broker restarted or is down, or the network failed.
        ///
        /// **Fix:** Run `quartermaster check --connect` to test the broker connections and their credentials.
        Connection = "connection",
        /// Quartermaster refused the server's certificate signing request (CSR).
        ///
        /// **Likely cause:** The request is for a name that the server must not have, such as a name in
        /// `cert_deny_list` or the name of a broker.
        ///
        /// **Fix:** Rename the server, or change the setting that the error message names.
        Csr = "csr",
        /// The server could not prove possession of its new Ed25519 key.
        ///
        /// **Likely cause:** A delayed request made the server generate another key. If the failure repeats,
        /// another machine may be answering under the server's name.
        ///
        /// **Fix:** A single failure needs no action, because the next attempt starts over. Otherwise, read
        /// `quartermaster host NAME` and Choria's log on the server, and look for a second machine with that
        /// name.
        KeyProof = "key_proof",
        /// Quartermaster could not use its own keys to verify the server's provisioning.jwt, to issue its
        /// token or certificate, or to encrypt its private key.
        ///
        /// **Likely cause:** A signing key, the signing token, the CA or `jwt_verify_cert` is unreadable or
        /// has expired.
        ///
        /// **Fix:** Run `quartermaster check`, which tests the signing keys and their expiry dates, and
        /// correct what it reports.
        Signing = "signing",
        /// The server could not upgrade Choria to the version that the helper requested.
        ///
        /// **Fix:** Check that:
        ///
        /// - The server's provisioning.jwt [allows upgrades](helpers.md#upgrade-choria).
        /// - The server can reach `upgrades_repository`.
        /// - The repository has that version.
        Update = "update",
        /// A provider step failed. Quartermaster has undone the earlier steps, unless the server
        /// [may rely on them](providers/index.md#failures).
        ///
        /// **Fix:** Run `quartermaster host NAME` to see the provider's error, and correct its cause.
        ///
        /// A server that is in service has this reason while a `once` step is still outstanding. Its next
        /// renewal retries the step. To retry now, run `quartermaster reprovision NAME --reason outstanding`.
        Step = "step",
        /// Quartermaster doesn't know whether a provider step took effect. The server is not retried until
        /// you act, unless it was being reprovisioned.
        ///
        /// **Likely cause:** The provider timed out or crashed, or Quartermaster stopped while the step was
        /// running.
        ///
        /// **Fix:** Check the external system that the step changes, and undo the step there if it was done.
        /// Then run one of these:
        ///
        /// - `quartermaster retry NAME --reason checked` provisions the server again.
        /// - `quartermaster forget NAME --reason checked` deletes the server's record and changes nothing
        ///   else.
        StepUnknown = "step_unknown",
        /// Quartermaster could not undo the provider steps of an unfinished attempt. It keeps retrying the
        /// undo, and does not provision the server until the undo succeeds.
        ///
        /// **Fix:** Find the provider's error in Quartermaster's log or with `quartermaster host NAME`, and
        /// correct its cause.
        Undo = "undo",
        /// One request to the server got two different replies, so Quartermaster configured nothing.
        ///
        /// **Likely cause:** Two machines in provisioning mode have the same name, because one is a clone.
        /// Otherwise, somebody who has a provisioning.jwt is forging replies.
        ///
        /// **Fix:** Rename the clone. With admission, the machine whose host key is bound to the name wins,
        /// so `accept` also resolves the conflict, unless both machines have that key.
        ///
        /// If there is no clone, find out who is connected to the broker's provisioning account, and block
        /// that machine. To replace the provisioning token without stopping renewal, run
        /// `quartermaster rotate token`.
        Conflict = "conflict",
        /// A machine in provisioning mode has the same name as a running server, so it is not provisioned.
        ///
        /// **Likely cause:** The machine is a clone, or a host name was reused.
        ///
        /// **Fix:** Rename one of the two machines, or shut down the one in provisioning mode with
        /// `quartermaster reject NAME --reason duplicate`.
        Duplicate = "duplicate",
        /// The server was configured and restarted, but is in provisioning mode again.
        ///
        /// **Likely cause:** The new configuration doesn't turn provisioning mode off, or Choria can't write
        /// the configuration file.
        ///
        /// **Fix:** Read [Choria's log](troubleshooting.md#where-is-chorias-log) on the server, and check the
        /// configuration with `quartermaster helper test --identity NAME`.
        CameBack = "came_back",
        /// Another provisioner holds Choria's provisioning lock on the server. Quartermaster tries again when
        /// the lock has expired.
        ///
        /// **Likely cause:** A second provisioner is running, or an instance crashed while it was
        /// provisioning this server.
        ///
        /// **Fix:** Wait for the next attempt. If the problem persists, stop the other provisioner.
        Busy = "busy",
        /// An entry in the journal (Quartermaster's database in `state_dir`) can't be read. It may concern
        /// this server, so the server's provider steps were not undone.
        ///
        /// **Fix:** Check the external systems that the steps change, and undo the steps there if necessary.
        /// Then run `quartermaster retry NAME --reason checked`, as for `step_unknown`.
        Journal = "journal",
        /// The provisioning attempt was interrupted inside Quartermaster.
        ///
        /// **Likely cause:** The instance has just lost its leadership, or its claim on the server, to
        /// another instance. That is normal during a failover.
        ///
        /// **Fix:** None is needed after a failover. Otherwise, report a bug and include the log.
        Internal = "internal",
        /// The machine was not admitted under its name, and is waiting for an operator's approval.
        ///
        /// **Likely cause:** The name is new and the machine has no valid invitation, or the name belongs to
        /// another server, for example because the machine was reinstalled.
        ///
        /// **Fix:** Run `quartermaster host NAME`, which shows the cause and prints an `accept` command.
        /// Before you run that command, compare its key with the output of
        /// `cat /etc/ssh/ssh_host_*_key.pub | ssh-keygen -lf -` on the machine. No command is printed for a
        /// machine that may have been removed.
        Pending = "pending",
        /// The server was configured and told to restart, but did not come back. If it appears later, it
        /// becomes `serving` automatically.
        ///
        /// **Fix:** Read [Choria's log](troubleshooting.md#where-is-chorias-log) on the server, and check
        /// these causes:
        ///
        /// - **Choria is not running, can't reach the broker, or has invalid credentials.** If the new
        ///   configuration is wrong, correct the rules or the helper. A server with the
        ///   [rescue script](rescue.md) returns to provisioning mode after about ten minutes.
        /// - **The server has [clock skew](troubleshooting.md#clock-skew)**, so Choria ignores every request.
        ///   Synchronize its clock.
        /// - **`/etc/choria/plugin.d/choria.cfg` sets `middleware_hosts`.** That file overrides the
        ///   configuration that Quartermaster sends, so the server connects to other brokers. Remove the line
        ///   from the server and from your image, and restart Choria.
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
                "read `journalctl -u choria-server` on the servers listed by: quartermaster hosts --state unconfirmed"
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
