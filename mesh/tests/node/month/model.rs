//! What the machines may have, worked out from the commands that were run and their exit codes.
//!
//! The file of `app` has three words: one from its template, the title and the secret. No two changes use the
//! same word, so a file says which changes it comes from.
//!
//! Of two commands that overlap, either may win, and one that failed may have taken effect. The model accepts
//! two excuses from the product: a staged change may be missing if `serve` has logged a rollback since it
//! began, and a change may be lost with the brokers if its command warned that `serve` does not respond.

use std::collections::BTreeSet;
use std::time::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    Template,
    Title,
    Secret,
}

impl Field {
    /// In the order of the file.
    pub const ALL: [Self; 3] = [Self::Template, Self::Title, Self::Secret];

    pub fn of(self, file: &str) -> &str {
        file.split(' ').nth(self as usize).unwrap_or_default()
    }
}

pub fn is_bad(word: &str) -> bool {
    word.starts_with("bad")
}

/// The number of the change that a word comes from.
pub fn number_in(word: &str) -> u32 {
    word.trim_start_matches(char::is_alphabetic).parse().unwrap()
}

#[derive(Debug, Clone)]
pub struct Change {
    pub words: Vec<(Field, String)>,
    /// A group that it adds. No later change or rollback replaces a group, so they can't hide its loss.
    pub group: Option<String>,
    pub began: Instant,
    /// When its command ended, if that has acknowledged it. Otherwise it may take effect at any time, or
    /// never.
    pub acknowledged: Option<Instant>,
    /// Its rollout may have been under way when the command ended.
    pub is_staged: bool,
    /// The command has warned that no `serve` responds, so the change may be lost with the brokers' stores.
    pub has_no_copy: bool,
    /// The number of rollbacks that had been reported when it began.
    pub rollbacks_before: usize,
}

impl Change {
    fn ended_before(&self, time: Option<Instant>) -> bool {
        self.acknowledged.is_some() && self.acknowledged < time
    }

    fn word(&self, field: Field) -> Option<&str> {
        self.words.iter().find(|(its, _)| *its == field).map(|(_, word)| word.as_str())
    }
}

#[derive(Debug, Default)]
pub struct Model {
    /// The file that all machines had when the mesh last settled, and the groups then.
    pub file: String,
    pub groups: BTreeSet<String>,
    /// The word that the modules without a policy had then.
    pub unstaged: String,
    /// The changes since then.
    pub changes: Vec<Change>,
    /// When the brokers last lost data.
    pub last_loss: Option<Instant>,
    /// The number of rollbacks that have been reported.
    pub rollbacks: usize,
}

impl Model {
    fn is_stored(&self, change: &Change) -> bool {
        let may_be_lost = change.has_no_copy && self.last_loss > Some(change.began);
        change.acknowledged.is_some() && !may_be_lost
    }

    /// Whether the change must stay until a later one replaces it.
    fn is_binding(&self, change: &Change) -> bool {
        let may_be_rolled_back = change.is_staged && self.rollbacks > change.rollbacks_before;
        self.is_stored(change) && !may_be_rolled_back
    }

    /// The words that none of the binding changes that `counts` has replaced. Of two commands that overlap,
    /// either may win.
    fn remaining(&self, field: Field, counts: impl Fn(&Change) -> bool) -> BTreeSet<&str> {
        let changes = self.changes.iter().filter(|change| change.word(field).is_some());
        let binding = changes.clone().filter(|change| self.is_binding(change) && counts(change));
        let last_began = binding.map(|change| change.began).max();

        let mut words: BTreeSet<_> = changes
            .filter(|change| !change.ended_before(last_began))
            .filter_map(|change| change.word(field))
            .collect();
        if last_began.is_none() {
            words.insert(field.of(&self.file));
        }
        words
    }

    /// The words that a machine may have on its way.
    pub fn passing(&self, field: Field) -> BTreeSet<&str> {
        self.remaining(field, |_| false)
    }

    /// The words that may count as declared at this time or later.
    pub fn declared_since(&self, field: Field, time: Instant) -> BTreeSet<&str> {
        self.remaining(field, |change| {
            // The vault acknowledges a secret before `serve` begins its rollout.
            let may_be_waiting = field == Field::Secret && change.is_staged;
            change.acknowledged < Some(time) && !may_be_waiting
        })
    }

    /// The words that the machines may have when all rollouts have ended.
    pub fn final_words(&self, field: Field) -> BTreeSet<&str> {
        let mut words = self.remaining(field, |_| true);
        words.retain(|word| !is_bad(word));
        words
    }

    /// The words that the modules without a policy may end with. Every good folder changes them, and no
    /// rollback.
    pub fn unstaged_words(&self) -> BTreeSet<&str> {
        let is_good_folder = |change: &&Change| {
            change.group.is_some() && change.word(Field::Template).is_some_and(|word| !is_bad(word))
        };
        let folders = self.changes.iter().filter(is_good_folder);
        let last_began =
            folders.clone().filter(|change| self.is_stored(change)).map(|change| change.began).max();

        let remaining = folders.filter(|change| !change.ended_before(last_began));
        let mut words: BTreeSet<_> = remaining.filter_map(|change| change.word(Field::Template)).collect();
        if last_began.is_none() {
            words.insert(&self.unstaged);
        }
        words
    }

    /// Whether any of this number of reported rollbacks came after the change of a secret had begun.
    pub fn may_have_rolled_back_secret(&self, rollbacks: usize) -> bool {
        let mut secrets = self.changes.iter().filter(|change| change.word(Field::Secret).is_some());
        secrets.any(|change| rollbacks > change.rollbacks_before)
    }

    pub fn required_groups(&self) -> BTreeSet<String> {
        let stored = self.changes.iter().filter(|change| self.is_stored(change));
        stored.filter_map(|change| change.group.clone()).chain(self.groups.clone()).collect()
    }
}

mod tests {
    use std::time::Duration;

    use super::*;

    /// A model with changes of the title: each with its word, its start and its acknowledgement, in seconds.
    fn model(titles: &[(&str, u64, Option<u64>)]) -> Model {
        let start = Instant::now();
        let time = |seconds| start + Duration::from_secs(seconds);
        let change = |&(word, began, acknowledged): &(&str, u64, Option<u64>)| Change {
            words: vec![(Field::Title, word.to_owned())],
            group: Some(word.to_owned()),
            began: time(began),
            acknowledged: acknowledged.map(time),
            is_staged: false,
            has_no_copy: false,
            rollbacks_before: 0,
        };
        Model { file: "x old x".to_owned(), changes: titles.iter().map(change).collect(), ..Model::default() }
    }

    fn titles(model: &Model) -> Vec<&str> {
        model.final_words(Field::Title).into_iter().collect()
    }

    #[test]
    fn last_acknowledged_change_wins() {
        assert_eq!(titles(&model(&[("a", 0, Some(1)), ("b", 2, Some(3))])), ["b"]);
        assert_eq!(titles(&model(&[("a", 0, Some(2)), ("b", 1, Some(3))])), ["a", "b"]);
        assert_eq!(titles(&model(&[("a", 0, None), ("bad", 1, None)])), ["a", "old"]);
    }

    #[test]
    fn rollback_excuses_only_staged_changes() {
        let mut model = model(&[("a", 0, Some(1)), ("b", 2, Some(3))]);
        model.changes[1].is_staged = true;
        assert_eq!(titles(&model), ["b"]);

        model.rollbacks = 1;
        assert_eq!(titles(&model), ["a", "b"]);
        assert_eq!(model.required_groups().len(), 2);
    }

    #[test]
    fn loss_excuses_only_changes_with_a_warning() {
        let mut model = model(&[("a", 0, Some(1))]);
        model.last_loss = model.changes[0].acknowledged;
        assert_eq!(titles(&model), ["a"]);

        model.changes[0].has_no_copy = true;
        assert_eq!(titles(&model), ["a", "old"]);
        assert!(model.required_groups().is_empty());
    }
}
