//! Marks servers whose renewal is blocked or whose configuration is outdated, in the list and on a server's page.
//!
//! Such a server is usually still `serving`, so its state alone would look healthy. Each mark is a word with a sign,
//! and the state's dot loses its green.

use maud::{Html, html};
use quartermaster_actors::model::{HostState, PreflightResult};
use quartermaster_actors::scheduler::HostView;

#[derive(Debug, Clone, Copy)]
pub(in crate::web) struct ServerMarks {
    state: HostState,
    pub is_blocked: bool,
    is_outdated: bool,
}

impl ServerMarks {
    pub(in crate::web) fn of(host: &HostView, preflight: Option<&PreflightResult>) -> Self {
        // Matches `blocked` in the output of `quartermaster hosts`.
        let credential = host.credential.as_ref();
        let has_obstacle = credential.is_some_and(|known| known.renews.is_some() && known.problem.is_some());

        Self {
            state: host.state,
            is_blocked: has_obstacle || preflight.is_some_and(PreflightResult::would_fail),
            is_outdated: preflight.is_some_and(PreflightResult::is_outdated),
        }
    }

    /// The dot before the name of the state.
    pub(crate) fn dot(self) -> Html {
        let class = match self.state {
            HostState::Serving if self.is_blocked => "bad",
            HostState::Serving if self.is_outdated => "outdated",
            state => state.name(),
        };
        html! { span.dot.(class) {} }
    }

    /// The marks after the name of the state.
    pub(crate) fn badges(self) -> Html {
        html! {
            @if self.is_blocked { " " span.badge.small.bad { "✗ renewal blocked" } }
            @if self.is_outdated { " " span.badge.small.busy { "≠ outdated" } }
        }
    }
}
