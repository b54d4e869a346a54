//! Keeps the mesh's connections off WebSockets.
//!
//! The NATS client supports them, because the provisioner needs them. But it never uses TLS with `ws://`, even if
//! TLS is required. A broker's first list of its peers arrives before TLS starts, so an attacker could add such an
//! address to it and receive the credentials at the next connection.

use async_nats::{ConnectError, ConnectErrorKind, ReconnectToServer, ServerAddr};

pub(super) fn refuse_websockets(addresses: &[&str]) -> Result<(), ConnectError> {
    let is_websocket = |text: &&str| text.parse::<ServerAddr>().is_ok_and(|address| address.is_websocket());
    if addresses.iter().any(is_websocket) {
        let why = "the mesh does not support WebSockets: use tls://HOST:PORT with the broker's NATS port";
        return Err(ConnectError::with_source(ConnectErrorKind::ServerParse, why));
    }
    Ok(())
}

/// Chooses the next broker at random if the pool has a WebSocket address. `None` leaves the choice to the client.
pub(super) fn avoid_websockets(mut pool: Vec<ServerAddr>, random: u16) -> Option<ReconnectToServer> {
    if !pool.iter().any(ServerAddr::is_websocket) {
        return None;
    }

    // The configured addresses remain.
    pool.retain(|address| !address.is_websocket());
    let addr = pool.get(usize::from(random).checked_rem(pool.len())?)?.clone();
    Some(ReconnectToServer { addr, delay: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn websockets_are_neither_configured_nor_chosen() {
        assert!(refuse_websockets(&["tls://a:1", "b:2"]).is_ok());
        assert!(refuse_websockets(&["tls://a:1", "WS://b:2"]).is_err());

        let choose = |pool: [&str; 3], random| {
            let pool = pool.map(|text| text.parse().unwrap()).to_vec();
            avoid_websockets(pool, random).map(|chosen| chosen.addr.host().to_owned())
        };
        assert_eq!(choose(["tls://a:1", "b:2", "c:3"], 1), None);
        let chosen = [0, 1, 2].map(|random| choose(["tls://a:1", "ws://b:2", "c:3"], random).unwrap());
        assert_eq!(chosen, ["a", "c", "a"]);
    }
}
