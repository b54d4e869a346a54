//! Interprets a helper's response, and builds the Choria requests that carry it out: `release_update`, `configure`
//! and `restart`.
//!
//! Provisioning, the preflight check and the command `helper test` all use these functions. They have no side
//! effects, so that `helper test` shows exactly what provisioning would send.

use std::borrow::Cow;
use std::cmp::Ordering;

use quartermaster_proto::choria::agents::{ConfigureInput, RestartInput, UpdateInput};
use quartermaster_proto::choria::version;
use quartermaster_proto::helper::HelperReply;

use crate::model::AttemptError;

/// The time over which Choria spreads its restart, in seconds. With 1, the server restarts after exactly two seconds,
/// whereas 0 would mean the default of 10.
const RESTART_SPLAY: u32 = 1;

/// What the helper wants for a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HelperWish {
    /// Leave the server in provisioning mode, and ask again later.
    Defer,
    Shutdown,
    /// Configure the server, unless it is upgraded first.
    Configure,
}

impl HelperWish {
    pub fn of(reply: &HelperReply) -> Result<Self, AttemptError> {
        if reply.defer {
            Ok(Self::Defer)
        } else if reply.shutdown {
            Ok(Self::Shutdown)
        } else if reply.configuration.is_empty() && reply.upgrade.is_empty() {
            Err(AttemptError::EmptyConfiguration)
        } else {
            Ok(Self::Configure)
        }
    }
}

/// The server's software, from its reply to Choria's action `inventory`.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServerSoftware<'a> {
    /// The version of Choria. Empty if it is unknown.
    pub version: &'a str,
    /// Whether the server's provisioning.jwt allows upgrades.
    pub is_upgradable: bool,
}

/// The `release_update` request for this reply, or why the update is impossible. `None` if the reply names no
/// other version; versions are compared by RPM's rules.
///
/// `repository` is the setting `upgrades_repository`, and `token` is the provisioning token.
pub fn update_request<'a>(
    reply: &'a HelperReply,
    server: ServerSoftware<'_>,
    repository: Option<&'a str>,
    token: &'a str,
) -> Option<Result<UpdateInput<'a>, &'static str>> {
    let wanted = reply.upgrade.as_str();
    let is_known = !server.version.is_empty();
    if wanted.is_empty() || (is_known && version::compare(wanted, server.version) == Ordering::Equal) {
        return None;
    }

    Some(match repository {
        None => Err("`upgrades_repository` is not configured"),
        Some(_) if !is_known => Err("the server did not report its Choria version"),
        Some(_) if !server.is_upgradable => {
            Err("the server's provisioning.jwt does not allow upgrades; see docs/helpers.md#upgrade-choria")
        }
        Some(repository) => {
            Ok(UpdateInput { token: token.into(), repository: repository.into(), version: wanted.into() })
        }
    })
}

/// The parts of a `configure` request that don't come from the helper. Each is empty if the server doesn't
/// get it.
#[derive(Clone, Copy)]
pub struct ProvisionerParts<'a> {
    /// The JWT with which the server will authenticate to the broker.
    pub server_token: &'a str,
    /// The helper's private key for the server, encrypted with a secret from a Diffie-Hellman exchange.
    pub encrypted_key: &'a str,
    /// Our public key of that exchange.
    pub ecdh_public: &'a str,
    /// The provisioning token: the shared secret without which a server refuses our requests.
    pub token: &'a str,
}

/// The `configure` request for this reply. `config` is the reply's `configuration`, encoded as text.
///
/// `csr_directory` is set if the server sent a certificate request. Its private key is then in that directory, so the
/// certificate goes there, whatever the helper says.
pub fn configure_request<'a>(
    reply: &'a HelperReply,
    config: &'a str,
    csr_directory: Option<&'a str>,
    own: ProvisionerParts<'a>,
) -> ConfigureInput<'a> {
    ConfigureInput {
        action_policies: Cow::Borrowed(&reply.action_policies),
        ca: reply.ca.as_str().into(),
        certificate: reply.certificate.as_str().into(),
        config: config.into(),
        ecdh_public: own.ecdh_public.into(),
        key: own.encrypted_key.into(),
        opa_policies: Cow::Borrowed(&reply.opa_policies),
        server_jwt: own.server_token.into(),
        ssldir: csr_directory.unwrap_or(&reply.ssldir).into(),
        token: own.token.into(),
    }
}

pub fn restart_request(token: &str) -> RestartInput<'_> {
    RestartInput { token: token.into(), splay: RESTART_SPLAY }
}
