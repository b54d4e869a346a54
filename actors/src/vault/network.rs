//! Describes the broker network that servers will join, as far as our own configuration and credentials show it.
//!
//! A Choria network trusts either a CA or an issuer of tokens, and our credentials in choria.cfg show which. The
//! rules use [`KnownNetwork`] to complete a server's configuration. Provisioning attempts and preflight checks use it
//! to verify one: the server must be able to connect, and its policies must accept reprovision requests from the
//! caller ID of our *fleet connection* (the section `fleet`).
//!
//! A file that can't be read leaves its part unknown, and is never an error here.
//!
//! A *caller ID* is the name by which a server's policies know a client. A *client identity* (`PolicyCaller`) is a
//! caller ID together with the agents that the client's token allows, if those are known.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quartermaster_common::clock;
use quartermaster_proto::choria::token::{VerifyKey, issuer_of_client};
use quartermaster_proto::helper::{
    HelperReply, NetworkTrust, OwnBrokers, PolicyCaller, ServerNetwork, reprovision_obstacle,
};

use super::Security;
use super::files::{self, WatchedFile};
use super::networks::DeclaredNetworks;
use crate::digest::short_digest;
use crate::vault::settings::VaultSettings;

const BROKERS: &str = "plugin.choria.middleware_hosts";
/// The caller ID that `init` and the documentation give the fleet connection in a network with tokens.
const FLEET_CALLER: &str = "choria=quartermaster";

/// The network as our files describe it. They are read again when they change.
#[derive(Debug, Default)]
pub struct KnownNetwork {
    source: TrustSource,
    /// `jwt_verify_cert`.
    verify_key: Option<String>,
    /// The name in our own certificate.
    certname: String,
    fleet_token: Option<WatchedFile<PolicyCaller>>,
    /// `fleet.callers`.
    listed_callers: Vec<String>,
    /// Whether choria.cfg lists its brokers, as opposed to finding them by SRV records.
    lists_brokers: bool,
    brokers: Option<OwnBrokers>,
    /// The collectives (Choria's groups of servers) that the fleet connection reaches.
    collectives: Vec<String>,
    /// The further networks of `fleet.networks`; see `networks.rs`.
    pub(crate) declared: DeclaredNetworks,
}

/// The file that shows what the network trusts.
#[derive(Debug, Default)]
enum TrustSource {
    #[default]
    Unknown,
    Ca(WatchedFile<String>),
    /// The issuer of our token.
    Token(WatchedFile<Option<[u8; 32]>>),
}

impl VaultSettings {
    pub fn network(&self) -> KnownNetwork {
        let source = match &self.security {
            Security::Insecure => TrustSource::Unknown,
            Security::File { ca, .. } => TrustSource::Ca(WatchedFile::new("CA", ca)),
            Security::Choria { token_file, .. } => {
                TrustSource::Token(WatchedFile::new("client token", token_file))
            }
        };

        KnownNetwork {
            source,
            verify_key: self.jwt_verify_cert.clone(),
            certname: self.certname.clone(),
            ..KnownNetwork::default()
        }
    }
}

impl KnownNetwork {
    /// Adds whether choria.cfg names its brokers, and the collectives and the token of the fleet connection.
    #[must_use]
    pub fn with(self, lists_brokers: bool, collectives: Vec<String>, fleet_token: Option<&PathBuf>) -> Self {
        let fleet_token = fleet_token.map(|path| WatchedFile::new("fleet.token_file", path));
        Self { fleet_token, lists_brokers, collectives, ..self }
    }

    /// Adds the brokers that accept our credentials. Only configurations that name these brokers are checked against
    /// our CA or issuer.
    #[must_use]
    pub fn with_brokers(self, brokers: OwnBrokers) -> Self {
        Self { brokers: Some(brokers), ..self }
    }

    /// Adds the caller IDs of other instances.
    #[must_use]
    pub fn with_callers(self, listed_callers: Vec<String>) -> Self {
        Self { listed_callers, ..self }
    }

    /// Whether all brokers that this configuration names are ours, so that its server can only join this network.
    /// Without [`Self::with_brokers`], that is assumed for every configuration.
    pub fn is_destination_of(&self, reply: &HelperReply) -> bool {
        self.brokers.as_ref().is_none_or(|brokers| brokers.are_destination_of(reply))
    }

    /// Why at least one instance could not reprovision a server that has this configuration.
    pub(crate) fn reprovision_obstacle(&self, reply: &HelperReply) -> Option<String> {
        reprovision_obstacle(reply, &self.current(), &self.fleet_callers())
    }

    /// The client identities of all instances' fleet connections, our own first.
    pub fn fleet_callers(&self) -> Vec<PolicyCaller> {
        let other_instances = self.listed_callers.iter().map(|id| PolicyCaller::named(id));
        std::iter::once(self.client_identity()).chain(other_instances).collect()
    }

    /// A digest of the addresses and the SRV domain of our own brokers. It is stored with a configuration, so that a
    /// rollback can tell whether our brokers have changed since.
    pub(crate) fn brokers_digest(&self) -> u64 {
        let OwnBrokers { addresses, srv_domain } = self.brokers.clone().unwrap_or_default();
        let addresses = addresses.iter().map(|(host, port)| format!("{host}:{port}"));
        let names: BTreeSet<_> = addresses.chain(srv_domain).collect();
        short_digest(Vec::from_iter(names).join(",").as_bytes())
    }

    /// Whether a server with this configuration tries at least one of our brokers. Unlike `is_destination_of`, this
    /// allows other brokers in the list, so it tests each listed broker by itself.
    pub(crate) fn shares_a_broker_with(&self, reply: &HelperReply) -> bool {
        let Some(listed) = reply.configuration.get(BROKERS).filter(|listed| listed.contains(',')) else {
            return self.is_destination_of(reply);
        };

        listed.split(',').any(|broker| {
            let configuration = [(BROKERS.to_owned(), broker.to_owned())].into();
            self.is_destination_of(&HelperReply { configuration, ..HelperReply::default() })
        })
    }

    /// Whether the client token in this file is from the same issuer as our own. The daemon passes the token of the
    /// fleet connection, to learn whether running servers trust the issuer that choria.cfg shows.
    pub fn shares_issuer_with(&self, token_file: &Path) -> bool {
        let NetworkTrust::Issuer { public_key: Some(own_issuer) } = self.current().trust else {
            return false;
        };
        let Some(token) = files::try_read(token_file) else { return false };

        issuer_of_client(&token, self.verify_key().as_ref()) == Some(own_issuer)
    }

    /// The network as the files describe it now. An unreadable file leaves its part unknown, and the connection that
    /// needs the file reports the error.
    pub fn current(&self) -> ServerNetwork {
        let now = clock::now();
        let trust = match &self.source {
            TrustSource::Unknown => NetworkTrust::Unknown,
            TrustSource::Ca(file) => {
                let ca = file.get(now, |text, _| Ok(text.to_owned()));
                NetworkTrust::Certificates { ca: ca.map_or_default(|ca| String::clone(&ca)) }
            }
            TrustSource::Token(file) => {
                let issuer = file.get(now, |text, _| Ok(issuer_of_client(text, self.verify_key().as_ref())));
                NetworkTrust::Issuer { public_key: issuer.ok().and_then(|issuer| *issuer) }
            }
        };

        ServerNetwork { trust, lists_brokers: self.lists_brokers, collectives: self.collectives.clone() }
    }

    /// The CA of choria.cfg, which verifies brokers and clients. PEM.
    pub(super) fn trusted_ca(&self) -> Option<String> {
        match self.current().trust {
            NetworkTrust::Certificates { ca } if !ca.is_empty() => Some(ca),
            _ => None,
        }
    }

    /// The key that verifies provisioning.jwt, the token of new servers. In a network with tokens, it is the
    /// issuer's.
    pub(crate) fn verify_key(&self) -> Option<VerifyKey> {
        let key_or_path = self.verify_key.as_deref()?;

        if let Ok(key) = VerifyKey::from_text(key_or_path) {
            return Some(key);
        }
        VerifyKey::from_text(&files::try_read(Path::new(key_or_path))?).ok()
    }

    /// The caller IDs of all instances. They are sorted, so that every instance writes the same policy.
    pub fn callers(&self) -> Vec<String> {
        let mut callers = BTreeSet::from([self.caller()]);
        callers.extend(self.listed_callers.iter().cloned());
        callers.into_iter().collect()
    }

    /// The caller ID with which this instance sends reprovision requests, from `fleet.token_file`. Without a readable
    /// token, the usual ID for this kind of network is assumed.
    pub fn caller(&self) -> String {
        self.client_identity().id.unwrap_or_default()
    }

    /// The client identity of our fleet connection, as the policies of a server see it.
    pub(crate) fn client_identity(&self) -> PolicyCaller {
        let parse = |text: &str, path: &Path| {
            let claims = files::parse_token("")(text, path)?.claims;
            Ok(PolicyCaller { id: Some(claims.callerid), agents: (!has_rego(text)).then_some(claims.agents) })
        };
        if let Some(file) = &self.fleet_token
            && let Ok(caller) = file.get(clock::now(), parse)
        {
            return PolicyCaller::clone(&caller);
        }

        match self.source {
            TrustSource::Token(_) => PolicyCaller::named(FLEET_CALLER),
            TrustSource::Unknown | TrustSource::Ca(_) => {
                PolicyCaller::named(&format!("choria={}", self.certname))
            }
        }
    }
}

/// Whether a client's token states its permissions as a Rego policy (Open Policy Agent). Its claim `agents` then
/// doesn't say what the client may do.
fn has_rego(token: &str) -> bool {
    let payload = token.split('.').nth(1).and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
    let claims = payload.and_then(|json| serde_json::from_slice::<serde_json::Value>(&json).ok());
    claims.is_some_and(|claims| claims.get("opa_policy").is_some_and(|policy| policy != ""))
}
