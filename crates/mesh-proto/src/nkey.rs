//! Public keys in the text format of NATS, called nkeys.
//!
//! The text is the base32 of a byte for the type of key, the 32 bytes of an Ed25519 key, and a CRC-16.

use std::{fmt, str::FromStr};

use data_encoding::BASE32_NOPAD;

// The types of public keys. The upper five bits become the first letter: A, C, N, O and U.
const ACCOUNT: u8 = 0;
const CLUSTER: u8 = 2 << 3;
const SERVER: u8 = 13 << 3;
const OPERATOR: u8 = 14 << 3;
const USER: u8 = 20 << 3;

/// No more than this many bytes of a text are decoded. A valid key is shorter.
const MAX_TEXT: usize = 64;

/// A public key in the format of NATS: 56 base32 characters. The first one shows the type of key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicNkey {
    prefix: u8,
    key: [u8; 32],
}

impl PublicNkey {
    /// A user key (`U…`). All our keys have this type.
    pub const fn user(key: [u8; 32]) -> Self {
        Self { prefix: USER, key }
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

crate::as_string!(PublicNkey);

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
        let bounded = text.as_bytes().get(..MAX_TEXT).unwrap_or(text.as_bytes());
        let raw = BASE32_NOPAD.decode(bounded).map_err(|_| NkeyError)?;
        let [prefix, key @ .., _, _] = <[u8; 35]>::try_from(raw).map_err(|_| NkeyError)?;
        let found = Self { prefix, key };

        // A seed, which is secret, has another prefix.
        let is_public = matches!(prefix, ACCOUNT | CLUSTER | SERVER | OPERATOR | USER);
        // Encoding the key again also verifies its checksum.
        if is_public && found.to_string() == text { Ok(found) } else { Err(NkeyError) }
    }
}

/// CRC-16/XMODEM, as used in NATS keys. The package `nkeys` can't encode a public key from its bytes, and keeps
/// its checksum private.
fn crc16(bytes: &[u8]) -> u16 {
    const POLYNOMIAL: u16 = 0x1021;

    let mut crc = 0_u16;
    for byte in bytes {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ POLYNOMIAL };
        }
    }
    crc
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signature::public_key_of_seed;

    #[test]
    fn keys_have_the_form_of_nats() {
        let key = public_key_of_seed(&[7; 32]);
        let text = key.to_string();
        assert_eq!(text.len(), 56);
        assert_eq!(text.parse(), Ok(key));
        assert!(text.to_lowercase().parse::<PublicNkey>().is_err());
        assert!(text[..55].parse::<PublicNkey>().is_err());
        // The check value of CRC-16/XMODEM is defined as the CRC of the digits 1 to 9.
        assert_eq!(crc16(b"123456789"), 0x31c3);
    }
}
