//! Creates and verifies the proof of a machine's name.
//!
//! A machine that joins has a document that ties its name to a key: a Choria token, a certificate, or an
//! operator's invitation. The proof is that document, and a signature of the machine's new keys with that
//! key.

use aws_lc_rs::signature::{ED25519, UnparsedPublicKey};
use quartermaster_common::file::{SMALL_FILE, read_any_text};
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::join::{
    IdentityDocument, Invitation, JoinProof, JoinRequest, MachineKeys, NamePattern, is_host_name, purpose,
};
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::signature::verify;
use quartermaster_proto::choria::certificate::{CERTIFICATE, blocks, common_name};
use quartermaster_proto::choria::pem::private_key;
use quartermaster_proto::choria::token::{TokenError, VerifyKey, verify_server};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::error::MeshError;
use crate::signer::SigningNkey;

/// A document with a machine's name, and the private key that belongs to it.
#[derive(Clone)]
pub enum MachineIdentity {
    Ed25519(IdentityDocument, SigningNkey),
    /// Both are PEM.
    X509 {
        certificate: String,
        key: Zeroizing<String>,
    },
}

impl MachineIdentity {
    /// Signs the machine's new public keys.
    pub fn prove(&self, keys: &MachineKeys) -> Result<JoinProof, MeshError> {
        let text = encode(keys);
        let (document, signature) = match self {
            Self::Ed25519(document, key) => (document.clone(), key.sign_bytes(&text)),
            Self::X509 { certificate, key } => {
                let signature = sign_with_pem_key(key, &text).ok_or_else(|| {
                    MeshError::refused("the Choria server's private key is not an unencrypted PEM key")
                })?;
                (IdentityDocument::Certificate(certificate.clone()), signature)
            }
        };

        Ok(JoinProof { document, signature: hex::encode(signature) })
    }
}

fn sign_with_pem_key(pem: &str, text: &[u8]) -> Option<Vec<u8>> {
    let key = private_key(pem).ok()?;
    let der = PrivateKeyDer::try_from(key.der()).ok()?;
    let signing_key = any_supported_type(&der).ok()?;

    let schemes = default_provider().signature_verification_algorithms.supported_schemes();
    signing_key.choose_scheme(&schemes)?.sign(text).ok()
}

/// The issuers and CAs that are trusted to name Choria servers. The comments of the fields are help texts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
pub struct JoinTrust {
    /// Public key of a Choria organization issuer whose servers may join; may be given more than once
    #[arg(long = "issuer", value_name = "HEX", value_parser = issuer)]
    pub issuers: Vec<String>,
    /// Certificate (PEM) of a CA whose Choria servers may join; may be given more than once
    #[arg(long = "ca", value_name = "FILE", value_parser = authority)]
    pub authorities: Vec<String>,
}

fn issuer(text: &str) -> Result<String, String> {
    VerifyKey::from_text(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

fn authority(path: &str) -> Result<String, String> {
    let pem = read_any_text(path, SMALL_FILE).map_err(|error| error.to_string())?.to_string();
    if certificates(&pem).next().is_none() || pem.contains("PRIVATE KEY") {
        return Err("the file must contain PEM certificates and no private key".to_owned());
    }
    Ok(pem)
}

fn certificates(pem: &str) -> impl Iterator<Item = CertificateDer<'static>> {
    blocks(pem, CERTIFICATE).into_iter().map(CertificateDer::from)
}

/// Why a request to join is refused. The message is sent to the machine.
#[derive(Debug, thiserror::Error)]
pub enum ProofError {
    #[error("the machine's name may only contain letters, digits, `.`, `-` and `_`")]
    InvalidName,
    #[error(
        "the pinned public key belongs to another mesh: create a new invitation, or correct plugin.mesh.pin"
    )]
    OtherMesh,
    #[error("the request to join is not signed with the right keys")]
    WrongSignature,
    #[error(
        "the invitation is not signed by this mesh: create another with `quartermaster-mesh invite NAMES`"
    )]
    ForeignInvitation,
    #[error("the invitation has expired: create another with `quartermaster-mesh invite NAMES`")]
    ExpiredInvitation,
    #[error("the invitation is only for {0}: choose one of these names with --node")]
    NotInvited(NamePattern),
    #[error(
        "the mesh trusts no CA, so machines cannot join with a certificate: run \
         `quartermaster-mesh init --ca FILE`"
    )]
    NoAuthority,
    #[error("the certificate is not in PEM format")]
    NotPem,
    #[error("the certificate's common name differs from the machine's name")]
    OtherCommonName,
    #[error("the certificate is not valid: {0}")]
    Certificate(webpki::Error),
    #[error(
        "the mesh trusts no issuer, so machines cannot join with a Choria token: run \
         `quartermaster-mesh init --issuer KEY`"
    )]
    NoIssuer,
    #[error("the identity in the Choria token differs from the machine's name")]
    OtherIdentity,
    #[error("the Choria server's token is not valid: {0}")]
    Token(#[source] TokenError),
}

fn ensure(is_good: bool, error: ProofError) -> Result<(), ProofError> {
    if is_good { Ok(()) } else { Err(error) }
}

/// Checks that the controller has signed an invitation, and that it is valid for this machine now.
fn check_invitation(
    invitation: &Invitation,
    signature: &str,
    pins: &[PublicNkey],
    node: &str,
    now: WallClock,
) -> Result<(), ProofError> {
    let Invitation { names, expires, .. } = invitation;

    let is_signed_by_controller = verify(Some(signature), pins, purpose::INVITE, &encode(invitation)).is_ok();
    ensure(is_signed_by_controller, ProofError::ForeignInvitation)?;

    ensure(now.seconds() < *expires, ProofError::ExpiredInvitation)?;

    ensure(names.contains(node), ProofError::NotInvited(names.clone()))
}

impl JoinTrust {
    /// Verifies that the keys in a request belong to the machine that it names. `pins` are the controller's
    /// keys.
    pub fn verify(
        &self,
        request: &JoinRequest,
        pins: &[PublicNkey],
        now: WallClock,
    ) -> Result<(), ProofError> {
        let JoinRequest { keys, proof, .. } = request;
        ensure(is_host_name(&keys.node), ProofError::InvalidName)?;
        ensure(pins.contains(&keys.mesh), ProofError::OtherMesh)?;

        let text = encode(keys);
        let signature = hex::decode(&proof.signature).unwrap_or_default();
        let is_signed_by =
            |key: &[u8]| UnparsedPublicKey::new(&ED25519, key).verify(&text, &signature).is_ok();

        let is_signed = match &proof.document {
            IdentityDocument::Token(jwt) => is_signed_by(&self.token_key(jwt, &keys.node, now)?),
            IdentityDocument::Invitation { invitation, signature } => {
                check_invitation(invitation, signature, pins, &keys.node, now)?;
                is_signed_by(invitation.key.bytes())
            }
            IdentityDocument::Certificate(pem) => {
                self.is_signed_by_certificate(pem, &keys.node, &text, &signature, now)?
            }
        };

        // The new keys must have signed too. Otherwise, removing this machine could revoke somebody else's.
        ensure(is_signed && request.proves_key_possession(), ProofError::WrongSignature)
    }

    /// Whether the key of a certificate has signed the text. Fails unless a trusted CA has issued the
    /// certificate to this machine.
    fn is_signed_by_certificate(
        &self,
        pem: &str,
        node: &str,
        text: &[u8],
        signature: &[u8],
        now: WallClock,
    ) -> Result<bool, ProofError> {
        ensure(!self.authorities.is_empty(), ProofError::NoAuthority)?;

        let chain: Vec<_> = certificates(pem).collect();
        let (first, intermediates) = chain.split_first().ok_or(ProofError::NotPem)?;
        ensure(common_name(first).as_deref() == Some(node), ProofError::OtherCommonName)?;

        let certificate = webpki::EndEntityCert::try_from(first).map_err(ProofError::Certificate)?;
        let roots: Vec<_> = self.authorities.iter().flat_map(|pem| certificates(pem)).collect();
        let roots: Vec<_> = roots.iter().flat_map(webpki::anchor_from_trusted_cert).collect();

        let algorithms = default_provider().signature_verification_algorithms.all;
        let time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(now.seconds().unsigned_abs()));
        let usage = webpki::KeyUsage::client_auth();
        certificate
            .verify_for_usage(algorithms, &roots, intermediates, time, usage, None, None)
            .map_err(ProofError::Certificate)?;

        Ok(algorithms
            .iter()
            .any(|algorithm| certificate.verify_signature(*algorithm, text, signature).is_ok()))
    }

    /// Verifies a server's token and returns the public key in it.
    fn token_key(&self, jwt: &str, node: &str, now: WallClock) -> Result<Vec<u8>, ProofError> {
        let mut refusal = ProofError::NoIssuer;
        for issuer in &self.issuers {
            match VerifyKey::from_text(issuer).and_then(|key| verify_server(jwt, &key, now)) {
                Ok(claims) => {
                    ensure(claims.identity == node, ProofError::OtherIdentity)?;
                    let public_key = claims.standard.public_key.unwrap_or_default();
                    return Ok(hex::decode(public_key).unwrap_or_default());
                }
                Err(error) => refusal = ProofError::Token(error),
            }
        }
        Err(refusal)
    }
}
