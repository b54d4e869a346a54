//! This instance's keys and tokens, and the operations on them: authenticating to the broker, signing requests,
//! verifying the tokens of servers, and issuing new ones.
//!
//! The methods of [`Store`] read files and compute signatures, so they block, and `VaultKeeper` only calls them on
//! its signing threads. Each key and token is read on first use, and again when its file changes.
//!
//! Several kinds of JWT occur here:
//!
//! - Our *client token* authenticates this instance. Its *seed* is the matching private key.
//! - A server's *provisioning.jwt* shows that it may be provisioned. `verify_provisioning` checks it.
//! - A *server token* is the credential that we issue to a server, and that a running server shows in its replies.
//! - The *signing token* shows that our signing key may issue server tokens.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::digest::{Digest, SHA256, digest};
use parking_lot::Mutex;
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::certificate::armour;
use quartermaster_proto::choria::chain::{
    IssuedServerToken, ServerTokenOrder, TokenIssuer, issue_server_token,
};
use quartermaster_proto::choria::ecdh::KeyPair;
use quartermaster_proto::choria::envelope::Proof;
use quartermaster_proto::choria::pem::encrypt_private_key;
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::token::{ProvisioningClaims, SignedProvisioning, TokenError, VerifyKey};
use secrecy::{ExposeSecret as _, SecretString};

use super::certificates::Certifier;
use super::files::{NatsCredentials, Token, WatchedFile, key_matches_token, parse_verify_key};
use super::server_tokens::{PresentedToken, ServerTokenCache, VerifiedServerToken};
use super::settings::PROVISIONER_USER;
use super::{Login, SealedKey, Security, TlsMode, VaultEnvironment, VaultError, issued, tls};
use crate::vault::settings::VaultSettings;

enum RequestSigner {
    Insecure,
    /// Version 1 of Choria's protocol, with X.509 certificates.
    File {
        certificate: WatchedFile<String>,
        key: WatchedFile<SigningKey>,
    },
    /// Version 2, with tokens.
    Choria(ClientFiles),
}

struct ClientFiles {
    token: WatchedFile<Token>,
    seed: WatchedFile<SigningKey>,
}

impl ClientFiles {
    /// Fails if the two don't match, which happens while both files are being renewed.
    fn read(&self, now: WallClock) -> Result<(Arc<Token>, Arc<SigningKey>), VaultError> {
        let seed = self.seed.key(now)?;
        let token = self.token.token(now)?;

        if !key_matches_token(&seed, &token.claims) {
            return Err(VaultError::SeedMismatch {
                seed: self.seed.path.clone(),
                token: self.token.path.clone(),
            });
        }
        Ok((token, seed))
    }
}

/// All keys and tokens. Each is read on first use and again when its file changes.
pub(super) struct Store {
    settings: VaultSettings,
    environment: VaultEnvironment,
    signer: RequestSigner,
    nats: Option<WatchedFile<NatsCredentials>>,
    /// The public key against which provisioning.jwt and server tokens are verified.
    verify_key_source: Option<VerifyKeySource>,
    /// The provisioning.jwt tokens whose signatures were verified.
    provisioning_tokens: TokenCache,
    server_tokens: ServerTokenCache,
    signing_key: Option<WatchedFile<SigningKey>>,
    signing_token: Option<WatchedFile<Token>>,
    /// Issues server certificates. `None` without a section `certificates`.
    certifier: Option<Certifier>,
}

/// `jwt_verify_cert` is either a path or the key itself.
enum VerifyKeySource {
    File(WatchedFile<VerifyKey>),
    Inline(Arc<VerifyKey>),
}

impl Store {
    pub(super) fn new(settings: VaultSettings, environment: VaultEnvironment) -> Self {
        let signer = match &settings.security {
            Security::Insecure => RequestSigner::Insecure,
            Security::File { certificate, key, .. } => RequestSigner::File {
                certificate: WatchedFile::new("client certificate", certificate),
                key: WatchedFile::new("private key", key),
            },
            Security::Choria { token_file, seed_file, .. } => RequestSigner::Choria(ClientFiles {
                token: WatchedFile::new("client token", token_file),
                seed: WatchedFile::new("seed", seed_file),
            }),
        };
        let verify_key_source =
            settings.jwt_verify_cert.as_ref().map(|key_or_path| match VerifyKey::from_text(key_or_path) {
                Ok(key) => VerifyKeySource::Inline(Arc::new(key)),
                Err(_) => VerifyKeySource::File(WatchedFile::new("jwt_verify_cert", Path::new(key_or_path))),
            });

        Self {
            signer,
            verify_key_source,
            provisioning_tokens: TokenCache::default(),
            server_tokens: ServerTokenCache::default(),
            nats: WatchedFile::optional("NATS credentials", settings.nats_credentials.as_deref()),
            signing_key: WatchedFile::optional("jwt_signing_key", settings.jwt_signing_key.as_deref()),
            signing_token: WatchedFile::optional("jwt_signing_token", settings.jwt_signing_token.as_deref()),
            certifier: Certifier::new(&settings, environment.clone()),
            settings,
            environment,
        }
    }

    pub(super) fn sign_request(&self, body: &[u8]) -> Result<Proof, VaultError> {
        let now = self.environment.now();
        match &self.signer {
            RequestSigner::Insecure => Ok(Proof::Insecure),
            RequestSigner::File { certificate, key } => {
                let key = key.key(now)?;
                let certificate = certificate.get(now, |text, path| {
                    // The file may also contain the private key, so only its certificates are sent.
                    let chain = tls::parse_chain("client certificate")(text, path)?;
                    Ok(chain.iter().map(|der| armour(der)).collect())
                })?;
                Ok(Proof::V1 {
                    signature: key.sign(body).map_err(VaultError::Sign)?,
                    certificate_pem: String::clone(&certificate),
                })
            }
            RequestSigner::Choria(files) => {
                let (token, seed) = files.read(now)?;
                Ok(Proof::V2 {
                    signature: seed.sign(body).map_err(VaultError::Sign)?,
                    caller_jwt: token.jwt.expose_secret().to_owned(),
                })
            }
        }
    }

    /// Combines all configured credentials for the broker, which has sent `nonce` to be signed.
    ///
    /// There is room for one JWT and one signature, so those of a NATS credentials file replace those of the client
    /// token.
    pub(super) fn login(&self, nonce: Option<&[u8]>) -> Result<Login, VaultError> {
        let mut login = Login::default();
        if let Some(password) = &self.settings.broker_password {
            let user = self.settings.broker_user.as_deref().unwrap_or(PROVISIONER_USER);
            login.user = Some(user.to_owned());
            login.password = Some(password.clone());
        }

        if let RequestSigner::Choria(files) = &self.signer {
            let (token, seed) = files.read(self.environment.now())?;
            login.token = Some(token.jwt.clone());
            login.jwt = Some(token.jwt.clone());
            login.signature = nonce.map(|nonce| seed.sign(nonce)).transpose().map_err(VaultError::Sign)?;
        }

        if let Some(file) = &self.nats {
            let credentials = file.get(self.environment.now(), NatsCredentials::parse)?;
            login.jwt = Some(credentials.jwt.clone());
            login.signature = nonce.map(|nonce| credentials.sign(nonce)).transpose()?;
        }

        Ok(login)
    }

    /// The caller ID in our requests, by which the policies of servers recognize us.
    pub(super) fn caller(&self) -> Result<String, VaultError> {
        match &self.signer {
            RequestSigner::Insecure | RequestSigner::File { .. } => {
                Ok(format!("choria={}", self.settings.certname))
            }
            RequestSigner::Choria(files) => {
                Ok(files.token.token(self.environment.now())?.claims.callerid.clone())
            }
        }
    }

    /// The shared secret that servers in provisioning mode expect in our requests. It is not their JWT.
    pub(super) fn provisioning_token(&self) -> SecretString {
        self.settings.provisioning_token.clone()
    }

    pub(super) fn tls_config(&self) -> Result<Option<Arc<rustls::ClientConfig>>, VaultError> {
        match self.settings.tls {
            TlsMode::Off => Ok(None),
            TlsMode::Insecure | TlsMode::Verify => tls::client_config(&self.settings).map(Some),
        }
    }

    pub(super) fn tls_certificates(&self) -> Result<tls::TlsCertificates, VaultError> {
        // This fails if our certificate and its key don't match.
        self.tls_config()?;
        tls::TlsCertificates::read(&self.settings)
    }

    fn verify_key(&self) -> Result<Arc<VerifyKey>, VaultError> {
        let now = self.environment.now();
        match &self.verify_key_source {
            None => Err(VaultError::NotConfigured { what: "jwt_verify_cert" }),
            Some(VerifyKeySource::Inline(key)) => Ok(Arc::clone(key)),
            Some(VerifyKeySource::File(file)) if !file.path.exists() => Err(VaultError::VerifyKeyUnusable),
            Some(VerifyKeySource::File(file)) => file.get(now, parse_verify_key),
        }
    }

    pub(super) fn verify_provisioning(&self, jwt: &str) -> Result<ProvisioningClaims, VaultError> {
        self.provisioning_tokens
            .verify(jwt, &self.verify_key()?, self.environment.now())
            .map_err(VaultError::Verify)
    }

    pub(super) fn verify_server_tokens(
        &self,
        shown: &[PresentedToken],
    ) -> Result<Vec<Option<VerifiedServerToken>>, VaultError> {
        Ok(self.server_tokens.verify(shown, &self.verify_key()?, self.environment.now()))
    }

    /// When the signing token expires, in Unix seconds. `None` if there is no such token, or it has no expiry.
    pub(super) fn signer_expires(&self) -> Result<Option<i64>, VaultError> {
        let Some(file) = &self.signing_token else { return Ok(None) };
        Ok(file.token(self.environment.now())?.claims.standard.exp)
    }

    /// Signs a token for a server, and records it in the audit log of issued credentials.
    pub(super) fn issue_server_token(
        &self,
        order: &ServerTokenOrder,
        until: Option<i64>,
    ) -> Result<SecretString, VaultError> {
        let token = self.sign_server_token(order, until)?;
        issued::record_token(self.settings.issued_tokens.as_deref(), &token.claims);
        Ok(token.jwt)
    }

    /// Signs a server token without recording it, which is enough for a trial of the signing key.
    ///
    /// With `until`, in Unix seconds, the token expires then instead of after `server_jwt_validity`.
    pub(super) fn sign_server_token(
        &self,
        order: &ServerTokenOrder,
        until: Option<i64>,
    ) -> Result<IssuedServerToken, VaultError> {
        let now = self.environment.now();
        let key_file =
            self.signing_key.as_ref().ok_or(VaultError::NotConfigured { what: "jwt_signing_key" })?;
        let key = key_file.key(now)?;
        // A key that is not the network's root key needs a token of its own, which shows that it may sign.
        let signer_token = self.signing_token.as_ref().map(|file| file.token(now)).transpose()?;
        let signer_claims = signer_token.as_ref().map(|token| &token.claims);
        let issuer = TokenIssuer::new(key, signer_claims).map_err(VaultError::Chain)?;

        let validity = i64::try_from(self.settings.server_jwt_validity.as_secs()).unwrap_or(i64::MAX);
        let validity = until.map_or(validity, |until| until.saturating_sub(now.seconds()));
        let random = self.environment.random()?;
        let token = issue_server_token(order, &issuer, validity, now, *random).map_err(VaultError::Issue)?;

        if let Some(warning) = &token.warning {
            tracing::warn!(target: "quartermaster::vault", host = %order.identity, "{warning}");
        }
        Ok(token)
    }

    pub(super) fn certifier(&self) -> Result<&Certifier, VaultError> {
        self.certifier.as_ref().ok_or(VaultError::NotConfigured { what: "certificates" })
    }

    /// Encrypts a private key for one server, with a secret from a new Diffie-Hellman exchange.
    pub(super) fn seal_private_key(
        &self,
        pem: &SecretString,
        node_public: &str,
    ) -> Result<SealedKey, VaultError> {
        let own_key_pair = KeyPair::generate(*self.environment.random()?);
        let shared_secret = own_key_pair.shared_secret(node_public).map_err(VaultError::Exchange)?;

        let iv = self.environment.random()?;
        let pem =
            encrypt_private_key(pem.expose_secret(), &shared_secret, *iv).map_err(VaultError::Encrypt)?;
        Ok(SealedKey { pem, ecdh_public: own_key_pair.public_hex() })
    }
}

/// Size of the cache. Deployments have one token for each kind of server; beyond this number, the oldest is verified
/// again.
const CACHED_TOKENS: usize = 16;

/// A verified token, identified by the digest of its text.
struct VerifiedToken {
    key: Arc<VerifyKey>,
    digest: Digest,
    token: Arc<SignedProvisioning>,
}

/// Verifies provisioning tokens. Checks the signature of the same token with the same key only once. All
/// servers of a network usually send the same token.
#[derive(Default)]
struct TokenCache(Mutex<VecDeque<VerifiedToken>>);

impl TokenCache {
    /// Verifies that a token was signed with `key` and is valid at `now`, and returns its claims.
    fn verify(
        &self,
        jwt: &str,
        key: &Arc<VerifyKey>,
        now: WallClock,
    ) -> Result<ProvisioningClaims, TokenError> {
        let digest = digest(&SHA256, jwt.as_bytes());
        if let Some(token) = self.find_cached(&digest, key) {
            return token.at(now);
        }

        let token = Arc::new(SignedProvisioning::verify(jwt, key)?);
        let claims = token.at(now)?;

        let mut known = self.0.lock();
        // Forget tokens that were verified with a key that has been replaced.
        known.retain(|known| Arc::ptr_eq(&known.key, key) && known.digest.as_ref() != digest.as_ref());
        known.truncate(CACHED_TOKENS - 1);
        known.push_front(VerifiedToken { key: Arc::clone(key), digest, token });
        Ok(claims)
    }

    fn find_cached(&self, digest: &Digest, key: &Arc<VerifyKey>) -> Option<Arc<SignedProvisioning>> {
        let known = self.0.lock();
        known
            .iter()
            .find(|known| known.digest.as_ref() == digest.as_ref() && Arc::ptr_eq(&known.key, key))
            .map(|known| Arc::clone(&known.token))
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ed25519_dalek::{Signer as _, SigningKey};

    use super::*;

    fn key(seed: u8) -> (SigningKey, Arc<VerifyKey>) {
        let key = SigningKey::from_bytes(&[seed; 32]);
        let public = VerifyKey::from_text(&hex::encode(key.verifying_key().to_bytes())).unwrap();
        (key, Arc::new(public))
    }

    fn token(key: &SigningKey, name: usize) -> String {
        let claims = format!(
            r#"{{"purpose":"choria_provisioning","cht":"s3cret","ou":"site{name}","exp":1000,"nbf":10}}"#
        );
        let head = URL_SAFE_NO_PAD.encode(r#"{"alg":"EdDSA","typ":"JWT"}"#);
        let text = format!("{head}.{}", URL_SAFE_NO_PAD.encode(claims));
        let signature = key.sign(text.as_bytes()).to_bytes();
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    fn at(seconds: i64) -> WallClock {
        WallClock::from_seconds(seconds)
    }

    #[test]
    fn cached_tokens_are_checked_against_the_current_time() {
        let (signing, key) = key(1);
        let (signed, token) = (TokenCache::default(), token(&signing, 0));
        assert_eq!(signed.verify(&token, &key, at(10)).unwrap().ou, "site0");
        assert!(signed.find_cached(&digest(&SHA256, token.as_bytes()), &key).is_some());
        assert!(matches!(signed.verify(&token, &key, at(9)), Err(TokenError::NotYetValid { .. })));
        assert!(matches!(signed.verify(&token, &key, at(1000)), Err(TokenError::Expired { .. })));
    }

    #[test]
    fn cached_tokens_are_not_accepted_for_another_key() {
        let ((signing, old), (_, new)) = (key(1), key(2));
        let (signed, token) = (TokenCache::default(), token(&signing, 0));
        signed.verify(&token, &old, at(10)).unwrap();
        assert!(matches!(signed.verify(&token, &new, at(10)), Err(TokenError::Signature)));
        let changed = token.replacen('A', "B", 1);
        assert!(signed.verify(&changed, &old, at(10)).is_err());
        assert!(signed.verify(&token, &old, at(10)).is_ok());
    }

    #[test]
    fn the_cache_is_limited_and_contains_no_invalid_tokens() {
        let (signing, key) = key(1);
        let signed = TokenCache::default();
        for name in 0..3 * CACHED_TOKENS {
            signed.verify(&token(&signing, name), &key, at(10)).unwrap();
            assert!(signed.verify(&token(&signing, 1_000 + name), &key, at(9)).is_err());
        }
        let known = signed.0.lock();
        assert_eq!(known.len(), CACHED_TOKENS);
        assert_eq!(
            known.front().unwrap().token.at(at(10)).unwrap().ou,
            format!("site{}", 3 * CACHED_TOKENS - 1)
        );
    }
}
