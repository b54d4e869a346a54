//! The API types for the servers that were told to shut down within the last day. `scheduler/shutdowns.rs` fills them,
//! and the health summary reports them, so that operators notice a rule that shuts down the wrong servers.
//!
//! Only a limited number of servers is listed by name, so that the report fits into one NATS message. Merging the
//! lists of a cluster counts each listed name once.

use std::collections::BTreeSet;

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How long a shutdown counts as recent, in milliseconds. The health summary calls this "the last day".
pub(crate) const RECENT_MS: i64 = 24 * 3600 * 1000;
/// Maximum number of listed servers. Even with the longest names and messages, they take less than a tenth of a
/// broker's usual maximum payload.
const MAX_NAMED: usize = 100;

/// A host that was told to shut down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostShutdown {
    /// Name of the host.
    #[schema(value_type = String)]
    pub name: Identity,
    /// Time of the shutdown, as Unix time in milliseconds.
    pub at_ms: i64,
    /// The reason, such as `msg` of the rules or the helper. Null if they gave none.
    pub message: Option<String>,
}

/// The hosts that were shut down within the last day, and have not come back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecentShutdowns {
    /// Number of hosts. The filter `cause=shut_down` lists all of them.
    pub hosts: usize,
    /// At most 100 of them, the latest first.
    pub latest: Vec<HostShutdown>,
    /// Number of further new hosts that are deferred instead, because the limit on shutdowns is reached.
    #[serde(default)]
    pub withheld: usize,
}

impl RecentShutdowns {
    /// Counts each name once.
    pub(crate) fn of(mut shutdowns: Vec<HostShutdown>) -> Self {
        shutdowns.sort_by(|a, b| (b.at_ms, &a.name).cmp(&(a.at_ms, &b.name)));
        let mut names = BTreeSet::new();
        shutdowns.retain(|shutdown| names.insert(shutdown.name.clone()));

        let hosts = shutdowns.len();
        shutdowns.truncate(MAX_NAMED);
        Self { hosts, latest: shutdowns, withheld: 0 }
    }

    /// Adds the shutdowns of another instance, and returns whether the total is exact.
    ///
    /// A machine that was started again may have been shut down by both instances, and counts twice unless both
    /// list it by name.
    pub(crate) fn join(&mut self, other: Self) -> bool {
        let unlisted_count = self.unlisted_count().saturating_add(other.unlisted_count());
        let is_exact = unlisted_count == 0 || self.hosts == 0 || other.hosts == 0;

        let mut listed = std::mem::take(&mut self.latest);
        listed.extend(other.latest);
        *self = Self { withheld: self.withheld.saturating_add(other.withheld), ..Self::of(listed) };
        self.hosts = self.hosts.saturating_add(unlisted_count);
        is_exact
    }

    const fn unlisted_count(&self) -> usize {
        self.hosts.saturating_sub(self.latest.len())
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Server number N was shut down at the time N.
    fn shut_down(numbers: Range<i64>) -> RecentShutdowns {
        let shutdown = |at_ms| {
            let name = Identity::parse(&format!("web{at_ms}")).unwrap();
            HostShutdown { name, at_ms, message: None }
        };
        RecentShutdowns::of(numbers.map(shutdown).collect())
    }

    #[test]
    fn join_counts_a_name_once() {
        for (own, other, expected) in [
            (0..3, 2..5, (5, 5, "web4", true)),
            (0..0, 0..250, (250, 100, "web249", true)),
            (0..80, 80..160, (160, 100, "web159", true)),
            (0..150, 140..160, (160, 100, "web159", false)),
        ] {
            let mut shutdowns = shut_down(own);
            let is_exact = shutdowns.join(shut_down(other));
            assert_eq!(
                (shutdowns.hosts, shutdowns.latest.len(), shutdowns.latest[0].name.as_str(), is_exact),
                expected
            );
        }
    }
}
