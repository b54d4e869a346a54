//! Checks the provisioner's own records: once it has recorded the reply to a host's `configure`, no later attempt may configure
//! that host again, unless it returned to provisioning mode. This check needs no clock, so it also works if a frozen broker
//! delivers messages late.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quartermaster_actors::journal::{AttemptRecord, HistoryLimits, JournalHandle, StepRecord};
use quartermaster_actors::model::AttemptResult;
use quartermaster_emulator::emulate::{EmulatedHistory, ServerReport};
use quartermaster_proto::choria::Identity;

use crate::support::proxy::now_ms;

const CONFIGURE: &str = "configure";
/// Part of the error of an instance that may no longer restart the host.
const LAPSED: &str = "lost leadership, or its claim";
/// How often an attempt may send `configure`. Interrupted attempts only record the first try.
const TRIES: u32 = 5;

/// What the records say about one host.
#[derive(Debug, Default, PartialEq, Eq)]
struct Account {
    /// Attempts that sent `configure` although an earlier one had received the reply.
    again: usize,
    /// The maximum number of `configure` requests sent.
    sent: u32,
    /// How many of them were answered.
    answered: u32,
    /// The oldest attempts were deleted from the record.
    trimmed: bool,
}

/// Whether the record shows a reply to this `configure`: either a later step follows, or the attempt was interrupted here without
/// recording a missing reply.
fn is_answered(attempt: &AttemptRecord, place: usize, step: &StepRecord) -> bool {
    let last = place + 1 == attempt.steps.len();
    !last || (attempt.ending == AttemptResult::Lost && step.error.is_none())
}

/// Whether the record may end before the attempt did. An actor that was taken for stuck may only have been
/// slow, and then finishes the `configure` that it has begun.
fn was_given_up(attempt: &AttemptRecord) -> bool {
    attempt.ending == AttemptResult::Lost || attempt.cause.as_deref() == Some("stuck")
}

fn steps_failed_with(attempt: &AttemptRecord, error: &str) -> bool {
    attempt.steps.iter().any(|step| step.error.as_deref().is_some_and(|text| text.contains(error)))
}

/// Adds up the attempts of one host, oldest first.
fn account(attempts: &[AttemptRecord]) -> Account {
    account_of_several(attempts.iter().map(|attempt| (0, attempt)))
}

/// Adds up the attempts of several instances for one host, oldest first, each with the index of its instance. An instance only
/// knows its own record, and from the others only that they provisioned the host.
fn account_of_several<'a>(attempts: impl Iterator<Item = (usize, &'a AttemptRecord)>) -> Account {
    let mut account = Account::default();
    // Who knows about the last reply, and whether it provisioned the host.
    let mut replied: Option<(Option<usize>, bool)> = None;
    let mut seen = [0; 8];
    for (instance, attempt) in attempts {
        seen[instance] += 1;
        account.trimmed |= seen[instance] >= HistoryLimits::STANDARD.max_per_host;
        let steps = || attempt.steps.iter().enumerate().filter(|(_, step)| step.step == CONFIGURE);
        // An instance that restarts and finds the claim taken has lost it, like one that keeps running.
        if attempt.ending == AttemptResult::Elsewhere && replied == Some((Some(instance), false)) {
            replied = Some((None, false));
        }
        if steps().next().is_none() {
            continue;
        }
        // An instance that was down while another one provisioned the host sends one more request after its restart. The host has
        // left provisioning mode, so there must be no reply.
        let is_heard = steps().any(|(place, step)| is_answered(attempt, place, step));
        let before = replied.take();
        if before.is_some_and(|(who, known)| who != Some(instance) && !known) {
            // The host was not restarted, and this instance doesn't know about the reply.
            account.answered -= 1;
        }
        let knew = before.is_some_and(|(who, known)| who == Some(instance) || (known && is_heard));
        // After an instance has lost its claim, another one may have configured the host, so even this one starts over.
        let has_lapsed = steps_failed_with(attempt, LAPSED);
        let who = (!has_lapsed).then_some(instance);
        account.again += usize::from(knew);
        // There may be several if a late request replaced the host's key, because everything based on the key is then repeated.
        for (place, step) in steps() {
            account.sent += if was_given_up(attempt) { TRIES } else { step.tries };
            let answered = is_answered(attempt, place, step);
            replied = answered.then(|| (who, attempt.ending == AttemptResult::Provisioned));
            account.answered += u32::from(answered);
        }
    }
    account
}

/// What is wrong with a host according to the records, if anything.
fn complaint(record: &EmulatedHistory, account: &Account) -> Option<String> {
    let relapses = usize::try_from(record.relapses).unwrap();
    let repeated = record.repetitions().count();
    let unanswered = usize::try_from(account.sent - account.answered).unwrap();
    if account.again > relapses {
        return Some(format!("configured again {} times after its reply was noted", account.again));
    }
    if account.trimmed {
        return None;
    }
    if record.configures > account.sent {
        return Some(format!("configured {} times, of {} on record", record.configures, account.sent));
    }
    (repeated > unanswered).then(|| format!("{repeated} repeated, {unanswered} without a reply on record"))
}

/// What is wrong with these hosts according to the journals of the instances, which must have ended.
pub fn complaints(journals: &[PathBuf], servers: &BTreeMap<String, ServerReport>) -> Vec<String> {
    let open = |path: &PathBuf| JournalHandle::open(path, HistoryLimits::STANDARD, now_ms()).unwrap().0;
    let journals: Vec<_> = journals.iter().map(open).collect();
    let mut wrong = Vec::new();
    for (name, server) in servers {
        let identity = Identity::parse(name).unwrap();
        let of = |(instance, journal): (usize, &JournalHandle)| {
            journal.history(&identity).into_iter().map(move |attempt| (instance, attempt))
        };
        let mut attempts: Vec<_> = journals.iter().enumerate().flat_map(of).collect();
        // A stable sort keeps the order within an instance, even if its clock changed.
        attempts.sort_by_key(|(_, attempt)| attempt.began_ms);
        let account = account_of_several(attempts.iter().map(|(instance, attempt)| (*instance, attempt)));
        if let Some(complaint) = complaint(&server.record, &account) {
            wrong.push(format!("{name}: {complaint}\n{}", told(&server.record, &attempts)));
        }
    }
    wrong
}

/// The history of a host, from the host itself and from the records, one event per line.
fn told(record: &EmulatedHistory, attempts: &[(usize, AttemptRecord)]) -> String {
    let done =
        record.configured.iter().map(|one| format!("  configured at {}, sent at {}", one.at_ms, one.sent_ms));
    let noted = attempts.iter().map(|(instance, one)| {
        let steps = one.steps.iter().map(|step| {
            let error = step.error.as_deref().unwrap_or("well");
            format!("{} at {} ({} tries, {error})", step.step, step.began_ms, step.tries)
        });
        format!(
            "  attempt {} (cycle {} of instance {instance}) {}: {}",
            one.attempt,
            one.attempt_id,
            one.ending.name(),
            steps.collect::<Vec<_>>().join(", ")
        )
    });
    done.chain(noted).collect::<Vec<_>>().join("\n")
}

fn attempt(ending: &str, steps: &[(&str, u32, Option<&str>)]) -> AttemptRecord {
    let step = |(step, tries, error): &(&str, u32, Option<&str>)| StepRecord {
        step: (*step).to_owned(),
        tries: *tries,
        began_ms: 1,
        took_ms: 1,
        error: error.map(str::to_owned),
    };
    AttemptRecord {
        attempt: 1,
        attempt_id: 1,
        began_ms: 1,
        took_ms: 1,
        ending: AttemptResult::ALL.into_iter().find(|known| known.name() == ending).unwrap(),
        cause: None,
        error: None,
        steps: steps.iter().map(step).collect(),
        helper: None,
    }
}

#[track_caller]
fn check(attempts: &[AttemptRecord], again: usize, sent: u32, answered: u32) {
    assert_eq!(account(attempts), Account { again, sent, answered, trimmed: false });
}

const SILENT: Option<&str> = Some("no reply within 2 s");

#[test]
fn a_repeated_configure_is_explained_by_one_that_has_no_reply_on_record() {
    let good = attempt("provisioned", &[("configure", 1, None), ("restart", 1, None)]);
    check(std::slice::from_ref(&good), 0, 1, 1);
    let unanswered = attempt("failed", &[("configure", 5, SILENT)]);
    check(&[unanswered, good.clone()], 0, 6, 1);
    let cut_off = attempt("lost", &[("configure", 1, Some("no reply was recorded"))]);
    check(&[cut_off, good.clone()], 0, 6, 1);
    let mut stuck = attempt("failed", &[("configure", 1, Some("the provisioning task made no progress"))]);
    stuck.cause = Some("stuck".to_owned());
    check(&[stuck], 0, 5, 0);
    let helper = attempt("failed", &[("helper", 1, Some("exited with status 1"))]);
    check(&[helper, good], 0, 1, 1);
}

#[test]
fn a_configure_after_one_whose_reply_is_on_record_is_found() {
    let good = || attempt("provisioned", &[("configure", 1, None), ("restart", 1, None)]);
    check(&[good(), good()], 1, 2, 2);
    let noted = attempt("lost", &[("configure", 1, None)]);
    check(&[noted, good()], 1, 6, 2);
    let unheard = attempt("failed", &[("configure", 2, SILENT), ("restart", 3, SILENT)]);
    check(&[unheard.clone(), good()], 1, 3, 2);
    check(&[unheard, attempt("provisioned", &[("restart", 1, None)])], 0, 2, 1);
}

#[test]
fn what_one_instance_noted_before_it_died_another_cannot_know() {
    let steps: [(&str, u32, Option<&str>); 2] = [("configure", 1, None), ("restart", 1, None)];
    let (died, good) = (attempt("lost", &steps), attempt("provisioned", &steps));
    let again = |attempts: &[(usize, &AttemptRecord)]| account_of_several(attempts.iter().copied()).again;
    assert_eq!(again(&[(0, &died), (1, &good)]), 0);
    assert_eq!(again(&[(0, &died), (0, &good)]), 1);
    assert_eq!(again(&[(0, &good), (1, &good)]), 1);
    let lapsed = attempt("failed", &[("configure", 1, None), ("restart", 1, Some(LAPSED))]);
    let account = account_of_several([(0, &lapsed), (1, &good)].into_iter());
    assert_eq!(account, Account { again: 0, sent: 2, answered: 1, trimmed: false });
    assert_eq!(
        account_of_several([(0, &lapsed), (0, &good)].into_iter()),
        account,
        "it leads again and starts over"
    );
    let taken = attempt("elsewhere", &[]);
    assert_eq!(again(&[(0, &died), (0, &taken), (0, &good)]), 0, "its claim expired while it was down");
    assert_eq!(again(&[(0, &died), (1, &taken), (0, &good)]), 1, "it still has its claim");
    assert_eq!(again(&[(0, &good), (0, &taken), (0, &good)]), 1, "the server was restarted");
    let unheard = attempt("failed", &[("configure", 5, Some("no reply"))]);
    assert_eq!(again(&[(0, &good), (1, &unheard)]), 0, "it was dead meanwhile, and nobody heard it");
    assert_eq!(again(&[(0, &good), (0, &unheard)]), 1, "its own notes it knows");
}

#[test]
fn a_configure_that_is_on_no_record_is_found() {
    let mut server = EmulatedHistory { configures: 2, ..EmulatedHistory::default() };
    let account = Account { again: 0, sent: 1, answered: 1, trimmed: false };
    assert_eq!(complaint(&server, &account).unwrap(), "configured 2 times, of 1 on record");
    server.configures = 1;
    assert_eq!(complaint(&server, &account), None);
    let twice = Account { again: 1, sent: 2, ..account };
    assert_eq!(complaint(&server, &twice).unwrap(), "configured again 1 times after its reply was noted");
    server.relapses = 1;
    assert_eq!(complaint(&server, &twice), None);
}
