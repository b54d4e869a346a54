//! Reads the claims of Choria's JSON Web Tokens. As in Go, a claim that is `null` counts as missing.
//!
//! `decode` verifies the signature, and only with an algorithm of the given key. Its caller must still check
//! the times and the purpose.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use quartermaster_kit::json::{self, Limits};
use quartermaster_kit::time::WallClock;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::{TokenError, VerifyKey};
use crate::choria::chain::CHAIN_PREFIX;
use crate::choria::fields;
use crate::choria::token::bounded_for_message;

/// Maximum length of a token, in bytes.
// limit: certificates, keys, tokens, credentials: {bytes} for a token
pub const MAX_TOKEN: usize = 64 * 1024;

pub(crate) const PURPOSE_PROVISIONING: &str = "choria_provisioning";
pub(crate) const PURPOSE_SERVER: &str = "choria_server";
pub(crate) const PURPOSE_CLIENT: &str = "choria_client_id";

/// The organisation of tokens that don't name one.
pub const DEFAULT_OU: &str = "choria";

// limit: certificates, keys, tokens, credentials: {} levels in a token
const MAX_DEPTH: usize = 32;
/// Limits for the claims of one token, checked before parsing.
const LIMITS: Limits = Limits { max_bytes: MAX_TOKEN, max_depth: MAX_DEPTH, max_items: 4_096 };

/// The claims that all Choria tokens have, in the order in which they are written.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StandardClaims {
    #[serde(deserialize_with = "or_default")]
    pub purpose: String,
    /// Trust chain signatures: the organisation's for the chain issuer, and in a token from that issuer also
    /// a dot and the issuer's own.
    #[serde(deserialize_with = "non_empty", skip_serializing_if = "Option::is_none")]
    pub tcs: Option<String>,
    /// The owner's Ed25519 public key: 64 hex digits.
    #[serde(deserialize_with = "non_empty", skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    /// Expiry of the issuer's own token, in Unix seconds.
    #[serde(deserialize_with = "unix_seconds", skip_serializing_if = "Option::is_none")]
    pub issexp: Option<i64>,
    /// Issuer: free text, `I-…` for the organisation's key, or `C-…` for a chain issuer.
    #[serde(deserialize_with = "non_empty", skip_serializing_if = "Option::is_none")]
    pub iss: Option<String>,
    /// Provisioning tokens repeat the purpose here.
    #[serde(deserialize_with = "non_empty", skip_serializing_if = "Option::is_none")]
    pub sub: Option<String>,
    /// Expiry, in Unix seconds.
    #[serde(deserialize_with = "unix_seconds", skip_serializing_if = "Option::is_none")]
    pub exp: Option<i64>,
    /// Start of the validity, in Unix seconds.
    #[serde(deserialize_with = "unix_seconds", skip_serializing_if = "Option::is_none")]
    pub nbf: Option<i64>,
    /// Time of issue, in Unix seconds.
    #[serde(deserialize_with = "unix_seconds", skip_serializing_if = "Option::is_none")]
    pub iat: Option<i64>,
    /// The token's id: a KSUID with the timestamp `iat`.
    #[serde(deserialize_with = "non_empty", skip_serializing_if = "Option::is_none")]
    pub jti: Option<String>,
}

impl StandardClaims {
    /// Whether `iss` names a chain issuer: a key that the organisation's own key has allowed to sign tokens.
    pub fn is_chained(&self) -> bool {
        self.iss.as_deref().is_some_and(|iss| iss.starts_with(CHAIN_PREFIX))
    }

    pub(super) fn check_purpose(&self, expected: &'static str) -> Result<(), TokenError> {
        if self.purpose == expected {
            return Ok(());
        }
        Err(TokenError::Purpose { found: bounded_for_message(&self.purpose), expected })
    }
}

/// Checks that the token is valid at `now`: `nbf` <= `now` < `exp`, without leeway. Missing claims are not
/// checked.
pub(crate) fn check_times(claims: &StandardClaims, now: WallClock) -> Result<(), TokenError> {
    if let Some(at) = claims.exp
        && now >= WallClock::from_seconds(at)
    {
        return Err(TokenError::Expired { at, now: now.seconds() });
    }
    if let Some(from) = claims.nbf
        && now < WallClock::from_seconds(from)
    {
        return Err(TokenError::NotYetValid { from, now: now.seconds() });
    }

    Ok(())
}

/// The claims of a token: a JSON object within the limits.
pub(crate) struct Claims(Box<RawValue>);

/// Verifies the signature and returns the claims. The caller must check times and purpose.
pub(crate) fn decode(jwt: &str, key: &VerifyKey) -> Result<Claims, TokenError> {
    let (jwt, algorithm) = token_and_algorithm(jwt)?;
    if !algorithm.parse::<Algorithm>().is_ok_and(|algorithm| key.algorithms().contains(&algorithm)) {
        return Err(TokenError::Algorithm {
            found: bounded_for_message(&algorithm),
            expected: key.accepts(),
        });
    }

    // The library would read the system's clock. `check_times` uses the time that the caller passes.
    let mut validation = Validation {
        algorithms: key.algorithms(),
        validate_exp: false,
        validate_nbf: false,
        validate_aud: false,
        ..Validation::default()
    };
    validation.required_spec_claims.clear();

    match jsonwebtoken::decode::<Box<RawValue>>(jwt, &key.decoding_key(), &validation) {
        Ok(token) => Claims::new(token.claims.get()),
        Err(error) => Err(match error.kind() {
            ErrorKind::InvalidSignature => TokenError::Signature,
            ErrorKind::Base64(_) => malformed("not base64"),
            ErrorKind::Json(_) => malformed("the claims are not JSON"),
            _ => malformed("not a signed JSON Web Token"),
        }),
    }
}

/// Returns the claims without verifying the signature. Only for our own files, never for tokens from hosts.
pub(crate) fn decode_unverified(jwt: &str) -> Result<Claims, TokenError> {
    let (jwt, _) = token_and_algorithm(jwt)?;
    let payload = jwt.split('.').nth(1).unwrap_or_default();
    let bytes = URL_SAFE_NO_PAD.decode(payload).map_err(|_| malformed("the claims are not base64"))?;
    let text = std::str::from_utf8(&bytes).map_err(|_| malformed("the claims are not UTF-8"))?;
    Claims::new(text)
}

#[derive(Deserialize)]
struct JwtHeader {
    alg: String,
}

/// Returns the token without surrounding white space, and the algorithm in its header.
fn token_and_algorithm(jwt: &str) -> Result<(&str, String), TokenError> {
    if jwt.len() > MAX_TOKEN {
        return Err(TokenError::TooLong { bytes: jwt.len() });
    }

    let jwt = jwt.trim();
    if jwt.split('.').count() != 3 {
        return Err(malformed("not three parts separated by dots"));
    }

    let head = jwt.split('.').next().unwrap_or_default();
    let head = URL_SAFE_NO_PAD.decode(head).map_err(|_| malformed("the header is not base64"))?;
    let no_alg = malformed("the header is not an object with a string `alg`");
    json::check(&head, &LIMITS).map_err(|_| malformed("the header is not JSON within limits"))?;
    let header: JwtHeader = serde_json::from_slice(&head).map_err(|_| no_alg)?;

    Ok((jwt, header.alg))
}

impl Claims {
    fn new(text: &str) -> Result<Self, TokenError> {
        json::check(text.as_bytes(), &LIMITS)
            .map_err(|_| malformed("the claims are not JSON within limits"))?;
        let object =
            serde_json::from_str::<Box<RawValue>>(text).ok().filter(|raw| raw.get().starts_with('{'));
        object.map(Self).ok_or(malformed("the claims are not an object"))
    }

    /// Decodes the claims that `T` has. [`StandardClaims`] are read by a call of their own, because an error in
    /// a flattened struct would not name the claim.
    pub(super) fn read<'a, T: Deserialize<'a>>(&'a self) -> Result<T, TokenError> {
        fields::decode(self.0.get()).map_err(TokenError::Claim)
    }
}

pub(super) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    claim: D,
) -> Result<T, D::Error> {
    Option::deserialize(claim).map(Option::unwrap_or_default)
}

fn non_empty<'de, D: Deserializer<'de>>(claim: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(claim)?.filter(|text| !text.is_empty()))
}

/// A NumericDate, rounded down to whole seconds.
#[expect(clippy::cast_possible_truncation, reason = "a time beyond i64 saturates")]
fn unix_seconds<'de, D: Deserializer<'de>>(claim: D) -> Result<Option<i64>, D::Error> {
    let number = Option::<serde_json::Number>::deserialize(claim)?;
    Ok(number.and_then(|number| number.as_i64().or_else(|| Some(number.as_f64()?.floor() as i64))))
}

/// An object with sorted keys, like in the Choria Provisioner.
pub(super) fn sorted_object<'de, D: Deserializer<'de>>(claim: D) -> Result<Option<Box<RawValue>>, D::Error> {
    let Some(raw) = Option::<&RawValue>::deserialize(claim)? else { return Ok(None) };
    if !raw.get().starts_with('{') {
        return Err(D::Error::custom("expected an object"));
    }

    let sorted = json::sorted(raw.get()).map_err(D::Error::custom)?;
    RawValue::from_string(sorted).map(Some).map_err(D::Error::custom)
}

const fn malformed(what: &'static str) -> TokenError {
    TokenError::Malformed { what }
}
