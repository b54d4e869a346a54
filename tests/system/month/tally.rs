//! Counts how often each check has judged, and how long something has been wrong.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A longer time between two rounds means that the test itself had to wait.
const LONGEST_ROUND: Duration = Duration::from_secs(5);

macro_rules! checks {
    ($($check:ident: $seconds:literal,)*) => {
        /// docs/development/faults.md says what each one demands.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Check { $($check),* }

        impl Check {
            const ALL: &[Self] = &[$(Self::$check),*];

            /// How long something may be wrong without an excuse.
            const fn patience(self) -> Duration {
                Duration::from_secs(match self { $(Self::$check => $seconds),* })
            }
        }
    };
}

checks! {
    Expiry: 0,
    Knowable: 0,
    Canary: 0,
    Clone: 0,
    Answers: 45,
    NeverServed: 0,
    Serving: 60,
    // Discovery runs once a minute, and it takes two censuses to be absent.
    NotServing: 110,
    Stranded: 90,
    Figures: 90,
    // A machine whose startup event was lost waits for the next discovery.
    Reason: 75,
    Standstill: 45,
    BadVerdict: 30,
    Foresight: 30,
    // A clone rightly keeps the verdict bad until its original is renewed.
    GoodVerdict: 150,
    Command: 0,
    PauseKept: 30,
    PauseObeyed: 0,
    Forget: 30,
    Reprovision: 40,
    CatchUp: 40,
    Outdated: 30,
    Retired: 60,
    Released: 60,
    NotDelayed: 60,
    Recovery: 200,
}

struct Finding {
    lasted: Duration,
    what: String,
}

#[derive(Default)]
pub struct Tally {
    /// The number of judgements, and the longest time for which something was wrong.
    judged: BTreeMap<Check, (usize, Duration)>,
    open: BTreeMap<(Check, String), Finding>,
    round_began: Option<Instant>,
    round: Duration,
}

impl Tally {
    pub fn next_round(&mut self) {
        let previous = self.round_began.replace(Instant::now());
        self.round = previous.map_or(Duration::ZERO, |at| at.elapsed().min(LONGEST_ROUND));
    }

    /// Call it only if the check could fail now. A round without a call stops the clock, but doesn't reset it.
    pub fn judge(&mut self, check: Check, subject: &str, wrong: Option<String>) {
        let (count, longest) = self.judged.entry(check).or_default();
        *count += 1;
        let key = (check, subject.to_owned());
        let Some(what) = wrong else {
            self.open.remove(&key);
            return;
        };

        let lasted = self.open.get(&key).map_or(Duration::ZERO, |finding| finding.lasted + self.round);
        let is_record = lasted > *longest;
        *longest = lasted.max(*longest);
        assert!(lasted < check.patience(), "check {check:?} fails after {lasted:.0?}: {subject}: {what}");
        let half = check.patience() / 2;
        if is_record && (half..half + self.round).contains(&lasted) {
            eprintln!("{check:?} is wrong for half of its time: {subject}: {what}");
        }
        self.open.insert(key, Finding { lasted, what });
    }

    pub fn demand(&mut self, check: Check, subject: &str, holds: bool, otherwise: impl FnOnce() -> String) {
        self.judge(check, subject, (!holds).then(otherwise));
    }

    /// Drops a finding, because the truth has changed.
    pub fn dismiss(&mut self, check: Check, subject: &str) {
        self.open.remove(&(check, subject.to_owned()));
    }

    /// What is wrong by these checks, although not yet for too long.
    pub fn open(&self, checks: &[Check]) -> Vec<String> {
        let open = self.open.iter().filter(|((check, _), _)| checks.contains(check));
        open.map(|((check, subject), finding)| format!("{check:?}: {subject}: {}", finding.what)).collect()
    }

    pub fn idle_checks(&self) -> Vec<Check> {
        Check::ALL.iter().copied().filter(|check| !self.judged.contains_key(check)).collect()
    }

    pub fn print(&self) {
        for (check, (count, longest)) in &self.judged {
            eprintln!("{check:?} judged {count} times; wrong for {longest:.0?} of {:?}", check.patience());
        }
    }
}

#[test]
#[should_panic(expected = "check Serving fails")]
fn other_subjects_do_not_reset_the_clock() {
    let mut tally = Tally { round: LONGEST_ROUND, ..Tally::default() };
    for _ in 0..13 {
        tally.demand(Check::Serving, "web1", false, String::new);
        tally.demand(Check::Serving, "web2", true, String::new);
    }
}

#[test]
fn idle_check_is_noticed() {
    let mut tally = Tally::default();
    for check in Check::ALL.iter().filter(|check| **check != Check::Clone) {
        tally.judge(*check, "web1", None);
    }
    tally.dismiss(Check::Clone, "web1");
    assert_eq!(tally.idle_checks(), [Check::Clone]);
}
