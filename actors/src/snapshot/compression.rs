//! Compresses snapshots and facts with DEFLATE.
//!
//! Each thread keeps its encoder and its decoder. Setting one up takes a fifth as long as its work on a server's
//! facts, and would touch new memory each time.

use std::cell::RefCell;

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};
use zeroize::Zeroizing;

/// Maximum size before compression, in bytes.
pub(super) const MAX_UNCOMPRESSED: usize = 1 << 20;

thread_local! {
    // Level 1 has no dynamic Huffman codes, and makes facts a quarter larger.
    static ENCODER: RefCell<Compress> = RefCell::new(Compress::new(Compression::new(2), false));
    static DECODER: RefCell<Decompress> = RefCell::new(Decompress::new(false));
}

/// `None` if the text exceeds [`MAX_UNCOMPRESSED`].
pub(super) fn deflate(text: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    if text.len() > MAX_UNCOMPRESSED {
        return None;
    }

    // Text that can't be compressed grows by less than this.
    let mut compressed = Zeroizing::new(Vec::with_capacity(text.len() + text.len() / 8 + 64));
    let status = ENCODER.with_borrow_mut(|encoder| {
        encoder.reset();
        encoder.compress_vec(text, &mut compressed, FlushCompress::Finish)
    });
    (status.ok()? == Status::StreamEnd).then_some(compressed)
}

/// `None` if the data is damaged, or its text exceeds [`MAX_UNCOMPRESSED`].
pub(super) fn inflate(compressed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    // A buffer that grows would leave copies of secrets behind, so one that is too small is replaced.
    [6, 48, usize::MAX].into_iter().find_map(|ratio| {
        let room = compressed.len().saturating_mul(ratio).min(MAX_UNCOMPRESSED);
        let mut text = Zeroizing::new(Vec::with_capacity(room));
        let status = DECODER.with_borrow_mut(|decoder| {
            decoder.reset(false);
            decoder.decompress_vec(compressed, &mut text, FlushDecompress::Finish)
        });
        (status.ok()? == Status::StreamEnd).then_some(text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_text_comes_back_whatever_was_compressed_before() {
        let random = |length| (0..length).map(|_| rand::random::<u8>()).collect::<Vec<_>>();
        for text in [random(MAX_UNCOMPRESSED), Vec::new(), b"rack 17 ".repeat(9000), random(1), random(300)] {
            let compressed = deflate(&text).unwrap();
            assert!(inflate(&compressed[..compressed.len() - 1]).is_none());
            assert_eq!(*inflate(&compressed).unwrap(), text);
        }
    }
}
