//! Verifies a broker's certificate as go-choria does. `tls.rs` installs this verifier in place of that of rustls, so
//! that we accept the brokers that other Choria clients accept.
//!
//! webpki finds and validates the path to a CA. Names are compared by Go's rules, the issuers on the path must meet
//! Go's requirements too, and a certificate that is itself in the CA file needs no path. A refusal names the
//! certificate that is at fault.

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;

use quartermaster_common::tls::Unverified;
use quartermaster_proto::choria::broker_certificate::{CertificateDefect, PeerCertificate};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, OtherError, SignatureScheme};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};

use super::PresentedCertificate;

/// Choria's rules for networks with old Puppet certificates: a certificate without alternative names may have
/// the broker's name as its common name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LegacyNames {
    /// Brokers that are configured by IP address. Choria accepts any alternative name for them.
    pub addresses: Vec<IpAddr>,
}

/// Why a broker's certificate was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BrokerRefusal {
    #[error("the broker's certificate is not valid X.509")]
    Unreadable,
    #[error("the broker's certificate `{0}` {1}")]
    Own(String, CertificateDefect),
    #[error("the certificate `{0}`, which is in the broker's certificate chain, {1}")]
    Issuer(String, CertificateDefect),
    #[error(
        "the broker's certificate `{subject}` is signed by `{issuer}`, which is not in the CA file or has a \
         different key there"
    )]
    UnknownIssuer { subject: String, issuer: String },
    /// webpki finds no valid path, for the reason in the second field. Go accepts most of these certificates,
    /// so the message offers a way to trust this one directly.
    #[error(
        "the broker's certificate `{0}` {1}: issue it again, or append it to a copy of the CA file that only this provisioner uses"
    )]
    Path(String, String),
}

/// The CAs and the naming rules against which a broker's certificate is verified.
#[derive(Debug)]
pub(super) struct BrokerTrust {
    authorities: Vec<CertificateDer<'static>>,
    legacy: Option<LegacyNames>,
}

impl BrokerTrust {
    pub(super) fn new(authorities: Vec<Vec<u8>>, legacy: Option<LegacyNames>) -> Self {
        Self { authorities: authorities.into_iter().map(Into::into).collect(), legacy }
    }

    fn check_name(&self, leaf: &PeerCertificate<'_>, host: &str) -> Result<(), CertificateDefect> {
        let is_listed =
            |legacy: &LegacyNames| host.parse().is_ok_and(|address| legacy.addresses.contains(&address));
        if leaf.has_alternative_names() && self.legacy.as_ref().is_some_and(is_listed) {
            return Ok(());
        }
        leaf.check_name(host, self.legacy.is_some())
    }

    /// Looks for a valid path from the broker's certificate to one of our CAs. `leaf` is `der` in parsed form.
    fn check_path(
        &self,
        der: &CertificateDer<'_>,
        leaf: &PeerCertificate<'_>,
        intermediates: &[CertificateDer<'_>],
        algorithms: &[&dyn SignatureVerificationAlgorithm],
        now: UnixTime,
    ) -> Result<(), BrokerRefusal> {
        let (anchors, roots): (Vec<_>, Vec<_>) = self
            .authorities
            .iter()
            .filter_map(|der| Some((webpki::anchor_from_trusted_cert(der).ok()?, der)))
            .unzip();

        // The callback can only return webpki's errors, so it leaves the real reason here.
        let refused = RefCell::new(None);

        // A CA file may have the same CA twice, expired and renewed. webpki tries the next one after a
        // refusal.
        let check_issuers = |path: &VerifiedPath<'_>| {
            let root = anchors.iter().zip(&roots).find(|(anchor, _)| std::ptr::eq(*anchor, path.anchor()));
            let (_, root) = root.ok_or(webpki::Error::UnknownIssuer)?;
            let issuers = path
                .intermediate_certificates()
                .map(webpki::Cert::der)
                .chain([CertificateDer::from(root.as_ref())]);

            for (intermediates_below, issuer) in issuers.enumerate() {
                if let Err(refusal) = check_issuer(&issuer, intermediates_below, now) {
                    refused.replace(Some(refusal));
                    return Err(webpki::Error::UnknownIssuer);
                }
            }
            Ok(())
        };

        let verified = EndEntityCert::try_from(der).and_then(|first| {
            first
                .verify_for_usage(
                    algorithms,
                    &anchors,
                    intermediates,
                    now,
                    SkipUsageCheck,
                    None,
                    Some(&check_issuers),
                )
                .map(drop)
        });
        verified.map_err(|error| {
            refused.take().unwrap_or_else(|| explain_webpki_error(&error, leaf, intermediates, now))
        })
    }
}

fn seconds(time: UnixTime) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

/// `intermediates_below` counts those between this issuer and the broker's certificate.
fn check_issuer(der: &[u8], intermediates_below: usize, now: UnixTime) -> Result<(), BrokerRefusal> {
    let issuer = PeerCertificate::parse(der).ok_or(BrokerRefusal::Unreadable)?;
    let checked = issuer.check_valid(seconds(now)).and_then(|()| issuer.check_issuer(intermediates_below));
    checked.map_err(|defect| BrokerRefusal::Issuer(issuer.subject(), defect))
}

/// Turns an error of webpki into a refusal that tells an operator which certificate is at fault.
fn explain_webpki_error(
    error: &webpki::Error,
    leaf: &PeerCertificate<'_>,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
) -> BrokerRefusal {
    use webpki::Error;

    // A defective intermediate certificate is the more exact explanation, because it has a name.
    if *error != Error::UnknownIssuer
        && let Some(refusal) = intermediates.iter().find_map(|der| check_issuer(der, 0, now).err())
    {
        return refusal;
    }

    let defect = match error {
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => None,
        // The certificate is self-signed, so the real problem is that the CA file lacks it.
        Error::CaUsedAsEndEntity if leaf.subject() == leaf.issuer() => None,
        Error::CaUsedAsEndEntity => Some("is marked as a CA (CA:TRUE)".to_owned()),
        Error::UnsupportedCertVersion => {
            Some("or an intermediate certificate has X.509 version 1, which has no extensions".to_owned())
        }
        Error::UnsupportedCriticalExtension => Some(
            "or an intermediate certificate has an unsupported critical extension for certificate policies"
                .to_owned(),
        ),
        Error::UnsupportedSignatureAlgorithmContext(_)
        | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Some(
            "or an intermediate certificate is signed with an unsupported algorithm, such as SHA-1"
                .to_owned(),
        ),
        Error::NameConstraintViolation => Some("has a name that its CA may not sign".to_owned()),
        other => Some(format!("has no valid chain to the CA ({other:?})")),
    };

    match defect {
        Some(defect) => BrokerRefusal::Path(leaf.subject(), defect),
        None => BrokerRefusal::UnknownIssuer { subject: leaf.subject(), issuer: leaf.issuer() },
    }
}

/// Leaves the extended key usage to [`PeerCertificate::check_valid`], which also accepts
/// `anyExtendedKeyUsage`.
struct SkipUsageCheck;

impl ExtendedKeyUsageValidator for SkipUsageCheck {
    fn validate(&self, _: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct BrokerVerifier {
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    /// Verifies the signatures of the handshake. The certificates are verified by `check`.
    handshake: Unverified,
    /// `None` accepts any certificate, like the Choria Provisioner without a CA.
    trust: Option<BrokerTrust>,
}

impl BrokerVerifier {
    pub(super) fn new(provider: Arc<CryptoProvider>, trust: Option<BrokerTrust>) -> Self {
        Self {
            algorithms: provider.signature_verification_algorithms.all,
            handshake: Unverified::new(provider),
            trust,
        }
    }

    fn check(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &str,
        now: UnixTime,
    ) -> Result<(), BrokerRefusal> {
        let leaf = PeerCertificate::parse(der).ok_or(BrokerRefusal::Unreadable)?;
        let refused = |defect| BrokerRefusal::Own(leaf.subject(), defect);
        leaf.check_key().map_err(refused)?;

        let Some(trust) = &self.trust else { return Ok(()) };
        leaf.check_valid(seconds(now)).map_err(refused)?;
        trust.check_name(&leaf, host).map_err(refused)?;

        if trust.authorities.contains(der) {
            return Ok(());
        }
        trust.check_path(der, &leaf, intermediates, self.algorithms, now)
    }
}

impl ServerCertVerifier for BrokerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.check(end_entity, intermediates, &server_name.to_str(), now) {
            Ok(()) => {
                // The NATS client doesn't show the certificate, and operators are warned before it expires.
                PresentedCertificate::report(end_entity, intermediates, seconds(now), self.trust.is_some());
                Ok(ServerCertVerified::assertion())
            }
            Err(refusal) => Err(CertificateError::Other(OtherError(Arc::new(refusal))).into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.handshake.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.handshake.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.handshake.supported_verify_schemes()
    }
}
