//! The error that requests to `VaultHandle` return.
//!
//! The vault is the part of this process that holds the keys and signs with them. Only the variants that begin with
//! `Pki` concern HashiCorp Vault. Callers log these errors and show them to operators, so no message contains a
//! secret.

use std::io;
use std::path::PathBuf;

use quartermaster_common::supervise::AskError;
use quartermaster_common::tls::KeyPairError;
use quartermaster_proto::choria::authority::AuthorityError;
use quartermaster_proto::choria::chain::{ChainError, IssueError};
use quartermaster_proto::choria::ecdh::EcdhError;
use quartermaster_proto::choria::pem::PemError;
use quartermaster_proto::choria::sign::SignError;
use quartermaster_proto::choria::token::TokenError;
use quartermaster_vault_client::{RequestError, SetupError};

use super::settings::NoRandomness;

#[derive(Debug, thiserror::Error)]
pub enum VaultError {
    #[error("failed to read {what} `{}`", path.display())]
    Read { what: &'static str, path: PathBuf, source: io::Error },
    #[error("{what} `{}` does not contain a valid key", path.display())]
    Key { what: &'static str, path: PathBuf, source: SignError },
    #[error("NATS credentials `{}` cannot be used: {why}", path.display())]
    NatsCredentials { path: PathBuf, why: &'static str },
    #[error("the broker's challenge could not be signed with the NATS credentials")]
    NatsSign,
    /// A token file contains no valid token, or a verification key file no valid key.
    #[error("{what} `{}` cannot be used", path.display())]
    Token { what: &'static str, path: PathBuf, source: TokenError },
    #[error("jwt_verify_cert must be an existing file or an Ed25519 public key of 64 hexadecimal digits")]
    VerifyKeyUnusable,
    #[error("{what} is not configured")]
    NotConfigured { what: &'static str },
    #[error("the key in `{}` does not match the token in `{}`", seed.display(), token.display())]
    SeedMismatch { seed: PathBuf, token: PathBuf },
    #[error("jwt_signing_token and jwt_signing_key cannot issue server tokens")]
    Chain(#[source] ChainError),
    /// A TLS file contains no usable certificate or key.
    #[error("{what} `{}` cannot be used", path.display())]
    TlsFile { what: &'static str, path: PathBuf, source: PemError },
    #[error("the certificate `{}` and the key `{}` cannot be used for TLS", certificate.display(), key.display())]
    KeyPair { certificate: PathBuf, key: PathBuf, source: KeyPairError },
    #[error("failed to set up TLS")]
    Tls(#[source] rustls::Error),
    /// The provisioning token of a host is invalid.
    #[error("failed to verify the provisioning token")]
    Verify(#[source] TokenError),
    #[error("failed to issue the server token")]
    Issue(#[source] IssueError),
    #[error("the CA `{}` cannot be used", path.display())]
    Authority { path: PathBuf, source: AuthorityError },
    #[error("`certificates.vault` cannot be used")]
    PkiSetup(#[source] SetupError),
    #[error("failed to request a certificate from Vault")]
    PkiRequest(#[source] RequestError),
    #[error("the request was refused by Vault with status {status}: {message}")]
    PkiRefused { status: u16, message: String },
    #[error("the certificate from Vault cannot be used: {0}")]
    PkiAnswer(String),
    #[error("failed to sign")]
    Sign(#[source] SignError),
    /// The host's public key is invalid.
    #[error("failed to encrypt the server's private key")]
    Exchange(#[source] EcdhError),
    /// The private key from the helper can't be encrypted.
    #[error("failed to encrypt the server's private key")]
    Encrypt(#[source] PemError),
    #[error(transparent)]
    Randomness(#[from] NoRandomness),
    #[error("the key manager is overloaded: {queue} signing or verification requests are already waiting")]
    Busy { queue: usize },
    /// A request panicked, which is a bug in the vault.
    #[error("the internal key manager failed unexpectedly")]
    Panicked,
    #[error("the internal key manager did not respond")]
    Unanswered(#[source] AskError),
}
