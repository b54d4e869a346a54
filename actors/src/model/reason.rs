//! What has happened to a server that needs attention, and what to do about it.
//!
//! Operators see servers grouped by reason, each group with a remedy and a runbook.
//!
//! docs/reasons.md is generated from the comments of the reasons, so their links are relative to docs/.

use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};

use super::failure::RULES;
use super::{CycleOutcome, HostState};

/// Where the packages install the page that has a section for each reason.
const RUNBOOK: &str = "file:///usr/share/doc/quartermaster/reasons.md";
/// Error message of a server whose provisioning token differs from ours.
pub(crate) const WRONG_TOKEN: &str = "Incorrect provision token";

named_enum! {
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum FailureReason {
        /// The server answered a discovery, but not a later call. Check that it is on and reaches the broker.
        /// If all servers fail like this, check the network and the broker's permissions.
        ///
        /// If the servers are gone for good, run `quartermaster forget --cause no_reply --reason gone`.
        NoReply = "no_reply",
        /// The server refused the provisioner, because the setting `token` differs from the token in the
        /// server's provisioning.jwt.
        ///
        /// If you have changed `token`, set it back and restart Quartermaster. Otherwise, put a
        /// provisioning.jwt with your token into the image and onto these servers, and restart Choria on
        /// them.
        ///
        /// Don't change `token` to suit them while other servers run. Those expect the present token when
        /// they are called back, so all renewal would stop. To accept both, set theirs as `previous_token`,
        /// unless you have retired it. To replace the token, use
        /// [`rotate token`](rotation.md#the-provisioning-token).
        WrongToken = "wrong_token",
        /// The server answered with an error, which the message shows. A refused `configure` often means that
        /// Choria can't write its files. A refused `restart` means that Choria can't read its new
        /// configuration: compare it with the output of `quartermaster helper test --identity NAME`.
        Refused = "refused",
        /// The server's reply has the wrong form. Check which version of Choria it runs, and read
        /// [Choria's log](troubleshooting.md#where-is-chorias-log).
        InvalidReply = "invalid_reply",
        /// The server's provisioning.jwt has expired. Put a new one into the image and onto the waiting
        /// servers, and restart Choria on them.
        ExpiredJwt = "expired_jwt",
        /// The server's provisioning.jwt was not signed with the key in `jwt_verify_cert`, or it is not valid
        /// yet. The server has the wrong image, or it belongs to a stranger. Treat many such servers at once
        /// as an attack.
        InvalidJwt = "invalid_jwt",
        /// The helper ended with an error, took longer than `helper_timeout`, or wrote an invalid reply, or
        /// the rules failed. `quartermaster helper test --identity NAME` runs it as the service does. If it
        /// works by hand but not as a service, the restrictions of the systemd unit are the likely cause.
        ///
        /// On a site with rules, screens call this reason `rules`. `--cause` takes both names.
        Helper = "helper",
        /// The helper returned no configuration, a reply that is too large for the broker, or one with which
        /// the server would not come into service. `quartermaster helper test --identity NAME` says what is
        /// wrong. A reply from which the server had to be [rescued twice](rescue.md#what-quartermaster-does)
        /// may pass that test; check its brokers and paths.
        UnfitReply = "unfit_reply",
        /// The instance lost its connection to the broker during the attempt. The server is not at fault.
        /// `quartermaster check --connect` tests the logins.
        Connection = "connection",
        /// The server asked for a certificate that it must not have, such as one for a name in
        /// `cert_deny_list` or for the name of a broker. Rename the server, or change the setting that the
        /// message names.
        Csr = "csr",
        /// The server could not prove that it holds its new key, or a delayed request replaced the key. A
        /// single case passes with the next attempt. If it lasts, somebody may be answering in the server's
        /// name.
        KeyProof = "key_proof",
        /// Quartermaster could not issue the server's token or certificate, or could not encrypt its key.
        /// `quartermaster check` tests the signing keys and their dates.
        Signing = "signing",
        /// The server could not update itself to the version that the helper asked for. Check that its
        /// provisioning.jwt [allows upgrades](helpers.md#upgrade-choria), that it reaches `upgrades_repository`, and
        /// that this version is there.
        Update = "update",
        /// A provider step failed. The earlier steps were undone, unless the server
        /// [may rely on them](providers/steps.md#failures). `quartermaster host NAME` shows the provider's error.
        ///
        /// A server in service may still owe a step with `once`. Its next renewal tries that again. To do so now,
        /// run `quartermaster reprovision NAME --reason owed`.
        Step = "step",
        /// Quartermaster doesn't know whether a provider step was done, so the server waits for you, unless
        /// it was called back. Check the system that the step changes, and undo the step there if it was
        /// done. Then `quartermaster retry NAME --reason checked` tries the server again, and
        /// `quartermaster forget NAME --reason checked` leaves everything as it is.
        StepUnknown = "step_unknown",
        /// Provider steps could not be undone. The undo is retried, and the server waits until it succeeds.
        /// The provider's lines in the log show why it fails.
        Undo = "undo",
        /// One request got two different replies. Most often two machines in provisioning mode have one name,
        /// because one is a clone. Rename one of them. Nothing was configured. With admission, the machine
        /// with the bound key wins, so `accept` settles the conflict unless both have that key.
        ///
        /// If there is no clone, somebody with a provisioning.jwt answered in the server's name. Find out who
        /// is connected to the broker's provisioning account, and block that machine. To replace the
        /// provisioning token without stopping renewal, use `quartermaster rotate token`.
        Conflict = "conflict",
        /// A running server has the same name. Rename one of the two, or shut down the one in provisioning
        /// mode with `quartermaster reject NAME --reason duplicate`.
        Duplicate = "duplicate",
        /// The server was configured and restarted, and is in provisioning mode again. Either its new
        /// configuration doesn't end provisioning mode, or Choria can't write it. Read
        /// [Choria's log](troubleshooting.md#where-is-chorias-log) on the server.
        CameBack = "came_back",
        /// Another provisioner holds the server's lock. Quartermaster tries again when the lock has expired.
        /// If this lasts, stop the other provisioner.
        Busy = "busy",
        /// A row of the journal that may concern this server can't be read, so its provider steps were not
        /// undone. Check them, and continue as for `step_unknown`.
        Journal = "journal",
        /// The attempt was interrupted inside Quartermaster. That is normal when the instance has just lost
        /// its leadership or its claim on the server. Otherwise, report a bug with the log.
        Internal = "internal",
        /// The machine was not admitted under its name. `quartermaster host NAME` says why, and prints the
        /// `accept` command. Before you run it, compare the key with the output of
        /// `cat /etc/ssh/ssh_host_*_key.pub | ssh-keygen -lf -` on the machine. It prints no command for a
        /// machine that may have been removed.
        Pending = "pending",
        /// The server was told to restart, and has not been seen since. Check that Choria runs on it, that it
        /// reaches the broker in its new configuration, and that its credentials are valid;
        /// [Choria's log](troubleshooting.md#where-is-chorias-log) shows that. If its
        /// configuration is wrong, correct the rules or the helper: with the [rescue script](rescue.md), it
        /// returns after about ten minutes. A server that comes up later becomes `serving` by itself. If it
        /// is gone for good, run `quartermaster forget NAME --reason gone`.
        ///
        /// If Choria runs, check two more things on the server. With [a wrong clock](troubleshooting.md#clock-skew),
        /// it ignores every request. And `/etc/choria/plugin.d/choria.cfg` overrides the configuration that
        /// Quartermaster sends, so `middleware_hosts` in that file takes the server to other brokers. Remove
        /// the line there and from your image, and restart Choria.
        Unconfirmed = "unconfirmed",
    }
}

impl FailureReason {
    /// The reason of servers that need attention although no attempt has failed. A pending one was refused
    /// its name, and an unconfirmed one was not seen after its restart.
    pub const fn of_state(state: HostState) -> Option<Self> {
        match state {
            HostState::Pending => Some(Self::Pending),
            HostState::Unconfirmed => Some(Self::Unconfirmed),
            _ => None,
        }
    }

    /// All names by which failures can be selected: reasons and causes.
    pub fn selectors() -> impl Iterator<Item = &'static str> {
        Self::ALL.into_iter().map(Self::name).chain(CycleOutcome::labels()).chain([RULES])
    }

    /// What to do about this server and others with the same reason. A command comes last in its text, so
    /// that it can be copied and run as it stands.
    pub fn remedy(self, host: &str) -> String {
        let text = match self {
            Self::NoReply => {
                "check that they are on, or: quartermaster forget --cause no_reply --reason gone"
            }
            Self::WrongToken => "set `token` back if it changed, or replace their provisioning.jwt",
            Self::Refused | Self::InvalidReply | Self::KeyProof | Self::CameBack => {
                "see `journalctl -u choria-server` there, and: quartermaster host {host}"
            }
            Self::ExpiredJwt => "replace provisioning.jwt in the image and on them; restart Choria",
            Self::InvalidJwt => "sign their provisioning.jwt with the key of `jwt_verify_cert`",
            Self::Helper | Self::UnfitReply => "quartermaster helper test --identity {host}",
            Self::Connection => "quartermaster check --connect",
            Self::Csr => "rename the server, or change `cert_deny_list` or `allow_reserved_names`",
            Self::Signing => "quartermaster check",
            Self::Update => "check that provisioning.jwt allows it, and `upgrades_repository` has it",
            Self::Step | Self::Undo | Self::Pending => "quartermaster host {host}",
            Self::StepUnknown | Self::Journal => {
                "check its steps, then: quartermaster retry {host} --reason checked"
            }
            Self::Conflict => "rename the clone; if there is none, a reply is forged",
            Self::Duplicate => "rename one of them, or: quartermaster reject {host} --reason duplicate",
            Self::Busy => "wait, or stop the other provisioner",
            Self::Internal => "report a bug with the log, unless a leader or claim was just lost",
            Self::Unconfirmed => {
                "see `journalctl -u choria-server` on: quartermaster hosts --state unconfirmed"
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
    use crate::model::{CallFailure, CycleError as E, Step};

    #[test]
    fn stored_name_is_the_shown_name() {
        for reason in R::ALL {
            assert_eq!(serde_json::json!(reason), reason.name());
        }
    }

    #[test]
    fn reason_ignores_the_message() {
        let text = || "no reply: token is expired".to_owned();
        let call = |kind| E::Call { step: Step::Jwt, tries: 2, reason: text(), kind };

        for (error, reason) in [
            (call(CallFailure::NoReply), R::NoReply),
            (call(CallFailure::WrongToken), R::WrongToken),
            (call(CallFailure::Refused), R::Refused),
            (call(CallFailure::InvalidReply), R::InvalidReply),
            (call(CallFailure::TooLarge), R::UnfitReply),
            (call(CallFailure::Other), R::Internal),
            (E::InvalidReply { step: Step::Gencsr, reason: "x".to_owned() }, R::InvalidReply),
            (E::Connection { step: Step::Jwt, reason: text(), may_have_arrived: true }, R::Connection),
            (E::Token(text()), R::InvalidJwt),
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
