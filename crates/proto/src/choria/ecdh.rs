//! X25519 key exchange, used to encrypt private keys sent to servers.

use std::fmt;

use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::{Zeroize as _, Zeroizing};

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum EcdhError {
    /// The server's public key is not 64 hex digits.
    #[error("ecdh_public is not 64 hexadecimal digits ({found} characters)")]
    PublicKey { found: usize },
    /// The server's public key has a small order, so the shared secret would be all zeros.
    #[error("ecdh_public yields an all-zero shared secret")]
    Weak,
}

/// An X25519 key pair. The private key is wiped when dropped and never shown.
pub struct KeyPair {
    secret: StaticSecret,
    public: PublicKey,
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyPair({}, [redacted])", self.public_hex())
    }
}

impl KeyPair {
    /// Creates a key pair from 32 random bytes. A caller that keeps a copy of them must wipe it.
    pub fn generate(mut random: [u8; 32]) -> Self {
        let secret = StaticSecret::from(random);
        random.zeroize();
        let public = PublicKey::from(&secret);
        Self { secret, public }
    }

    /// The public key as 64 lower-case hex digits, the format used in messages.
    pub fn public_hex(&self) -> String {
        hex::encode(self.public.as_bytes())
    }

    /// Computes the shared secret. Its 32 bytes are used directly as the password of the PEM encryption.
    pub fn shared_secret(&self, peer_public_hex: &str) -> Result<Zeroizing<[u8; 32]>, EcdhError> {
        let mut peer = [0_u8; 32];
        hex::decode_to_slice(peer_public_hex, &mut peer)
            .map_err(|_| EcdhError::PublicKey { found: peer_public_hex.chars().count() })?;

        let shared = self.secret.diffie_hellman(&PublicKey::from(peer));
        if !shared.was_contributory() {
            return Err(EcdhError::Weak);
        }
        Ok(Zeroizing::new(shared.to_bytes()))
    }
}
