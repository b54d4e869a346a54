//! The released forms of the settings of the vault, which is the actor that holds our keys, and the released
//! functions that take these settings.
//!
//! These exist only for programs written against a release, so their fields and signatures must not change. They
//! convert to the current types (`living`), whose fields are documented, and delegate to them.
//!
//! `internal_released_form!` generates the conversions: `of` from the current type, and `living` to it, with defaults
//! for newer fields. Fields under `same` are copied, and those under `converted` are released forms themselves.
//! `internal_released_section!` gives a form the defaults and configuration keys of the current type.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::internal::ReleasedForm as _;
use quartermaster_runtime::supervise::ChildSpec;
use quartermaster_runtime::{internal_released_form, internal_released_section};
use secrecy::SecretString;

use crate::internal as living;
use crate::vault::{
    ClientTls, KnownNetwork, LegacyNames, LoginFile, Security, TlsMode, VaultEnvironment, VaultFault,
    VaultHandle, VaultKeeper, VaultSeverity,
};

/// The credentials of one broker connection, and the keys that verify and sign.
#[derive(Debug, Clone)]
pub struct VaultSettings {
    pub jwt_verify_cert: Option<String>,
    pub jwt_signing_key: Option<PathBuf>,
    pub jwt_signing_token: Option<PathBuf>,
    pub server_jwt_validity: Duration,
    pub certificates: Option<CertificateSettings>,
    pub position: &'static str,
    pub security: Security,
    pub certname: String,
    pub tls: TlsMode,
    pub legacy_names: Option<LegacyNames>,
    pub broker_user: Option<String>,
    pub broker_password: Option<SecretString>,
    pub nats_credentials: Option<PathBuf>,
    pub own_tls: Option<ClientTls>,
    pub provisioning_token: SecretString,
    pub previous_token: SecretString,
    pub threads: NonZeroUsize,
    pub queue: NonZeroUsize,
}

internal_released_form! {
    VaultSettings for living::VaultSettings;
    same: jwt_verify_cert, jwt_signing_key, jwt_signing_token, server_jwt_validity, position, security,
        certname, tls, legacy_names, broker_user, broker_password, nats_credentials, own_tls,
        provisioning_token, previous_token, threads, queue;
    converted: certificates;
}
internal_released_section!(VaultSettings);

impl VaultSettings {
    pub fn new(certname: impl Into<String>) -> Self {
        Self::of(&living::VaultSettings::new(certname))
    }

    pub fn client_tls(&self) -> ClientTls {
        self.living().client_tls()
    }
}

/// The section `certificates`.
#[derive(Debug, Clone)]
pub struct CertificateSettings {
    pub names: Vec<String>,
    pub validity: Duration,
    pub ca: Option<LocalCa>,
    pub vault: Option<VaultPki>,
    pub record: Option<PathBuf>,
}

internal_released_form! {
    CertificateSettings for living::CertificateSettings;
    same: names, validity, record;
    converted: ca, vault;
}
internal_released_section!(CertificateSettings);

/// The section `certificates.ca`.
#[derive(Debug, Clone)]
pub struct LocalCa {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

internal_released_form! {
    LocalCa for living::LocalCa;
    same: certificate, key;
}
internal_released_section!(LocalCa);

/// The section `certificates.vault`.
#[derive(Debug, Clone)]
pub struct VaultPki {
    pub address: String,
    pub path: String,
    pub token_file: PathBuf,
    pub ca: Option<PathBuf>,
}

internal_released_form! {
    VaultPki for living::VaultPki;
    same: address, path, token_file, ca;
}
internal_released_section!(VaultPki);

impl KnownNetwork {
    pub fn new(settings: &VaultSettings) -> Self {
        settings.living().network()
    }
}

impl LoginFile {
    pub fn all(settings: &VaultSettings) -> Vec<Self> {
        settings.living().login_files()
    }
}

impl VaultKeeper {
    /// Returns the handle of a vault, and the specification with which a supervisor starts it.
    #[expect(clippy::needless_pass_by_value, reason = "the signature is released")]
    pub fn owned(settings: VaultSettings, environment: VaultEnvironment) -> (VaultHandle, ChildSpec<Self>) {
        settings.living().supervised(environment)
    }

    /// Starts a vault without a supervisor on the current arbiter.
    #[expect(clippy::needless_pass_by_value, reason = "the signature is released")]
    pub fn start_alone(settings: VaultSettings, environment: VaultEnvironment) -> VaultHandle {
        settings.living().start_alone(environment)
    }
}

/// Checks every key, token and certificate in the settings.
pub fn examine(settings: &VaultSettings, now: WallClock) -> Vec<VaultFault> {
    examine_with(settings, VaultSeverity::Refuse, now)
}

/// Like [`examine`]. `foreign_signer` is the severity of a signing key whose tokens the brokers would reject.
pub fn examine_with(
    settings: &VaultSettings,
    foreign_signer: VaultSeverity,
    now: WallClock,
) -> Vec<VaultFault> {
    living::examine_keys(&settings.living(), foreign_signer, now)
}

/// Why the local CA can't sign for this server.
pub fn examine_name(settings: &VaultSettings, name: &Identity, now: WallClock) -> Option<String> {
    living::examine_name(&settings.living(), name, now)
}
