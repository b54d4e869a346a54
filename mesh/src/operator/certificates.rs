//! Creates the CA of a new mesh and the certificate that its brokers share, and renews both. `init` uses it.
//!
//! The CA's key never leaves the site directory. A renewal keeps both keys and the CA's name, so machines go on
//! trusting the CA certificate that they have. A certificate that another CA has issued is never replaced.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use quartermaster_common::file::{SMALL_FILE, read_any_text};
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_proto::choria::authority::{Authority, AuthorityError, CertificateTerms};
use quartermaster_proto::choria::certificate::{
    CERTIFICATE, armour, blocks, chains_to_root, hosts, validity,
};
use rcgen::KeyPair;
use serde_json::json;
use zeroize::Zeroizing;

use super::nats_conf::addresses;
use super::{Site, SiteSettings};
use crate::broker::{BrokerCa, Credentials, is_local, offers_tls, wants_tls};
use crate::error::MeshError;

pub(crate) const CA_CERTIFICATE: &str = "broker-ca.crt";
const CA_KEY: &str = "broker-ca.key";
pub(crate) const BROKER_CERTIFICATE: &str = "broker.crt";
pub(crate) const BROKER_KEY: &str = "broker.key";

const CA_NAME: &str = "Quartermaster mesh brokers";
const DAY: i64 = 86_400;
/// Ten years, with their leap days.
const LIFETIME: i64 = 3_653 * DAY;
/// `init` renews a certificate that has less than this left.
const RENEW_WITHIN: i64 = 365 * DAY;

/// What the operator has asked `init` for.
pub(crate) struct TlsRequest<'a> {
    /// The brokers' addresses as they were typed, if any were.
    pub servers: Option<&'a str>,
    /// The mesh has never had this kind of broker.
    pub is_new: bool,
    /// The mesh changes to a broker that may not have its certificate.
    pub is_switch: bool,
}

/// What has become of the brokers' certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertificateChange {
    Unchanged,
    Created,
    /// It was about to expire, or lacked an address.
    Renewed,
    /// The operator's own certificate takes the place of the mesh's CA.
    Replaced,
}

/// The settings of a broker's `tls` block for the files in this directory. The handshakes of all machines come at
/// once after an outage, so they get more time than usual.
pub(super) fn tls_settings(dir: &Path) -> String {
    let [cert, key] = [BROKER_CERTIFICATE, BROKER_KEY].map(|name| json!(dir.join(name).to_string_lossy()));
    format!("cert_file: {cert}, key_file: {key}, timeout: 20")
}

/// Puts `tls://` before each address, so that no program connects without TLS.
fn with_tls(servers: &str) -> String {
    let secure = |server: &str| match server.trim().trim_start_matches("nats://") {
        server if server.contains("://") => server.to_owned(),
        server => format!("tls://{server}"),
    };
    servers.split(',').map(secure).collect::<Vec<_>>().join(",")
}

/// The names that the certificate needs. Commands on a broker's own host may use its loopback address.
fn needed_names(servers: &str) -> BTreeSet<String> {
    let normalized = |host: &str| {
        let host = host.trim_matches(['[', ']']);
        host.parse::<IpAddr>().map_or_else(|_| host.to_lowercase(), |address| address.to_string())
    };
    let hosts = addresses(servers).into_iter().map(|(host, _)| host);
    hosts.chain(["localhost", "127.0.0.1"]).map(normalized).collect()
}

fn expires_soon(der: &[u8], now: WallClock) -> bool {
    validity(der).is_none_or(|(_, end)| end.saturating_sub(now.seconds()) < RENEW_WITHIN)
}

fn terms(now: WallClock) -> CertificateTerms {
    CertificateTerms { now, seconds: LIFETIME, random: rand::random() }
}

impl Site {
    /// Decides whether the mesh has a CA, and brings the certificates up to date. The caller saves `settings`,
    /// which already have the addresses of the request.
    pub(crate) async fn prepare_tls(
        &self,
        settings: &mut SiteSettings,
        request: &TlsRequest<'_>,
        now: WallClock,
    ) -> Result<CertificateChange, MeshError> {
        let Some(servers) = settings.servers.clone() else { return Ok(CertificateChange::Unchanged) };
        let asks_for_tls = request.servers.is_some_and(wants_tls);
        // The keys may have been copied without the settings.
        let ca_in_credentials = || Credentials::read(&self.path_of(&Account::Controller)).ok()?.broker_ca;

        let Some(ca) = settings.broker_ca.clone().or_else(ca_in_credentials) else {
            if !request.is_new || asks_for_tls || is_local(&servers) {
                return Ok(CertificateChange::Unchanged);
            }
            settings.servers = Some(with_tls(&servers));

            let has_own_file = self.dir.join(BROKER_CERTIFICATE).exists() && !self.dir.join(CA_KEY).exists();
            if has_own_file || (settings.broker.is_none() && offers_tls(&servers).await) {
                return Ok(CertificateChange::Unchanged);
            }
            settings.broker_ca = Some(self.issue(None, needed_names(&servers), now)?);
            return Ok(CertificateChange::Created);
        };

        let chain = blocks(&self.read_if_exists(BROKER_CERTIFICATE)?.unwrap_or_default(), CERTIFICATE);
        // At the time 0, no CA has expired.
        let has_other_issuer = !chain.is_empty() && !chains_to_root(&chain, &[ca.der().to_vec()], 0);
        if asks_for_tls && (has_other_issuer || request.is_switch) {
            settings.broker_ca = None;
            return Ok(CertificateChange::Replaced);
        }
        if has_other_issuer {
            return Err(MeshError::refused(format!(
                "{} was not issued by the mesh's CA, which is the only one that the machines trust. To use your \
                 own certificate, give `init` the brokers' addresses with tls://. Otherwise delete the file, \
                 and run `init` again",
                self.dir.join(BROKER_CERTIFICATE).display()
            )));
        }

        let servers = with_tls(&servers);
        let renewed = self.renew_if_needed(&ca, chain.first().map(Vec::as_slice), &servers, now)?;
        let change =
            if renewed.is_some() { CertificateChange::Renewed } else { CertificateChange::Unchanged };
        settings.broker_ca = Some(renewed.unwrap_or(ca));
        settings.servers = Some(servers);
        Ok(change)
    }

    /// Issues a new certificate if the present one expires soon or lacks a name, and then returns the CA.
    fn renew_if_needed(
        &self,
        ca: &BrokerCa,
        certificate: Option<&[u8]>,
        servers: &str,
        now: WallClock,
    ) -> Result<Option<BrokerCa>, MeshError> {
        // Machines may still use the earlier addresses.
        let mut names: BTreeSet<_> = certificate.map_or_default(hosts).into_iter().collect();
        let needed = needed_names(servers);

        // Other operators have a copy of the site directory without the key.
        if !self.dir.join(CA_KEY).exists() {
            names.extend(needed_names(self.settings()?.servers.as_deref().unwrap_or(servers)));
            let Some(name) = needed.difference(&names).next() else { return Ok(None) };
            return Err(MeshError::refused(format!(
                "the brokers' certificate cannot be extended to {name}, because this site directory lacks \
                 {CA_KEY}: run the command where the mesh was created, and copy site.json from there"
            )));
        }

        let is_usable = certificate.is_some_and(|der| !expires_soon(der, now))
            && needed.is_subset(&names)
            && self.dir.join(BROKER_KEY).exists();
        if is_usable {
            return Ok(None);
        }
        names.extend(needed);
        self.issue(Some(ca), names, now).map(Some)
    }

    /// Writes the certificates of the CA and the brokers, and the keys that are missing.
    fn issue(
        &self,
        ca: Option<&BrokerCa>,
        names: BTreeSet<String>,
        now: WallClock,
    ) -> Result<BrokerCa, MeshError> {
        let failed = |source| MeshError::Certificate { site: self.dir.clone(), source };
        let ca_key = self.read_or_create_key(CA_KEY)?;
        let ca_key_text = Zeroizing::new(ca_key.serialize_pem());
        // This fails if the key is not that of the CA which the machines trust.
        if let Some(ca) = ca {
            Authority::from_pem(&armour(ca.der()), &ca_key_text).map_err(failed)?;
        }

        let root = Authority::root(CA_NAME, &ca_key, terms(now)).map_err(failed)?;
        let authority = Authority::from_pem(&root, &ca_key_text).map_err(failed)?;
        let names: Vec<_> = names.into_iter().collect();
        let key = self.read_or_create_key(BROKER_KEY)?;
        let certificate = authority.issue_to_broker("localhost", &names, &key, terms(now)).map_err(failed)?;

        self.replace(&self.dir.join(CA_CERTIFICATE), root.as_bytes(), 0o644)?;
        self.replace(&self.dir.join(BROKER_CERTIFICATE), certificate.as_bytes(), 0o644)?;
        BrokerCa::from_pem(&root).ok_or_else(|| failed(AuthorityError::NoCertificate))
    }

    fn read_or_create_key(&self, name: &str) -> Result<KeyPair, MeshError> {
        let path = self.dir.join(name);
        if let Some(text) = self.read_if_exists(name)? {
            return KeyPair::from_pem(&text).map_err(std::io::Error::other).map_err(MeshError::read(path));
        }

        let key = KeyPair::generate().map_err(std::io::Error::other).map_err(MeshError::write(&path))?;
        self.replace(&path, Zeroizing::new(key.serialize_pem()).as_bytes(), 0o600)?;
        Ok(key)
    }

    fn read_if_exists(&self, name: &str) -> Result<Option<Zeroizing<String>>, MeshError> {
        let path = self.dir.join(name);
        match read_any_text(&path, SMALL_FILE) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(MeshError::read(path)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_address_is_covered() {
        let servers = with_tls("nats://A.example.net:1, [2001:db8:0::1]:2,tls://192.0.2.1");
        assert_eq!(servers, "tls://A.example.net:1,tls://[2001:db8:0::1]:2,tls://192.0.2.1");

        let names: Vec<_> = needed_names(&servers).into_iter().collect();
        assert_eq!(names, ["127.0.0.1", "192.0.2.1", "2001:db8::1", "a.example.net", "localhost"]);
    }
}
