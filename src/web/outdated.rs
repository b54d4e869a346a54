//! Selects what the page `/outdated` shows: all groups of servers with the same preflight result, or the names in one.
//!
//! It shows the latest preflight checks, and starts none.

use quartermaster_actors::model::{PreflightGroup, PreflightOutcome};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::WebState;
use super::pages::{self, Part};
use super::selectors::SelectorInput;
use crate::api::{ApiError, UnreadableRows, select_configured};

const MAX_GROUPS: usize = 200;
/// How many servers each group names in the table of all groups.
const NAMES_PER_GROUP: usize = 5;
/// How many servers the page of one group names.
const NAMES_PER_PAGE: usize = 500;

/// Query parameters of `/outdated`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct OutdatedParameters {
    pub select: SelectorInput,
    /// The [`group_id`] of the only group to show.
    group: String,
    /// Its names begin after this one.
    after: String,
}

impl OutdatedParameters {
    /// The live part of the page.
    pub(super) async fn parts(&self, state: &WebState, admin: bool) -> Result<Vec<Part>, ApiError> {
        let tracker = &state.api.tracker;
        let selected = select_configured(&state.api, &self.select.selectors()?, admin).await?;
        let unreadable = UnreadableRows::of(&selected);
        let groups = |named| {
            if admin {
                tracker.forecaster.groups_for_admins(&selected.hosts, named)
            } else {
                tracker.forecaster.groups(&selected.hosts, named)
            }
        };

        if !self.group.is_empty() {
            let group = groups(usize::MAX).into_iter().find(|group| group_id(group) == self.group);
            let (group, has_more) = group.map(|group| page_of(group, &self.after)).unzip();
            return Ok(pages::group_parts(
                group.as_ref(),
                &self.select,
                unreadable.as_ref(),
                has_more == Some(true),
            ));
        }

        let mut groups = groups(NAMES_PER_GROUP);
        let is_partial = groups.len() > MAX_GROUPS || tracker.view().is_partial;
        PreflightGroup::keep_most_important(&mut groups, MAX_GROUPS);
        groups.sort_by_key(|group| urgency(group.preflight.result));

        let not_checked = tracker.forecaster.summary().not_checked;
        Ok(pages::outdated_parts(&groups, &self.select, unreadable.as_ref(), not_checked, is_partial))
    }
}

/// Identifies a group by its result, so a link stays valid while servers join and leave it.
pub(super) fn group_id(group: &PreflightGroup) -> String {
    let digest = Sha256::digest(json!(group.preflight).to_string().as_bytes());
    hex::encode(digest.iter().take(8).copied().collect::<Vec<_>>())
}

/// Problems sort first.
const fn urgency(result: PreflightOutcome) -> u8 {
    match result {
        PreflightOutcome::WouldFail => 0,
        PreflightOutcome::Differs => 1,
        PreflightOutcome::Unknown => 2,
        PreflightOutcome::Same => 3,
    }
}

/// The group with one page of its names, and whether more follow.
fn page_of(mut group: PreflightGroup, after: &str) -> (PreflightGroup, bool) {
    group.names.retain(|name| name.as_str() > after);
    let has_more = group.names.len() > NAMES_PER_PAGE;
    group.names.truncate(NAMES_PER_PAGE);
    (group, has_more)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_name_every_server_once() {
        let names: Vec<_> = (0..1000).map(|number| format!("web{number:04}")).collect();
        let group = json!({"result": "same", "detail": "", "changes": [], "hosts": 1000, "names": names, "remedy": ""});
        let group: PreflightGroup = serde_json::from_value(group).unwrap();

        let (first, has_second) = page_of(group.clone(), "");
        let (second, has_third) = page_of(group, first.names.last().unwrap());
        assert_eq!(([first.names, second.names].concat(), has_second, has_third), (names, true, false));
    }
}
