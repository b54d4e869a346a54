//! The steps of a provisioning attempt, and the Choria RPC actions that they call on the server. `host` runs the
//! steps, and takes the number of tries and the handling of each call from its `RemoteAction`.
//!
//! Step names appear in logs, metrics, the journal and the causes of failures, so they never change. These built-in
//! steps differ from the provider steps that operators configure, which run inside `Before` and `After`.

use quartermaster_kit::named_enum;

named_enum! {
    /// The steps of an attempt, in order. Their names are used in logs, metrics and as the cause of a failure.
    pub enum Step {
        /// Fetch provisioning.jwt and a new ECDH public key, and verify the JWT.
        Jwt = "jwt",
        /// Make the server create a key pair and sign a nonce with it.
        Gen25519 = "gen25519",
        /// Fetch the server's facts and version.
        Inventory = "inventory",
        /// Fetch and check a certificate request.
        Gencsr = "gencsr",
        /// Run the rules or the helper to produce a configuration.
        Helper = "helper",
        /// Shut the server down at the helper's request.
        Shutdown = "shutdown",
        /// Issue the token with which the server authenticates to the broker.
        ServerToken = "server_token",
        /// Sign the server's certificate, if the helper's response has none.
        Certificate = "certificate",
        /// Encrypt the private key that the helper returned.
        SealKey = "seal_key",
        /// Wait until the canary rollout allows another unconfirmed server.
        Canary = "staging",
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

/// A Choria RPC action on the server, and how to call it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RemoteAction {
    pub(crate) step: Step,
    pub agent: &'static str,
    pub name: &'static str,
    /// Number of tries. The link applies the agent's timeout to each of them.
    pub(crate) tries: u32,
    /// Such a request is noted on disk before it is sent, and its reply is awaited even if the attempt is stopped.
    pub(crate) changes_server: bool,
    /// The server may have left provisioning mode, so a missing reply is not a failure. Only `host/requests.rs` sets
    /// this, to repeat a `restart` that an earlier attempt may have sent.
    pub(crate) may_be_gone: bool,
}

impl RemoteAction {
    /// An action after which the server still waits in provisioning mode as before, although it may have a new key.
    pub(crate) const fn non_changing(
        step: Step,
        agent: &'static str,
        name: &'static str,
        tries: u32,
    ) -> Self {
        Self { step, agent, name, tries, changes_server: false, may_be_gone: false }
    }

    /// An action that changes the server's configuration or software, or stops its process.
    pub(crate) const fn changing(step: Step, agent: &'static str, name: &'static str, tries: u32) -> Self {
        Self { step, agent, name, tries, changes_server: true, may_be_gone: false }
    }
}

const PROVISION: &str = "choria_provision";

pub(crate) const JWT: RemoteAction = RemoteAction::non_changing(Step::Jwt, PROVISION, "jwt", 3);
pub(crate) const GEN25519: RemoteAction =
    RemoteAction::non_changing(Step::Gen25519, PROVISION, "gen25519", 5);
pub(crate) const INVENTORY: RemoteAction =
    RemoteAction::non_changing(Step::Inventory, "rpcutil", "inventory", 5);
pub(crate) const GENCSR: RemoteAction = RemoteAction::non_changing(Step::Gencsr, PROVISION, "gencsr", 1);
pub(crate) const SHUTDOWN: RemoteAction = RemoteAction::changing(Step::Shutdown, PROVISION, "shutdown", 3);
pub(crate) const UPDATE: RemoteAction = RemoteAction::changing(Step::Update, PROVISION, "release_update", 3);
pub(crate) const CONFIGURE: RemoteAction = RemoteAction::changing(Step::Configure, PROVISION, "configure", 5);
pub(crate) const RESTART: RemoteAction = RemoteAction::changing(Step::Restart, PROVISION, "restart", 3);

/// All remote actions of an attempt, so that their metrics can be exported before the first call.
pub(crate) const CALLS: [RemoteAction; 8] =
    [CONFIGURE, GEN25519, GENCSR, JWT, UPDATE, RESTART, SHUTDOWN, INVENTORY];
