//! Keeps the mesh's connections off WebSockets, which the NATS client supports because the provisioner needs them.

use async_nats::{ConnectError, ConnectErrorKind, ServerAddr};

pub(super) fn refuse_websockets(addresses: &[&str]) -> Result<(), ConnectError> {
    let is_websocket = |text: &&str| text.parse::<ServerAddr>().is_ok_and(|address| address.is_websocket());
    if addresses.iter().any(is_websocket) {
        let why = "the mesh does not support WebSockets: use tls://HOST:PORT with the broker's NATS port";
        return Err(ConnectError::with_source(ConnectErrorKind::ServerParse, why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn websockets_are_refused() {
        assert!(refuse_websockets(&["tls://a:1", "b:2"]).is_ok());
        assert!(refuse_websockets(&["tls://a:1", "WS://b:2"]).is_err());
    }
}
