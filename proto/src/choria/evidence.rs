//! What a machine shows in its facts to get a name: evidence of who it is, and an invitation. See docs/development/protocols.md#evidence.

use std::collections::BTreeMap;
use std::fmt;

use aws_lc_rs::signature::{RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA512, RsaPublicKeyComponents};
use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use sha2::{Digest as _, Sha256};
use ssh_key::public::KeyData;
use ssh_key::{Algorithm, Fingerprint, HashAlg, LineEnding, PublicKey, SshSig};

use super::Identity;
use super::filter::FactFilter;

/// The names of the two facts.
pub const EVIDENCE_FACT: &str = "quartermaster_evidence";
pub const INVITATION_FACT: &str = "quartermaster_invitation";
/// The facts files that a provisioning.jwt of `init` names. The first is for the site's own facts.
pub const FACTS_FILES: &str = "/etc/choria/facts.json:/etc/choria/evidence.json:/etc/choria/invitation.json";
/// The only kind of evidence.
pub const SSH: &str = "ssh";
/// Keeps signatures that the host key makes for other purposes from counting as evidence.
pub const NAMESPACE: &str = "evidence@quartermaster";
/// Maximum size of each fact, in bytes.
const MAX_FACT: usize = 8192;
/// What precedes an Ed25519 key in a `SubjectPublicKeyInfo`.
const ED25519_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// The SHA-256 of the key that a server has made in this cycle, as a `SubjectPublicKeyInfo`, in hexadecimal digits.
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

    /// A key that no machine has.
    pub fn unknown() -> Self {
        Self("(unreadable)".to_owned())
    }
}

impl fmt::Display for MachineKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

/// The first line of all signatures of one host key. It contains a part of that key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MachineMark(String);

impl MachineMark {
    /// Makes the other machines with the same name ignore a request. It proves nothing: anybody can copy a mark.
    pub fn filter(&self) -> FactFilter {
        FactFilter {
            fact: format!("{EVIDENCE_FACT}.signature"),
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

/// Why a machine has shown no key. Each message completes a sentence about the machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
pub enum EvidenceError {
    #[default]
    #[error("it shows no evidence")]
    Missing,
    #[error("its evidence cannot be read")]
    Malformed,
    #[error("its evidence is of the unknown kind `{0}`")]
    Kind(String),
    /// The script may not have signed the new key yet.
    #[error("its evidence is for another key than the one that it has just made")]
    OtherKey,
    #[error("its evidence is for the name {0}")]
    OtherName(String),
    #[error("its host key is neither Ed25519 nor RSA")]
    Algorithm,
    #[error("the signature of its evidence is wrong")]
    Signature,
}

impl EvidenceError {
    /// Whether a later `inventory` can have other evidence.
    pub const fn may_pass(&self) -> bool {
        matches!(self, Self::Missing | Self::OtherKey)
    }
}

/// The two facts of one reply to `inventory`.
#[derive(Debug, Default)]
pub struct AdmissionFacts {
    evidence: Option<Box<RawValue>>,
    pub invitation: Option<InvitationDigest>,
}

#[derive(Deserialize)]
struct EvidenceKind {
    kind: String,
}

#[derive(Deserialize)]
struct SshEvidence {
    /// The fresh key and the machine's names, separated by spaces.
    statement: String,
    signature: String,
}

impl AdmissionFacts {
    /// Removes both facts from the outputs of `inventory`.
    pub fn take_from(inventory: &mut Box<RawValue>) -> Self {
        type Members<'a> = BTreeMap<String, &'a RawValue>;
        let split = |text: &str| {
            let mut outputs: Members<'_> = serde_json::from_str(text).ok()?;
            let mut facts: Members<'_> = serde_json::from_str(outputs.get("facts")?.get()).ok()?;
            let [evidence, invitation] = [EVIDENCE_FACT, INVITATION_FACT].map(|name| facts.remove(name));
            let is_small = |fact: &&RawValue| fact.get().len() <= MAX_FACT;
            let secret = invitation.filter(is_small).and_then(|fact| serde_json::from_str(fact.get()).ok());
            let found = Self {
                evidence: evidence.map(|fact| if is_small(&fact) { fact } else { RawValue::NULL }.to_owned()),
                invitation: secret.map(InvitationDigest::of),
            };
            let facts = to_raw_value(&facts).ok()?;
            outputs.insert("facts".to_owned(), &facts);
            Some((found, to_raw_value(&outputs).ok()?))
        };
        let text = Some(inventory.get()).filter(|text| text.contains("\"quartermaster_"));
        let Some((found, rest)) = text.and_then(split) else { return Self::default() };
        *inventory = rest;
        found
    }

    /// The host key that the evidence names, without verifying anything.
    pub fn claim(&self) -> Option<(MachineKey, MachineMark)> {
        let evidence: SshEvidence = serde_json::from_str(self.evidence.as_ref()?.get()).ok()?;
        let signature = SshSig::from_pem(evidence.signature).ok()?;
        let key = MachineKey(signature.public_key().fingerprint(HashAlg::Sha256).to_string());

        let text = signature.to_pem(LineEnding::LF).ok()?;
        Some((key, MachineMark(text.lines().nth(1)?.to_owned())))
    }

    /// The key of the machine that says: I have this name, and I have made this key.
    pub fn verify(&self, name: &Identity, fresh: &FreshKey) -> Result<MachineKey, EvidenceError> {
        let text = self.evidence.as_ref().ok_or(EvidenceError::Missing)?.get();
        let EvidenceKind { kind } = serde_json::from_str(text).map_err(|_| EvidenceError::Malformed)?;
        if kind != SSH {
            return Err(EvidenceError::Kind(escape_bounded(&kind, 40)));
        }
        let SshEvidence { statement, signature } =
            serde_json::from_str(text).map_err(|_| EvidenceError::Malformed)?;
        let (key, names) = statement.split_once(' ').ok_or(EvidenceError::Malformed)?;
        if key != fresh.0 {
            return Err(EvidenceError::OtherKey);
        }
        if !names.split(' ').any(|own| own.eq_ignore_ascii_case(name.as_str())) {
            return Err(EvidenceError::OtherName(escape_bounded(names, 100)));
        }
        let signature = SshSig::from_pem(signature).map_err(|error| match error {
            ssh_key::Error::AlgorithmUnknown | ssh_key::Error::AlgorithmUnsupported { .. } => {
                EvidenceError::Algorithm
            }
            _ => EvidenceError::Malformed,
        })?;
        check_signature(&signature, statement.as_bytes())?;
        Ok(MachineKey(signature.public_key().fingerprint(HashAlg::Sha256).to_string()))
    }
}

fn check_signature(signature: &SshSig, message: &[u8]) -> Result<(), EvidenceError> {
    let is_valid = match (signature.public_key(), signature.algorithm()) {
        (key @ KeyData::Ed25519(_), _) => {
            PublicKey::from(key.clone()).verify(NAMESPACE, message, signature).is_ok()
        }
        // Machines in FIPS mode have no Ed25519 key. All RSA in this program is that of aws-lc.
        (KeyData::Rsa(key), Algorithm::Rsa { hash: Some(hash) }) => {
            let scheme = if hash == HashAlg::Sha256 {
                &RSA_PKCS1_2048_8192_SHA256
            } else {
                &RSA_PKCS1_2048_8192_SHA512
            };
            let [n, e] = [key.n(), key.e()]
                .map(|number| number.as_bytes().strip_prefix(&[0]).unwrap_or(number.as_bytes()));
            SshSig::signed_data(NAMESPACE, signature.hash_alg(), message).is_ok_and(|signed| {
                RsaPublicKeyComponents { n, e }.verify(scheme, &signed, signature.signature_bytes()).is_ok()
            })
        }
        _ => return Err(EvidenceError::Algorithm),
    };
    is_valid.then_some(()).ok_or(EvidenceError::Signature)
}
