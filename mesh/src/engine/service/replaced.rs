//! Remembers what files with secrets had before a change, to mask that in the output of commands.
//!
//! A program runs with its old secret until it has been reloaded, and each failed attempt may quote it. So
//! the old texts stay in memory while their module has a pending action, and are wiped afterwards.

use std::collections::BTreeMap;

use crate::engine::database::EngineDatabase;
use crate::engine::masking::PrivateText;

/// How many versions of a module's files are kept.
const MAX_VERSIONS: usize = 8;

/// The earlier versions of each module's files, oldest first.
#[derive(Default)]
pub(super) struct ReplacedTexts(BTreeMap<String, Vec<Vec<PrivateText>>>);

impl ReplacedTexts {
    /// Adds what a module's files had before a change that the database has just recorded.
    pub(super) fn keep(&mut self, database: &EngineDatabase, module: &str, texts: Vec<PrivateText>) {
        let versions = self.0.entry(module.to_owned()).or_default();
        if !versions.contains(&texts) {
            versions.push(texts);
        }

        // The oldest stays, because it is the last one that the program is known to have loaded.
        if versions.len() > MAX_VERSIONS {
            versions.remove(1);
        }
        self.forget_notified(database);
    }

    pub(crate) fn forget_notified(&mut self, database: &EngineDatabase) {
        self.0.retain(|module, _| !database.pending_of(module).is_empty());
    }

    pub(super) fn of(&self, module: &str) -> Vec<PrivateText> {
        self.0.get(module).map_or_default(|versions| versions.concat())
    }
}
