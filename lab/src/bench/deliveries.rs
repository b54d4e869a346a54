//! Counts the messages that the brokers have delivered to their clients, by the brokers' own counters.
//! Messages between brokers don't count.

use std::collections::HashMap;
use std::time::Duration;

use serde::Deserialize;

use crate::stage::http_get;

/// Number of connections in one response.
const PAGE: usize = 500;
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
    /// When it was closed.
    stop: Option<String>,
}

/// The sum for the brokers with these monitoring ports, since their start. `None` unless all of them can
/// tell.
pub(super) async fn count_deliveries(ports: &[u16]) -> Option<u64> {
    let mut sum = None;
    for port in ports {
        *sum.get_or_insert(0) += tokio::time::timeout(TIMEOUT, deliveries_of(*port)).await.ok()??;
    }
    sum
}

async fn deliveries_of(port: u16) -> Option<u64> {
    let mut connections = HashMap::new();

    for offset in (0..).step_by(PAGE) {
        let text = http_get(port, &format!("/connz?state=all&limit={PAGE}&offset={offset}")).await.ok()?;
        let page: ConnectionPage = serde_json::from_str(&text).ok()?;

        let is_last = page.connections.len() < PAGE;
        connections.extend(page.connections.into_iter().map(|connection| (connection.cid, connection)));
        if is_last {
            break;
        }
    }

    let closed = connections.values().filter(|connection| connection.stop.is_some()).count();
    (closed < MAX_CLOSED).then(|| connections.values().map(|connection| connection.out_msgs).sum())
}
