//! Escapes any text as exactly one token of a NATS subject or key, so that a name can't add a separator or a
//! wildcard. The mesh builds the keys of its buckets with it.
//!
//! The escaping is reversible, and each text has exactly one token.

/// Escapes `text` as a token: `A-Z a-z 0-9 - _ /` are kept, other bytes become `=` and two upper-case hex
/// digits. An empty text has no valid token; building a key with it fails.
///
/// ```
/// use quartermaster_proto::escape::esc;
/// assert_eq!(esc("shell:zsh:normal"), "shell=3Azsh=3Anormal");
/// assert_eq!(esc("web1.example.com"), "web1=2Eexample=2Ecom");
/// ```
pub fn esc(text: &str) -> String {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    let digit = |nibble: u8| DIGITS.get(usize::from(nibble)).copied().map_or('0', char::from);

    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if is_plain(byte) {
            out.push(char::from(byte));
        } else {
            out.extend(['=', digit(byte >> 4), digit(byte & 15)]);
        }
    }

    out
}

/// Reverses [`esc`]. Returns `None` for anything that [`esc`] can't produce, so that each text has exactly
/// one token: lower-case hex digits, unnecessary or incomplete escapes, empty tokens, and invalid UTF-8.
pub fn unesc(token: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(token.len());
    let mut rest = token.bytes();
    while let Some(byte) = rest.next() {
        match byte {
            b'=' => {
                let value = nibble(rest.next()?)? << 4 | nibble(rest.next()?)?;
                if is_plain(value) {
                    return None;
                }
                bytes.push(value);
            }
            byte if is_plain(byte) => bytes.push(byte),
            _ => return None,
        }
    }

    String::from_utf8(bytes).ok().filter(|text| !text.is_empty())
}

const fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'/')
}

const fn nibble(digit: u8) -> Option<u8> {
    match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'A'..=b'F' => Some(digit - b'A' + 10),
        _ => None,
    }
}
