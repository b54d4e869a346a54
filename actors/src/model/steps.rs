//! The steps of a cycle, and the Choria actions that they call on its server.

use quartermaster_kit::named_enum;

named_enum! {
    /// The steps of a cycle, in order. Their names are used in logs, metrics and as the cause of a failure.
    pub enum Step {
        /// Fetch the provisioning token and a new ECDH public key, and verify the token.
        Jwt = "jwt",
        /// Make the server create a key pair and sign a nonce with it.
        Gen25519 = "gen25519",
        /// Fetch the server's facts and version.
        Inventory = "inventory",
        /// Fetch and check a certificate request.
        Gencsr = "gencsr",
        /// Ask the site's helper for a decision.
        Helper = "helper",
        /// Shut the server down at the helper's request.
        Shutdown = "shutdown",
        /// Issue the token with which the server logs in.
        ServerToken = "server_token",
        /// Sign its certificate, because the reply has none.
        Certificate = "certificate",
        /// Encrypt the private key that the helper returned.
        SealKey = "seal_key",
        /// Wait until enough earlier servers are confirmed.
        Staging = "staging",
        /// Update the server's software.
        Update = "update",
        /// Run the provider steps before `configure`.
        Before = "steps_before",
        /// Send the configuration to the server.
        Configure = "configure",
        /// Run the provider steps after `configure`.
        After = "steps_after",
        /// Restart the server, which then leaves provisioning mode.
        Restart = "restart",
        /// Undo the provider steps after a failure.
        Undo = "undo",
    }
}

/// A remote action of the server.
#[derive(Debug, Clone, Copy)]
pub struct RemoteAction {
    pub(crate) step: Step,
    pub agent: &'static str,
    pub name: &'static str,
    /// Number of attempts. The link applies the agent's timeout to each of them.
    pub(crate) tries: u32,
    /// Such a request is noted on disk before it is sent, and its reply is awaited even if the cycle is
    /// stopped.
    pub(crate) changes_server: bool,
    /// The server may have left provisioning mode, so a missing reply is not a failure.
    pub(crate) may_be_gone: bool,
}

impl RemoteAction {
    /// An action that does not change the server.
    pub(crate) const fn reading(step: Step, agent: &'static str, name: &'static str, tries: u32) -> Self {
        Self { step, agent, name, tries, changes_server: false, may_be_gone: false }
    }

    /// An action that changes the server.
    pub(crate) const fn changing(step: Step, agent: &'static str, name: &'static str, tries: u32) -> Self {
        Self { step, agent, name, tries, changes_server: true, may_be_gone: false }
    }
}

const PROVISION: &str = "choria_provision";

pub(crate) const JWT: RemoteAction = RemoteAction::reading(Step::Jwt, PROVISION, "jwt", 3);
pub(crate) const GEN25519: RemoteAction = RemoteAction::reading(Step::Gen25519, PROVISION, "gen25519", 5);
pub(crate) const INVENTORY: RemoteAction = RemoteAction::reading(Step::Inventory, "rpcutil", "inventory", 5);
pub(crate) const GENCSR: RemoteAction = RemoteAction::reading(Step::Gencsr, PROVISION, "gencsr", 1);
pub(crate) const SHUTDOWN: RemoteAction = RemoteAction::changing(Step::Shutdown, PROVISION, "shutdown", 3);
pub(crate) const UPDATE: RemoteAction = RemoteAction::changing(Step::Update, PROVISION, "release_update", 3);
pub(crate) const CONFIGURE: RemoteAction = RemoteAction::changing(Step::Configure, PROVISION, "configure", 5);
pub(crate) const RESTART: RemoteAction = RemoteAction::changing(Step::Restart, PROVISION, "restart", 3);

/// All remote actions of a cycle, for metrics that exist from the start.
pub const CALLS: [RemoteAction; 8] = [CONFIGURE, GEN25519, GENCSR, JWT, UPDATE, RESTART, SHUTDOWN, INVENTORY];
