//! Checks all keys, tokens and certificates of the configuration before they are needed: at startup, and for
//! `quartermaster check`.
//!
//! These are our own credentials for the broker, and the key or CA that signs for servers. The checks only read
//! files. They continue after a problem, so that an operator sees all problems at once, each with the name of its
//! setting.
//!
//! choria.cfg names our credentials: a certificate in Choria's protocol 1, or a token and its seed (private key) in
//! protocol 2. Brokers only accept tokens that derive from one key, the *issuer*. The key that signs servers' tokens
//! (`jwt_signing_key`) is either the issuer's key, or a *chain issuer*: another key, which the issuer has authorized
//! with a token (`jwt_signing_token`).

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::text::causes;
use quartermaster_kit::time::{WallClock, rounded};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::authority::Authority;
use quartermaster_proto::choria::certificate::{self, CERTIFICATE, CertificateFacts, blocks};
use quartermaster_proto::choria::chain::TokenIssuer;
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::token::{ClientPermissions, StandardClaims, VerifyKey, issuer_of_client};
use quartermaster_proto::choria::trust::{ChainDefect, ChainRefusal};
use quartermaster_proto::helper::NetworkTrust;

use super::certificates::{self, CA_CERTIFICATE, CA_KEY, CaLimits, LocalCa};
use super::files::{NatsCredentials, key_matches_token, parse_key, parse_token, parse_verify_key};
use super::{ClientTls, Security, TlsMode, VaultError, files, tls};
use crate::model::{RENEW_CREDENTIALS_FIX, expiry_fix};
use crate::vault::settings::VaultSettings;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VaultSeverity {
    /// The instance may start.
    Warn,
    /// The instance must not start.
    Refuse,
}

/// A problem with a setting or its file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultFault {
    pub severity: VaultSeverity,
    /// The name of the setting, as in the configuration file that contains it.
    pub key: &'static str,
    pub path: Option<PathBuf>,
    /// Describes the problem. Contains no secret.
    pub message: String,
}

/// Checks every key, token and certificate in the settings. Doesn't need the actor. `now` is used to find
/// expired tokens and certificates. The problems are in the order of the settings.
///
/// `untrusted_signer_severity` is the severity to report if the brokers of choria.cfg would refuse tokens from the
/// signing key. That does no harm if servers are sent to another network.
pub fn examine_keys(
    settings: &VaultSettings,
    untrusted_signer_severity: VaultSeverity,
    now: WallClock,
) -> Vec<VaultFault> {
    let mut faults = VaultFaults { found: Vec::new(), now };

    match &settings.security {
        Security::Insecure => {}
        Security::File { certificate, key, .. } => faults.check_client_certificate(certificate, key),
        Security::Choria { token_file, seed_file, .. } => {
            let token_setting = "plugin.security.choria.token_file";
            let seed_setting = "plugin.security.choria.seed_file";
            let granted = faults.check_client_token(token_setting, token_file, seed_setting, seed_file);
            if granted.is_some_and(|granted| !granted.provisioner) {
                let message = "the token does not have the permission `provisioner`, so the broker will refuse the connection";
                faults.warn(token_setting, token_file, message.to_owned());
            }
        }
    }
    if let Some(path) = &settings.nats_credentials {
        faults.read_private(settings.nats_credentials_key, path, NatsCredentials::parse);
    }
    faults.check_tls(settings);

    if let Some(key_or_path) = &settings.jwt_verify_cert {
        faults.check_verify_key(key_or_path);
    }
    faults.check_token_signer(settings);
    faults.check_signer_is_trusted(settings, untrusted_signer_severity);
    faults.check_certificate_signer(settings);

    faults.found
}

/// Like `examine_keys`, for the token of the fleet connection, which reaches servers that are in service.
pub fn examine_fleet(
    token_file: &Path,
    seed_file: &Path,
    is_used_for_cluster: bool,
    now: WallClock,
) -> Vec<VaultFault> {
    let mut faults = VaultFaults { found: Vec::new(), now };
    let granted = faults.check_client_token("fleet.token_file", token_file, "fleet.seed_file", seed_file);
    let Some(granted) = granted else { return faults.found };
    // An administrator needs none of the individual permissions.
    if granted.org_admin {
        return faults.found;
    }

    let mut require = |is_granted: bool, name: &str, effect: &str| {
        if !is_granted {
            let message = format!("the token does not have the permission `{name}`, so {effect}");
            faults.warn("fleet.token_file", token_file, message);
        }
    };
    require(granted.fleet_management, "fleet_management", "no server can be confirmed as being in service");
    require(granted.events_viewer, "events_viewer", "it takes longer to confirm that servers are in service");
    if is_used_for_cluster {
        // Instances share their records in a bucket, and limit concurrent changes with a governor.
        require(granted.streams_user, "streams_user", "no server can be provisioned");
        require(granted.governor, "governor", "no server can be provisioned");
    }

    faults.found
}

/// What the first certificate in this file says. `None` if it can't be read, which `examine_keys` reports.
pub fn own_certificate(path: &Path) -> Option<CertificateFacts> {
    CertificateFacts::first(&files::try_read(path)?)
}

/// Collects the problems that the checks find.
struct VaultFaults {
    found: Vec<VaultFault>,
    now: WallClock,
}

impl VaultFaults {
    fn add(&mut self, severity: VaultSeverity, key: &'static str, path: Option<&Path>, message: String) {
        self.found.push(VaultFault { severity, key, path: path.map(Path::to_owned), message });
    }

    fn warn(&mut self, key: &'static str, path: &Path, message: String) {
        self.add(VaultSeverity::Warn, key, Some(path), message);
    }

    fn refuse(&mut self, key: &'static str, path: &Path, message: String) {
        self.add(VaultSeverity::Refuse, key, Some(path), message);
    }

    fn error_count(&self) -> usize {
        self.found.iter().filter(|fault| fault.severity == VaultSeverity::Refuse).count()
    }

    /// Returns the value, or records an error and returns `None`.
    fn require<T>(&mut self, key: &'static str, path: &Path, result: Result<T, VaultError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.refuse(key, path, causes(&error));
                None
            }
        }
    }

    /// Reads a private file. Warns if its permissions are too open.
    fn read_private<T>(
        &mut self,
        key: &'static str,
        path: &Path,
        parse: impl FnOnce(&str, &Path) -> Result<T, VaultError>,
    ) -> Option<T> {
        let value = files::read(key, path).and_then(|(_, text)| parse(&text, path));
        let value = self.require(key, path, value);

        if let Ok(meta) = std::fs::metadata(path)
            && !files::is_closed_to_others(path, meta.mode())
        {
            let message = format!(
                "mode {:04o} allows everybody to access this private file: change its group to the service's group, \
                 and run chmod 0640",
                meta.mode() & 0o7777
            );
            self.warn(key, path, message);
        }
        value
    }

    /// Checks the certificate and the key that sign our requests in protocol 1.
    fn check_client_certificate(&mut self, certificate: &Path, key: &Path) {
        let certificate_setting = "plugin.security.file.certificate";
        let key_setting = "plugin.security.file.key";
        let chain =
            self.require(certificate_setting, certificate, tls::read_chain(certificate_setting, certificate));
        let Some(signing) = self.read_private(key_setting, key, parse_key(key_setting)) else { return };

        let Some(public_der) = signing.rsa_public_der() else {
            let message = "version 1 of the Choria protocol requires an RSA key, but this is an Ed25519 seed"
                .to_owned();
            self.refuse(key_setting, key, message);
            return;
        };

        let Some(leaf) = chain.as_ref().and_then(|chain| chain.first()) else { return };
        let certified = VerifyKey::from_text(&certificate::armour(leaf));
        let is_same_key = matches!(&certified, Ok(VerifyKey::Rsa { der }) if der == public_der);
        if !is_same_key {
            let message = format!("does not match the certificate `{}`", certificate.display());
            self.refuse(key_setting, key, message);
        }
    }

    /// Checks a client token and its seed. Returns the token's permissions.
    fn check_client_token(
        &mut self,
        token_setting: &'static str,
        token_file: &Path,
        seed_setting: &'static str,
        seed_file: &Path,
    ) -> Option<ClientPermissions> {
        let token = self.read_private(token_setting, token_file, parse_token(token_setting));
        let seed = self.read_private(seed_setting, seed_file, parse_key(seed_setting));
        if let Some(token) = &token {
            self.check_token_dates(token_setting, token_file, &token.claims.standard);
        }

        if let Some(seed) = &seed
            && seed.ed25519_public().is_none()
        {
            let message = "version 2 of the Choria protocol requires an Ed25519 seed, but this is an RSA key"
                .to_owned();
            self.refuse(seed_setting, seed_file, message);
        } else if let (Some(token), Some(seed)) = (&token, &seed)
            && !key_matches_token(seed, &token.claims)
        {
            let message = format!("does not match the token in `{}`", token_file.display());
            self.refuse(seed_setting, seed_file, message);
        }

        token.map(|token| token.claims.permissions)
    }

    /// Warns about expired and not yet valid tokens. These are not errors, because the file may be renewed while the
    /// instance runs.
    fn check_token_dates(&mut self, key: &'static str, path: &Path, claims: &StandardClaims) {
        let now = self.now.seconds();
        if let Some(exp) = claims.exp
            && now >= exp
        {
            let message =
                format!("the token expired {} ago: {RENEW_CREDENTIALS_FIX}", duration_text(now - exp));
            self.warn(key, path, message);
        }
        if let Some(nbf) = claims.nbf
            && now < nbf
        {
            self.warn(
                key,
                path,
                format!("the token is not valid yet, and will be valid in {}", duration_text(nbf - now)),
            );
        }
    }

    /// Checks the certificate, key and CA for TLS to the broker: each by itself, and then together.
    fn check_tls(&mut self, settings: &VaultSettings) {
        let ClientTls { certificate, key, ca } = settings.client_tls();
        let [certificate_setting, key_setting, ca_setting] = tls_setting_names(settings);
        let earlier_errors = self.error_count();

        if let Some(path) = &certificate {
            let chain = self.read_chain(certificate_setting, path);
            if let Some(first) = chain.first() {
                self.check_certificate_dates(certificate_setting, path, first);
            }
        }
        if let Some(path) = &key {
            // In protocol 1, this key also signs requests, so `check_client_certificate` has already checked its
            // permissions. They have to be checked here in protocol 2, and with `own_tls`: the files of the section
            // `control`, which replace those of choria.cfg.
            let is_only_for_tls =
                settings.own_tls.is_some() || matches!(settings.security, Security::Choria { .. });
            if is_only_for_tls {
                self.read_private(key_setting, path, |_, path| tls::read_private_key(path));
            } else {
                self.require(key_setting, path, tls::read_private_key(path));
            }
        }
        if let Some(path) = &ca {
            self.read_chain(ca_setting, path);
        }

        // Problems of single files are recorded already. If there are none, check whether the files match
        // each other.
        if settings.tls != TlsMode::Off
            && self.error_count() == earlier_errors
            && let Err(error) = tls::client_config(settings)
        {
            let lacks_ca = settings.tls == TlsMode::Verify && ca.is_none();
            let faulty_setting = if lacks_ca { ca_setting } else { certificate_setting };
            self.add(VaultSeverity::Refuse, faulty_setting, certificate.as_deref(), causes(&error));
        }
    }

    /// Reads certificates. Warns about a block that is skipped.
    fn read_chain(&mut self, key: &'static str, path: &Path) -> Vec<Vec<u8>> {
        let Some((_, text)) = self.require(key, path, files::read(key, path)) else { return Vec::new() };
        let Some(chain) = self.require(key, path, tls::parse_chain(key)(&text, path)) else {
            return Vec::new();
        };

        if let Some(damaged) = certificate::first_damaged(&text) {
            self.warn(key, path, format!("{damaged}, so it is skipped"));
        }
        chain
    }

    fn check_certificate_dates(&mut self, key: &'static str, path: &Path, der: &[u8]) {
        let now = self.now.seconds();
        let Some((not_before, not_after)) = certificate::validity(der) else { return };

        if now > not_after {
            let message = format!(
                "the certificate expired {} ago: {}",
                duration_text(now - not_after),
                expiry_fix(key)
            );
            self.warn(key, path, message);
        } else if now < not_before {
            let message = format!(
                "the certificate is not valid yet, and will be valid in {}",
                duration_text(not_before - now)
            );
            self.warn(key, path, message);
        }
    }

    fn check_verify_key(&mut self, key_or_path: &str) {
        let key = "jwt_verify_cert";
        if VerifyKey::from_text(key_or_path).is_ok() {
            return;
        }

        let path = Path::new(key_or_path);
        if !path.exists() {
            self.add(VaultSeverity::Refuse, key, None, causes(&VaultError::VerifyKeyUnusable));
            return;
        }

        let read = files::read(key, path).and_then(|(_, text)| parse_verify_key(&text, path));
        self.require(key, path, read);
    }

    /// Checks the key that signs the tokens of servers, and its own token if it has one.
    fn check_token_signer(&mut self, settings: &VaultSettings) {
        let key_setting = "jwt_signing_key";
        let token_setting = "jwt_signing_token";
        let key: Option<SigningKey> = match &settings.jwt_signing_key {
            Some(path) => self.read_private(key_setting, path, parse_key(key_setting)),
            None => None,
        };

        let Some(token_file) = settings.jwt_signing_token.as_deref() else { return };
        if settings.jwt_signing_key.is_none() {
            self.warn(token_setting, token_file, "has no effect without jwt_signing_key".to_owned());
        }

        let Some(token) = self.read_private(token_setting, token_file, parse_token(token_setting)) else {
            return;
        };
        let claims = &token.claims;
        self.check_token_dates(token_setting, token_file, &claims.standard);

        if let Some(left) = claims.standard.exp.map(|exp| exp.saturating_sub(self.now.seconds()))
            && left > 0
            && left.unsigned_abs() < settings.server_jwt_validity.as_secs()
        {
            let message = format!(
                "the token expires in {}, and all new server tokens expire with it: {RENEW_CREDENTIALS_FIX}, or shorten `server_jwt_validity`",
                duration_text(left)
            );
            self.warn(token_setting, token_file, message);
        }

        // Fails if the token doesn't permit issuing tokens, or belongs to another key.
        if let Some(key) = key
            && let Err(error) = TokenIssuer::new(Arc::new(key), Some(claims))
        {
            self.refuse(token_setting, token_file, causes(&error));
        }
    }

    /// Checks that the broker will accept the tokens that are signed for servers.
    fn check_signer_is_trusted(&mut self, settings: &VaultSettings, severity: VaultSeverity) {
        // There is nothing to compare if the brokers of choria.cfg use certificates, or if their issuer is unknown.
        let NetworkTrust::Issuer { public_key: Some(issuer) } = settings.network().current().trust else {
            return;
        };
        let Some(key_file) = settings.jwt_signing_key.as_deref() else { return };
        let effect = "so the brokers in choria.cfg would refuse every server";

        if let Some(path) = &settings.jwt_signing_token {
            let signer_issuer = files::try_read(path).and_then(|text| issuer_of_client(&text, None));
            if signer_issuer.is_some_and(|signer_issuer| signer_issuer != issuer) {
                let message = format!(
                    "the signing token has a different issuer than the client token in choria.cfg, {effect}"
                );
                self.add(severity, "jwt_signing_token", Some(path), message);
            }
            return;
        }

        // Without a token of its own, the signing key must be the issuer's key.
        let Some(signer) = try_read_key(key_file) else { return };
        let public_key = signer.ed25519_public();
        if public_key == Some(issuer) {
            return;
        }

        // An unknown key may be the issuer of another network to which servers are sent, so the caller chooses the
        // severity. Our own client key is no such issuer, so signing with it is always refused.
        let is_own_client_key = match &settings.security {
            Security::Choria { seed_file, .. } => {
                try_read_key(seed_file).is_some_and(|seed| seed.ed25519_public() == public_key)
            }
            Security::Insecure | Security::File { .. } => false,
        };
        let severity = if is_own_client_key { VaultSeverity::Refuse } else { severity };

        let message = format!(
            "the signing key is not the issuer's key, {effect}: set `jwt_signing_token` to the chain issuer \
                token of this key"
        );
        self.add(severity, "jwt_signing_key", Some(key_file), message);
    }

    /// Checks what signs the certificates of servers. Vault is not contacted.
    fn check_certificate_signer(&mut self, settings: &VaultSettings) {
        let Some(certificates) = &settings.certificates else { return };
        if let Some(vault) = &certificates.vault
            && let Err(error) = vault.client()
        {
            self.add(VaultSeverity::Refuse, "certificates.vault", None, causes(&error));
        }

        let Some(ca) = &certificates.ca else { return };
        let Some(authority) = self.read_authority(ca) else { return };
        let path = &ca.certificate;

        let now = self.now.seconds();
        let left = authority.expires().saturating_sub(now);
        if left <= 0 {
            let message = format!("the CA expired {} ago: {RENEW_CREDENTIALS_FIX}", duration_text(left));
            self.warn(CA_CERTIFICATE, path, message);
            return;
        }
        if left.unsigned_abs() < certificates.validity.as_secs() {
            let message = format!(
                "the CA expires in {}, and all new certificates expire with it: {RENEW_CREDENTIALS_FIX}",
                duration_text(left)
            );
            self.warn(CA_CERTIFICATE, path, message);
        }

        // A defect of the CA's chain affects every server.
        let limits = local_limits(settings, &authority, now);
        let severity = match limits.refusal() {
            // Time alone will correct this, so the instance may start.
            Some(ChainRefusal::Defect { defect: ChainDefect::NotYetValid(_), .. }) => VaultSeverity::Warn,
            _ => VaultSeverity::Refuse,
        };
        if let Some(defect) = limits.defect() {
            self.add(severity, CA_CERTIFICATE, Some(path), defect);
        }
        for (severity, message) in limits.pattern_faults(&certificates.names) {
            self.add(severity, CA_CERTIFICATE, Some(path), message);
        }
    }

    /// Reads both files of a local CA, even if the first has a problem.
    fn read_authority(&mut self, ca: &LocalCa) -> Option<Authority> {
        let path = &ca.certificate;
        let chain = self.require(CA_CERTIFICATE, path, files::read(CA_CERTIFICATE, path));
        let key = self.read_private(CA_KEY, &ca.key, certificates::secret_text)?;

        let (_, chain) = chain?;
        self.require(CA_CERTIFICATE, path, ca.authority(&chain, &key))
    }
}

/// Reads a key and ignores errors, because another check reports them.
fn try_read_key(path: &Path) -> Option<SigningKey> {
    SigningKey::from_text(&files::try_read(path)?).ok()
}

/// What the local CA can sign that brokers accept. Its chain is checked against the roots that this instance trusts, or
/// else against its own last certificate.
fn local_limits(settings: &VaultSettings, authority: &Authority, now: i64) -> CaLimits {
    // A file without certificates is reported under its own key.
    let trusted = settings.network().trusted_ca().filter(|pem| !blocks(pem, CERTIFICATE).is_empty());
    CaLimits::of_local(&authority.chain(), &trusted.unwrap_or_else(|| authority.anchor()), now)
}

/// Why the local CA can't sign for this server. `examine_keys` reports what concerns all servers.
pub fn examine_name(settings: &VaultSettings, name: &Identity, now: WallClock) -> Option<String> {
    let ca = settings.certificates.as_ref()?.ca.as_ref()?;
    let chain = files::try_read(&ca.certificate)?;
    let roots = settings.network().trusted_ca()?;

    CaLimits::of_local(&chain, &roots, now.seconds()).name_refusal(name)
}

/// The setting with the roots that this instance trusts, and that servers get with their certificates.
pub(super) const TRUSTED_CA: &str = "plugin.security.file.ca";

/// For the certificate, its key and the CA, in this order.
pub(super) const fn tls_setting_names(settings: &VaultSettings) -> [&'static str; 3] {
    if settings.own_tls.is_some() {
        return ["control.certificate", "control.key", "control.ca"];
    }

    match settings.security {
        Security::Choria { .. } => {
            ["plugin.security.choria.certificate", "plugin.security.choria.key", "plugin.security.choria.ca"]
        }
        Security::Insecure | Security::File { .. } => {
            ["plugin.security.file.certificate", "plugin.security.file.key", TRUSTED_CA]
        }
    }
}

fn duration_text(seconds: i64) -> String {
    rounded(Duration::from_secs(seconds.unsigned_abs()))
}
