//! Counts the messages and bytes that the brokers have delivered to their clients, by the brokers' own counters.
//! Messages between brokers don't count.

use std::collections::HashMap;
use std::time::Duration;

use serde::Deserialize;

use crate::stage::http_get;

const CONNECTIONS_PER_PAGE: usize = 500;
/// nats-server forgets the counters of closed connections beyond this number.
const MAX_CLOSED: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
struct ConnectionPage {
    connections: Vec<ConnectionCounters>,
}

#[derive(Deserialize)]
struct ConnectionCounters {
    cid: u64,
    out_msgs: u64,
    out_bytes: u64,
    /// When it was closed.
    stop: Option<String>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Delivered {
    pub messages: u64,
    /// Of the messages, without the protocol's overhead.
    pub bytes: u64,
}

/// The sum for the brokers with these monitoring ports, since their start. `None` if the counters of one are
/// unavailable or incomplete.
pub(super) async fn count_deliveries(ports: &[u16]) -> Option<Delivered> {
    let mut sum = Delivered::default();
    for port in ports {
        for connection in tokio::time::timeout(TIMEOUT, connections_of(*port)).await.ok()?? {
            sum.messages += connection.out_msgs;
            sum.bytes += connection.out_bytes;
        }
    }
    (!ports.is_empty()).then_some(sum)
}

async fn connections_of(port: u16) -> Option<Vec<ConnectionCounters>> {
    let mut connections = HashMap::new();

    for offset in (0..).step_by(CONNECTIONS_PER_PAGE) {
        let text = http_get(port, &format!("/connz?state=all&limit={CONNECTIONS_PER_PAGE}&offset={offset}"))
            .await
            .ok()?;
        let page: ConnectionPage = serde_json::from_str(&text).ok()?;

        let is_last = page.connections.len() < CONNECTIONS_PER_PAGE;
        connections.extend(page.connections.into_iter().map(|connection| (connection.cid, connection)));
        if is_last {
            break;
        }
    }

    let closed = connections.values().filter(|connection| connection.stop.is_some()).count();
    (closed < MAX_CLOSED).then(|| connections.into_values().collect())
}
