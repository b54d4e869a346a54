//! Converts the bytes of a file to text and back without loss.
//!
//! This lets a part of a file be edited as text, while the rest stays byte for byte, whatever its encoding.

/// A byte that isn't UTF-8 is kept as this private character plus its value.
const RAW_BYTES: u32 = 0x10_FF00;
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// How a file stores its text. Decoding and encoding gives the same bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8, or any encoding that extends ASCII.
    Bytes,
    BytesWithByteOrderMark,
    Utf16 {
        is_little_endian: bool,
    },
}

/// The byte that a private character stands for.
fn raw_byte(c: char) -> Option<u8> {
    u32::from(c).checked_sub(RAW_BYTES).and_then(|byte| u8::try_from(byte).ok())
}

impl Encoding {
    pub fn decode(bytes: &[u8]) -> (Self, String) {
        if let Some((mark @ ([0xff, 0xfe] | [0xfe, 0xff]), rest)) = bytes.split_first_chunk()
            && let (pairs, []) = rest.as_chunks()
        {
            let is_little_endian = *mark == [0xff, 0xfe];
            let unit = if is_little_endian { u16::from_le_bytes } else { u16::from_be_bytes };
            if let Ok(text) = char::decode_utf16(pairs.iter().copied().map(unit)).collect() {
                return (Self::Utf16 { is_little_endian }, text);
            }
        }

        match bytes.strip_prefix(BYTE_ORDER_MARK.as_bytes()) {
            Some(rest) => (Self::BytesWithByteOrderMark, lossless(rest)),
            None => (Self::Bytes, lossless(bytes)),
        }
    }

    pub fn encode(self, text: &str) -> Vec<u8> {
        if let Self::Utf16 { is_little_endian } = self {
            let bytes = if is_little_endian { u16::to_le_bytes } else { u16::to_be_bytes };
            return BYTE_ORDER_MARK.encode_utf16().chain(text.encode_utf16()).flat_map(bytes).collect();
        }

        let mut out = Vec::with_capacity(text.len() + BYTE_ORDER_MARK.len());
        if self == Self::BytesWithByteOrderMark {
            out.extend(BYTE_ORDER_MARK.bytes());
        }
        for c in text.chars() {
            match raw_byte(c) {
                Some(byte) => out.push(byte),
                None => out.extend(c.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
        out
    }
}

/// Converts any bytes to text that [`Encoding::encode`] converts back.
pub fn lossless(bytes: &[u8]) -> String {
    let raw = |byte: &u8| char::from_u32(RAW_BYTES + u32::from(*byte));
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match raw_byte(c) {
                // The input itself has one of the private characters, so its bytes are kept one by one.
                Some(_) => text.extend(c.encode_utf8(&mut [0; 4]).as_bytes().iter().filter_map(raw)),
                None => text.push(c),
            }
        }
        text.extend(chunk.invalid().iter().filter_map(raw));
    }
    text
}

/// The offset of the first byte that isn't UTF-8.
pub(crate) fn first_raw_byte(text: &str) -> Option<usize> {
    text.find(|c| raw_byte(c).is_some())
}
