//! The obstacles to the renewal of a server, each with its name in JSON, its message and its fix.
//!
//! `renewal/decision.rs`, `conditions.rs` and `servers/networks.rs` detect obstacles. All commands and the web UI take their wording
//! from here, so an obstacle reads the same everywhere. The names are part of the JSON interface, and must not
//! change.

use std::fmt;

use quartermaster_proto::choria::Identity;

use crate::model::{PreflightReason, RENEW_CREDENTIALS_FIX, expiry_fix};

/// Something that must change before a server can be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle<'a> {
    /// The server's preflight check fails, with this message.
    Preflight(PreflightReason, &'a str),
    /// The server's provisioning.jwt expires before its renewal. With `is_now`, it is already too late to reprovision
    /// the server.
    ProvisioningJwtEnds { is_now: bool },
    /// The expiry of the server's provisioning.jwt is unknown, so only an operator's request renews the server.
    ProvisioningJwtUnknown,
    /// A new token would not last longer than the present one, for example because `jwt_signing_token` (the signer)
    /// expires.
    SignerEndsFirst,
    /// A new certificate would not last longer than the present one, because the CA expires.
    CaEndsFirst,
    /// The last renewal did not extend the server's credentials.
    NotExtended,
    /// Our own credentials with this configuration key expire before the renewal is due.
    OwnCredentialEnds(&'a str),
    /// The rules or the helper would shut the server down instead of configuring it.
    WouldShutDown,
    /// Renewal is stopped, and a failed server received the diff that this one would get.
    DiffIsKnownBad,
    /// Several running machines answer to the server's name.
    Cloned,
    /// The server's network, which has this name, is not monitored.
    NotMonitored(&'a str),
    /// We can't reach the server's network, which has this name.
    NetworkUnreachable(&'a str),
    /// The renewal would move the server to this network, which is unreachable.
    DestinationUnreachable(&'a str),
    /// The server has refused its authorization check.
    WouldRefuse,
    /// The server refused its last reprovision request, with this message.
    Refused(&'a str),
    /// The server's last renewal was rolled back, for this cause.
    RolledBack(&'a str),
    /// The server's record has a failure that no other variant describes, for example a shutdown, with this message.
    Failed(&'a str),
    /// The server did not come back, or is stuck in provisioning mode, for this reason.
    OutOfService(&'a str),
    /// The server's credentials expired while it was absent: a token with `has_token`, and otherwise a certificate.
    LockedOut { has_token: bool },
}

impl Obstacle<'_> {
    /// The `reason` in JSON, which `hosts --cause` accepts.
    pub(crate) const fn name(self) -> &'static str {
        if let Some(reason) = self.as_preflight_reason() {
            return reason.name();
        }

        match self {
            Self::ProvisioningJwtUnknown => "not_observed",
            Self::SignerEndsFirst | Self::CaEndsFirst | Self::NotExtended => "gains_no_time",
            Self::OwnCredentialEnds(_) => "login_ends",
            Self::WouldShutDown => "shuts_down",
            Self::DiffIsKnownBad => "change_is_held",
            Self::NotMonitored(_) => "not_monitored",
            Self::NetworkUnreachable(_) | Self::DestinationUnreachable(_) => "network_unreachable",
            _ => "failed",
        }
    }

    /// The reason under which `quartermaster diff` and the metrics list this obstacle. `None` if they have none for it.
    pub(crate) const fn as_preflight_reason(self) -> Option<PreflightReason> {
        match self {
            Self::Preflight(reason, _) => Some(reason),
            Self::ProvisioningJwtEnds { .. } => Some(PreflightReason::ProvisioningJwt),
            Self::Cloned => Some(PreflightReason::Cloned),
            Self::WouldRefuse => Some(PreflightReason::WouldRefuse),
            Self::Refused(_) => Some(PreflightReason::CallRefused),
            Self::RolledBack(_) => Some(PreflightReason::RolledBack),
            Self::ProvisioningJwtUnknown
            | Self::SignerEndsFirst
            | Self::CaEndsFirst
            | Self::NotExtended
            | Self::OwnCredentialEnds(_)
            | Self::WouldShutDown
            | Self::DiffIsKnownBad
            | Self::NotMonitored(_)
            | Self::NetworkUnreachable(_)
            | Self::DestinationUnreachable(_)
            | Self::Failed(_)
            | Self::OutOfService(_)
            | Self::LockedOut { .. } => None,
        }
    }

    /// Whether a renewal would work, but give the server no more time.
    pub(crate) const fn gains_no_time(self) -> bool {
        matches!(self, Self::SignerEndsFirst | Self::CaEndsFirst | Self::NotExtended)
    }

    /// The fix that operators are shown.
    pub(crate) fn fix(self, host: &Identity) -> String {
        if let Some(reason) = self.as_preflight_reason() {
            return reason.fix(host.as_str());
        }

        match self {
            Self::SignerEndsFirst => format!("for `jwt_signing_token`: {RENEW_CREDENTIALS_FIX}"),
            Self::CaEndsFirst => "replace the CA, see docs/rotation.md".to_owned(),
            Self::OwnCredentialEnds(key) => expiry_fix(key).to_owned(),
            Self::DiffIsKnownBad => {
                "correct the rules or the helper, then run: quartermaster resume --reason corrected".to_owned()
            }
            Self::NetworkUnreachable(_) | Self::DestinationUnreachable(_) => {
                "restore the connection to that network, and renewal continues; to test it, run: quartermaster \
                 check --connect".to_owned()
            }
            Self::WouldShutDown => {
                format!("correct the rules or their lookup table; for details, run: quartermaster diff {host}")
            }
            Self::ProvisioningJwtUnknown => format!("quartermaster reprovision {host} --reason unknown-expiry"),
            Self::NotExtended => format!(
                "correct the validity period of new credentials, then run: quartermaster reprovision {host} \
                 --reason corrected"
            ),
            Self::NotMonitored(_) => "to monitor that network, see docs/networks.md".to_owned(),
            Self::LockedOut { .. } => "return the server to provisioning mode, see docs/rescue.md".to_owned(),
            _ => format!(
                "correct the error of its last attempt, then run: quartermaster reprovision {host} --reason corrected"
            ),
        }
    }

    /// The message about this server, with the command if only a reprovision request ends the obstacle.
    pub(crate) fn message_for(self, host: &Identity) -> String {
        match self {
            Self::ProvisioningJwtUnknown | Self::NotExtended | Self::WouldShutDown => {
                format!("{self}: `quartermaster reprovision {host} --reason REASON`")
            }
            _ => self.to_string(),
        }
    }
}

impl fmt::Display for Obstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match *self {
            Self::Preflight(_, text) | Self::Refused(text) | Self::Failed(text) => text,
            Self::ProvisioningJwtEnds { is_now: true } => {
                "the server's provisioning.jwt has expired or is about to, so it could not be provisioned again; \
                 replace the file on the server"
            }
            Self::ProvisioningJwtEnds { is_now: false } => {
                "the server's provisioning.jwt expires before its \
                renewal is due"
            }
            Self::ProvisioningJwtUnknown => {
                "the expiry of the server's provisioning.jwt is unknown; reprovision the server once"
            }
            Self::SignerEndsFirst => {
                "a new token would not last longer than the current one; check the expiry of `jwt_signing_token`, \
                 and `server_jwt_validity`"
            }
            Self::CaEndsFirst => {
                "a new certificate would not last longer than the current one, because the CA expires; replace the \
                 CA, see docs/rotation.md"
            }
            Self::NotExtended => {
                "the last renewal did not extend the server's credentials; correct the validity period that they \
                 are issued with, then reprovision the server"
            }
            Self::WouldShutDown => {
                "the rules would shut the server down; if that is intended, reprovision it by its exact name"
            }
            Self::DiffIsKnownBad => {
                "renewal is stopped, and other servers failed with the configuration change that this server would \
                 get; see `quartermaster status`"
            }
            Self::Cloned => "several running machines answer to this server's name",
            Self::WouldRefuse => {
                "the server refused the authorization check, so it would refuse a reprovision request"
            }
            Self::NotMonitored(network) => {
                return write!(f, "the server's network `{network}` is not monitored");
            }
            Self::NetworkUnreachable(network) => {
                return write!(f, "the server's network `{network}` is unreachable");
            }
            Self::DestinationUnreachable(network) => {
                return write!(f, "the server would move to the network `{network}`, which is unreachable");
            }
            Self::OwnCredentialEnds(key) => {
                return write!(f, "`{key}` expires before the server's renewal is due");
            }
            Self::RolledBack(cause) => {
                return write!(f, "the server was rolled back instead of renewed: {cause}");
            }
            Self::OutOfService(why) => {
                return write!(f, "the server is out of service: {why}");
            }
            Self::LockedOut { has_token } => {
                let credential = if has_token { "token" } else { "certificate" };
                return write!(
                    f,
                    "the server's {credential} expired while it was not responding, so it cannot reconnect"
                );
            }
        };
        f.write_str(text)
    }
}
