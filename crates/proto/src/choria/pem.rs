//! PEM blocks, and the traditional OpenSSL encryption of private keys.
//!
//! Blocks are found here and not by a library, so that every copy of a key can be wiped, and so that a
//! damaged block hides no other, as in Go.

use std::fmt;

use aes::Aes256;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockModeDecrypt as _, BlockModeEncrypt as _, KeyIvInit as _};
use md5::{Digest as _, Md5};
use zeroize::Zeroizing;

use super::token::bounded_for_message;

/// Maximum length of a PEM text, in bytes.
pub(crate) const MAX_PEM_TEXT: usize = 256 * 1024;

/// It is the same for every algorithm.
const ENCRYPTED_KEY_LABEL: &str = "RSA PRIVATE KEY";

/// Characters per line of base64.
const LINE_LENGTH: usize = 64;

/// Why a PEM text couldn't be read, encrypted or decrypted. Messages don't contain its content.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PemError {
    #[error("PEM text of {bytes} bytes exceeds the limit of {MAX_PEM_TEXT} bytes")]
    TooLong { bytes: usize },
    #[error("no complete PEM block found")]
    NoBlock,
    #[error("PEM block `{label}` is not base64")]
    Base64 {
        /// Escaped and shortened.
        label: String,
    },
    /// Nothing usable was found, and this block may be the reason.
    #[error("the PEM block that begins in line {line} is damaged")]
    Damaged { line: usize },
    #[error("it does not contain a {wanted} in PEM{}", found.as_ref().map_or_default(|label| format!(", but `{label}`")))]
    Missing {
        wanted: &'static str,
        /// The label of the first block.
        found: Option<String>,
    },
    #[error("the private key in line {line} is encrypted: remove its password with `openssl pkey`")]
    Encrypted { line: usize },
    /// The block to encrypt is not a private key.
    #[error("PEM block `{label}` is not a private key")]
    NotAKey {
        /// Escaped and shortened.
        label: String,
    },
    #[error("private key is already encrypted")]
    AlreadyEncrypted,
    #[error("key is not encrypted")]
    NotEncrypted,
    #[error("key is encrypted with an unsupported cipher: expected AES-256-CBC with a 16-byte IV")]
    UnknownCipher,
    /// The secret is wrong, or the content is damaged.
    #[error("failed to decrypt: wrong secret or corrupted content")]
    Decrypt,
}

/// A PEM block. Its content is wiped when dropped and never shown.
pub struct Block {
    label: String,
    headers: Vec<(String, String)>,
    der: Zeroizing<Vec<u8>>,
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Block").field("label", &self.label).finish_non_exhaustive()
    }
}

impl Block {
    /// The text after `BEGIN`, such as `CERTIFICATE`.
    pub fn label(&self) -> &str {
        &self.label
    }

    pub fn der(&self) -> &[u8] {
        &self.der
    }

    fn is_encrypted(&self) -> bool {
        self.header("Proc-Type").is_some() || self.label == "ENCRYPTED PRIVATE KEY"
    }

    /// The value of a header, such as `Proc-Type`.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

/// Reads the first PEM block of a text. Other text before and after it is ignored.
pub fn first_block(text: &str) -> Result<Block, PemError> {
    if text.len() > MAX_PEM_TEXT {
        return Err(PemError::TooLong { bytes: text.len() });
    }
    all_blocks(text).next().ok_or(PemError::NoBlock)?.1
}

/// All blocks of a text, each with its first line. Other text before, between and after them is ignored.
pub(crate) fn all_blocks(text: &str) -> impl Iterator<Item = (usize, Result<Block, PemError>)> {
    // Files that were joined can have a byte order mark in any line.
    let mut lines = (1..).zip(text.lines().map(|line| line.trim_start_matches('\u{feff}').trim())).peekable();
    std::iter::from_fn(move || {
        let (number, label) =
            lines.by_ref().find_map(|(number, line)| Some((number, line.strip_prefix("-----BEGIN ")?)))?;

        let mut content = Vec::new();
        while let Some((_, line)) = lines.next_if(|(_, line)| !line.starts_with("-----")) {
            content.push(line);
        }

        let end = lines.next_if(|(_, line)| line.strip_prefix("-----END ") == Some(label));
        let label = end.and(label.strip_suffix("-----")).ok_or(PemError::NoBlock);
        Some((number, label.and_then(|label| decode_block(bounded_for_message(label), &content))))
    })
}

fn decode_block(label: String, lines: &[&str]) -> Result<Block, PemError> {
    let mut headers = Vec::new();
    let mut body = Zeroizing::new(String::with_capacity(lines.iter().map(|line| line.len()).sum()));
    for line in lines {
        match line.split_once(':') {
            Some((key, value)) if body.is_empty() => {
                headers.push((key.trim().to_owned(), value.trim().to_owned()));
            }
            _ => body.extend(line.split([' ', '\t'])),
        }
    }

    match STANDARD.decode(body.as_bytes()) {
        Ok(der) => Ok(Block { label, headers, der: Zeroizing::new(der) }),
        Err(_) => Err(PemError::Base64 { label }),
    }
}

/// The first block whose label is accepted, with its first line. `wanted` names it in the error.
pub(crate) fn find_block(
    text: &str,
    wanted: &'static str,
    accepts: impl Fn(&str) -> bool,
) -> Result<(usize, Block), PemError> {
    let (mut damaged, mut found) = (None, None);
    for (line, block) in all_blocks(text) {
        match block {
            Ok(block) if accepts(&block.label) => return Ok((line, block)),
            Ok(block) => found = found.or(Some(block.label)),
            Err(_) => damaged = damaged.or(Some(PemError::Damaged { line })),
        }
    }

    Err(damaged.unwrap_or(PemError::Missing { wanted, found }))
}

/// The first private key of a text. Its label says nothing about its format, because tools confuse them.
pub fn private_key(text: &str) -> Result<Block, PemError> {
    let (line, block) = find_block(text, "private key", |label| label.ends_with("PRIVATE KEY"))?;
    if block.is_encrypted() { Err(PemError::Encrypted { line }) } else { Ok(block) }
}

/// Writes a PEM block with 64 characters per line and a final newline. The order of `headers` is kept.
pub fn write_block(label: &str, headers: &[(&str, &str)], der: &[u8]) -> Zeroizing<String> {
    let body = Zeroizing::new(STANDARD.encode(der));
    let mut text = Zeroizing::new(String::with_capacity(body.len() + body.len() / LINE_LENGTH + 256));

    text.extend(["-----BEGIN ", label, "-----\n"]);
    for (key, value) in headers {
        text.extend([*key, ": ", *value, "\n"]);
    }
    if !headers.is_empty() {
        text.push('\n');
    }

    let mut rest = body.as_str();
    while let Some((line, tail)) = rest.split_at_checked(LINE_LENGTH) {
        text.extend([line, "\n"]);
        rest = tail;
    }
    if !rest.is_empty() {
        text.extend([rest, "\n"]);
    }

    text.extend(["-----END ", label, "-----\n"]);
    text
}

/// Derives the AES key from the password and the salt, which is the first half of the IV. Equals
/// EVP_BytesToKey with MD5 and one iteration.
pub fn derive_key(secret: &[u8; 32], iv: &[u8; 16]) -> Zeroizing<[u8; 32]> {
    let (salt, _) = iv.split_at(8);
    let first = Md5::new().chain_update(secret).chain_update(salt).finalize();
    let second = Md5::new().chain_update(first).chain_update(secret).chain_update(salt).finalize();

    let mut key = Zeroizing::new([0_u8; 32]);
    for (to, from) in key.iter_mut().zip(first.iter().chain(second.iter())) {
        *to = *from;
    }
    key
}

/// Encrypts the first block of `pem_text` for a Choria server, which gets it as `key` in the request `configure`.
/// `shared_secret` comes from the X25519 exchange with that server.
///
/// # Errors
/// [`PemError`] if there is no block, it is not a private key, or it is already encrypted.
pub fn encrypt_private_key(
    pem_text: &str,
    shared_secret: &[u8; 32],
    iv: [u8; 16],
) -> Result<String, PemError> {
    let block = first_block(pem_text)?;
    if block.is_encrypted() {
        return Err(PemError::AlreadyEncrypted);
    }
    if !block.label().ends_with("PRIVATE KEY") {
        return Err(PemError::NotAKey { label: block.label().to_owned() });
    }

    Ok(encrypt_der(block.der(), shared_secret, iv))
}

/// Like [`encrypt_private_key`], for the decoded content of a block.
pub fn encrypt_der(der: &[u8], shared_secret: &[u8; 32], iv: [u8; 16]) -> String {
    let key = derive_key(shared_secret, &iv);
    let sealed = cbc::Encryptor::<Aes256>::new((&*key).into(), (&iv).into()).encrypt_padded_vec::<Pkcs7>(der);
    let dek = format!("AES-256-CBC,{}", hex::encode(iv));
    write_block(ENCRYPTED_KEY_LABEL, &[("Proc-Type", "4,ENCRYPTED"), ("DEK-Info", &dek)], &sealed).to_string()
}

/// Reverses [`encrypt_private_key`]. Returns the `RSA PRIVATE KEY` block that a server writes to its disk.
pub fn decrypt_private_key(pem_text: &str, shared_secret: &[u8; 32]) -> Result<Zeroizing<String>, PemError> {
    let der = decrypt_der(pem_text, shared_secret)?;
    Ok(write_block(ENCRYPTED_KEY_LABEL, &[], &der))
}

/// Like [`decrypt_private_key`], but returns the decoded content.
pub fn decrypt_der(pem_text: &str, shared_secret: &[u8; 32]) -> Result<Zeroizing<Vec<u8>>, PemError> {
    let block = first_block(pem_text)?;
    if block.header("Proc-Type") != Some("4,ENCRYPTED") {
        return Err(PemError::NotEncrypted);
    }

    let iv_hex = block.header("DEK-Info").and_then(|dek| dek.strip_prefix("AES-256-CBC,"));
    let mut iv = [0_u8; 16];
    hex::decode_to_slice(iv_hex.ok_or(PemError::UnknownCipher)?, &mut iv)
        .map_err(|_| PemError::UnknownCipher)?;

    let key = derive_key(shared_secret, &iv);
    cbc::Decryptor::<Aes256>::new((&*key).into(), (&iv).into())
        .decrypt_padded_vec::<Pkcs7>(block.der())
        .map(Zeroizing::new)
        .map_err(|_| PemError::Decrypt)
}
