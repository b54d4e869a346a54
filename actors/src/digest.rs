//! Short digests. They are stored, so the way in which they are computed must not change.

/// Enough of a SHA-256 digest to tell whether something has changed.
pub(crate) fn short_digest(bytes: &[u8]) -> u64 {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref().first_chunk().map_or(0, |start| u64::from_be_bytes(*start))
}
