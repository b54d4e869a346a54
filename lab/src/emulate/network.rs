//! The network of a fleet: its provisioning token, and the key that signs its tokens.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ed25519_dalek::{Signer as _, SigningKey};
use quartermaster_proto::choria::Generation;
use quartermaster_proto::choria::ksuid::Ksuid;
use quartermaster_proto::choria::token::{ProvisioningClaims, TokenError, VerifyKey, parse_provisioning};
use quartermaster_proto::time::WallClock;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use quartermaster::clock;

/// The provisioning token of a network and, if known, the key that signed it.
#[derive(Clone)]
pub struct Network {
    /// The contents of `provisioning.jwt`.
    pub jwt: String,
    pub claims: ProvisioningClaims,
    signer: Option<SigningKey>,
    /// The key that verifies server tokens. `None` disables the check.
    pub server_key: Option<VerifyKey>,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Network").field("claims", &self.claims).finish_non_exhaustive()
    }
}

/// Why a network can't be used.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("could not read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{} does not contain a key of 64 hexadecimal digits", path.display())]
    Key { path: PathBuf },
    #[error("could not read the provisioning token")]
    Token(#[source] TokenError),
}

impl Network {
    /// A network of which only the provisioning token is known.
    pub fn from_jwt(jwt: &str) -> Result<Self, NetworkError> {
        let jwt = jwt.trim().to_owned();
        let claims = parse_provisioning(&jwt).map_err(NetworkError::Token)?;
        Ok(Self { jwt, claims, signer: None, server_key: None })
    }

    fn with_signer(jwt: &str, signer: SigningKey) -> Result<Self, NetworkError> {
        let server_key = Some(VerifyKey::Ed25519(signer.verifying_key().to_bytes()));
        Ok(Self { signer: Some(signer), server_key, ..Self::from_jwt(jwt)? })
    }

    /// Creates a network with keys from `seed`, for tests without a provisioner process.
    pub fn generate(
        seed: u64,
        token: &str,
        generation: Generation,
        upgradable: bool,
    ) -> Result<Self, NetworkError> {
        let key = SigningKey::from_bytes(&seeded(seed, "network").random());
        let v2 = generation == Generation::V2;
        let claims = provisioning_claims(token, "nats://127.0.0.1:4222", v2, upgradable);
        Self::with_signer(&sign(&claims, &key), key)
    }

    /// Loads a network from a directory written by [`super::prepare()`].
    pub fn load(dir: &Path) -> Result<Self, NetworkError> {
        // In an issuer network, the issuer signs the provisioning tokens and the provisioner's client token.
        let issuer = dir.join("issuer.seed");
        let key = read_key(if issuer.exists() { issuer } else { dir.join("signer.seed") })?;
        Self::with_signer(&read(&dir.join("provisioning.jwt"))?, key)
    }

    /// The protocol version of its servers.
    pub fn generation(&self) -> Generation {
        if self.claims.v2 { Generation::V2 } else { Generation::V1 }
    }

    /// The same network with a changed token. Returns it unchanged if the signing key is unknown.
    #[must_use]
    pub fn with(self, generation: Option<Generation>, upgradable: bool) -> Self {
        let jwt = self.signed(|claims| {
            if let Some(generation) = generation {
                claims.insert("v2".to_owned(), json!(generation == Generation::V2));
            }
            claims.insert("update".to_owned(), json!(upgradable || self.claims.update));
        });
        match jwt.and_then(|jwt| Self::from_jwt(&jwt).ok()) {
            Some(changed) => Self { signer: self.signer, server_key: self.server_key, ..changed },
            None => self,
        }
    }

    pub(super) fn signer(&self) -> Option<&SigningKey> {
        self.signer.as_ref()
    }

    /// The claims of the provisioning token as they are encoded in it.
    pub(super) fn encoded_claims(&self) -> &str {
        self.jwt.split('.').nth(1).unwrap_or_default()
    }

    pub(super) fn decoded_claims(&self) -> Option<Map<String, Value>> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(self.encoded_claims()).ok()?).ok()
    }

    /// The provisioning token with changed claims; `None` if the signing key is unknown.
    pub(super) fn signed(&self, change: impl FnOnce(&mut Map<String, Value>)) -> Option<String> {
        let mut claims = self.decoded_claims()?;
        change(&mut claims);
        Some(sign(&claims.into(), self.signer()?))
    }
}

/// Random numbers that are always the same for this seed and name. Keys made from them are predictable on purpose: never use them
/// outside a test network.
pub(super) fn seeded(seed: u64, name: &str) -> Xoshiro256PlusPlus {
    Xoshiro256PlusPlus::from_seed(Sha256::digest(format!("{seed} {name}")).into())
}

fn read(path: &Path) -> Result<Zeroizing<String>, NetworkError> {
    let read = std::fs::read_to_string(path).map(Zeroizing::new);
    read.map_err(|source| NetworkError::Read { path: path.to_owned(), source })
}

/// Reads the seed of an Ed25519 key.
pub(super) fn read_key(path: PathBuf) -> Result<SigningKey, NetworkError> {
    let mut seed = Zeroizing::new([0_u8; 32]);
    match hex::decode_to_slice(read(&path)?.trim(), seed.as_mut()) {
        Ok(()) => Ok(SigningKey::from_bytes(&seed)),
        Err(_) => Err(NetworkError::Key { path }),
    }
}

/// The claims of a provisioning token that is valid for a year. `urls` are separated by commas.
pub(super) fn provisioning_claims(token: &str, urls: &str, v2: bool, upgradable: bool) -> Value {
    let claims = json!({
        "cht": token, "chs": false, "chu": urls, "chpd": true, "extensions": {"rack": "r1"}, "v2": v2,
        "update": upgradable, "purpose": "choria_provisioning", "sub": "choria_provisioning",
    });
    issued(claims, clock::now())
}

/// Adds the claims that all tokens have. They are valid for a year.
pub(super) fn issued(mut claims: Value, now: WallClock) -> Value {
    let seconds = now.seconds();
    let common = json!({
        "ou": "choria", "iss": "quartermaster-lab emulate", "iat": seconds, "nbf": seconds,
        "exp": seconds + 3650 * 86_400, "jti": Ksuid::new(seconds, rand::random()).to_string(),
    });
    if let (Value::Object(claims), Value::Object(common)) = (&mut claims, common) {
        for (name, value) in common {
            claims.entry(name).or_insert(value);
        }
    }
    claims
}

/// A JSON Web Token, signed with EdDSA.
pub(super) fn sign(claims: &Value, key: &SigningKey) -> String {
    let text = format!("{}.{}", encode_header("EdDSA"), encode(claims.to_string().as_bytes()));
    format!("{text}.{}", encode(&key.sign(text.as_bytes()).to_bytes()))
}

pub(super) fn encode_header(algorithm: &str) -> String {
    encode(json!({"alg": algorithm, "typ": "JWT"}).to_string().as_bytes())
}

pub(super) fn encode(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}
