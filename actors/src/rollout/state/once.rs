//! Which of the steps with `once` are done for a server, and which it still owes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quartermaster_kit::provider::{Limits, Members, Value};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize as _, Zeroizing};

use crate::rollout::time::UnixMillis;

// limit: the outputs of steps with `once` that another instance can read: {bytes}
const MAX_OUTPUTS: usize = 4 * 1024;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnceSteps {
    /// Of two copies, the one with the higher version counts. It is at least the time of the last change.
    pub version: UnixMillis,
    /// When the latest of the debts arose.
    pub owed_since: UnixMillis,
    owed: BTreeSet<String>,
    done: BTreeSet<String>,
    /// As JSON, for as long as another step of the first provisioning may read them.
    outputs: BTreeMap<String, String>,
}

impl OnceSteps {
    pub const fn owed(&self) -> &BTreeSet<String> {
        &self.owed
    }

    pub const fn done(&self) -> &BTreeSet<String> {
        &self.done
    }

    /// A step of which nothing is known is only for a new server.
    pub fn is_due(&self, step: &str, is_new: bool) -> bool {
        self.owed.contains(step) || (is_new && !self.done.contains(step))
    }

    pub fn owe(&mut self, step: &str) {
        if !self.done.contains(step) {
            self.owed.insert(step.to_owned());
        }
    }

    /// Its condition is false, or its failure is ignored.
    pub fn waive(&mut self, step: &str) {
        self.owed.remove(step);
    }

    pub fn finish(&mut self, step: &str, outputs: Option<&Members>) {
        self.owed.remove(step);
        let is_news = self.done.insert(step.to_owned());
        let Some(outputs) = outputs.filter(|_| is_news) else { return };

        let json = Zeroizing::new(Value::Object(outputs.clone()).to_json());
        let used: usize = self.outputs.values().map(String::len).sum();
        if used + json.len() <= MAX_OUTPUTS {
            self.outputs.insert(step.to_owned(), json.to_string());
        }
    }

    pub fn undo(&mut self, step: &str) {
        self.outputs.remove(step).zeroize();
        if self.done.remove(step) {
            self.owe(step);
        }
    }

    /// `None` if the step is done and its outputs were not kept. A step that reads them then fails, instead of taking
    /// them for null.
    pub fn outputs(&self, step: &str) -> Option<Value> {
        if !self.done.contains(step) {
            return Some(Value::Null);
        }
        Value::from_json(self.outputs.get(step)?, &Limits::PROVIDER).ok()
    }

    /// Drops the outputs of a server in service, unless an owed step may need them.
    pub(super) fn note_service(&mut self) {
        if self.owed.is_empty() {
            self.wipe_outputs();
        }
    }

    fn wipe_outputs(&mut self) {
        for mut json in std::mem::take(&mut self.outputs).into_values() {
            json.zeroize();
        }
    }
}

/// Outputs may be secret.
impl fmt::Debug for OnceSteps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnceSteps")
            .field("owed", &self.owed)
            .field("done", &self.done)
            .finish_non_exhaustive()
    }
}

impl Drop for OnceSteps {
    fn drop(&mut self) {
        self.wipe_outputs();
    }
}
