//! Discovery by broadcast: servers are found by a ping that all of them answer.

use base64::{Engine as _, engine::general_purpose::STANDARD};

/// The agent that answers pings. It is not an RPC agent.
pub const AGENT: &str = "discovery";

/// The whole payload of a discovery reply. It is not JSON.
pub const PONG: &[u8] = b"pong";

/// The payload of a discovery request in both versions of Choria's protocol: `ping` in base64. Protocol 2
/// encodes every payload in base64 again, and hosts expect this double encoding.
pub const PING: &[u8] = b"cGluZw==";

/// Whether a host accepts this payload as a discovery request: it contains `ping`, after decoding if it is
/// base64.
pub fn is_ping(payload: &[u8]) -> bool {
    let decoded = STANDARD.decode(payload);
    decoded.as_deref().unwrap_or(payload).windows(4).any(|part| part == b"ping")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_ping_is_taken() {
        assert!(is_ping(PING));
    }

    #[test]
    fn a_bare_ping_is_itself_base64_and_so_is_not_taken() {
        assert!(!is_ping(b"ping"));
        assert!(is_ping(b"a ping!"));
        assert!(is_ping(STANDARD.encode("{\"x\":\"ping\"}").as_bytes()));
        assert!(!is_ping(b""));
        assert!(!is_ping(b"pong"));
    }
}
