//! Summarizes what a renewal changes in a server's configuration as a [`ReplyDiff`], which can be compared between
//! servers. [`WorkingDiffs`] remembers the diffs with which a server has come back.
//!
//! `failure_limit.rs` and `pace.rs` use both to tell untried and known bad diffs from those that have worked. A
//! comparison can only make renewal slower, or decide what an emergency renewal sends. It never clears a failure.

use std::collections::BTreeMap;
use std::fmt;

use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};

use crate::digest::short_digest;
use crate::model::PartChange;
use crate::model::network::broker_set;
use crate::servers::results::ProvisioningResult;
use crate::servers::time::UnixMillis;

const BROKER_SETTINGS: [&str; 2] = ["plugin.choria.middleware_hosts", "plugin.choria.srv_domain"];
/// Maximum length of the names and of the brokers, in characters.
const MAX_TEXT: usize = 200;
/// Number of working diffs that are remembered.
const MAX_WORKING: usize = 1000;

/// What a new configuration changes for a server. Operators know it as a *change*.
///
/// It contains no values except the brokers, so servers with values of their own still have the same diff.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReplyDiff {
    /// The names of the settings, policies and other parts that differ.
    names: String,
    /// The new brokers. Empty if they stay the same.
    brokers: String,
}

impl ReplyDiff {
    /// Summarizes the parts that differ. A Choria upgrade, a shutdown and a shorter lifetime are left out.
    pub(crate) fn of(changes: &[PartChange]) -> Self {
        let parts = changes.iter().filter(|change| change.is_configuration_change());
        let names: Vec<_> = parts.clone().map(|change| change.name.as_str()).collect();
        let brokers: Vec<_> = parts
            .filter(|change| BROKER_SETTINGS.contains(&change.name.as_str()))
            .filter_map(|change| change.to.as_deref().map(broker_set))
            .collect();

        Self { names: shortened(&names.join(", ")), brokers: shortened(&brokers.join(", ")) }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.names.is_empty()
    }
}

/// Truncates a text to `MAX_TEXT` characters. A digest at the end keeps different long texts distinct.
fn shortened(text: &str) -> String {
    if text.chars().count() <= MAX_TEXT {
        return text.to_owned();
    }

    // Leaves room for the ellipsis and eight hex digits.
    let start: String = text.chars().take(MAX_TEXT - 10).collect();
    format!("{start}…{:08x}", short_digest(text.as_bytes()) >> 32)
}

impl fmt::Display for ReplyDiff {
    /// Escapes the texts, because they come from a helper, and others may be able to write to records.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the change of {}", escape_bounded(&self.names, MAX_TEXT))?;
        if !self.brokers.is_empty() {
            write!(f, " (new brokers: {})", escape_bounded(&self.brokers, MAX_TEXT))?;
        }
        Ok(())
    }
}

/// The diffs with which a server came back in working order, by revision.
///
/// The value is the start of the latest renewal with that diff, so that the oldest entry is evicted from a full map.
#[derive(Debug, Default)]
pub(crate) struct WorkingDiffs(BTreeMap<(String, ReplyDiff), UnixMillis>);

impl WorkingDiffs {
    /// Remembers the diff of a confirmed renewal. Other results are ignored.
    pub(crate) fn note(&mut self, result: &ProvisioningResult) {
        let renewal = &result.provisioning;
        let Some(diff) = renewal.diff.as_ref().filter(|diff| result.is_confirmed() && !diff.is_empty())
        else {
            return;
        };
        let latest = self.0.entry((renewal.revision.clone(), diff.clone())).or_default();
        *latest = renewal.started.max(*latest);

        if self.0.len() > MAX_WORKING {
            let oldest = self.0.values().min().copied();
            self.0.retain(|_, started| Some(*started) != oldest);
        }
    }

    pub(crate) fn contains(&self, revision: &str, diff: &ReplyDiff) -> bool {
        self.0.contains_key(&(revision.to_owned(), diff.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diff(parts: &[(&str, &str)]) -> ReplyDiff {
        let change = |(name, to): &(&str, &str)| PartChange {
            name: (*name).to_owned(),
            from: None,
            to: Some((*to).to_owned()),
        };
        ReplyDiff::of(&parts.iter().map(change).collect::<Vec<_>>())
    }

    #[test]
    fn only_names_and_brokers_tell_diffs_apart() {
        let [brokers, _] = BROKER_SETTINGS;
        let long = "x".repeat(300);

        assert_eq!(diff(&[("loglevel", "warn")]), diff(&[("loglevel", "debug"), ("(version)", "0.30.0")]));
        assert_ne!(diff(&[("loglevel", "warn")]), diff(&[("loglevel", "warn"), ("(a.policy)", "")]));
        assert_ne!(diff(&[(brokers, "a:4222")]), diff(&[(brokers, "b:4222")]));
        assert_eq!(diff(&[(brokers, "a:4222,b:4222")]), diff(&[(brokers, "b:4222, a:4222")]));
        assert_ne!(diff(&[(&long, ""), ("a", "")]), diff(&[(&long, ""), ("b", "")]));
    }
}
