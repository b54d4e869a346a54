//! Carries the outcome of a form to the page that the browser is redirected to.
//!
//! Because of the redirect, a reload never repeats an action. The outcome stays in memory and not in the URL, because
//! it may be a new invitation's secret. It is shown once, and only to the session that sent the form.

use std::time::{Duration, Instant};

use maud::Html;

use super::form::Mistake;
use super::sessions::{MAX_SESSIONS, SecretDigest};

/// An outcome is dropped if its page is not loaded within this time.
const KEPT_FOR: Duration = Duration::from_mins(2);
/// Beyond this number, the oldest outcome is dropped.
const MAX_KEPT: usize = 4 * MAX_SESSIONS;

/// It has no `Debug`, because a notice may contain a secret.
pub(super) enum Outcome {
    /// What was done, or why it was not.
    Notice(Html),
    /// The input was invalid, so the page shows its form again.
    Mistake(Mistake),
}

/// What one page has to show about the visitor's last forms.
#[derive(Default)]
pub(super) struct Feedback {
    pub notices: Vec<Html>,
    /// The page's form takes it. If the page no longer has that form, it is shown as a notice.
    pub mistake: Option<Mistake>,
}

struct KeptOutcome {
    session: SecretDigest,
    path: String,
    outcome: Outcome,
    since: Instant,
}

/// The outcomes whose pages have not been loaded yet, oldest first.
#[derive(Default)]
pub(super) struct Outcomes(Vec<KeptOutcome>);

impl Outcomes {
    /// `page` is the address to which the session is redirected.
    pub(super) fn keep(&mut self, session: SecretDigest, page: &str, outcome: Outcome, now: Instant) {
        if self.0.len() >= MAX_KEPT {
            self.0.remove(0);
        }

        let path = page.split_once('?').map_or(page, |(path, _)| path).to_owned();
        self.0.push(KeptOutcome { session, path, outcome, since: now });
    }

    pub(super) fn take(&mut self, session: &SecretDigest, path: &str, now: Instant) -> Feedback {
        self.expire(now);

        let mut feedback = Feedback::default();
        for kept in self.0.extract_if(.., |kept| kept.session.equals(session) && kept.path == path) {
            match kept.outcome {
                Outcome::Notice(notice) => feedback.notices.push(notice),
                Outcome::Mistake(mistake) => feedback.mistake = Some(mistake),
            }
        }
        feedback
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|kept| now.saturating_duration_since(kept.since) < KEPT_FOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_is_shown_once_on_its_page_to_its_session() {
        let (mut outcomes, now) = (Outcomes::default(), Instant::now());
        let [own, other] = [b"own".as_slice(), b"other"].map(SecretDigest::of);
        outcomes.keep(own, "/hosts?q=web", Outcome::Notice(Html::default()), now);
        outcomes.keep(own, "/", Outcome::Notice(Html::default()), now);

        let mut shown = |session, path, at| outcomes.take(session, path, at).notices.len();
        assert_eq!([shown(&other, "/hosts", now), shown(&own, "/removed", now)], [0, 0]);
        assert_eq!([shown(&own, "/hosts", now), shown(&own, "/hosts", now)], [1, 0]);
        assert_eq!(shown(&own, "/", now + KEPT_FOR), 0);
    }

    #[test]
    fn outcomes_are_bounded() {
        let (mut outcomes, now, session) = (Outcomes::default(), Instant::now(), SecretDigest::of(b"own"));
        for _ in 0..=MAX_KEPT {
            outcomes.keep(session, "/", Outcome::Notice(Html::default()), now);
        }
        assert_eq!(outcomes.take(&session, "/", now).notices.len(), MAX_KEPT);
    }
}
