//! What the other packages of Quartermaster need. Any release may change it.

use crate::HttpClient;

/// Whether the server has asked for a pause with `Retry-After` that has not ended yet.
pub fn is_paused(client: &HttpClient) -> bool {
    client.rate_limit.held_until().is_some()
}
