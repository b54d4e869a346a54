//! What a machine presents to be provisioned under a name: a host key attestation, and an invitation.
//!
//! All machines of an image have the same credentials, so any could claim any name. The machine's SSH host key
//! therefore signs its names and the key that its Choria server has just made. That key is new in each attempt, so an
//! attestation can't be replayed.
//!
//! Both arrive among the facts in the reply to `inventory`. `AdmissionFacts::take_from` removes them, so that nothing
//! else sees them, and keeps only the digest of the invitation. See crates/proto/README.md#evidence.

use std::collections::BTreeMap;
use std::fmt;

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ECDSA_P521_SHA512_FIXED, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA512, RsaPublicKeyComponents, UnparsedPublicKey,
};
use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use sha2::{Digest as _, Sha256};
use ssh_key::encoding::Decoder;
use ssh_key::public::{EcdsaPublicKey, KeyData};
use ssh_key::{Algorithm, EcdsaCurve, Fingerprint, HashAlg, LineEnding, PublicKey, SshSig};

use super::Identity;
use super::filter::FactFilter;

pub const ATTESTATION_FACT: &str = "quartermaster_evidence";
pub const INVITATION_FACT: &str = "quartermaster_invitation";
/// The facts files that a provisioning.jwt of `init` names. The first is for the operator's own facts.
pub const FACTS_FILES: &str = "/etc/choria/facts.json:/etc/choria/evidence.json:/etc/choria/invitation.json";
/// The only kind of attestation.
pub const SSH: &str = "ssh";
/// Keeps signatures that the host key makes for other purposes from counting as an attestation.
pub const NAMESPACE: &str = "evidence@quartermaster";
/// Maximum size of each fact, in bytes.
// limit: a host key attestation, and an invitation: {bytes} each
const MAX_FACT_BYTES: usize = 8192;
/// Maximum number of signatures that are looked at.
const MAX_SIGNATURES: usize = 8;
/// What precedes an Ed25519 key in a `SubjectPublicKeyInfo`.
const ED25519_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// The SHA-256 of the key that a server has just made, as a `SubjectPublicKeyInfo`, in hexadecimal digits. The key is
/// new in each attempt to provision it, so an attestation can't be replayed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FreshKey(String);

impl FreshKey {
    pub fn of_der(der: &[u8]) -> Self {
        Self(hex::encode(Sha256::digest(der)))
    }

    pub fn of_ed25519(key: &[u8; 32]) -> Self {
        Self::of_der(&[ED25519_PREFIX.as_slice(), key].concat())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The fingerprint of a machine's SSH host key, as `ssh-keygen -l` prints it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MachineKey(String);

impl MachineKey {
    /// Returns `None` unless the text is a SHA-256 fingerprint.
    pub fn parse(text: &str) -> Option<Self> {
        let fingerprint = text.parse::<Fingerprint>().ok().filter(|found| found.is_sha256())?;
        Some(Self(fingerprint.to_string())).filter(|key| key.0 == text)
    }

    fn of(signature: &SshSig) -> Self {
        Self(signature.public_key().fingerprint(HashAlg::Sha256).to_string())
    }

    /// A key that no machine has. It stands in for a stored key that can't be read, so that the name stays
    /// taken.
    pub fn unknown() -> Self {
        Self("(unreadable)".to_owned())
    }
}

impl fmt::Display for MachineKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

/// A line of base64 that all signatures of one host key have, because it encodes a part of that key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MachineMark(String);

impl MachineMark {
    /// Makes the other machines with the same name ignore a request. It proves nothing: anybody can copy a
    /// mark.
    pub fn filter(&self) -> FactFilter {
        FactFilter {
            fact: format!("{ATTESTATION_FACT}.signature"),
            operator: "=~".to_owned(),
            value: format!("/{}/", regex::escape(&self.0)),
        }
    }
}

/// The SHA-256 of an invitation's secret, in hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvitationDigest(String);

impl InvitationDigest {
    pub fn of(secret: &str) -> Self {
        Self(hex::encode(Sha256::digest(secret)))
    }

    pub fn parse(text: &str) -> Option<Self> {
        hex::decode(text).ok().filter(|bytes| bytes.len() == 32).map(|bytes| Self(hex::encode(bytes)))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Why no host key of a machine could be verified.
#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
pub enum AttestationError {
    #[default]
    #[error("this machine sent no host key attestation")]
    Missing,
    #[error("this machine's host key attestation is malformed")]
    Malformed,
    #[error("this machine's host key attestation is of the unknown kind `{0}`")]
    Kind(String),
    /// The script on the machine that writes the attestation may not have signed the new key yet.
    #[error("this machine's host key attestation does not cover the key that Choria has just generated")]
    OtherKey,
    #[error("this machine's host key attestation is for a different name, {0}")]
    OtherName(String),
    #[error("this machine's SSH host key is not Ed25519, ECDSA or RSA")]
    Algorithm,
    #[error("this machine's host key attestation has an invalid signature")]
    Signature,
}

impl AttestationError {
    /// Whether the reply to a later `inventory` may have a valid attestation.
    pub const fn may_be_fixed_by_retry(&self) -> bool {
        matches!(self, Self::Missing | Self::OtherKey)
    }
}

/// The two facts of one reply to `inventory`.
#[derive(Debug, Default)]
pub struct AdmissionFacts {
    attestation: Option<Box<RawValue>>,
    pub invitation: Option<InvitationDigest>,
}

#[derive(Deserialize)]
struct AttestationKind {
    kind: String,
}

#[derive(Deserialize)]
struct SshAttestation {
    /// The fresh key and the machine's names, separated by spaces.
    statement: String,
    signature: String,
    /// The signatures by the machine's further host keys.
    #[serde(default)]
    other_signatures: Vec<String>,
}

impl SshAttestation {
    fn signatures(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.signature).chain(&self.other_signatures).take(MAX_SIGNATURES)
    }
}

impl AdmissionFacts {
    /// Removes both facts from the outputs of `inventory`, so that nothing else sees them. An attestation that is too
    /// large is kept as null, and so counts as malformed rather than missing.
    pub fn take_from(inventory: &mut Box<RawValue>) -> Self {
        type Members<'a> = BTreeMap<String, &'a RawValue>;
        let split = |text: &str| {
            let mut outputs: Members<'_> = serde_json::from_str(text).ok()?;
            let mut facts: Members<'_> = serde_json::from_str(outputs.get("facts")?.get()).ok()?;
            let [attestation, invitation] =
                [ATTESTATION_FACT, INVITATION_FACT].map(|name| facts.remove(name));

            let is_small = |fact: &&RawValue| fact.get().len() <= MAX_FACT_BYTES;
            let secret = invitation.filter(is_small).and_then(|fact| serde_json::from_str(fact.get()).ok());
            let found = Self {
                attestation: attestation
                    .map(|fact| if is_small(&fact) { fact } else { RawValue::NULL }.to_owned()),
                invitation: secret.map(InvitationDigest::of),
            };

            let facts = to_raw_value(&facts).ok()?;
            outputs.insert("facts".to_owned(), &facts);
            Some((found, to_raw_value(&outputs).ok()?))
        };

        // An inventory can be large, so it is only parsed if it may have one of the facts.
        let text = Some(inventory.get()).filter(|text| text.contains("\"quartermaster_"));
        let Some((found, rest)) = text.and_then(split) else { return Self::default() };

        *inventory = rest;
        found
    }

    fn unverified_attestation(&self) -> Option<SshAttestation> {
        serde_json::from_str(self.attestation.as_ref()?.get()).ok()
    }

    /// The first host key that the attestation names, without verifying anything.
    pub fn claim(&self) -> Option<(MachineKey, MachineMark)> {
        let signature = SshSig::from_pem(self.unverified_attestation()?.signature).ok()?;

        // A signature begins with its public key, so the mark is the first line after `-----BEGIN`. With
        // ECDSA, the names of the algorithm and the curve fill that line, so it is the second.
        let line = if signature.public_key().is_ecdsa() { 2 } else { 1 };
        let text = signature.to_pem(LineEnding::LF).ok()?;
        Some((MachineKey::of(&signature), MachineMark(text.lines().nth(line)?.to_owned())))
    }

    /// All host keys that the attestation names, without verifying anything.
    pub fn claimed_keys(&self) -> Vec<MachineKey> {
        let Some(attestation) = self.unverified_attestation() else { return Vec::new() };
        attestation
            .signatures()
            .filter_map(|text| Some(MachineKey::of(&SshSig::from_pem(text).ok()?)))
            .collect()
    }

    /// The first of [`Self::verify_all`].
    pub fn verify(&self, name: &Identity, fresh: &FreshKey) -> Result<MachineKey, AttestationError> {
        self.verify_all(name, fresh)?.into_iter().next().ok_or(AttestationError::Missing)
    }

    /// The host keys that have signed both this name and this fresh key. There is at least one.
    pub fn verify_all(&self, name: &Identity, fresh: &FreshKey) -> Result<Vec<MachineKey>, AttestationError> {
        let text = self.attestation.as_ref().ok_or(AttestationError::Missing)?.get();
        let AttestationKind { kind } = serde_json::from_str(text).map_err(|_| AttestationError::Malformed)?;
        if kind != SSH {
            return Err(AttestationError::Kind(escape_bounded(&kind, 40)));
        }

        let attestation: SshAttestation =
            serde_json::from_str(text).map_err(|_| AttestationError::Malformed)?;
        let (key, names) = attestation.statement.split_once(' ').ok_or(AttestationError::Malformed)?;
        if key != fresh.0 {
            return Err(AttestationError::OtherKey);
        }
        if !names.split(' ').any(|own| own.eq_ignore_ascii_case(name.as_str())) {
            return Err(AttestationError::OtherName(escape_bounded(names, 100)));
        }

        // A key that we can't use, such as a short one, doesn't spoil the others.
        let mut results: Vec<_> =
            attestation.signatures().map(|text| verified_host_key(text, &attestation.statement)).collect();
        if results.iter().any(Result::is_ok) {
            results.retain(Result::is_ok);
        }

        results.into_iter().collect()
    }
}

fn verified_host_key(signature: &str, statement: &str) -> Result<MachineKey, AttestationError> {
    let signature = SshSig::from_pem(signature).map_err(|error| match error {
        ssh_key::Error::AlgorithmUnknown | ssh_key::Error::AlgorithmUnsupported { .. } => {
            AttestationError::Algorithm
        }
        _ => AttestationError::Malformed,
    })?;

    check_signature(&signature, statement.as_bytes())?;
    Ok(MachineKey::of(&signature))
}

fn verify_ecdsa(key: &EcdsaPublicKey, signature: &SshSig, message: &[u8]) -> Option<()> {
    let (scheme, width) = match key.curve() {
        EcdsaCurve::NistP256 => (&ECDSA_P256_SHA256_FIXED, 32),
        EcdsaCurve::NistP384 => (&ECDSA_P384_SHA384_FIXED, 48),
        EcdsaCurve::NistP521 => (&ECDSA_P521_SHA512_FIXED, 66),
    };

    // SSH writes the two numbers with their lengths, and aws-lc takes them padded to the width of the curve.
    let mut numbers = vec![0; 2 * width];
    let mut decoder = Decoder::from_bytes(signature.signature_bytes()).ok()?;
    for number in numbers.chunks_mut(width) {
        decoder.read_mpint_bytes(number).ok()?;
    }

    let signed = SshSig::signed_data(NAMESPACE, signature.hash_alg(), message).ok()?;
    UnparsedPublicKey::new(scheme, key.as_sec1_bytes()).verify(&signed, &numbers).ok()
}

fn check_signature(signature: &SshSig, message: &[u8]) -> Result<(), AttestationError> {
    let is_valid = match (signature.public_key(), signature.algorithm()) {
        (key @ KeyData::Ed25519(_), _) => {
            PublicKey::from(key.clone()).verify(NAMESPACE, message, signature).is_ok()
        }
        (KeyData::Ecdsa(key), Algorithm::Ecdsa { curve }) => {
            curve == key.curve() && verify_ecdsa(key, signature, message).is_some()
        }
        // Machines in FIPS mode have no Ed25519 key. All RSA in this program is that of aws-lc.
        (KeyData::Rsa(key), Algorithm::Rsa { hash: Some(hash) }) => {
            let scheme = if hash == HashAlg::Sha256 {
                &RSA_PKCS1_2048_8192_SHA256
            } else {
                &RSA_PKCS1_2048_8192_SHA512
            };

            // SSH puts a zero byte before a number whose top bit is set, and aws-lc takes no leading zeros.
            let [n, e] = [key.n(), key.e()]
                .map(|number| number.as_bytes().strip_prefix(&[0]).unwrap_or(number.as_bytes()));
            SshSig::signed_data(NAMESPACE, signature.hash_alg(), message).is_ok_and(|signed| {
                RsaPublicKeyComponents { n, e }.verify(scheme, &signed, signature.signature_bytes()).is_ok()
            })
        }
        _ => return Err(AttestationError::Algorithm),
    };

    is_valid.then_some(()).ok_or(AttestationError::Signature)
}
