//! Renders what a server's page begins with: its problems, the conditions for its renewal, and what to do.
//!
//! One fault often appears in several places of a report: as a failure, in the preflight check, as a condition, and
//! as the reason why the server is not renewed. The page has it once.

use maud::{Html, html};
use quartermaster_actors::model::{
    ClockSkew, ConditionStatus, PreflightResult, RenewalCondition, detail_for, shown_cause,
};
use quartermaster_common::page::{Text, clock};

use super::health_summary::runbook;
use super::manual::{fix, with_code};
use super::outdated::{badge, changes};
use crate::api::HostReport;
use crate::api::repeats::ShownTexts;

struct Problem {
    /// A reason or a few words. A note has none, because it need not be bad news.
    label: Option<String>,
    text: String,
}

/// The different problems of a server, the most urgent first.
pub(super) struct Problems(Vec<Problem>);

/// Whether one text contains the other, or both end with the same message.
fn is_same_message(one: &str, other: &str) -> bool {
    let mut shown = ShownTexts::default();
    shown.add(one);
    one.contains(other) || other.contains(one) || shown.shortened(other) != other
}

impl Problems {
    pub(super) fn of(report: &HostReport) -> Self {
        let mut problems = Self(Vec::new());
        let host = report.now.as_ref();

        if let Some(failure) = host.and_then(|host| host.failure.as_ref()) {
            let reason = shown_cause(&failure.advice.reason, report.has_rules);
            problems.add(Some(reason), &failure.advice.detail);
        }
        if let Some(preflight) = report.preflight.as_ref().filter(|preflight| preflight.would_fail())
            && let Some(reason) = preflight.reason
        {
            problems.add(Some(reason.name()), &detail_for(preflight, &report.host));
        }
        for condition in &report.conditions {
            if condition.status == ConditionStatus::False {
                problems.add(Some(condition.reason.as_str()), &condition.detail);
            }
        }

        let credential = host.and_then(|host| host.credential.as_ref());
        if let Some(problem) = credential.and_then(|credential| credential.problem.as_deref()) {
            problems.add(Some("not renewed"), problem);
        }
        if let Some(skew) = &report.clock_skew {
            problems.add(None, &format!("{skew}; {}", ClockSkew::FIX));
        }
        if let Some(note) = host.and_then(|host| host.note.as_deref()) {
            problems.add(None, note);
        }
        problems
    }

    /// Of two texts about the same problem, the one that contains the other is kept, or else the first.
    fn add(&mut self, label: Option<&str>, text: &str) {
        if text.is_empty() {
            return;
        }

        match self.0.iter_mut().find(|known| is_same_message(&known.text, text)) {
            Some(known) if text.contains(known.text.as_str()) => text.clone_into(&mut known.text),
            Some(_) => {}
            None => self.0.push(Problem { label: label.map(str::to_owned), text: text.to_owned() }),
        }
    }

    pub(super) fn has(&self, text: &str) -> bool {
        self.0.iter().any(|known| is_same_message(&known.text, text))
    }

    /// `more` is shown below the problems.
    pub(super) fn section(&self, more: &Html) -> Html {
        let is_bad = self.0.iter().any(|problem| problem.label.is_some());
        html! {
            @if !self.0.is_empty() {
                section.problems.bad[is_bad] aria-label="Problems" {
                    @for Problem { label, text } in &self.0 {
                        p.why {
                            @if let Some(label) = label { span.cause { (Text(label)) } " " }
                            (with_code(text))
                        }
                    }
                    (more)
                }
            }
        }
    }
}

/// The last preflight check and the renewal conditions, without repeating `problems`.
pub(super) fn renewal(report: &HostReport, problems: &Problems) -> Html {
    let Some(preflight) = &report.preflight else { return Html::default() };
    let detail = detail_for(preflight, &report.host);
    let is_in_conditions =
        report.conditions.iter().any(|condition| is_same_message(&condition.detail, &detail));
    let is_new = !detail.is_empty() && !is_in_conditions && !problems.has(&detail);

    html! {
        section aria-labelledby="renewal-title" {
            h2 id="renewal-title" { "Conditions for renewal" }
            @if !report.conditions.is_empty() {
                ul.conditions { @for one in &report.conditions { (condition(one, problems)) } }
            }
            p.why { "Last preflight check: " (badge(preflight.result)) @if is_new { " " (with_code(&detail)) } }
            (changes(preflight))
            @if let Some(protection) = &report.protection {
                p.why { "If a renewal fails: " (with_code(protection)) "." }
            }
        }
    }
}

fn condition(condition: &RenewalCondition, problems: &Problems) -> Html {
    let class = match condition.status {
        ConditionStatus::True => "good",
        ConditionStatus::Unknown => "warn",
        ConditionStatus::False => "bad",
    };
    let is_shown = condition.status != ConditionStatus::True && problems.has(&condition.detail);

    html! {
        li {
            span.badge.small.(class) { (condition.status.word()) } " "
            span.why {
                (condition.kind.statement()) " "
                span.meaning {
                    @if is_shown { "see the problem at the top of this page" } @else { (with_code(&condition.detail)) }
                    @if let Some(at) = condition.observed { " · " span.whole { (clock(at)) } }
                }
            }
        }
    }
}

/// What to do about the failure, and about the renewal.
pub(super) fn fixes(report: &HostReport) -> Html {
    let failure = report.now.as_ref().and_then(|host| host.failure.as_ref());
    let preflight = report.preflight.as_ref();
    let preflight_failure =
        preflight.and_then(|preflight| preflight.reason).filter(|reason| reason.is_failure());

    let mut all: Vec<(String, Option<&str>)> = Vec::new();
    if let Some(failure) = failure {
        all.push((failure.advice.fix.clone(), Some(failure.advice.reason.as_str())));
    }
    if let Some(reason) = preflight_failure {
        all.push((reason.fix(&report.host), Some(reason.name())));
    } else if failure.is_none() {
        let update = format!("quartermaster reprovision {} --reason REASON", report.host);
        let update = preflight.is_some_and(PreflightResult::is_outdated).then_some(update);
        all.extend(report.fix_for_conditions().or(update).map(|text| (text, None)));
    }
    all.dedup_by(|(one, _), (other, _)| one == other);

    html! {
        @for (text, reason) in &all {
            p.why {
                b { "Fix:" } " " (fix(text))
                @if let Some(reason) = reason { " · " (runbook(reason)) }
            }
        }
    }
}
