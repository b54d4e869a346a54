//! The results of a live preview. Each finding is kept once, with all machines that have it.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::live_preview::{PathAction, PathChange, PreviewResult, Remark};
use serde::{Serialize, Serializer};

use super::Unanswered;
use crate::operator::preview::notification;

/// The machines of each finding. In JSON, it is a list of the findings, each with the field `machines`.
pub(crate) struct Grouped<T>(BTreeMap<T, BTreeSet<String>>);

impl<T> Default for Grouped<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord> Grouped<T> {
    fn add(&mut self, node: &str, findings: impl IntoIterator<Item = T>) {
        for finding in findings {
            self.0.entry(finding).or_default().insert(node.to_owned());
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&T, &BTreeSet<String>)> {
        self.0.iter()
    }
}

impl<T: Serialize> Serialize for Grouped<T> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Row<'a, T> {
            machines: &'a BTreeSet<String>,
            #[serde(flatten)]
            finding: &'a T,
        }
        out.collect_seq(self.0.iter().map(|(finding, machines)| Row { machines, finding }))
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct LiveAction {
    /// Such as `reload nginx.service`.
    pub action: String,
    /// Why it would not be carried out.
    pub skipped: Option<String>,
}

#[derive(Default, Serialize)]
pub(crate) struct LiveFindings {
    pub files: Grouped<PathChange>,
    pub actions: Grouped<LiveAction>,
    pub problems: Grouped<Remark>,
    pub not_compared: Grouped<Remark>,
    pub unanswered: Grouped<Unanswered>,
    /// The machines on which everything was compared, and nothing would change or fail.
    pub unchanged: BTreeSet<String>,
    /// The machines that are not `unchanged`.
    #[serde(skip)]
    pub differing: usize,
}

impl LiveFindings {
    pub(super) fn add(&mut self, node: &str, answer: Result<PreviewResult, Unanswered>) {
        let PreviewResult { paths, actions, problems, not_compared } = match answer {
            Ok(result) => result,
            Err(why) => {
                self.differing += 1;
                return self.unanswered.add(node, [why]);
            }
        };

        let is_unchanged = paths.iter().all(|change| change.action == PathAction::Leave)
            && actions.is_empty()
            && problems.is_empty()
            && not_compared.is_empty();
        if is_unchanged {
            self.unchanged.insert(node.to_owned());
        } else {
            self.differing += 1;
        }

        let actions = actions
            .into_iter()
            .map(|one| LiveAction { action: notification(&one.action), skipped: one.skipped });
        self.files.add(node, paths);
        self.actions.add(node, actions);
        self.problems.add(node, problems);
        self.not_compared.add(node, not_compared);
    }
}
