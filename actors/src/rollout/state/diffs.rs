//! Counts renewals by what they change, so that success with one reply is no recovery for another.
//!
//! Until a [`ReplyDiff`] is confirmed, at most `canary` servers may be away or lost with it. After `canary` losses it
//! is *held*, and no further server gets it. The losses are read from the records, so one counts until its server
//! returns or is forgotten, its reply has changed (`outlook/losses.rs`), or an operator resumes.
//!
//! Without a dry run, we can't tell whether a new revision has changed the reply of a lost server. Such losses
//! always leave room for [`PROBES`] more.

use std::collections::BTreeMap;
use std::fmt;

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};

use super::RolloutState;
use super::pace::PROBES;
use super::record::ServerChange;
use super::results::ChangeResult;
use crate::digest::short_digest;
use crate::model::{PartChange, Rehearsal};
use crate::rollout::counted;

const BROKER_SETTINGS: [&str; 2] = ["plugin.choria.middleware_hosts", "plugin.choria.srv_domain"];
/// Maximum length of the names and of the brokers, in characters.
const MAX_TEXT: usize = 200;
/// Number of diffs whose confirmation is remembered.
const MAX_CONFIRMED: usize = 1000;

/// What a new reply changes for a server. It has no values but the brokers, so servers with values of their own
/// have the same diff. Operators know it as a *change*.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplyDiff {
    /// The settings, policies and other parts that differ.
    names: String,
    /// Empty if they stay the same.
    brokers: String,
}

impl ReplyDiff {
    pub fn of(changes: &[PartChange]) -> Self {
        let parts = changes.iter().filter(|change| change.is_of_reply());
        let names: Vec<_> = parts.clone().map(|change| change.name.as_str()).collect();
        let brokers: Vec<_> = parts
            .filter(|change| BROKER_SETTINGS.contains(&change.name.as_str()))
            .filter_map(|change| change.to.as_deref())
            .collect();

        Self { names: shortened(&names.join(", ")), brokers: shortened(&brokers.join(", ")) }
    }

    pub const fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Whether it has no brokers, and only some of the names of `other`.
    pub fn is_part_of(&self, other: &Self) -> bool {
        let is_in_other = |name: &str| other.names.split(", ").any(|known| known == name);
        self.brokers.is_empty() && self.names != other.names && self.names.split(", ").all(is_in_other)
    }
}

/// A digest keeps long texts apart.
fn shortened(text: &str) -> String {
    if text.chars().count() <= MAX_TEXT {
        return text.to_owned();
    }

    let start: String = text.chars().take(MAX_TEXT - 10).collect();
    format!("{start}…{:08x}", short_digest(text.as_bytes()) >> 32)
}

impl fmt::Display for ReplyDiff {
    /// The texts are a helper's, and others may be able to write to records.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the change of {}", escape_bounded(&self.names, MAX_TEXT))?;
        if !self.brokers.is_empty() {
            write!(f, " (new brokers: {})", escape_bounded(&self.brokers, MAX_TEXT))?;
        }
        Ok(())
    }
}

/// The latest confirmed renewal with each diff.
#[derive(Debug, Default)]
pub struct ConfirmedDiffs(BTreeMap<ReplyDiff, ServerChange>);

impl ConfirmedDiffs {
    pub fn note(&mut self, result: &ChangeResult) {
        let Some(diff) = result.blamed_diff().filter(|_| result.is_confirmed()) else { return };
        if self.0.get(diff).is_none_or(|known| known.started < result.change.started) {
            self.0.insert(diff.clone(), result.change.clone());
        }

        if self.0.len() > MAX_CONFIRMED {
            let oldest = self.0.values().map(|change| change.started).min();
            self.0.retain(|_, change| Some(change.started) != oldest);
        }
    }
}

/// Whether another server may get a diff.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiffStanding {
    Open,
    /// It is not confirmed yet, and enough servers are trying it.
    Full,
    Held(HeldDiff),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{diff} is held, because {} did not serve again with it, such as {example}",
    counted(*.lost, "server", "servers")
)]
pub struct HeldDiff {
    diff: ReplyDiff,
    lost: usize,
    example: Identity,
    /// Some server has come up with it, so it is better than an expiry.
    pub was_confirmed: bool,
}

/// The renewals with one diff whose servers don't serve.
#[derive(Debug, Clone, Default)]
struct DiffTally {
    under_way: usize,
    lost: usize,
    /// Lost under an earlier revision. What they would get now is unknown.
    lost_before: usize,
    example: Option<Identity>,
    was_confirmed: bool,
    /// It was confirmed under the present revision. The same names may have had other values before.
    is_proven: bool,
    /// It has new brokers, which no diff has confirmed.
    has_untried_brokers: bool,
}

/// The diffs with which servers are away or lost, at one moment.
#[derive(Debug, Clone, Default)]
pub struct DiffTallies {
    tallies: BTreeMap<ReplyDiff, DiffTally>,
    canary: usize,
}

impl DiffTallies {
    pub fn is_empty(&self) -> bool {
        self.tallies.is_empty()
    }

    pub fn standing(&self, diff: &ReplyDiff) -> DiffStanding {
        // Servers of different ages have different diffs, and a wrong broker locks all of them out.
        let counts = |(other, tally): &(&ReplyDiff, &DiffTally)| {
            *other == diff || (tally.has_untried_brokers && other.brokers == diff.brokers)
        };

        let mut sum = DiffTally::default();
        for (_, tally) in self.tallies.iter().filter(counts) {
            sum.under_way += tally.under_way;
            sum.lost += tally.lost;
            sum.lost_before += tally.lost_before;
            sum.example = sum.example.or_else(|| tally.example.clone());
            sum.was_confirmed |= tally.was_confirmed;
            sum.is_proven |= tally.is_proven;
        }

        let allowed = self.canary.saturating_sub(sum.lost_before).max(PROBES.min(self.canary));
        match sum.example {
            None if sum.under_way == 0 => DiffStanding::Open,
            Some(example) if sum.lost >= allowed => DiffStanding::Held(HeldDiff {
                diff: diff.clone(),
                lost: sum.lost + sum.lost_before,
                example,
                was_confirmed: sum.was_confirmed,
            }),
            _ if !sum.is_proven && sum.lost + sum.under_way >= allowed => DiffStanding::Full,
            _ => DiffStanding::Open,
        }
    }

    pub fn held(&self) -> impl Iterator<Item = HeldDiff> {
        let with_losses = self.tallies.iter().filter(|(_, tally)| tally.lost > 0);
        with_losses.filter_map(|(diff, _)| match self.standing(diff) {
            DiffStanding::Held(held) => Some(held),
            DiffStanding::Open | DiffStanding::Full => None,
        })
    }

    /// The losses of all diffs together. Each adds at most `canary`, because it is held by itself.
    pub fn losses(&self) -> usize {
        self.tallies.values().map(|tally| tally.lost.min(self.canary)).sum()
    }

    pub fn example(&self) -> Option<&Identity> {
        self.tallies.values().find_map(|tally| tally.example.as_ref())
    }
}

impl RolloutState {
    /// The renewals that are trying a diff, or have a bad result that still counts.
    pub(super) fn open_renewals(&self) -> impl Iterator<Item = (&Identity, ChangeResult)> {
        let results = self.records.awaited_records().filter_map(|(host, record)| {
            let change = record.change.as_ref().filter(|change| change.is_renewal)?;
            let has_diff = change.diff.as_ref().is_some_and(|diff| !diff.is_empty());
            let may_be_lost = !record.phase().is_under_way() || record.rescue().is_some();
            if !has_diff && !may_be_lost {
                return None;
            }
            Some((host, ChangeResult::of(record)?))
        });
        results.filter(|(_, result)| result.is_under_way() || self.counts_as_lost(result))
    }

    /// Whether this is a loss, and no operator has resumed since.
    pub fn counts_as_lost(&self, result: &ChangeResult) -> bool {
        result.is_lost() && result.change.started >= self.orders.resumed
    }

    /// `applicant` is a called server that asks for a place, and so doesn't count itself.
    pub fn diff_tallies(&self, revision: &str, applicant: Option<&Identity>) -> DiffTallies {
        let others: Vec<_> = self.open_renewals().filter(|(host, _)| Some(*host) != applicant).collect();
        self.tally(&others, revision)
    }

    pub(super) fn tally(&self, renewals: &[(&Identity, ChangeResult)], revision: &str) -> DiffTallies {
        let mut tallies = BTreeMap::<ReplyDiff, DiffTally>::new();
        for &(host, ref result) in renewals {
            let Some(diff) = result.blamed_diff() else { continue };
            let tally = tallies.entry(diff.clone()).or_default();
            if result.is_under_way() {
                tally.under_way += 1;
                continue;
            }

            let lacks_reply = self.records.rehearsals.get(host).is_some_and(Rehearsal::lacks_reply);
            if lacks_reply && result.change.revision != revision {
                tally.lost_before += 1;
            } else {
                tally.lost += 1;
            }
            // All instances name the same one.
            if tally.example.as_ref().is_none_or(|example| host < example) {
                tally.example = Some(host.clone());
            }
        }

        let ConfirmedDiffs(confirmed) = self.records.pace.confirmed_diffs();
        for (diff, tally) in &mut tallies {
            tally.was_confirmed = confirmed.contains_key(diff);
            tally.is_proven = confirmed.get(diff).is_some_and(|change| change.revision == revision);
            tally.has_untried_brokers =
                !diff.brokers.is_empty() && confirmed.keys().all(|other| other.brokers != diff.brokers);
        }
        DiffTallies { tallies, canary: self.staging.canary }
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

    fn standing(known: &ReplyDiff, mut tally: DiffTally, asked: &ReplyDiff) -> &'static str {
        tally.example = (tally.lost + tally.lost_before > 0).then(|| Identity::parse("web1").unwrap());
        match (DiffTallies { tallies: [(known.clone(), tally)].into(), canary: 5 }).standing(asked) {
            DiffStanding::Open => "open",
            DiffStanding::Full => "full",
            DiffStanding::Held(_) => "held",
        }
    }

    #[test]
    fn only_names_and_brokers_tell_diffs_apart() {
        let [brokers, _] = BROKER_SETTINGS;
        let long = "x".repeat(300);

        assert_eq!(diff(&[("loglevel", "warn")]), diff(&[("loglevel", "debug"), ("(version)", "0.30.0")]));
        assert_ne!(diff(&[("loglevel", "warn")]), diff(&[("loglevel", "warn"), ("(a.policy)", "")]));
        assert_ne!(diff(&[(brokers, "a:4222")]), diff(&[(brokers, "b:4222")]));
        assert_ne!(diff(&[(&long, ""), ("a", "")]), diff(&[(&long, ""), ("b", "")]));
    }

    #[test]
    fn part_has_fewer_names_and_no_brokers() {
        let [brokers, _] = BROKER_SETTINGS;
        let whole = diff(&[("made_at", ""), (brokers, "a:4222")]);

        assert!(diff(&[("made_at", "")]).is_part_of(&whole));
        assert!(!diff(&[(brokers, "b:4222")]).is_part_of(&whole));
        assert!(!diff(&[("made", "")]).is_part_of(&whole));
        assert!(!diff(&[("made_at", "")]).is_part_of(&diff(&[("made_at", "")])));
    }

    #[test]
    fn losses_and_open_renewals_decide() {
        let known = diff(&[("loglevel", "warn")]);

        for (under_way, lost, lost_before, is_proven, expected) in [
            (4, 0, 0, false, "open"),
            (5, 0, 0, false, "full"),
            (1, 4, 0, false, "full"),
            (0, 5, 0, false, "held"),
            (100, 4, 0, true, "open"),
            (0, 5, 0, true, "held"),
            (1, 0, 5, false, "open"),
            (2, 0, 5, false, "full"),
            (0, 2, 9, false, "held"),
            (0, 2, 9, true, "held"),
            (0, 3, 1, false, "open"),
        ] {
            let tally = DiffTally { under_way, lost, lost_before, is_proven, ..DiffTally::default() };
            assert_eq!(standing(&known, tally.clone(), &known), expected, "{tally:?}");
            assert_eq!(standing(&known, tally, &diff(&[("logfile", "a")])), "open");
        }
    }

    #[test]
    fn untried_brokers_hold_every_diff_that_has_them() {
        let [brokers, _] = BROKER_SETTINGS;
        let known = diff(&[(brokers, "a:4222")]);

        for (has_untried_brokers, broker, expected) in
            [(true, "a:4222", "held"), (true, "b:4222", "open"), (false, "a:4222", "open")]
        {
            let tally = DiffTally { lost: 5, has_untried_brokers, ..DiffTally::default() };
            assert_eq!(standing(&known, tally, &diff(&[("loglevel", "warn"), (brokers, broker)])), expected);
        }
    }
}
