//! Messages with which a machine joins a mesh and renews its logins.

use serde::{Deserialize, Serialize};

use super::{
    message::encode,
    pattern::NamePattern,
    signature::{PublicNkey, verify},
};

/// What a signature of a machine's keys says. These take the place of the subject in [`super::signature`].
pub mod purpose {
    /// By the machine: these are its keys.
    pub const JOIN: &str = "join";
    /// By the controller: they replace the machine's earlier keys.
    pub const ACCEPT: &str = "accept";
    /// By the controller: they must no longer be used.
    pub const REMOVE: &str = "remove";
    /// By the controller, for an invitation instead of a machine's keys.
    pub const INVITE: &str = "invite";
}

/// The public keys of a machine. Signatures cover their JSON; Choria servers never sign a broker's nonce that looks like JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineKeys {
    /// The controller's key, so that a request is only valid for one mesh.
    pub mesh: PublicNkey,
    pub node: String,
    pub client: PublicNkey,
    pub engine: PublicNkey,
    /// Signs requests to the vault. A broker can have anything signed with the other two, as the nonce of a login.
    pub vault: PublicNkey,
}

impl MachineKeys {
    pub fn is_signed(&self, signature: Option<&str>, trusted: &[PublicNkey], purpose: &str) -> bool {
        verify(signature, trusted, purpose, &encode(self)).is_ok()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub keys: MachineKeys,
    /// Signatures by the client's, the engine's and the vault key.
    pub possession: [String; 3],
    pub proof: JoinProof,
}

impl JoinRequest {
    /// Whether the machine has the private keys. Otherwise, removing it could revoke the keys of somebody else.
    pub fn has_its_keys(&self) -> bool {
        let mut signed =
            [self.keys.client, self.keys.engine, self.keys.vault].into_iter().zip(&self.possession);
        signed.all(|(key, signature)| self.keys.is_signed(Some(signature), &[key], purpose::JOIN))
    }
}

/// A document that ties a name to a key, and that key's signature of the [`MachineKeys`] in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinProof {
    pub document: IdentityDocument,
    pub signature: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IdentityDocument {
    /// A Choria server's `server.jwt`.
    Token(String),
    /// A Choria server's certificate and its intermediates, as PEM.
    Certificate(String),
    /// An invitation with the controller's signature.
    Invitation { invitation: Invitation, signature: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    pub names: NamePattern,
    /// Its private half is in the invited machine's token and is never sent.
    pub key: PublicNkey,
    /// In Unix seconds.
    pub expires: i64,
}

/// A request for new logins. It needs no proof, because logins are useless without the machine's keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewRequest {
    pub node: String,
    /// A provider on this machine. The client then needs to read all assignments, to find its consumers.
    pub provider: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JoinReply {
    /// User JWTs for the broker.
    Logins {
        client: String,
        engine: String,
    },
    /// The name is known with other keys. An operator has to accept the new ones.
    Pending,
    Removed,
    Refused(String),
}

/// A machine that has joined, with the controller's signatures of its keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshMember {
    pub request: JoinRequest,
    pub accepted: Option<String>,
    pub removed: Option<String>,
}
