//! Keeps a screen from printing the same long message several times. The commands `status` and `host` and the web
//! UI use it.
//!
//! One fault often has several consequences, whose texts all end with the fault's message. The first text is shown
//! in full, and later ones end with `as above`.

use quartermaster_actors::model::ConditionStatus;

use super::HostReport;

/// A shorter message is repeated, because `as above` would save nothing.
const MIN_LENGTH: usize = 30;

/// The texts that a screen has shown so far.
#[derive(Default)]
pub(crate) struct ShownTexts(Vec<String>);

impl ShownTexts {
    /// Replaces the end of `text`, from a colon on, if an earlier text has said the same.
    pub(crate) fn shortened(&self, text: &str) -> String {
        let starts = text.match_indices(": ").map(|(at, colon)| at + colon.len());
        let mut parts = std::iter::once(0).chain(starts).map(|at| text.split_at(at));
        let is_shown = |end: &str| end.len() >= MIN_LENGTH && self.0.iter().any(|shown| shown.contains(end));

        parts
            .find(|(_, end)| is_shown(end))
            .map_or_else(|| text.to_owned(), |(start, _)| format!("{start}as above"))
    }

    /// Like [`Self::shortened`], for a text that is shown whole, so that later ones can refer to it.
    pub(crate) fn add(&mut self, text: &str) -> String {
        let shown = self.shortened(text);
        self.0.push(text.to_owned());
        shown
    }
}

impl HostReport {
    /// The fix for the renewal condition with the worst status. `None` if all conditions are true, or if the
    /// preflight check has failed and therefore has its own fix.
    pub(crate) fn fix_for_conditions(&self) -> Option<String> {
        let weakest =
            self.conditions.iter().min_by_key(|condition| (condition.status, condition.fix.is_empty()))?;
        match (self.preflight.as_ref()?.reason, weakest.status) {
            (Some(reason), _) if reason.is_failure() => None,
            // The conditions are met, or a new server waits for its first checks.
            _ if weakest.fix.is_empty() => None,
            // Without the server's facts or its configuration, the other conditions can't be known either.
            (Some(reason), ConditionStatus::Unknown) => Some(reason.fix(&self.host)),
            _ => Some(weakest.fix.clone()),
        }
    }

    /// Shortens the report, so that each message appears only where the server's page shows it first.
    pub(crate) fn without_repeats(mut self) -> Self {
        let mut shown = ShownTexts::default();
        let mut shorten = |text: Option<&mut String>| {
            if let Some(text) = text {
                *text = shown.add(text);
            }
        };

        if let Some(host) = &mut self.now {
            shorten(host.note.as_mut());
            shorten(host.credential.as_mut().and_then(|credential| credential.problem.as_mut()));
            shorten(host.failure.as_mut().map(|failure| &mut failure.advice.detail));
        }
        shorten(self.preflight.as_mut().map(|preflight| &mut preflight.detail));

        for condition in
            self.conditions.iter_mut().filter(|condition| condition.status != ConditionStatus::True)
        {
            shorten(Some(&mut condition.detail));
        }
        for attempt in self.running.iter_mut().chain(self.history.iter_mut().rev()) {
            let attempt = &mut attempt.record;
            shorten(attempt.error.as_mut());
            for step in &mut attempt.steps {
                shorten(step.error.as_mut());
            }
            shorten(attempt.helper.as_mut().and_then(|helper| helper.stderr.last_mut()));
        }
        self
    }
}
