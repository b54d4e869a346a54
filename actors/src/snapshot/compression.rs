//! Compresses snapshots and facts with DEFLATE.
//!
//! Each thread keeps its encoder. Setting one up takes a fifth as long as its work on a server's facts,
//! and would touch new memory each time.

use std::cell::RefCell;
use std::io::Read as _;

use flate2::bufread::DeflateDecoder;
use flate2::{Compress, Compression, FlushCompress, Status};
use zeroize::Zeroizing;

/// Maximum size before compression, in bytes.
pub(super) const MAX_UNCOMPRESSED: usize = 1 << 20;

thread_local! {
    // Level 1 has no dynamic Huffman codes, and makes facts a quarter larger.
    static ENCODER: RefCell<Compress> = RefCell::new(Compress::new(Compression::new(2), false));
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

/// Stops after [`MAX_UNCOMPRESSED`] bytes. `None` if the data is damaged.
pub(super) fn inflate(compressed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let mut text = Zeroizing::new(Vec::with_capacity(4 * compressed.len()));
    DeflateDecoder::new(compressed).take(MAX_UNCOMPRESSED as u64).read_to_end(&mut text).ok()?;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_text_comes_back_whatever_was_compressed_before() {
        let random = |length| (0..length).map(|_| rand::random::<u8>()).collect::<Vec<_>>();
        for text in [random(MAX_UNCOMPRESSED), Vec::new(), b"rack 17 ".repeat(9000), random(1), random(300)] {
            assert_eq!(*inflate(&deflate(&text).unwrap()).unwrap(), text);
        }
    }
}
