//! The tokens and the broker's configuration of a new Choria network.
//!
//! The token in provisioning.jwt is built into machine images, and lets a new server connect and wait for its
//! configuration. In an issuer network, all other credentials are tokens too, and go back to the organisation's
//! issuer. Other networks use certificates.

use std::fmt::Write as _;

use quartermaster_kit::time::WallClock;
use serde_json::value::RawValue;

use super::chain::{IssueError, NOT_BEFORE_SLACK, issuer_signature, organisation_claim, sign_claims};
use super::ksuid::Ksuid;
use super::sign::SigningKey;
use super::token::{
    ClientClaims, ClientPermissions, DEFAULT_OU, PURPOSE_CLIENT, PURPOSE_PROVISIONING, PURPOSE_SERVER,
    ProvisioningClaims, ServerClaims, StandardClaims,
};

/// The port of a broker's peers is this much higher than that of its clients, like Choria's 5222 and 4222.
pub const PEER_PORT_OFFSET: u16 = 1000;

/// When a token is issued, and for how many seconds. `None`: it never expires.
#[derive(Debug, Clone, Copy)]
pub struct TokenTerms {
    pub now: WallClock,
    pub seconds: Option<i64>,
    /// The random part of the token's ID.
    pub random: [u8; 16],
}

impl TokenTerms {
    fn claims(self, purpose: &str, public_key: Option<String>) -> StandardClaims {
        let now = self.now.seconds();
        StandardClaims {
            purpose: purpose.to_owned(),
            public_key,
            iss: Some("Quartermaster".to_owned()),
            exp: self.seconds.map(|seconds| now.saturating_add(seconds)),
            nbf: Some(now.saturating_sub(NOT_BEFORE_SLACK)),
            iat: Some(now),
            jti: Some(Ksuid::new(now, self.random).to_string()),
            ..StandardClaims::default()
        }
    }
}

/// The content of provisioning.jwt.
pub struct ImageToken<'a> {
    /// The shared secret by which the provisioner proves itself to waiting servers.
    pub token: &'a str,
    /// Brokers, separated by commas.
    pub urls: &'a str,
    pub is_protocol_2: bool,
    pub is_upgradable: bool,
    pub extensions: Option<Box<RawValue>>,
    /// The facts files of provisioning mode, separated by colons.
    pub facts: &'a str,
}

impl ImageToken<'_> {
    pub fn sign(self, key: &SigningKey, terms: TokenTerms) -> Result<String, IssueError> {
        sign_claims(&self.claims(terms), key)
    }

    pub fn claims(self, terms: TokenTerms) -> ProvisioningClaims {
        let standard = StandardClaims {
            sub: Some(PURPOSE_PROVISIONING.to_owned()),
            ..terms.claims(PURPOSE_PROVISIONING, None)
        };

        // The short names are Choria's. With `chpd`, a server waits to be provisioned unless its
        // configuration says otherwise. Left unset are protocol security (`chs`), which current servers
        // ignore, an SRV domain (`chsrv`), a registration file (`chrd`), and a NATS user and password
        // (`chusr`, `chpwd`).
        ProvisioningClaims {
            token: self.token.to_owned(),
            is_secure: false,
            brokers: self.urls.to_owned(),
            srv_domain: String::new(),
            provisions_by_default: true,
            registration_file: String::new(),
            facts_files: self.facts.to_owned(),
            nats_user: String::new(),
            nats_password: String::new(),
            extensions: self.extensions,
            ou: DEFAULT_OU.to_owned(),
            v2: self.is_protocol_2,
            update: self.is_upgradable,
            standard,
        }
    }
}

/// What a client token is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientRole {
    /// Signs server tokens, and may log in as provisioner, like the one token of a Choria Provisioner.
    SigningProvisioner,
    /// Only signs server tokens.
    Signer,
    Provisioner,
    /// Reaches running servers, and creates the buckets of a cluster.
    Fleet,
    /// A person's `choria` command.
    Admin,
}

impl ClientRole {
    fn permissions(self) -> ClientPermissions {
        let none = ClientPermissions::default();
        let fleet = ClientPermissions {
            fleet_management: true,
            events_viewer: true,
            streams_admin: true,
            streams_user: true,
            governor: true,
            ..none
        };

        match self {
            Self::Signer => none,
            Self::Provisioner | Self::SigningProvisioner => {
                ClientPermissions { provisioner: true, election_user: true, streams_user: true, ..none }
            }
            Self::Fleet => fleet,
            Self::Admin => ClientPermissions { election_user: true, ..fleet },
        }
    }

    /// A token for the owner of `key`, whose caller ID is `choria=NAME`.
    pub fn token(
        self,
        name: &str,
        key: &SigningKey,
        issuer: &SigningKey,
        terms: TokenTerms,
    ) -> Result<String, IssueError> {
        let may_issue = matches!(self, Self::Signer | Self::SigningProvisioner);
        let agents: &[&str] =
            if self == Self::Fleet { &[REPROVISION_ACTION, READ_FACTS_ACTION] } else { &[] };

        // An empty `tcs` makes `renew_client_token` add the signature that allows issuing tokens.
        let claims = ClientClaims {
            callerid: format!("choria={name}"),
            agents: agents.iter().map(|action| (*action).to_owned()).collect(),
            ou: DEFAULT_OU.to_owned(),
            permissions: self.permissions(),
            pub_subjects: Vec::new(),
            sub_subjects: Vec::new(),
            standard: StandardClaims {
                public_key: key.ed25519_public().map(hex::encode),
                tcs: may_issue.then(String::new),
                ..StandardClaims::default()
            },
        };

        renew_client_token(claims, issuer, terms)
    }
}

/// What a token needs among its `agents` to reprovision servers with `aaasvc`.
pub(crate) const REPROVISION_ACTION: &str = "choria_provision.reprovision";

/// What it needs to read their facts.
const READ_FACTS_ACTION: &str = "rpcutil.inventory";

/// A new token for the same client, key and permissions.
pub fn renew_client_token(
    old: ClientClaims,
    issuer: &SigningKey,
    terms: TokenTerms,
) -> Result<String, IssueError> {
    // A client may issue tokens if it has a trust chain signature (`tcs`) directly from the issuer, and not
    // from another such client (`is_chained`). That covers the token's id, so it must be made again.
    let may_issue = old.standard.tcs.is_some() && !old.standard.is_chained();

    let mut standard = terms.claims(PURPOSE_CLIENT, old.standard.public_key.clone());
    if let (true, Some(id), Some(key)) = (may_issue, &standard.jti, &standard.public_key) {
        standard.tcs = Some(issuer_signature(issuer, id, key)?);
        standard.iss = issuer.ed25519_public().as_ref().map(organisation_claim);
    }

    sign_claims(&ClientClaims { standard, ..old }, issuer)
}

/// The token that a broker of an issuer network needs.
pub fn broker_token(
    name: &str,
    key: &SigningKey,
    issuer: &SigningKey,
    terms: TokenTerms,
) -> Result<String, IssueError> {
    let claims = ServerClaims {
        identity: name.to_owned(),
        collectives: vec![DEFAULT_OU.to_owned()],
        permissions: None,
        ou: DEFAULT_OU.to_owned(),
        pub_subjects: Vec::new(),
        standard: terms.claims(PURPOSE_SERVER, key.ed25519_public().map(hex::encode)),
    };
    sign_claims(&claims, issuer)
}

/// The configuration of a Choria broker with JetStream.
pub struct BrokerFile<'a> {
    pub name: &'a str,
    pub port: u16,
    /// `None`: every address.
    pub listen: Option<&'a str>,
    /// All brokers of the cluster with the ports of their clients. Empty for a single one.
    pub peers: &'a [(String, u16)],
    /// The directory with its files: `broker.pem` and `broker.key`; with an issuer also `broker.seed` and
    /// `broker.jwt`, otherwise `ca.pem` and `image.public`, which verifies provisioning.jwt.
    pub folder: &'a str,
    pub issuer: Option<[u8; 32]>,
    /// `None` for a broker that only has servers in service. It needs no `image.public`.
    pub provisioning_password: Option<&'a str>,
    pub system_password: &'a str,
}

impl BrokerFile<'_> {
    /// With JetStream's data below its directory.
    pub fn text(&self) -> String {
        self.text_with_store(&format!("{}/streams", self.folder))
    }

    pub fn text_with_store(&self, store: &str) -> String {
        let Self { name, port, folder, .. } = self;
        let mut text = String::new();
        let mut set = |key: &str, value: &dyn std::fmt::Display| {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{key} = {value}");
        };

        set("identity", name);
        set("loglevel", &"warn");
        set("plugin.choria.use_srv", &false);
        set("plugin.choria.broker_network", &true);
        set("plugin.choria.network.client_port", port);
        if let Some(address) = &self.listen {
            set("plugin.choria.network.listen_address", address);
        }

        // The default of 2 s is too short when thousands of servers connect at once. Older brokers read no
        // unit.
        set("plugin.choria.network.tls_timeout", &30);
        set("plugin.choria.network.auth_timeout", &30);

        set("plugin.choria.network.system.user", &"system");
        set("plugin.choria.network.system.password", &self.system_password);
        if let Some(password) = &self.provisioning_password {
            set("plugin.choria.network.provisioning.client_password", password);
        }

        if !self.peers.is_empty() {
            let url = |(name, port): &(String, u16)| {
                format!("nats://{name}:{}", port.saturating_add(PEER_PORT_OFFSET))
            };
            set("plugin.choria.network.peer_port", &port.saturating_add(PEER_PORT_OFFSET));
            set("plugin.choria.network.peers", &self.peers.iter().map(url).collect::<Vec<_>>().join(","));
        }

        set("plugin.choria.network.stream.store", &store);
        // Without these numbers, the broker waits up to a minute before it creates its streams.
        for stream in ["event", "machine", "advisory", "executor", "leader_election"] {
            set(&format!("plugin.choria.network.stream.{stream}_replicas"), &self.peers.len().clamp(1, 3));
        }

        let provider = if self.issuer.is_some() { "choria" } else { "file" };
        set("plugin.security.provider", &provider);

        let mut files = vec![("certificate", "broker.pem"), ("key", "broker.key")];
        if let Some(issuer) = self.issuer {
            set("plugin.security.issuer.names", &DEFAULT_OU);
            set(&format!("plugin.security.issuer.{DEFAULT_OU}.public"), &hex::encode(issuer));
            files.extend([("seed_file", "broker.seed"), ("token_file", "broker.jwt")]);
        } else {
            if self.provisioning_password.is_some() {
                set("plugin.choria.network.provisioning.signer_cert", &format!("{folder}/image.public"));
            }
            files.push(("ca", "ca.pem"));
        }

        for (key, file) in files {
            set(&format!("plugin.security.{provider}.{key}"), &format!("{folder}/{file}"));
        }

        text
    }
}
