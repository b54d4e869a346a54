//! Remembers which reply subjects each broker allows. `connecting.rs` consults [`ReplyDigests`] before every
//! connect.
//!
//! Choria lets a client subscribe below a digest of its caller ID. Older brokers only know MD5, those in FIPS mode
//! only SHA-256, and none announces which. The link therefore tries one digest, and reconnects with the other if
//! the subscription is denied. A reconnect is needed because the client library fixes the prefix of its inboxes
//! when it connects. The digest is switched only once per broker until a connection is lost, so a broker that
//! denies both causes no loop.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_proto::choria::subject::ReplyDigest;

/// The digest to use for each broker's address. The brokers of one cluster can differ.
#[derive(Debug, Default)]
pub(super) struct ReplyDigests {
    chosen: BTreeMap<String, ReplyDigest>,
    /// The brokers that have just refused the other digest.
    switched: BTreeSet<String>,
}

impl ReplyDigests {
    /// The digest for the next connection to this broker.
    pub(super) fn of(&self, broker: &str) -> ReplyDigest {
        self.chosen.get(broker).copied().unwrap_or(ReplyDigest::Md5)
    }

    /// Chooses the other digest. Returns false if the broker has refused both.
    pub(super) fn switch(&mut self, broker: &str) -> bool {
        let is_first_refusal = self.switched.insert(broker.to_owned());
        if !is_first_refusal {
            return false;
        }

        let other = match self.of(broker) {
            ReplyDigest::Md5 => ReplyDigest::Sha256,
            ReplyDigest::Sha256 => ReplyDigest::Md5,
        };
        self.chosen.insert(broker.to_owned(), other);
        true
    }

    /// Allows another switch for all brokers, because one may come back in another mode.
    pub(crate) fn connection_lost(&mut self) {
        self.switched.clear();
    }
}
