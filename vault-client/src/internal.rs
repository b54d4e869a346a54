//! What the Quartermaster packages share only with each other and with their tests. It is public for technical
//! reasons, and is not part of the API: any release may change or remove it.

use crate::HttpClient;

/// Whether the server has asked for a pause with `Retry-After` that has not ended yet.
pub fn is_paused(client: &HttpClient) -> bool {
    client.rate_limit.held_until().is_some()
}
