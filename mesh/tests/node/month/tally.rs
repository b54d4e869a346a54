//! The checks of the month, and how often each had something to judge.

use std::cell::RefCell;
use std::collections::BTreeMap;

use quartermaster_kit::named_enum;

named_enum! {
    /// docs/development/mesh.md says what each of them demands.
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
