//! Whether a helper's reply names the brokers that we use ourselves. Only then do we know which credentials they
//! accept, and can treat a mismatch as an error.

use super::{BROKERS, SRV_DOMAIN, comma_separated, setting, uses_srv};
use crate::helper::HelperReply;

/// The brokers that our own credentials are for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnBrokers {
    /// Hosts and ports. An IPv6 address has no brackets.
    pub addresses: Vec<(String, u16)>,
    /// The domain in whose SRV records we find them.
    pub srv_domain: Option<String>,
}

impl OwnBrokers {
    /// Whether the server will try no other brokers. An alias counts as another broker, because only the
    /// server's own resolver knows where it leads.
    pub fn are_destination_of(&self, reply: &HelperReply) -> bool {
        if let Some(brokers) = setting(reply, BROKERS) {
            return comma_separated(brokers).all(|broker| self.contains(broker));
        }

        match (setting(reply, SRV_DOMAIN), &self.srv_domain) {
            (Some(server_domain), Some(own_domain)) => {
                uses_srv(reply) && is_same_name(server_domain, own_domain)
            }
            _ => false,
        }
    }

    fn contains(&self, broker: &str) -> bool {
        let Some((host, port)) = host_and_port(broker) else { return false };

        self.addresses.iter().any(|(own_host, own_port)| *own_port == port && is_same_name(own_host, host))
    }
}

/// Splits `[scheme://][user@]host:port[/]`. Choria has no default port.
pub(super) fn host_and_port(broker: &str) -> Option<(&str, u16)> {
    let authority = match broker.split_once("://") {
        Some((_, rest)) => rest.split('/').next()?,
        None => broker,
    };
    let address = authority.rsplit('@').next()?;
    let (host, port) = address.rsplit_once(':')?;

    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

fn is_same_name(one: &str, other: &str) -> bool {
    one.trim_end_matches('.').eq_ignore_ascii_case(other.trim_end_matches('.'))
}
