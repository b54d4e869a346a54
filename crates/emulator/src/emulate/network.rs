//! The credentials of a fleet's network: provisioning token, signing key, certificate authority, and the
//! servers' certificate requests.
//!
//! Emulated servers log in with provisioning.jwt until they are configured; its claim `chu` lists the
//! brokers. Afterwards each has a certificate from the CA, or a server token that goes back to the issuer.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ed25519_dalek::{Signer as _, SigningKey};
use parking_lot::Mutex;
use quartermaster_common::clock;
use quartermaster_proto::choria::authority::{Authority, AuthorityError, CertificateTerms, CertificateUse};
use quartermaster_proto::choria::chain::IssueError;
use quartermaster_proto::choria::network::{ImageToken, TokenTerms};
use quartermaster_proto::choria::token::{ProvisioningClaims, TokenError, VerifyKey, parse_provisioning};
use quartermaster_proto::choria::{Generation, sign};
use quartermaster_proto::helper::NetworkTrust;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair, PKCS_RSA_SHA256, RsaKeySize};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::reply::{Malformation, ReplyChange};

/// The provisioning token of a network and, if known, the key that signed it.
#[derive(Clone)]
pub struct Network {
    /// The contents of `provisioning.jwt`.
    pub jwt: String,
    pub claims: ProvisioningClaims,
    signing_key: Option<SigningKey>,
    /// The key that verifies server tokens. `None` disables the check.
    pub server_key: Option<VerifyKey>,
    /// The issuer or CA that the brokers trust. If it is known, servers don't start with a configuration that
    /// can't work with it.
    pub(super) trust: NetworkTrust,
    /// Servers in provisioning mode dial the brokers of the token, whatever the fleet's settings say.
    pub(super) dials_token_brokers: bool,
    /// Running servers check `reprovision` against the policy that they were sent.
    pub(super) applies_policies: bool,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Network").field("claims", &self.claims).finish_non_exhaustive()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("could not read {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{} does not contain a key of 64 hexadecimal digits", path.display())]
    Key { path: PathBuf },
    #[error("could not read the provisioning token")]
    Token(#[source] TokenError),
    #[error("could not sign the provisioning token")]
    Sign(#[source] IssueError),
}

impl Network {
    /// A network of which only the provisioning token is known.
    pub fn from_jwt(jwt: &str) -> Result<Self, NetworkError> {
        let jwt = jwt.trim().to_owned();
        let claims = parse_provisioning(&jwt).map_err(NetworkError::Token)?;
        Ok(Self {
            jwt,
            claims,
            signing_key: None,
            server_key: None,
            trust: NetworkTrust::Unknown,
            dials_token_brokers: false,
            applies_policies: true,
        })
    }

    fn with_signing_key(jwt: &str, signing_key: SigningKey) -> Result<Self, NetworkError> {
        let server_key = Some(VerifyKey::Ed25519(signing_key.verifying_key().to_bytes()));
        Ok(Self { signing_key: Some(signing_key), server_key, ..Self::from_jwt(jwt)? })
    }

    /// Creates a network with keys from `seed`, for tests without a provisioner process.
    pub fn generate(
        seed: u64,
        token: &str,
        generation: Generation,
        upgradable: bool,
    ) -> Result<Self, NetworkError> {
        let key = SigningKey::from_bytes(&seeded_rng(seed, "network").random());
        let v2 = generation == Generation::V2;
        let jwt = provisioning_jwt(token, "nats://127.0.0.1:4222", v2, upgradable, &key)
            .map_err(NetworkError::Sign)?;
        Self::with_signing_key(&jwt, key)
    }

    /// Loads a network from a directory written by [`super::prepare()`] or `quartermaster init`.
    pub fn load(dir: &Path) -> Result<Self, NetworkError> {
        // The names with a directory are those of `init`.
        let find = |names: &[&str]| names.iter().map(|name| dir.join(name)).find(|path| path.exists());
        let jwt = read(&find(&["image/provisioning.jwt"]).unwrap_or_else(|| dir.join("provisioning.jwt")))?;
        // In an issuer network, the issuer signs the provisioning tokens and the provisioner's client token.
        if let Some(issuer) = find(&["issuer.seed", "offline/issuer.seed"]) {
            let key = read_key(issuer)?;
            let trust = NetworkTrust::Issuer { public_key: Some(key.verifying_key().to_bytes()) };
            return Ok(Self { trust, ..Self::with_signing_key(&jwt, key)? });
        }
        let key = read_key(find(&["offline/image.seed"]).unwrap_or_else(|| dir.join("signer.seed")))?;
        let ca = find(&["ca.pem", "provisioner/ca.pem"]).map(|file| read(&file)).transpose()?;
        let trust = ca.map_or(NetworkTrust::Unknown, |ca| NetworkTrust::Certificates { ca: ca.to_string() });
        Ok(Self { trust, ..Self::with_signing_key(&jwt, key)? })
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
            Some(Self { jwt, claims, .. }) => Self { jwt, claims, ..self },
            None => self,
        }
    }

    /// The same network with these brokers in its token; `None` if the signing key is unknown.
    ///
    /// Like real servers, those with a connection of their own then dial these brokers whenever they start in
    /// provisioning mode, and the fleet's brokers when they serve. A shared connection stays with the token's
    /// brokers.
    pub fn with_token_brokers(&self, urls: &[String]) -> Option<Self> {
        let jwt = self.signed(|claims| {
            claims.insert("chu".to_owned(), json!(urls.join(",")));
        })?;
        let claims = parse_provisioning(&jwt).ok()?;
        Some(Self { jwt, claims, dials_token_brokers: true, ..self.clone() })
    }

    pub(super) fn brokers(&self) -> Vec<String> {
        let urls = self.claims.brokers.split(',').map(str::trim);
        urls.filter(|url| !url.is_empty()).map(str::to_owned).collect()
    }

    pub(super) fn signing_key(&self) -> Option<&SigningKey> {
        self.signing_key.as_ref()
    }

    /// The claims of the provisioning token as they are encoded in it.
    pub(super) fn encoded_claims(&self) -> &str {
        self.jwt.split('.').nth(1).unwrap_or_default()
    }

    pub(super) fn decoded_claims(&self) -> Option<Map<String, Value>> {
        decode_claims(&self.jwt)
    }

    /// The provisioning token with changed claims; `None` if the signing key is unknown.
    pub(super) fn signed(&self, change: impl FnOnce(&mut Map<String, Value>)) -> Option<String> {
        let mut claims = self.decoded_claims()?;
        change(&mut claims);
        Some(sign(&claims.into(), self.signing_key()?))
    }
}

pub(super) fn decode_claims(jwt: &str) -> Option<Map<String, Value>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(jwt.split('.').nth(1)?).ok()?).ok()
}

/// Random numbers that are always the same for this seed and name. Keys made from them are predictable on
/// purpose: never use them outside a test network.
pub(super) fn seeded_rng(seed: u64, name: &str) -> Xoshiro256PlusPlus {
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

/// A provisioning token. `urls` are separated by commas.
pub(super) fn provisioning_jwt(
    token: &str,
    urls: &str,
    v2: bool,
    upgradable: bool,
    key: &SigningKey,
) -> Result<String, IssueError> {
    let extensions = serde_json::value::to_raw_value(&json!({"rack": "r1"})).ok();
    ImageToken { token, urls, is_protocol_2: v2, is_upgradable: upgradable, extensions, facts: "" }
        .sign(&issuing_key(key), token_terms())
}

pub(super) fn issuing_key(key: &SigningKey) -> sign::SigningKey {
    sign::SigningKey::from_seed(key.as_bytes())
}

/// All tokens and certificates of a test network are valid for this many seconds.
const VALIDITY: i64 = 3650 * 86_400;

pub(super) fn token_terms() -> TokenTerms {
    TokenTerms { now: clock::now(), seconds: Some(VALIDITY), random: rand::random() }
}

fn certificate_terms() -> CertificateTerms {
    CertificateTerms { now: clock::now(), seconds: VALIDITY, random: rand::random() }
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

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("could not create or read a private key")]
    Key(#[source] rcgen::Error),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error("could not create a certificate request")]
    Request(#[source] rcgen::Error),
}

/// A certificate and its private key in PEM.
pub(crate) struct Certified {
    pub certificate: String,
    /// PKCS#8.
    pub key: String,
}

/// Creates an authority, a broker's certificate for localhost, and a provisioner's certificate. The latter
/// has an RSA key, because it signs requests of protocol 1.
pub(super) fn create_authority() -> Result<[Certified; 3], CertificateError> {
    let key = KeyPair::generate().map_err(CertificateError::Key)?;
    let root = Certified {
        certificate: Authority::root("Emulated CA", &key, certificate_terms())?,
        key: key.serialize_pem(),
    };
    let authority = Authority::from_pem(&root.certificate, &root.key)?;
    let issue = |name, usage, key: KeyPair| {
        let certificate = authority.issue(name, usage, &key, certificate_terms())?;
        Ok::<_, AuthorityError>(Certified { certificate, key: key.serialize_pem() })
    };
    let broker =
        issue("localhost", CertificateUse::Broker, KeyPair::generate().map_err(CertificateError::Key)?)?;
    Ok([root, broker, issue("provisioner.mcollective", CertificateUse::Client, rsa_key()?)?])
}

fn rsa_key() -> Result<KeyPair, CertificateError> {
    KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048).map_err(CertificateError::Key)
}

/// Signs a server's certificate request. Request and certificate are PEM.
pub(crate) fn sign_request(
    authority: &Certified,
    name: &str,
    request: &str,
) -> Result<String, CertificateError> {
    Ok(Authority::from_pem(&authority.certificate, &authority.key)?.certify(
        name,
        request,
        certificate_terms(),
    )?)
}

/// The subject that the provisioner asks for in its `gencsr` request. Like real servers, it ignores `ST`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct CsrSubject {
    pub(super) cn: String,
    #[serde(rename = "C")]
    country: String,
    #[serde(rename = "O")]
    organisation: String,
    #[serde(rename = "OU")]
    unit: String,
    #[serde(rename = "L")]
    locality: String,
}

impl CsrSubject {
    /// In the order of real servers.
    fn distinguished_name(&self) -> DistinguishedName {
        let mut name = DistinguishedName::new();
        for (kind, text) in [
            (DnType::CountryName, &self.country),
            (DnType::OrganizationName, &self.organisation),
            (DnType::OrganizationalUnitName, &self.unit),
            (DnType::LocalityName, &self.locality),
            (DnType::CommonName, &self.cn),
        ] {
            if !text.is_empty() {
                let printable = text.clone().try_into().map(DnValue::PrintableString);
                name.push(kind, printable.unwrap_or_else(|_| DnValue::Utf8String(text.clone())));
            }
        }
        name
    }
}

/// A certificate request and its public key, both in PEM.
pub(super) struct CertificateRequest {
    pub(super) csr: String,
    /// A PKCS#1 key labelled `PUBLIC KEY`, like in the replies of real servers.
    pub(super) public_key: String,
}

/// RSA keys, shared by a fleet. Generating one takes about 0.1 s, and a load test needs thousands of
/// requests.
pub struct KeyPool {
    /// Keys are generated until there are this many, then reused in turn.
    size: usize,
    /// The keys, and the position of the one that was reused last.
    keys: Mutex<(Vec<Arc<KeyPair>>, usize)>,
}

impl Default for KeyPool {
    fn default() -> Self {
        Self::new(4)
    }
}

impl std::fmt::Debug for KeyPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyPool")
    }
}

impl KeyPool {
    /// A pool of `size` keys, but at least one.
    pub(super) fn new(size: usize) -> Self {
        Self { size: size.max(1), keys: Mutex::default() }
    }

    /// Generates the keys that this many servers of this network will use. Otherwise the first requests stall
    /// all servers.
    pub(super) fn fill(&self, network: &Network, servers: usize) -> Result<(), CertificateError> {
        if matches!(network.trust, NetworkTrust::Certificates { .. }) {
            for _ in 0..servers.min(self.size) {
                self.key()?;
            }
        }
        Ok(())
    }

    fn key(&self) -> Result<Arc<KeyPair>, CertificateError> {
        let mut pool = self.keys.lock();
        let (keys, next) = &mut *pool;
        if keys.len() == self.size {
            *next = (*next + 1) % self.size;
            if let Some(key) = keys.get(*next) {
                return Ok(Arc::clone(key));
            }
        }
        let key = Arc::new(rsa_key()?);
        keys.push(Arc::clone(&key));
        Ok(key)
    }

    /// A certificate request for `subject`. A `malformation` is a defect that a test has asked for; it is
    /// applied if it concerns such requests.
    pub(super) fn request(
        &self,
        subject: &CsrSubject,
        malformation: Option<Malformation>,
    ) -> Result<CertificateRequest, CertificateError> {
        let key = self.key()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = subject.distinguished_name();
        if let Some(ReplyChange::Request(change)) = malformation.map(Malformation::change) {
            change(&mut params).map_err(CertificateError::Request)?;
        }
        let request = params.serialize_request(key.as_ref()).map_err(CertificateError::Request)?;
        Ok(CertificateRequest {
            csr: pem_encode("CERTIFICATE REQUEST", request.der()),
            public_key: pem_encode("PUBLIC KEY", key.public_key_raw()),
        })
    }
}

pub(super) fn pem_encode(label: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(label, der), config)
}
