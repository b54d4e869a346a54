//! Checks all files of the vault at once and reports every problem, before the files are needed.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::time::{WallClock, rounded};
use quartermaster_proto::choria::certificate::{self, CERTIFICATE, CertificateFacts, blocks};
use quartermaster_proto::choria::chain::TokenIssuer;
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::token::{ClientPermissions, StandardClaims, VerifyKey, issuer_of_client};
use quartermaster_proto::helper::NetworkTrust;
use quartermaster_runtime::text::causes;

use super::certificates::{self, CA_CERTIFICATE, CA_KEY};
use super::files::{NatsCredentials, Token, belongs, parse_key, parse_token, parse_verify_key};
use super::{ClientTls, KnownNetwork, Security, TlsMode, VaultError, VaultSettings, files, tls};
use crate::model::{RENEW_LOGIN, expiry_remedy};

/// The severity of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VaultSeverity {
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

/// Checks every key, token and certificate in the settings. Doesn't need the actor. `now` is used to find expired tokens and
/// certificates. The problems are in the order of the settings.
pub fn examine(settings: &VaultSettings, now: WallClock) -> Vec<VaultFault> {
    examine_with(settings, VaultSeverity::Refuse, now)
}

/// Like [`examine`]. `foreign_signer` is the severity of a signer whose tokens the brokers of choria.cfg refuse,
/// which does no harm if servers are sent to another network.
pub fn examine_with(
    settings: &VaultSettings,
    foreign_signer: VaultSeverity,
    now: WallClock,
) -> Vec<VaultFault> {
    let mut faults = VaultFaults { found: Vec::new(), now };
    match &settings.security {
        Security::Insecure => {}
        Security::File { certificate, key, .. } => faults.request_certificate(certificate, key),
        Security::Choria { token_file, seed_file, .. } => {
            let keys = ["plugin.security.choria.token_file", "plugin.security.choria.seed_file"];
            if faults.client_token(keys, token_file, seed_file).is_some_and(|granted| !granted.provisioner) {
                let message = "the token does not have the permission `provisioner`, so the broker will refuse the login";
                faults.warn(keys[0], token_file, message.to_owned());
            }
        }
    }
    if let Some(path) = &settings.nats_credentials {
        faults.private("control.credentials", path, NatsCredentials::parse);
    }
    faults.tls(settings);
    if let Some(given) = &settings.jwt_verify_cert {
        faults.verify_key(given);
    }
    faults.issuer(settings);
    faults.trusted_signer(settings, foreign_signer);
    faults.certificates(settings);
    faults.found
}

/// Like [`examine`], for the token of the login `fleet`. `shared`: it is also used for JetStream.
pub fn examine_fleet(token_file: &Path, seed_file: &Path, shared: bool, now: WallClock) -> Vec<VaultFault> {
    let mut faults = VaultFaults { found: Vec::new(), now };
    let granted = faults.client_token(["fleet.token_file", "fleet.seed_file"], token_file, seed_file);
    let Some(granted) = granted.filter(|granted| !granted.org_admin) else { return faults.found };
    for (is_met, name, effect) in [
        (granted.fleet_management, "fleet_management", "no server can be confirmed"),
        (granted.events_viewer, "events_viewer", "servers are confirmed later"),
        (!shared || granted.streams_user, "streams_user", "no server is configured"),
        (!shared || granted.governor, "governor", "no server is configured"),
    ] {
        if !is_met {
            let message = format!("the token does not have the permission `{name}`, so {effect}");
            faults.warn("fleet.token_file", token_file, message);
        }
    }
    faults.found
}

/// What the first certificate in this file says. `None` if it can't be read, which [`examine`] reports.
pub fn own_certificate(path: &Path) -> Option<CertificateFacts> {
    CertificateFacts::first(&files::read("", path).ok()?.1)
}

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

    fn refusals(&self) -> usize {
        self.found.iter().filter(|fault| fault.severity == VaultSeverity::Refuse).count()
    }

    /// Returns the value, or records an error and returns `None`.
    fn need<T>(&mut self, key: &'static str, path: &Path, result: Result<T, VaultError>) -> Option<T> {
        result.map_err(|error| self.refuse(key, path, causes(&error))).ok()
    }

    /// Reads a private file. Warns if its permissions are too open.
    fn private<T>(
        &mut self,
        key: &'static str,
        path: &Path,
        parse: impl FnOnce(&str, &Path) -> Result<T, VaultError>,
    ) -> Option<T> {
        let value = files::read(key, path).and_then(|(_, text)| parse(&text, path));
        let value = self.need(key, path, value);
        if let Ok(meta) = std::fs::metadata(path)
            && !files::is_closed_to_others(path, meta.mode())
        {
            let message = format!(
                "mode {:04o} allows everybody to access this private file: chmod 0640",
                meta.mode() & 0o7777
            );
            self.warn(key, path, message);
        }
        value
    }

    fn request_certificate(&mut self, certificate: &Path, key: &Path) {
        let certificate_key = "plugin.security.file.certificate";
        let private_key = "plugin.security.file.key";
        let chain = self.need(certificate_key, certificate, tls::chain(certificate_key, certificate));
        let public = chain.and_then(|chain| Some(VerifyKey::from_text(&certificate::armour(chain.first()?))));
        let Some(signing) = self.private(private_key, key, parse_key(private_key)) else { return };
        let Some(der) = signing.rsa_public_der() else {
            let message = "protocol 1 requires an RSA key, but this is an Ed25519 seed".to_owned();
            self.refuse(private_key, key, message);
            return;
        };
        if public.is_some_and(|public| !matches!(&public, Ok(VerifyKey::Rsa { der: of }) if of == der)) {
            let message = format!("does not match the certificate `{}`", certificate.display());
            self.refuse(private_key, key, message);
        }
    }

    /// Checks a client token and its seed. Returns the token's permissions.
    fn client_token(
        &mut self,
        [token_key, seed_key]: [&'static str; 2],
        token_file: &Path,
        seed_file: &Path,
    ) -> Option<ClientPermissions> {
        let token = self.private(token_key, token_file, parse_token(token_key));
        let seed = self.private(seed_key, seed_file, parse_key(seed_key));
        if let Some(token) = &token {
            self.times(token_key, token_file, &token.claims.standard);
        }
        if let Some(seed) = &seed
            && seed.ed25519_public().is_none()
        {
            let message = "protocol 2 requires an Ed25519 seed, but this is an RSA key".to_owned();
            self.refuse(seed_key, seed_file, message);
        } else if let (Some(token), Some(seed)) = (&token, &seed)
            && !belongs(seed, &token.claims)
        {
            let message = format!("does not match the token in `{}`", token_file.display());
            self.refuse(seed_key, seed_file, message);
        }
        token.map(|token| token.claims.permissions)
    }

    /// Warns about expired and not yet valid tokens. They are no errors, since they may be renewed while the instance runs.
    fn times(&mut self, key: &'static str, path: &Path, claims: &StandardClaims) {
        let now = self.now.seconds();
        if let Some(exp) = claims.exp.filter(|exp| now >= *exp) {
            self.warn(
                key,
                path,
                format!("the token expired {} ago: {RENEW_LOGIN}", duration_text(now - exp)),
            );
        }
        if let Some(nbf) = claims.nbf.filter(|nbf| now < *nbf) {
            self.warn(key, path, format!("the token will be valid in {}", duration_text(nbf - now)));
        }
    }

    fn tls(&mut self, settings: &VaultSettings) {
        let ClientTls { certificate, key, ca } = settings.client_tls();
        let [certificate_key, private_key, ca_key] = tls_keys(settings);
        let before = self.refusals();
        if let Some(path) = &certificate
            && let Some(first) = self.chain(certificate_key, path).first()
        {
            self.certificate_times(certificate_key, path, first);
        }
        if let Some(path) = &key {
            if settings.own_tls.is_some() || matches!(settings.security, Security::Choria { .. }) {
                self.private(private_key, path, |_, path| tls::private_key(path));
            } else {
                self.need(private_key, path, tls::private_key(path));
            }
        }
        if let Some(path) = &ca {
            self.chain(ca_key, path);
        }
        // Problems of single files are recorded already. If there are none, check whether the files match each other.
        if settings.tls != TlsMode::Off && self.refusals() == before {
            let verify = settings.tls == TlsMode::Verify;
            if let Err(error) = tls::client_config(settings) {
                let concerned = if verify && ca.is_none() { ca_key } else { certificate_key };
                self.add(VaultSeverity::Refuse, concerned, certificate.as_deref(), causes(&error));
            }
        }
    }

    /// Reads certificates. Warns about a block that is skipped.
    fn chain(&mut self, key: &'static str, path: &Path) -> Vec<Vec<u8>> {
        let read = files::read(key, path).and_then(|(_, text)| {
            Ok((tls::parse_chain(key)(&text, path)?, certificate::first_damaged(&text)))
        });
        let (chain, damaged) = self.need(key, path, read).unwrap_or_default();
        if let Some(damaged) = damaged {
            self.warn(key, path, format!("{damaged}, so it is skipped"));
        }
        chain
    }

    fn certificate_times(&mut self, key: &'static str, path: &Path, der: &[u8]) {
        let now = self.now.seconds();
        let Some((not_before, not_after)) = certificate::validity(der) else { return };
        if now > not_after {
            self.warn(
                key,
                path,
                format!(
                    "the certificate expired {} ago: {}",
                    duration_text(now - not_after),
                    expiry_remedy(key)
                ),
            );
        } else if now < not_before {
            let message = format!("the certificate will be valid in {}", duration_text(not_before - now));
            self.warn(key, path, message);
        }
    }

    fn verify_key(&mut self, given: &str) {
        let key = "jwt_verify_cert";
        if VerifyKey::from_text(given).is_ok() {
            return;
        }
        let path = Path::new(given);
        if !path.exists() {
            self.add(VaultSeverity::Refuse, key, None, causes(&VaultError::VerifyKeyUnusable));
            return;
        }
        let read = files::read(key, path).and_then(|(_, text)| parse_verify_key(&text, path));
        self.need(key, path, read);
    }

    fn issuer(&mut self, settings: &VaultSettings) {
        let key_key = "jwt_signing_key";
        let token_key = "jwt_signing_token";
        let key: Option<SigningKey> = settings
            .jwt_signing_key
            .as_deref()
            .and_then(|path| self.private(key_key, path, parse_key(key_key)));
        let Some(token_file) = settings.jwt_signing_token.as_deref() else { return };
        if settings.jwt_signing_key.is_none() {
            self.warn(token_key, token_file, "has no effect without jwt_signing_key".to_owned());
        }
        let Some(token) = self.private(token_key, token_file, parse_token(token_key)) else { return };
        let Token { claims, .. } = &token;
        self.times(token_key, token_file, &claims.standard);
        if let Some(left) = claims.standard.exp.map(|exp| exp.saturating_sub(self.now.seconds()))
            && left > 0
            && left.unsigned_abs() < settings.server_jwt_validity.as_secs()
        {
            let message = format!(
                "the token expires in {}, and all new server tokens expire with it: {RENEW_LOGIN}, or shorten `server_jwt_validity`",
                duration_text(left)
            );
            self.warn(token_key, token_file, message);
        }
        if let Some(key) = key
            && let Err(error) = TokenIssuer::new(Arc::new(key), Some(claims))
        {
            self.refuse(token_key, token_file, causes(&error));
        }
    }

    /// Checks that the broker will accept the tokens that are signed for servers.
    fn trusted_signer(&mut self, settings: &VaultSettings, severity: VaultSeverity) {
        let NetworkTrust::Issuer { public_key: Some(issuer) } = KnownNetwork::new(settings).current().trust
        else {
            return;
        };
        let Some(key_file) = settings.jwt_signing_key.as_deref() else { return };
        let effect = "so the brokers of choria.cfg would refuse every server";
        if let Some(path) = &settings.jwt_signing_token {
            let of_token = files::read("", path).ok().and_then(|(_, text)| issuer_of_client(&text, None));
            if of_token.is_some_and(|of_token| of_token != issuer) {
                self.add(
                    severity,
                    "jwt_signing_token",
                    Some(path),
                    format!("it is from another issuer than the token of choria.cfg, {effect}"),
                );
            }
            return;
        }

        let public_key_in = |file: &Path| {
            let (_, text) = files::read("", file).ok()?;
            parse_key("")(&text, file).ok().map(|key| key.ed25519_public())
        };
        let Some(key) = public_key_in(key_file).filter(|key| *key != Some(issuer)) else { return };

        // Another key may be the issuer of another network, but that of our own login belongs to this one.
        let is_own_login = matches!(&settings.security, Security::Choria { seed_file, .. } if public_key_in(seed_file) == Some(key));
        let severity = if is_own_login { VaultSeverity::Refuse } else { severity };

        let message =
            format!("it is not the issuer's key, {effect}: set `jwt_signing_token` to the token of this key");
        self.add(severity, "jwt_signing_key", Some(key_file), message);
    }

    fn certificates(&mut self, settings: &VaultSettings) {
        let Some(certificates) = &settings.certificates else { return };
        if let Some(vault) = &certificates.vault
            && let Err(error) = vault.client()
        {
            self.add(VaultSeverity::Refuse, "certificates.vault", None, causes(&error));
        }
        let Some(ca) = &certificates.ca else { return };
        let path = &ca.certificate;
        let chain = self.need(CA_CERTIFICATE, path, files::read(CA_CERTIFICATE, path));
        let key = self.private(CA_KEY, &ca.key, certificates::secret_text);
        let Some(((_, chain), key)) = chain.zip(key) else { return };
        let Some(authority) = self.need(CA_CERTIFICATE, path, ca.authority(&chain, &key)) else { return };
        let (now, left) = (self.now.seconds(), authority.expires().saturating_sub(self.now.seconds()));
        if left <= 0 {
            return self.warn(
                CA_CERTIFICATE,
                path,
                format!("the CA expired {} ago: {RENEW_LOGIN}", duration_text(left)),
            );
        }
        if left.unsigned_abs() < certificates.validity.as_secs() {
            let message = format!(
                "the CA expires in {}, and all new certificates expire with it: {RENEW_LOGIN}",
                duration_text(left)
            );
            self.warn(CA_CERTIFICATE, path, message);
        }
        let NetworkTrust::Certificates { ca: trusted } = KnownNetwork::new(settings).current().trust else {
            return;
        };
        let trusted = blocks(&trusted, CERTIFICATE);
        if !trusted.is_empty() && !certificate::leads_to(&blocks(&chain, CERTIFICATE), &trusted, now) {
            let message = "it does not lead to the CA of choria.cfg, so the broker would refuse every server: append the \
                           missing intermediate certificates, or add its root to the CA files of broker and choria.cfg";
            self.refuse(CA_CERTIFICATE, path, message.to_owned());
        }
    }
}

/// The names of the settings for the certificate, its key and the CA.
pub(super) const fn tls_keys(settings: &VaultSettings) -> [&'static str; 3] {
    match settings.security {
        _ if settings.own_tls.is_some() => ["control.certificate", "control.key", "control.ca"],
        Security::Choria { .. } => {
            ["plugin.security.choria.certificate", "plugin.security.choria.key", "plugin.security.choria.ca"]
        }
        Security::Insecure | Security::File { .. } => {
            ["plugin.security.file.certificate", "plugin.security.file.key", "plugin.security.file.ca"]
        }
    }
}

fn duration_text(seconds: i64) -> String {
    rounded(Duration::from_secs(seconds.unsigned_abs()))
}
