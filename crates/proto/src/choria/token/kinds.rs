//! The three kinds of tokens: of a server that wants to be provisioned (provisioning.jwt), of a provisioned
//! server, and of a client such as the provisioner itself.
//!
//! Each reader checks the token's purpose, so that one kind can't pass for another with the same signing key. The
//! `parse_` functions check neither its signature nor its times.
//!
//! The organisation's issuer signs tokens itself, or allows a chain issuer to. A token from the latter is
//! *chained*: `iss` names that key, `tcs` has the signatures that lead to the organisation, and `issexp` says
//! when the chain issuer expires. `ou` names the organisation.

use std::fmt;

use quartermaster_kit::time::WallClock;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::claims::{or_default, sorted_object};
use super::{
    Claims, DEFAULT_OU, PURPOSE_CLIENT, PURPOSE_PROVISIONING, PURPOSE_SERVER, StandardClaims, TokenError,
    VerifyKey, check_times, decode, decode_unverified,
};
use crate::choria::chain::{self, ChainError};
use crate::choria::token::bounded_for_message;

/// The claims of a provisioning token, with the names and the order of the Choria Provisioner. `Debug` shows
/// neither the token nor the password.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProvisioningClaims {
    /// The shared provisioning token in clear text. Secret.
    #[serde(rename = "cht", deserialize_with = "or_default")]
    pub token: String,
    /// Protocol security. Current servers ignore it.
    #[serde(rename = "chs", deserialize_with = "or_default")]
    pub is_secure: bool,
    /// Brokers, separated by commas.
    #[serde(rename = "chu", deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub brokers: String,
    /// SRV domain for finding brokers.
    #[serde(rename = "chsrv", deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub srv_domain: String,
    #[serde(rename = "chpd", deserialize_with = "or_default")]
    pub provisions_by_default: bool,
    #[serde(rename = "chrd", deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub registration_file: String,
    /// Paths, separated by colons.
    #[serde(rename = "chf", deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub facts_files: String,
    #[serde(rename = "chusr", deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub nats_user: String,
    /// Secret.
    #[serde(rename = "chpwd", deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub nats_password: String,
    /// Custom data: an object with sorted keys, or `None`.
    #[serde(deserialize_with = "sorted_object")]
    pub extensions: Option<Box<RawValue>>,
    #[serde(deserialize_with = "or_default")]
    pub ou: String,
    /// Whether the server uses protocol 2.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "std::ops::Not::not")]
    pub v2: bool,
    /// Whether `release_update` is allowed.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "std::ops::Not::not")]
    pub update: bool,
    #[serde(flatten, skip_deserializing)]
    pub standard: StandardClaims,
}

impl fmt::Debug for ProvisioningClaims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProvisioningClaims")
            .field("ou", &bounded_for_message(&self.ou))
            .field("v2", &self.v2)
            .field("update", &self.update)
            .field("exp", &self.standard.exp)
            .finish_non_exhaustive()
    }
}

impl ProvisioningClaims {
    fn read(claims: &Claims) -> Result<Self, TokenError> {
        let mut read = Self { standard: claims.read()?, ..claims.read()? };
        if read.ou.is_empty() {
            DEFAULT_OU.clone_into(&mut read.ou);
        }

        // A provisioning token may state its purpose in `sub` instead.
        if read.standard.sub.as_deref() != Some(PURPOSE_PROVISIONING) {
            read.standard.check_purpose(PURPOSE_PROVISIONING)?;
        }
        Ok(read)
    }

    /// The claims as JSON for the helper: compact, in the order of the Choria Provisioner, without empty claims.
    ///
    /// # Errors
    /// Never fails in practice: these types can always be encoded.
    pub fn helper_json(&self) -> Result<Box<RawValue>, TokenError> {
        serde_json::value::to_raw_value(self)
            .map_err(|_| TokenError::Malformed { what: "claims cannot be encoded" })
    }
}

/// A provisioning token with verified signature and purpose. These stay valid, so only the times must be
/// checked on each use.
#[derive(Debug, Clone)]
pub struct SignedProvisioning(ProvisioningClaims);

impl SignedProvisioning {
    /// Verifies the signature and the purpose (claim `purpose` or `sub`).
    pub fn verify(jwt: &str, key: &VerifyKey) -> Result<Self, TokenError> {
        ProvisioningClaims::read(&decode(jwt, key)?).map(Self)
    }

    /// Returns the claims if the token is valid at `now`. If it has a trust chain signature, its chain issuer
    /// must not have expired either.
    pub fn at(&self, now: WallClock) -> Result<ProvisioningClaims, TokenError> {
        let Self(claims) = self;
        check_times(&claims.standard, now)?;

        if claims.standard.tcs.is_some() {
            if !claims.standard.is_chained() {
                return Err(TokenError::Chain(ChainError::NotChained));
            }
            if let Some(at) = claims.standard.issexp
                && now >= WallClock::from_seconds(at)
            {
                return Err(TokenError::Chain(ChainError::IssuerExpired { at, now: now.seconds() }));
            }
        }

        Ok(claims.clone())
    }
}

/// Verifies a provisioning token completely.
pub fn verify_provisioning(
    jwt: &str,
    key: &VerifyKey,
    now: WallClock,
) -> Result<ProvisioningClaims, TokenError> {
    SignedProvisioning::verify(jwt, key)?.at(now)
}

/// Reads a provisioning token like the server that owns it: only verifies its purpose.
pub fn parse_provisioning(jwt: &str) -> Result<ProvisioningClaims, TokenError> {
    ProvisioningClaims::read(&decode_unverified(jwt)?)
}

/// Additional permissions of a server. False values are not written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServerPermissions {
    /// Publish to submission streams.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub submission: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub streams: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub governor: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub service_host: bool,
}

/// The claims of a server token, in the order in which they are written.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerClaims {
    #[serde(deserialize_with = "or_default")]
    pub identity: String,
    /// At least one.
    #[serde(deserialize_with = "or_default")]
    pub collectives: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permissions: Option<ServerPermissions>,
    #[serde(deserialize_with = "or_default")]
    pub ou: String,
    /// Additional subjects that the server may publish to.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub pub_subjects: Vec<String>,
    #[serde(flatten, skip_deserializing)]
    pub standard: StandardClaims,
}

impl ServerClaims {
    fn read(claims: &Claims) -> Result<Self, TokenError> {
        let read = Self { standard: claims.read()?, ..claims.read()? };
        if read.identity.is_empty() {
            return Err(TokenError::Missing { claim: "identity" });
        }
        read.standard.check_purpose(PURPOSE_SERVER)?;
        Ok(read)
    }
}

/// Verifies a server token. `key` must have signed it directly or, if it is the organisation issuer's Ed25519
/// key, through a chain issuer.
pub fn verify_server(jwt: &str, key: &VerifyKey, now: WallClock) -> Result<ServerClaims, TokenError> {
    // The unverified claims only serve to find the signing key, whose chain `signing_key_of` verifies.
    let issuer: StandardClaims = decode_unverified(jwt)?.read()?;
    if issuer.tcs.is_some() && !issuer.is_chained() {
        return Err(TokenError::Chain(ChainError::NotChained));
    }

    let key = chain::signing_key_of(&issuer, key, now).map_err(TokenError::Chain)?;
    let claims = ServerClaims::read(&decode(jwt, &key)?)?;
    check_times(&claims.standard, now)?;
    Ok(claims)
}

/// Reads a server token like the server that owns it: only verifies its purpose.
pub fn parse_server(jwt: &str) -> Result<ServerClaims, TokenError> {
    ServerClaims::read(&decode_unverified(jwt)?)
}

/// Permissions of a client. False values are not written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClientPermissions {
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub streams_admin: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub streams_user: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub events_viewer: bool,
    /// Use leader elections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub election_user: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub system_user: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub governor: bool,
    /// Administer the organisation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub org_admin: bool,
    /// Manage the fleet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fleet_management: bool,
    /// Manage the fleet, but only with requests signed by a signing service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub signed_fleet_management: bool,
    /// Marks a long-lived service token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub service: bool,
    /// Sign requests for others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub authentication_delegator: bool,
    /// Log in as provisioner.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub provisioner: bool,
}

/// The claims of a client token that are used here, in the order in which they are written.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientClaims {
    /// Can have any format.
    #[serde(deserialize_with = "or_default")]
    pub callerid: String,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub agents: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub ou: String,
    #[serde(deserialize_with = "or_default")]
    pub permissions: ClientPermissions,
    /// Additional subjects that the client may publish to.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub pub_subjects: Vec<String>,
    /// Additional subjects that the client may subscribe to.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub sub_subjects: Vec<String>,
    #[serde(flatten, skip_deserializing)]
    pub standard: StandardClaims,
}

impl ClientClaims {
    fn read(claims: &Claims) -> Result<Self, TokenError> {
        let read = Self { standard: claims.read()?, ..claims.read()? };
        if read.callerid.is_empty() {
            return Err(TokenError::Missing { claim: "callerid" });
        }
        read.standard.check_purpose(PURPOSE_CLIENT)?;
        Ok(read)
    }
}

/// Reads our own client token without verifying its signature or times: only the broker has the key to verify
/// it.
pub fn parse_client(jwt: &str) -> Result<ClientClaims, TokenError> {
    ClientClaims::read(&decode_unverified(jwt)?)
}

/// The public key of the organisation's issuer that stands behind a client token. `candidate` is tried if the
/// token doesn't name it.
pub fn issuer_of_client(jwt: &str, candidate: Option<&VerifyKey>) -> Option<[u8; 32]> {
    let standard = parse_client(jwt).ok()?.standard;
    let named = standard
        .iss
        .as_deref()
        .and_then(|iss| VerifyKey::from_text(iss.strip_prefix(chain::ISSUER_PREFIX)?).ok());
    let key = named.as_ref().or(candidate)?;

    // As of the time of issue, so that an expired token still shows its issuer.
    let signing_key = chain::signing_key_of(&standard, key, WallClock::from_seconds(standard.iat?)).ok()?;
    match (decode(jwt, &signing_key), key) {
        (Ok(_), VerifyKey::Ed25519(key)) => Some(*key),
        _ => None,
    }
}
