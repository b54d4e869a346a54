//! The checks of the month, and how often each had something to judge. The test fails if one never did.
//!
//! - `succeeds`: while all services are healthy, a change exits with 0 at the first try.
//! - `ends-cleanly`: during an outage, it exits with 0, or with 1 and an error. If later events need it, it
//!   is run once more after the outage.
//! - `arrived`: for a single good change, `--wait` or `--watch` exits with 0, and all files have it by then.
//! - `bad-fails`: `--wait` exits with 1 if its rollout is rolled back or replaced. After a single bad change,
//!   all files are as before, and `apply` refuses that revision.
//! - `whole`: during a single `apply`, no file mixes the two revisions. The file that moves never does, even
//!   under faults.
//! - `as-shown`: after a single good `apply`, each machine has what `patch` makes of its old files and the
//!   output of `diff`.
//! - `as-it-was`: after a single rollback or `undo`, each machine has the same files as before, with their
//!   contents and modes.
//! - `files`: when the mesh has settled, each machine has exactly the declared files and its other original
//!   ones.
//! - `never-missing`: a file is never missing while it moves to another module, or while its module is
//!   renamed.
//! - `settles`: within four minutes, `status` says that all members have what is declared, and their files
//!   are equal.
//! - `rolled-back`: `status` calls a secret rolled back only if it was changed and `serve` has logged a
//!   rollback since. The month then runs `vault undo`.
//! - `template`, `title`, `secret`: the file of `app` has words that the model allows. This only counts if
//!   the word had to change.
//! - `groups`: every acknowledged group exists. Each `apply` adds one, so later changes can't hide its loss.
//! - `no-way-back`: no machine loses its file or gets a word that was replaced before the mesh last settled.
//! - `contained`: a bad change reaches at most `max_parallel` names, not counting one that is removed that
//!   week.
//! - `members`: `machine list` has the model's members and removals, and new keys for a known name wait for
//!   `accept`.
//! - `locked-out`: as soon as `status` is healthy after a loss, and when the mesh has settled, every broker
//!   refuses the revoked client keys.
//! - `nothing-leaks`: no machine gets a change that began after its keys were revoked.
//! - `applied`: a machine that `show` calls `applied` runs, and has no word that an acknowledged change has
//!   replaced. Cloned names and secrets staged without `--wait` are exempt.
//! - `offline`, `outage`: `status --fail-on any` exits with 1 and names a machine that is off, a vault that
//!   is down, or the lack of any `serve`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use quartermaster_kit::named_enum;

named_enum! {
    /// What the month demands of the mesh, by the name that a failure prints.
    #[derive(PartialOrd, Ord)]
    pub enum Check {
        Succeeds = "succeeds",
        EndsCleanly = "ends-cleanly",
        Arrived = "arrived",
        BadFails = "bad-fails",
        Template = "template",
        Title = "title",
        Secret = "secret",
        Groups = "groups",
        Whole = "whole",
        Files = "files",
        AsShown = "as-shown",
        AsItWas = "as-it-was",
        NeverMissing = "never-missing",
        NoWayBack = "no-way-back",
        Contained = "contained",
        Members = "members",
        LockedOut = "locked-out",
        NothingLeaks = "nothing-leaks",
        Applied = "applied",
        Offline = "offline",
        Outage = "outage",
        Settles = "settles",
        RolledBack = "rolled-back",
    }
}

#[derive(Default)]
pub struct Tally(RefCell<BTreeMap<Check, usize>>);

impl Tally {
    /// Call this only where the check could fail, or its count means nothing.
    #[track_caller]
    pub fn judge(&self, check: Check, holds: bool, evidence: &str) {
        assert!(holds, "the check `{}` failed: {evidence}", check.name());
        *self.0.borrow_mut().entry(check).or_default() += 1;
    }

    pub fn assert_complete(&self) {
        let counts = self.0.borrow();
        for (check, count) in counts.iter() {
            eprintln!("{count:5} {}", check.name());
        }

        let idle: Vec<_> = Check::ALL.into_iter().filter(|check| !counts.contains_key(check)).collect();
        assert!(idle.is_empty(), "these checks never judged anything: {idle:?}");
    }
}

#[test]
#[should_panic(expected = "never judged anything: [Succeeds]")]
fn idle_check_fails_the_month() {
    let tally = Tally::default();
    for check in Check::ALL.into_iter().skip(1) {
        tally.judge(check, true, "");
    }
    tally.assert_complete();
}
