//! Tracks the provider steps with `once: true` for one server: which are done, and which are outstanding.
//!
//! Such a step, for example a registration in an inventory, belongs to a server's first provisioning and is not
//! repeated at renewal. `host/once.rs` updates [`OnceSteps`] as steps run, and the server's record stores it
//! encrypted. A step is never both done and outstanding. The outputs of finished steps may be secret, so they are
//! limited in size, and wiped once the server is in service and no step is outstanding.
//!
//! Outputs are kept because an outstanding step may read them in a later attempt. For example, `register` returns an
//! ID, and `announce` fails. When `announce` is retried, `register` is not repeated, and `earlier_run` supplies its ID.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quartermaster_kit::provider::{Limits, Members, Value};
use quartermaster_providers::steps::{EarlierRun, OutputPath, select_outputs};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize as _, Zeroizing};

use crate::servers::time::UnixMillis;

// limit: the outputs of `once` steps that are kept for an outstanding step: {bytes}
const MAX_OUTPUTS: usize = 4 * 1024;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OnceSteps {
    /// Of two copies, the one with the higher version wins. The version is at least the time of the last update.
    pub version: UnixMillis,
    /// When a step last became outstanding.
    #[serde(rename = "owed_since")]
    pub outstanding_since: UnixMillis,
    #[serde(rename = "owed")]
    outstanding: BTreeSet<String>,
    done: BTreeSet<String>,
    /// The outputs of finished steps as JSON, for as long as another step of the first provisioning may read them.
    outputs: BTreeMap<String, String>,
    /// The steps whose outputs did not all fit, each with the values that were kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    trimmed: BTreeMap<String, BTreeSet<OutputPath>>,
}

impl OnceSteps {
    pub(crate) const fn outstanding(&self) -> &BTreeSet<String> {
        &self.outstanding
    }

    pub(crate) const fn done(&self) -> &BTreeSet<String> {
        &self.done
    }

    /// Whether the step has to run. A step that is neither done nor outstanding only runs for a server that has never
    /// been in service (`is_new`).
    pub(crate) fn is_due(&self, step: &str, is_new: bool) -> bool {
        self.outstanding.contains(step) || (is_new && !self.done.contains(step))
    }

    /// Marks a step as outstanding, unless it is done.
    pub(crate) fn mark_outstanding(&mut self, step: &str) {
        if !self.done.contains(step) {
            self.outstanding.insert(step.to_owned());
        }
    }

    /// Drops an outstanding step whose condition is false, or whose failure is ignored.
    pub(crate) fn waive(&mut self, step: &str) {
        self.outstanding.remove(step);
    }

    /// Marks a step as done. Keeps all outputs if they fit, and otherwise those that are `referenced` by steps.
    pub(crate) fn finish(
        &mut self,
        step: &str,
        outputs: Option<&Members>,
        referenced: &BTreeSet<OutputPath>,
    ) {
        self.outstanding.remove(step);
        // If the step was done already, its outputs were stored or wiped then, and are not stored again.
        let is_newly_done = self.done.insert(step.to_owned());
        let Some(outputs) = outputs.filter(|_| is_newly_done) else { return };

        self.outputs.insert(step.to_owned(), Value::Object(outputs.clone()).to_json());
        if self.outputs.values().map(String::len).sum::<usize>() > MAX_OUTPUTS {
            self.trim(referenced);
        }
    }

    /// Keeps as many of the referenced values as fit, beginning with the smallest.
    ///
    /// A step of which nothing is kept has no entry in `outputs` or `trimmed` afterwards, and `earlier_run` recognizes
    /// it by being done without outputs.
    fn trim(&mut self, referenced: &BTreeSet<OutputPath>) {
        let all = self.stored_outputs();
        let size = |paths: &[&OutputPath]| -> usize {
            let selected = select_outputs(&all, paths.iter().copied());
            selected.values().map(|value| Zeroizing::new(value.to_json()).len()).sum()
        };
        // A value that an earlier trim has dropped, even in part, can't be kept. If that trim kept `step.a.x`, for
        // example, `step.a` is no longer whole.
        let is_still_complete = |path: &&OutputPath| {
            let Some(step) = path.first().filter(|step| all.contains_key(*step)) else { return false };
            self.trimmed.get(step).is_none_or(|kept| kept.iter().any(|kept| path.starts_with(kept)))
        };

        let mut candidates: Vec<_> = referenced.iter().filter(is_still_complete).collect();
        candidates.sort_by_cached_key(|path| size(&[path]));
        let mut kept = Vec::new();
        for path in candidates {
            kept.push(path);
            if size(&kept) > MAX_OUTPUTS {
                kept.pop();
            }
        }

        self.wipe_outputs();
        for (step, outputs) in select_outputs(&all, kept.iter().copied()) {
            let of_step = kept.iter().filter(|path| path.first() == Some(&step));
            self.trimmed.insert(step.clone(), of_step.map(|path| (*path).clone()).collect());
            self.outputs.insert(step, outputs.to_json());
        }
    }

    fn stored_outputs(&self) -> Members {
        let parse = |json: &str| Value::from_json(json, &Limits::PROVIDER).ok();
        self.outputs.iter().filter_map(|(step, json)| Some((step.clone(), parse(json)?))).collect()
    }

    /// Makes a finished step outstanding again, because it was undone.
    pub(crate) fn undo(&mut self, step: &str) {
        self.outputs.remove(step).zeroize();
        self.trimmed.remove(step);
        if self.done.remove(step) {
            self.mark_outstanding(step);
        }
    }

    /// The outputs of these steps, as a later step of the first provisioning sees them. A step that is not done has
    /// the outputs `null`.
    pub(crate) fn earlier_run<'s>(&self, steps: impl Iterator<Item = &'s str>) -> EarlierRun {
        let why_dropped = format!(
            "at most {} KiB of the outputs of `once` steps are kept for a server, and only while a step is \
             outstanding; pass larger values in a file, or remove `once` from the earlier step",
            MAX_OUTPUTS / 1024
        );
        let mut earlier = EarlierRun { why_dropped, ..EarlierRun::default() };
        let mut stored = self.stored_outputs();

        for step in steps {
            let outputs = stored.remove(step);
            // A later step that reads a dropped value fails with `why_dropped`.
            if self.done.contains(step) && (outputs.is_none() || self.trimmed.contains_key(step)) {
                earlier
                    .incomplete
                    .insert(step.to_owned(), self.trimmed.get(step).cloned().unwrap_or_default());
            }
            earlier.outputs.insert(step.to_owned(), outputs.unwrap_or(Value::Null));
        }
        earlier
    }

    /// Wipes the outputs once the server has been in service, unless an outstanding step may need them.
    pub(super) fn wipe_outputs_unless_needed(&mut self) {
        if self.outstanding.is_empty() {
            self.wipe_outputs();
        }
    }

    fn wipe_outputs(&mut self) {
        self.trimmed.clear();
        for mut json in std::mem::take(&mut self.outputs).into_values() {
            json.zeroize();
        }
    }
}

/// Omits the outputs, which may be secret.
impl fmt::Debug for OnceSteps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnceSteps")
            .field("owed", &self.outstanding)
            .field("done", &self.done)
            .finish_non_exhaustive()
    }
}

impl Drop for OnceSteps {
    fn drop(&mut self) {
        self.wipe_outputs();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(texts: &[&str]) -> BTreeSet<OutputPath> {
        texts.iter().map(|text| text.split('.').map(str::to_owned).collect()).collect()
    }

    fn outputs(sizes: &[(&str, usize)]) -> Members {
        sizes.iter().map(|(name, size)| ((*name).to_owned(), "x".repeat(*size).into())).collect()
    }

    #[test]
    fn outputs_that_do_not_fit_are_reduced_to_the_referenced_ones() {
        let referenced = paths(&["first.id", "second.chain", "second.serial", "third"]);
        let kept = |once: &OnceSteps| once.earlier_run(["first", "second", "third"].into_iter());
        let mut once = OnceSteps::default();

        let first = outputs(&[("id", 10), ("log", 3000)]);
        once.finish("first", Some(&first), &referenced);
        assert_eq!((&kept(&once).outputs["first"], kept(&once).incomplete.len()), (&first.into(), 0));

        once.finish("second", Some(&outputs(&[("chain", 5000), ("serial", 2000)])), &referenced);
        once.finish("third", Some(&outputs(&[("name", 10)])), &referenced);

        let earlier = kept(&once);
        let expected = [("first", "id", 10), ("second", "serial", 2000), ("third", "name", 10)];
        for (step, name, size) in expected {
            assert_eq!(earlier.outputs[step], outputs(&[(name, size)]).into(), "{step}");
        }
        let incomplete = [("first", "first.id"), ("second", "second.serial")];
        assert_eq!(
            earlier.incomplete,
            incomplete.map(|(step, path)| (step.to_owned(), paths(&[path]))).into()
        );
    }
}
