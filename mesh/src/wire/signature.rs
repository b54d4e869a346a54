//! Signatures of bucket entries written by the controller, and of requests to the vault. Also detects replies of the broker
//! that ended up in a bucket.
//!
//! A signature covers a serial number, the subject and the body. The serial number is a time in milliseconds and increases with
//! every message on a subject. A reader that remembers the last serial number can therefore refuse replayed messages. Deletions
//! are signed like other entries, with an empty body.

mod migrate;

use std::{collections::BTreeMap, fmt, str::FromStr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use data_encoding::BASE32_NOPAD;
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use quartermaster_kit::json::{self, Limits};
use quartermaster_kit::time::WallClock;
use serde_json::value::RawValue;
use sha2::{Digest as _, Sha256};

/// The header that contains the signature.
pub const HEADER: &str = "Mesh-Sig";
/// Headers that only occur in replies of the broker itself.
pub const BROKER_HEADERS: [&str; 2] = ["Nats-Stream", "Nats-Subject"];

/// The first line of the signed text.
const CONTEXT: &str = "mesh-sig/1";
/// The first part of the header is `v` and this number.
const VERSION: u32 = 1;

/// Why a signature was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    #[error("it is not signed")]
    Missing,
    #[error("its signature does not have the form v1.<public nkey>.<serial>.<base64>")]
    Malformed,
    /// The signing key is not trusted.
    #[error("it is signed with a key that is not trusted")]
    OtherKey,
    /// The signature doesn't match the serial number, subject and body.
    #[error("its signature is not valid")]
    Mismatch,
    /// The signature is valid for a trusted key, the subject and the body, but has no serial number.
    #[error("it has the signature of an earlier release: run `quartermaster-mesh init` to sign it again")]
    Outdated,
    #[error("its signature has version {0}, which needs a newer version of quartermaster-mesh")]
    Newer(u32),
}

/// A public key in the format of NATS: 56 base32 characters. The first one shows the type of key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicNkey {
    prefix: u8,
    key: [u8; 32],
}

impl PublicNkey {
    /// A user key (`U…`). All our keys have this type.
    pub const fn user(key: [u8; 32]) -> Self {
        Self { prefix: 20 << 3, key }
    }

    /// The Ed25519 public key.
    pub const fn bytes(&self) -> &[u8; 32] {
        &self.key
    }
}

impl fmt::Display for PublicNkey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut raw = vec![self.prefix];
        raw.extend(self.key);
        raw.extend(crc16(&raw).to_le_bytes());
        out.write_str(&BASE32_NOPAD.encode(&raw))
    }
}

super::message::as_string!(PublicNkey);

impl fmt::Debug for PublicNkey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "PublicNkey({self})")
    }
}

/// The text is not a valid public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a NATS public key: copy the 56 letters and digits that `quartermaster-mesh init` prints")]
pub struct NkeyError;

impl FromStr for PublicNkey {
    type Err = NkeyError;

    fn from_str(text: &str) -> Result<Self, NkeyError> {
        let raw = BASE32_NOPAD
            .decode(text.as_bytes().get(..64).unwrap_or(text.as_bytes()))
            .map_err(|_| NkeyError)?;
        let [prefix, key @ .., _, _] = <[u8; 35]>::try_from(raw).map_err(|_| NkeyError)?;
        let found = Self { prefix, key };
        // Prefixes of operator, server, cluster, account and user keys. Seeds have another prefix.
        let is_public = [14 << 3, 13 << 3, 2 << 3, 0, 20 << 3].contains(&prefix);
        // Encoding the key again also verifies its checksum.
        if is_public && found.to_string() == text { Ok(found) } else { Err(NkeyError) }
    }
}

/// The text that is signed: format, serial number, subject, and the hash of the body, each on its own line.
pub fn signed_text(serial: u64, subject: &str, body: &[u8]) -> String {
    format!("{CONTEXT}\n{serial}\n{subject}\n{}", hex::encode(Sha256::digest(body)))
}

/// Formats a signature for the header.
pub fn header(key: &PublicNkey, serial: u64, signature: &[u8; 64]) -> String {
    format!("v{VERSION}.{key}.{serial}.{}", STANDARD.encode(signature))
}

/// Signs a message and returns the value of the header.
pub fn sign(seed: &[u8; 32], serial: u64, subject: &str, body: &[u8]) -> String {
    let signature = SigningKey::from_bytes(seed).sign(signed_text(serial, subject, body).as_bytes());
    header(&public_of(seed), serial, &signature.to_bytes())
}

/// The public key that belongs to a seed.
pub fn public_of(seed: &[u8; 32]) -> PublicNkey {
    PublicNkey::user(SigningKey::from_bytes(seed).verifying_key().to_bytes())
}

/// The serial number of the next message: the current time in Unix milliseconds, or `last` + 1 if that is higher.
pub fn next_serial(last: u64, now: WallClock) -> u64 {
    let millis = u64::try_from(now.nanos().div_euclid(1_000_000)).unwrap_or_default();
    millis.max(last.saturating_add(1))
}

/// Verifies a message with the trusted keys and returns its serial number.
///
/// # Errors
/// Why the signature was refused.
pub fn verify(
    header: Option<&str>,
    trusted: &[PublicNkey],
    subject: &str,
    body: &[u8],
) -> Result<u64, SignatureError> {
    let header = header.ok_or(SignatureError::Missing)?;
    let mut parts = header.split('.');
    let version = parts.next().and_then(|first| first.strip_prefix('v'));
    if let Some(newer) = version.and_then(|digits| digits.parse().ok()).filter(|found| *found > VERSION) {
        return Err(SignatureError::Newer(newer));
    }
    if version != Some(&VERSION.to_string()) {
        return Err(SignatureError::Malformed);
    }
    match [(); 4].map(|()| parts.next()) {
        [Some(key), Some(serial), Some(signature), None] => {
            let serial = serial.parse().map_err(|_| SignatureError::Malformed)?;
            verify_text(key, signature, trusted, &signed_text(serial, subject, body)).map(|()| serial)
        }
        [Some(key), Some(signature), None, None] => {
            Err(migrate::refusal(key, signature, trusted, subject, body))
        }
        _ => Err(SignatureError::Malformed),
    }
}

/// Verifies the signature of a text. `key` and `signature` are parts of a header.
fn verify_text(key: &str, signature: &str, trusted: &[PublicNkey], text: &str) -> Result<(), SignatureError> {
    let key: PublicNkey = key.parse().map_err(|_| SignatureError::Malformed)?;
    let signature = STANDARD.decode(signature).ok().and_then(|bytes| Signature::from_slice(&bytes).ok());
    let signature = signature.ok_or(SignatureError::Malformed)?;
    if !trusted.contains(&key) {
        return Err(SignatureError::OtherKey);
    }
    VerifyingKey::from_bytes(key.bytes())
        .and_then(|key| key.verify_strict(text.as_bytes(), &signature))
        .map_err(|_| SignatureError::Mismatch)
}

/// Whether `body` is a reply of the broker itself. By naming a bucket's subject as reply subject, anyone can make the broker
/// write its reply into the bucket. To store JSON that looks like a publish acknowledgement, add another member.
pub fn is_broker_answer(body: &[u8]) -> bool {
    let Ok(members) = json::object::<BTreeMap<String, &RawValue>>(body, &Limits::FRAME) else {
        return false;
    };
    let has_type = members.get("type").is_some_and(|value| {
        serde_json::from_str::<String>(value.get())
            .is_ok_and(|text| text.starts_with("io.nats.jetstream.api."))
    });
    let known = ["stream", "seq", "domain", "duplicate", "val", "batch", "count", "error"];
    let is_acknowledgement = members.contains_key("stream")
        && members.contains_key("seq")
        && members.keys().all(|member| known.contains(&member.as_str()));
    has_type || is_acknowledgement
}

/// CRC-16/XMODEM, as used in NATS keys.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0_u16, |crc, byte| {
        (0..8).fold(crc ^ (u16::from(*byte) << 8), |crc, _| {
            if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: [u8; 32] = [7; 32];
    const SUBJECT: &str = "$KV.mesh-controller_assignments.web1.forge";

    #[test]
    fn a_signature_holds_for_its_serial_subject_and_body_alone() {
        let header = sign(&SEED, 7, SUBJECT, b"{}");
        assert!(header.starts_with("v1.U"));
        let check = |header: Option<&str>, subject: &str, body: &[u8], expected| {
            assert_eq!(verify(header, &[public_of(&SEED)], subject, body), expected);
        };
        check(Some(&header), SUBJECT, b"{}", Ok(7));
        check(Some(&header), SUBJECT, b"{ }", Err(SignatureError::Mismatch));
        check(
            Some(&header),
            "$KV.mesh-controller_assignments.web2.forge",
            b"{}",
            Err(SignatureError::Mismatch),
        );
        check(Some(&header.replace(".7.", ".8.")), SUBJECT, b"{}", Err(SignatureError::Mismatch));
        check(None, SUBJECT, b"{}", Err(SignatureError::Missing));
        check(Some(&sign(&[8; 32], 7, SUBJECT, b"{}")), SUBJECT, b"{}", Err(SignatureError::OtherKey));
        check(Some(&header.replace(".7.", ".")), SUBJECT, b"{}", Err(SignatureError::Mismatch));
        check(Some("v2.a.b.c"), SUBJECT, b"{}", Err(SignatureError::Newer(2)));
        for malformed in [
            "",
            "v1",
            "v1.",
            "v0.a.b.c",
            &header.replace("v1.U", "v1.A"),
            &header.replace(".7.", ".x."),
            &format!("{header}.x"),
            &header[..header.len() - 4],
        ] {
            check(Some(malformed), SUBJECT, b"{}", Err(SignatureError::Malformed));
        }
    }

    #[test]
    fn a_serial_grows() {
        let now = WallClock::from_seconds(1_795_975_200);
        assert_eq!(next_serial(0, now), 1_795_975_200_000);
        assert_eq!(next_serial(1_795_975_200_000, now), 1_795_975_200_001);
        assert_eq!(next_serial(9_795_975_200_000, now), 9_795_975_200_001);
    }

    #[test]
    fn public_keys_are_written_as_nats_writes_them() {
        let key = public_of(&SEED);
        let text = key.to_string();
        assert_eq!(text.len(), 56);
        assert_eq!(text.parse(), Ok(key));
        assert!(text.to_lowercase().parse::<PublicNkey>().is_err());
        assert!(text[..55].parse::<PublicNkey>().is_err());
        // The check value of CRC-16/XMODEM is defined as the CRC of the digits 1 to 9.
        assert_eq!(crc16(b"123456789"), 0x31c3);
    }

    #[test]
    fn a_brokers_answer_is_recognised() {
        for body in [
            r#"{"type":"io.nats.jetstream.api.v1.stream_msg_get_response","message":{}}"#,
            r#"{"stream":"KV_mesh-config_resolved","seq":3}"#,
            r#"{"stream":"S","domain":"hub","seq":3,"duplicate":true}"#,
            r#"{"error":{"code":503},"stream":"S","seq":0}"#,
        ] {
            assert!(is_broker_answer(body.as_bytes()), "{body}");
        }
        for body in
            ["", "3000", "{}", r#"{"stream":"S"}"#, r#"{"stream":"S","seq":3,"x":1}"#, r#"{"type":"http"}"#]
        {
            assert!(!is_broker_answer(body.as_bytes()), "{body}");
        }
    }
}
