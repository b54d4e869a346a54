//! Controls the simulated provider, `fake.py`, and reads what a run has left. The provider lies in `bin` and keeps
//! its files there.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::folder::StepsFolder;

impl StepsFolder {
    /// Sets the provider's behaviour.
    pub fn says(&self, name: &str, json: &str) {
        self.write(&format!("bin/{name}.json"), json);
    }

    /// All requests that the provider received, in order.
    pub fn calls(&self) -> Vec<Value> {
        lines(&self.path("bin/calls"))
    }

    /// The requests of one kind, such as `execute`.
    pub fn calls_of(&self, what: &str) -> Vec<Value> {
        self.calls().into_iter().filter(|call| call["what"] == what).collect()
    }

    /// The names of the existing things.
    pub fn things(&self) -> Vec<String> {
        let things: Value = serde_json::from_str(&self.read("bin/things.json")).unwrap_or_default();
        let mut names: Vec<String> =
            things.as_object().map_or_default(|things| things.keys().cloned().collect());
        names.sort();
        names
    }

    /// The only record.
    pub fn record(&self) -> PathBuf {
        let records = self.records();
        assert_eq!(records.len(), 1, "{records:?}");
        records[0].clone()
    }
}

/// The complete lines of a file with JSON lines.
pub fn lines(file: &Path) -> Vec<Value> {
    let content = fs::read_to_string(file).unwrap_or_default();
    let whole = content.rfind('\n').map_or("", |end| &content[..end]);
    whole.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"))).collect()
}
