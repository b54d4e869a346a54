//! A 64-bit digest, for detecting that something has changed without keeping a copy of it.
//!
//! Snapshots, preflight checks and the tracker use it for settings, facts, tokens and keys. Digests are stored and
//! compared across releases, so the algorithm must not change.

/// The first eight bytes of the SHA-256 digest, as a big-endian number.
pub(crate) fn short_digest(bytes: &[u8]) -> u64 {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref().first_chunk().map_or(0, |start| u64::from_be_bytes(*start))
}
