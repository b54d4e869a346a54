//! Public keys in the text format of NATS.

use std::{fmt, str::FromStr};

use data_encoding::BASE32_NOPAD;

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
    use crate::wire::signature::public_of;

    #[test]
    fn keys_have_the_form_of_nats() {
        let key = public_of(&[7; 32]);
        let text = key.to_string();
        assert_eq!(text.len(), 56);
        assert_eq!(text.parse(), Ok(key));
        assert!(text.to_lowercase().parse::<PublicNkey>().is_err());
        assert!(text[..55].parse::<PublicNkey>().is_err());
        // The check value of CRC-16/XMODEM is defined as the CRC of the digits 1 to 9.
        assert_eq!(crc16(b"123456789"), 0x31c3);
    }
}
