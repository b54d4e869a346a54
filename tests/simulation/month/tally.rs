//! Counts how often each check has judged, and how long something has been wrong.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_common::simulator::is_simulated;
use tokio::time::Instant;

use super::files::ROLLBACK_WITHIN;

macro_rules! checks {
    ($($check:ident: $shipped:expr, $shortened:literal;)*) => {
        /// tests/simulation/README.md says what each one demands.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Check { $($check),* }

        impl Check {
            pub const ALL: &[Self] = &[$(Self::$check),*];

            /// How long something may be wrong, with the shipped timeouts or the shortened ones.
            pub fn patience(self) -> Duration {
                let [shipped, shortened] = match self { $(Self::$check => [$shipped, $shortened]),* };
                Duration::from_secs(if is_simulated() { shipped } else { shortened })
            }
        }
    };
}

checks! {
    Expiry: 0, 0;
    FailureLimit: 0, 0;
    KnownBad: 0, 0;
    Knowable: 0, 0;
    Canary: 0, 0;
    Clone: 0, 0;
    NeverServed: 0, 0;
    Command: 0, 0;
    PauseObeyed: 0, 0;
    NoNewRights: 0, 0;
    StepsKept: 0, 0;
    OwnNetwork: 0, 0;
    OutageObeyed: 0, 0;
    // The time in which the instances of a cluster read each other's records.
    OutageUnblamed: 45, 45;
    // Three missed pings, 5 s apart, and a visit.
    OutageNamed: 45, 45;
    // As long as for `Serving` and `Reprovision`.
    NetworkShown: 200, 60;
    OthersContinue: 240, 60;
    Moved: 240, 60;
    // The restart after the call, the put-back itself, and the restart after that.
    RolledBack: ROLLBACK_WITHIN + 30, 60;
    // A failover, the lock of a server, and the longest delay between two attempts for a reprovisioned server.
    LeftWaiting: 240, 110;
    // The time in which the instances of a cluster read each other's records.
    Stop: 45, 30;
    Answers: 20, 45;
    // A failover of 1 min, and a cycle that waits 2 min for a lost reply.
    Serving: 200, 60;
    // A census, which a cluster may put off by 1 min, and a failover.
    Found: 720, 60;
    // A failover, and a discovery.
    Waiting: 150, 110;
    // Two censuses, 10 min apart, each of which a cluster may put off by 1 min, and a failover.
    Absent: 1400, 110;
    // Twice `confirm_within` for the change of another instance, and a failover.
    Stranded: 330, 90;
    Figures: 90, 90;
    // A bad revision shows after `confirm_within`, and a failed cycle is retried after 1 min.
    Reason: 200, 75;
    // A failover, a discovery, and the lock of a server. `lies.rs` extends it after a leader has died.
    Standstill: 270, 110;
    BadHealthSummary: 45, 30;
    // Rehearsals take a sample every 30 s.
    Foresight: 60, 30;
    // The same, or the timeout of a question.
    Promise: 60, 45;
    PromiseKept: 240, 60;
    // An instance that was silent is reported for 1 min.
    GoodHealthSummary: 150, 150;
    Handover: 30, 30;
    PauseKept: 30, 30;
    Forget: 30, 30;
    // A failover, and one slow server ahead of it.
    Reprovision: 240, 40;
    CatchUp: 60, 40;
    Outdated: 30, 30;
    Retired: 60, 60;
    Released: 180, 60;
    NotDelayed: 180, 60;
    // The longest delay between two attempts, and a failover.
    StepsDone: 1200, 200;
    // As long as for `Absent`. The delay between two attempts is shorter, at most 15 min.
    Recovery: 1500, 200;
}

impl Check {
    /// Whether only a month with a second network has an occasion for it.
    pub const fn is_about_networks(self) -> bool {
        matches!(
            self,
            Self::OwnNetwork
                | Self::OutageObeyed
                | Self::OutageUnblamed
                | Self::OutageNamed
                | Self::NetworkShown
                | Self::OthersContinue
                | Self::Moved
        )
    }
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
    /// How much longer than usual something may be wrong at present.
    extensions: BTreeMap<Check, Duration>,
    round_began: Option<Instant>,
    round: Duration,
}

impl Tally {
    pub fn next_round(&mut self) {
        let previous = self.round_began.replace(Instant::now());
        self.round = previous.map_or(Duration::ZERO, |at| at.elapsed());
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
        *longest = lasted.max(*longest);
        let patience = check.patience() + self.extensions.get(&check).copied().unwrap_or_default();
        assert!(lasted < patience, "check {check:?} fails after {lasted:.0?}: {subject}: {what}");
        self.open.insert(key, Finding { lasted, what });
    }

    pub fn demand(&mut self, check: Check, subject: &str, holds: bool, otherwise: impl FnOnce() -> String) {
        self.judge(check, subject, (!holds).then(otherwise));
    }

    /// Replaces the time by which this check's patience is extended.
    pub fn extend(&mut self, check: Check, extension: Duration) {
        self.extensions.insert(check, extension);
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

    pub fn print(&self) {
        for (check, (count, longest)) in &self.judged {
            eprintln!("{check:?} judged {count} times; wrong for {longest:.0?} of {:?}", check.patience());
        }
    }
}

#[test]
#[should_panic(expected = "check Serving fails")]
fn other_subjects_do_not_reset_the_clock() {
    let mut tally = Tally { round: Duration::from_secs(5), ..Tally::default() };
    for _ in 0..13 {
        tally.demand(Check::Serving, "web1", false, String::new);
        tally.demand(Check::Serving, "web2", true, String::new);
    }
}
