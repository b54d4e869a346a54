//! The settings of the vault, the part of this process that holds the keys and signs with them. Its clock and its
//! random numbers are here too, because tests replace them.
//!
//! In `section!`, the first block has keys of the configuration file, whose comments are shown to users. `(+)` marks
//! a key that the Choria Provisioner doesn't have. The daemon sets the fields after `and`, mostly from choria.cfg.
//! Keys are given as paths and passwords as `SecretString`, so the `Debug` output contains no secret.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::section;
use quartermaster_kit::time::WallClock;
use secrecy::SecretString;
use zeroize::Zeroizing;

use super::LegacyNames;
use crate::vault::certificates::CertificateSettings;

/// The files for TLS. Each is optional.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClientTls {
    /// Client certificate chain, PEM.
    pub certificate: Option<PathBuf>,
    /// Private key of the client certificate, PEM.
    pub key: Option<PathBuf>,
    /// CA certificates for verifying the broker, PEM.
    pub ca: Option<PathBuf>,
}

/// How requests are signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Security {
    /// Protocol 1 without signatures.
    Insecure,
    /// Protocol 1, signed with the RSA key of a client certificate (security provider `file`).
    File {
        /// The certificate, PEM. Sent with each request, without other content of its file.
        certificate: PathBuf,
        /// Its private key: RSA, PEM.
        key: PathBuf,
        /// CA certificates, PEM.
        ca: PathBuf,
    },
    /// Protocol 2, signed with the Ed25519 seed of a client token (security provider `choria`).
    Choria {
        token_file: PathBuf,
        /// The seed, 64 hexadecimal digits.
        seed_file: PathBuf,
        /// The files for TLS.
        tls: ClientTls,
    },
}

/// Whether the connection to the broker uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    Off,
    /// TLS without verifying the server certificate, as in the Choria Provisioner without a CA.
    Insecure,
    /// TLS; the server certificate must be signed by the CA.
    Verify,
}

section! {
    #[derive(Debug)]
    pub struct VaultSettings {
        /// The key that verifies provisioning.jwt: a hex-encoded Ed25519 key, or a file with such a key, a certificate
        /// or a public key.
        jwt_verify_cert: Option<String> = None, example "/etc/quartermaster/signer.pem";
        /// File with the signing key for server JWTs. You can replace it without a restart.
        jwt_signing_key: Option<PathBuf> = None, example "/etc/quartermaster/signer.seed";
        /// File with the chain issuer token of `jwt_signing_key`, unless that is the organization issuer's own key.
        jwt_signing_token: Option<PathBuf> = None, example "/etc/quartermaster/signer.jwt";
        /// How long a server JWT is valid, unless the helper sets an expiry.
        server_jwt_validity: Duration = Duration::from_hours(365 * 24), in Duration::from_secs(1)..;
        /// (+) Sign a server's certificate when the rules or the helper don't supply one. This enables `features.pki`.
        /// See docs/certificates.md.
        certificates: Option<CertificateSettings> = None, example "{names: ['*.example.net'], ca: {certificate: signer.pem, key: signer.key}}";
    }
    and {
        /// The name of its actor.
        position: &'static str = "vault";
        /// How requests are signed.
        security: Security = Security::Insecure;
        /// Our name in protocol 1: the caller id is `choria=<certname>`.
        certname: String = String::new();
        /// Whether the connection to the broker uses TLS.
        tls: TlsMode = TlsMode::Off;
        // Choria's rules for old Puppet certificates, in which the common name may be the broker's only name.
        /// `None` if only the alternative names of a broker's certificate count.
        legacy_names: Option<LegacyNames> = None;
        /// The user name for the broker. Defaults to `provisioner` if there is a password.
        broker_user: Option<String> = None;
        /// The provisioning password of the broker.
        broker_password: Option<SecretString> = None;
        /// A NATS credentials file.
        nats_credentials: Option<PathBuf> = None;
        /// The setting that names that file, for messages.
        nats_credentials_key: &'static str = "control.credentials";
        // For a connection that uses TLS files without signing with them, such as that for operators' commands.
        /// TLS files to use instead of those in `security`.
        own_tls: Option<ClientTls> = None;
        /// The token that servers expect in every request.
        provisioning_token: SecretString = SecretString::default();
        /// The token that some servers still expect instead. Empty if there is none.
        previous_token: SecretString = SecretString::default();
        /// The file that gets a line for each issued server token.
        issued_tokens: Option<PathBuf> = None;
        /// Number of signing threads.
        threads: NonZeroUsize = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
        /// Maximum number of requests waiting or in progress. Further ones are rejected.
        queue: NonZeroUsize = NonZeroUsize::new(DEFAULT_QUEUE).unwrap_or(NonZeroUsize::MIN);
    }
}

/// The default user name for the broker.
pub const PROVISIONER_USER: &str = "provisioner";

/// Default maximum number of requests waiting or in progress.
pub(crate) const DEFAULT_QUEUE: usize = 4096;

impl VaultSettings {
    /// Creates settings for an unsigned network without tokens. The caller sets the rest.
    pub fn new(certname: impl Into<String>) -> Self {
        Self { certname: certname.into(), ..Self::default() }
    }

    /// The TLS files to use.
    pub fn client_tls(&self) -> ClientTls {
        if let Some(own) = &self.own_tls {
            return own.clone();
        }

        match &self.security {
            Security::Insecure => ClientTls::default(),
            Security::File { certificate, key, ca } => ClientTls {
                certificate: Some(certificate.clone()),
                key: Some(key.clone()),
                ca: Some(ca.clone()),
            },
            Security::Choria { tls, .. } => tls.clone(),
        }
    }
}

type Random = Arc<dyn Fn(&mut [u8]) -> Result<(), NoRandomness> + Send + Sync>;

/// The system provided no random bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the system did not provide random bytes")]
pub struct NoRandomness;

/// The clock and the random numbers that the vault uses.
#[derive(Clone)]
pub struct VaultEnvironment {
    clock: Arc<dyn Fn() -> WallClock + Send + Sync>,
    random: Random,
}

impl VaultEnvironment {
    /// Uses the system clock and random numbers.
    pub fn system() -> Self {
        Self {
            clock: Arc::new(quartermaster_common::clock::now),
            random: Arc::new(|bytes| aws_lc_rs::rand::fill(bytes).map_err(|_| NoRandomness)),
        }
    }

    #[must_use]
    pub fn with_clock(mut self, clock: impl Fn() -> WallClock + Send + Sync + 'static) -> Self {
        self.clock = Arc::new(clock);
        self
    }

    #[must_use]
    pub fn with_random(
        mut self,
        random: impl Fn(&mut [u8]) -> Result<(), NoRandomness> + Send + Sync + 'static,
    ) -> Self {
        self.random = Arc::new(random);
        self
    }

    pub(super) fn now(&self) -> WallClock {
        (self.clock)()
    }

    pub(super) fn random<const N: usize>(&self) -> Result<Zeroizing<[u8; N]>, NoRandomness> {
        let mut bytes = Zeroizing::new([0; N]);
        (self.random)(bytes.as_mut_slice())?;
        Ok(bytes)
    }
}
