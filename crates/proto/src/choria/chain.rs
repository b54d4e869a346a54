//! The chain of trust, and the server tokens issued with it.
//!
//! The organisation's issuer signs the chain issuer (our own client token and its key), and the chain issuer
//! signs server tokens. The signed data is always ASCII: ids and hex strings, joined by dots. The claim `tcs`
//! (trust chain signature) carries the signatures, so the public key of the organisation's issuer is enough
//! to verify a token.
//!
//! The helper can ask for certain claims, but a token never expires later than that of its chain issuer,
//! because it would stop verifying then.

use crate::date::rfc3339;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quartermaster_kit::time::WallClock;
use secrecy::SecretString;

use crate::choria::identity::Identity;
use crate::choria::ksuid::Ksuid;
use crate::choria::sign::{SignError, SigningKey, bytes_from_hex, ed25519_verifies};
use crate::choria::token::{
    ClientClaims, DEFAULT_OU, PURPOSE_SERVER, ServerClaims, ServerPermissions, StandardClaims, VerifyKey,
};

/// Prefix of `iss` in the token of a chain issuer, which the organisation's issuer signed.
pub(crate) const ISSUER_PREFIX: &str = "I-";
/// Prefix of `iss` in tokens signed by a chain issuer.
pub(crate) const CHAIN_PREFIX: &str = "C-";

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ChainError {
    /// The signing token was not created for issuing tokens.
    #[error("no Trust Chain Signature claim in JWT Signing Token")]
    NoTrustChainSignature,
    #[error("the token has no `{claim}` claim, which is required for the chain of trust")]
    Missing { claim: &'static str },
    /// `tcs` is set, but `iss` is not a chain issuer.
    #[error("claim `tcs` is present but `iss` is not a chain issuer (`{CHAIN_PREFIX}…`)")]
    NotChained,
    #[error("the token is expired: it ended {}, and now is {}", rfc3339(*.at), rfc3339(*.now))]
    Expired { at: i64, now: i64 },
    /// The chain issuer's own token has expired.
    #[error("the issuer's token is expired: it ended {}, and now is {}", rfc3339(*.at), rfc3339(*.now))]
    IssuerExpired { at: i64, now: i64 },
    /// A claim has the wrong format.
    #[error("claim `{claim}` is not in the format that the chain of trust requires")]
    Form { claim: &'static str },
    /// The timestamp in the token's id differs from `iat`.
    #[error("id is not based on issued time")]
    IdNotFromIssuedTime,
    #[error("the chain issuer's token was not signed by the organization issuer")]
    IssuerSignature,
    /// The chain issuer didn't sign this token.
    #[error("the token's ID was not signed by its chain issuer")]
    TokenSignature,
    #[error("the chain of trust needs Ed25519 keys")]
    NotEd25519,
    /// The signing token was issued for another key.
    #[error("the signing key does not match the `public_key` of the signing token")]
    ForeignKey,
    #[error("failed to sign the chain of trust")]
    Sign,
}

/// The chain issuer, as described by its own token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainIssuer {
    /// `jti` of its token.
    pub jti: String,
    /// Its Ed25519 public key: 64 lower-case hex digits.
    pub public_key: String,
    /// The organisation's signature from its token.
    pub tcs: String,
    /// Expiry of its token, in Unix seconds.
    pub exp: i64,
}

impl ChainIssuer {
    /// Reads the chain issuer from the signing token.
    ///
    /// # Errors
    /// [`ChainError::NoTrustChainSignature`] if the token was not created with `--issuer`,
    /// [`ChainError::Missing`] for other missing claims.
    pub fn from_client(claims: &ClientClaims) -> Result<Self, ChainError> {
        let standard = &claims.standard;
        let missing = |claim| ChainError::Missing { claim };
        Ok(Self {
            tcs: standard.tcs.clone().ok_or(ChainError::NoTrustChainSignature)?,
            jti: standard.jti.clone().ok_or(missing("jti"))?,
            public_key: standard.public_key.clone().ok_or(missing("public_key"))?,
            exp: standard.exp.ok_or(missing("exp"))?,
        })
    }

    /// `iss` of the tokens that this issuer signs.
    pub(crate) fn issuer_claim(&self) -> String {
        format!("{CHAIN_PREFIX}{}.{}", self.jti, self.public_key)
    }

    fn check_key(&self, key: &SigningKey) -> Result<(), ChainError> {
        let public = key.ed25519_public().ok_or(ChainError::NotEd25519)?;
        if hex::encode(public) == self.public_key { Ok(()) } else { Err(ChainError::ForeignKey) }
    }

    /// `tcs` of the token with id `jti`. `key` must be this issuer's key.
    pub fn trust_signature(&self, key: &SigningKey, jti: &str) -> Result<String, ChainError> {
        self.check_key(key)?;
        let signature = key.sign(format!("{jti}.{}", self.tcs).as_bytes()).map_err(|_| ChainError::Sign)?;
        Ok(format!("{}.{}", self.tcs, hex::encode(signature)))
    }
}

/// `iss` of a chain issuer's own token: contains the organisation's public key.
pub fn organisation_claim(organisation_public: &[u8; 32]) -> String {
    format!("{ISSUER_PREFIX}{}", hex::encode(organisation_public))
}

/// `tcs` of a chain issuer's own token: the organisation's signature of the token's id and key.
pub fn issuer_signature(
    organisation: &SigningKey,
    jti: &str,
    public_key: &str,
) -> Result<String, ChainError> {
    organisation.ed25519_public().ok_or(ChainError::NotEd25519)?;
    let signature =
        organisation.sign(format!("{jti}.{public_key}").as_bytes()).map_err(|_| ChainError::Sign)?;
    Ok(hex::encode(signature))
}

/// Verifies the chain from a token up to the organisation's issuer, including the expiry of the token and of
/// its issuer. Returns the key that must have signed the token. The caller must still verify that signature.
pub fn verify_chain(
    token: &StandardClaims,
    organisation: &[u8; 32],
    now: WallClock,
) -> Result<[u8; 32], ChainError> {
    let require_claim = |claim: &'static str, value: Option<&str>| {
        value.filter(|text| !text.is_empty()).map(ToOwned::to_owned).ok_or(ChainError::Missing { claim })
    };
    let iss = require_claim("iss", token.iss.as_deref())?;
    let tcs = require_claim("tcs", token.tcs.as_deref())?;
    let jti = require_claim("jti", token.jti.as_deref())?;
    require_claim("public_key", token.public_key.as_deref())?;
    let iat = token.iat.ok_or(ChainError::Missing { claim: "iat" })?;
    let exp = token.exp.ok_or(ChainError::Missing { claim: "exp" })?;
    let issexp = token.issexp.ok_or(ChainError::Missing { claim: "issexp" })?;

    let id: Ksuid = jti.parse().map_err(|_| ChainError::Form { claim: "jti" })?;
    if id.seconds() != iat {
        return Err(ChainError::IdNotFromIssuedTime);
    }

    let issuer = iss.strip_prefix(CHAIN_PREFIX).ok_or(ChainError::NotChained)?;
    let (issuer_jti, issuer_public) = split_at_dot("iss", issuer)?;
    let (by_organisation, by_issuer) = split_at_dot("tcs", &tcs)?;
    let issuer_key: [u8; 32] =
        bytes_from_hex("iss", issuer_public).map_err(|_| ChainError::Form { claim: "iss" })?;

    let signed_by_organisation = format!("{issuer_jti}.{issuer_public}");
    if !ed25519_verifies(organisation, signed_by_organisation.as_bytes(), &parse_signature(by_organisation)?)
    {
        return Err(ChainError::IssuerSignature);
    }
    let signed = format!("{jti}.{by_organisation}");
    if !ed25519_verifies(&issuer_key, signed.as_bytes(), &parse_signature(by_issuer)?) {
        return Err(ChainError::TokenSignature);
    }

    let now = now.seconds();
    if now >= exp {
        return Err(ChainError::Expired { at: exp, now });
    }
    if now >= issexp {
        return Err(ChainError::IssuerExpired { at: issexp, now });
    }

    Ok(issuer_key)
}

/// The key that must have signed a server or client token: the chain issuer's key if the token names one and
/// the configured key is an organisation's Ed25519 key, otherwise the configured key.
pub(crate) fn signing_key_of(
    token: &StandardClaims,
    configured: &VerifyKey,
    now: WallClock,
) -> Result<VerifyKey, ChainError> {
    match configured {
        VerifyKey::Ed25519(organisation) if token.is_chained() => {
            verify_chain(token, organisation, now).map(VerifyKey::Ed25519)
        }
        _ => Ok(configured.clone()),
    }
}

fn split_at_dot<'a>(claim: &'static str, text: &'a str) -> Result<(&'a str, &'a str), ChainError> {
    match text.split_once('.') {
        Some((first, second)) if !first.is_empty() && !second.is_empty() && !second.contains('.') => {
            Ok((first, second))
        }
        _ => Err(ChainError::Form { claim }),
    }
}

fn parse_signature(text: &str) -> Result<[u8; 64], ChainError> {
    bytes_from_hex("tcs", text).map_err(|_| ChainError::Form { claim: "tcs" })
}

/// `iss` of tokens without a chain of trust, the same text as the Choria Provisioner uses.
pub const ISSUER_TEXT: &str = "Choria Provisioner";

/// Requested validities up to this many seconds are treated as mistakes, like in the Choria Provisioner.
pub const MIN_VALIDITY: i64 = 3600;

/// Seconds between `nbf` and `iat`, so that brokers whose clock is slightly behind accept a new token
/// immediately.
pub const NOT_BEFORE_SLACK: i64 = 60;

/// The content of a server token.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServerTokenOrder {
    /// The server's identity, as discovered.
    pub identity: String,
    /// The server's public key from gen25519: 64 hex digits. The server has already proven that it owns the
    /// key.
    pub public_key: String,
    /// The groups of servers, each with its own subjects, that it may join. Never empty.
    pub collectives: Vec<String>,
    pub ou: String,
    /// `None` if the helper didn't set any.
    pub permissions: Option<ServerPermissions>,
    pub pub_subjects: Vec<String>,
    /// The expiry that the helper asked for, in Unix seconds.
    pub exp: Option<i64>,
}

impl ServerTokenOrder {
    /// Creates the order for one server. `public_key` is the key that the server has proven to own.
    ///
    /// Collectives come from the first of these that is set: the helper's `server_claims`; `collectives` in
    /// the `configuration` (separated by commas, not trimmed); `choria` if the configuration sets
    /// `plugin.security.provider` to `choria`; `mcollective`. The organisation is `choria` unless the claims
    /// name one.
    pub fn new(
        identity: &Identity,
        public_key: [u8; 32],
        claims: Option<&ServerClaimsOrder>,
        configuration: &BTreeMap<String, String>,
    ) -> Self {
        let collectives = token_collectives(claims, configuration);
        let claims = claims.cloned().unwrap_or_default();
        Self {
            identity: identity.to_string(),
            public_key: hex::encode(public_key),
            collectives,
            ou: claims.ou.unwrap_or_else(|| DEFAULT_OU.to_owned()),
            permissions: claims.permissions,
            pub_subjects: claims.pub_subjects,
            exp: claims.exp,
        }
    }
}

pub(crate) fn token_collectives(
    claims: Option<&ServerClaimsOrder>,
    configuration: &BTreeMap<String, String>,
) -> Vec<String> {
    if let Some(claims) = claims.filter(|claims| !claims.collectives.is_empty()) {
        return claims.collectives.clone();
    }

    match configuration.get("collectives") {
        Some(list) if !list.is_empty() => list.split(',').map(ToOwned::to_owned).collect(),
        _ if configuration.get("plugin.security.provider").is_some_and(|name| name == "choria") => {
            vec!["choria".to_owned()]
        }
        _ => vec!["mcollective".to_owned()],
    }
}

/// The key that signs server tokens and, in organisations with a chain of trust, our place in that chain.
pub struct TokenIssuer {
    key: Arc<SigningKey>,
    chain: Option<ChainIssuer>,
}

impl fmt::Debug for TokenIssuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenIssuer").field("key", &self.key).field("chained", &self.chain.is_some()).finish()
    }
}

impl TokenIssuer {
    /// Creates an issuer. `signing_token` is the content of the configured signing token.
    ///
    /// # Errors
    /// [`ChainError`] if the signing token can't issue tokens or belongs to another key.
    pub fn new(
        key: impl Into<Arc<SigningKey>>,
        signing_token: Option<&ClientClaims>,
    ) -> Result<Self, ChainError> {
        let key = key.into();
        let chain = signing_token.map(ChainIssuer::from_client).transpose()?;
        if let Some(chain) = &chain {
            chain.check_key(&key)?;
        }

        Ok(Self { key, chain })
    }

    pub const fn chain(&self) -> Option<&ChainIssuer> {
        self.chain.as_ref()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error("failed to issue a server token: {what} is empty")]
    Empty { what: &'static str },
    #[error("failed to issue a server token")]
    Chain(#[from] ChainError),
    #[error("failed to sign a server token")]
    Sign(#[from] SignError),
    #[error("failed to encode the claims of a server token")]
    Encode(#[from] serde_json::Error),
}

/// The helper asked for a validity of an hour or less, so the configured validity was used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "ignoring `server_claims.exp` ({exp}), because it is {validity} s from now and must be more than an hour: \
     using the configured validity of {used} s"
)]
pub struct IssueWarning {
    /// The expiry that the helper asked for, in Unix seconds.
    pub exp: i64,
    /// Seconds until that expiry; negative if it is in the past.
    pub validity: i64,
    /// The validity used instead, in seconds.
    pub used: i64,
}

#[derive(Debug)]
pub struct IssuedServerToken {
    /// The token, as sent in `configure`.
    pub jwt: SecretString,
    pub claims: ServerClaims,
    /// Set if the requested validity was corrected.
    pub warning: Option<IssueWarning>,
}

/// Builds and signs a server token. `default_validity` is the configured `server_jwt_validity` in seconds.
/// `random` makes the token's id unique; the timestamp in the id equals `iat`, as the chain of trust
/// requires.
pub fn issue_server_token(
    order: &ServerTokenOrder,
    issuer: &TokenIssuer,
    default_validity: i64,
    now: WallClock,
    random: [u8; 16],
) -> Result<IssuedServerToken, IssueError> {
    for (what, is_empty) in [
        ("identity", order.identity.is_empty()),
        ("public_key", order.public_key.is_empty()),
        ("collectives", order.collectives.is_empty()),
    ] {
        if is_empty {
            return Err(IssueError::Empty { what });
        }
    }

    let iat = now.seconds();
    let jti = Ksuid::new(iat, random).to_string();
    let (mut exp, warning) = choose_expiry(order.exp, default_validity, iat);
    let (iss, tcs, issexp) = match &issuer.chain {
        None => (ISSUER_TEXT.to_owned(), None, None),
        Some(chain) => {
            if iat >= chain.exp {
                return Err(ChainError::IssuerExpired { at: chain.exp, now: iat }.into());
            }
            // A token stops verifying when that of its chain issuer expires.
            exp = exp.min(chain.exp);
            (chain.issuer_claim(), Some(chain.trust_signature(&issuer.key, &jti)?), Some(chain.exp))
        }
    };

    let claims = ServerClaims {
        identity: order.identity.clone(),
        collectives: order.collectives.clone(),
        permissions: order.permissions,
        ou: if order.ou.is_empty() { DEFAULT_OU.to_owned() } else { order.ou.clone() },
        pub_subjects: order.pub_subjects.clone(),
        standard: StandardClaims {
            purpose: PURPOSE_SERVER.to_owned(),
            tcs,
            public_key: Some(order.public_key.clone()),
            issexp,
            iss: Some(iss),
            sub: None,
            exp: Some(exp),
            nbf: Some(iat.saturating_sub(NOT_BEFORE_SLACK)),
            iat: Some(iat),
            jti: Some(jti),
        },
    };

    let jwt = SecretString::from(sign_claims(&claims, &issuer.key)?);
    Ok(IssuedServerToken { jwt, claims, warning })
}

/// Signs any claims as a JSON Web Token. `alg` depends on the key's type.
pub fn sign_claims<T: serde::Serialize>(claims: &T, key: &SigningKey) -> Result<String, IssueError> {
    let header = format!(r#"{{"alg":"{}","typ":"JWT"}}"#, key.algorithm());
    let mut jwt = URL_SAFE_NO_PAD.encode(header);
    jwt.push('.');
    URL_SAFE_NO_PAD.encode_string(serde_json::to_vec(claims)?, &mut jwt);

    let signature = key.sign(jwt.as_bytes())?;
    jwt.push('.');
    URL_SAFE_NO_PAD.encode_string(signature, &mut jwt);
    Ok(jwt)
}

fn choose_expiry(wanted: Option<i64>, default_validity: i64, iat: i64) -> (i64, Option<IssueWarning>) {
    let default = iat.saturating_add(default_validity);
    let Some(exp) = wanted else { return (default, None) };

    let validity = exp.saturating_sub(iat);
    if validity > MIN_VALIDITY {
        return (exp, None);
    }
    (default, Some(IssueWarning { exp, validity, used: default_validity }))
}

/// The claims that a helper wants for the host's server token. Missing ones get defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerClaimsOrder {
    /// Expiry, in Unix seconds.
    pub exp: Option<i64>,
    /// Empty if the helper didn't set any.
    pub collectives: Vec<String>,
    pub ou: Option<String>,
    /// `Some` writes the permissions into the token even if all are false.
    pub permissions: Option<ServerPermissions>,
    /// Additional subjects that the server may publish to.
    pub pub_subjects: Vec<String>,
}
