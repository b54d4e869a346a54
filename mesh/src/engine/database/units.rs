//! Stores the state of systemd units from before the engine's last action on them, and the job of that action.
//!
//! Health is judged against this record, and a restarted engine uses it to avoid sending a job twice. Earlier
//! releases ignore the table: they repeat a pending action, as they always did.

use std::collections::BTreeMap;

use redb::{ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::{DatabaseBatch, DatabaseError, DatabaseStore, EngineDatabase, UnreadableRow, json};

/// A [`UnitRecord`] as JSON, by the full name of a unit in an `on-change` action.
pub(super) const UNITS: TableDefinition<'_, &str, &str> = TableDefinition::new("units");

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UnitRecord {
    /// The named unit, and the related units that were active before the action.
    pub expected: BTreeMap<String, ExpectedUnit>,
    /// Set from just before the job is sent until its result is recorded.
    pub job: Option<SentJob>,
    /// By module: the number of a pending action whose job systemd has accepted. It is never sent again.
    pub delivered: BTreeMap<String, u64>,
    /// Set from the end of the job until its units have lasted, or are no longer retried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watch: Option<UnitWatch>,
}

/// The units of a job that are retried if they are down. Times are in Unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnitWatch {
    /// The end of the job.
    pub began_at: i64,
    /// The end of the last retry, or of the job.
    pub retried_at: i64,
    pub observed_at: i64,
    /// The action has `start`.
    pub is_started: bool,
    /// By unit: the ID of its run at the last observation, if it was active.
    pub runs: BTreeMap<String, Option<String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExpectedUnit {
    pub role: UnitRole,
    pub had_processes: bool,
    /// [`UnitMark::changed_at`] before the action.
    pub changed_at: u64,
    /// The damage that the action did to it.
    pub fault: Option<UnitFault>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum UnitRole {
    /// The action names it.
    Named,
    /// It has `PartOf=` the named unit.
    Part,
    /// It requires the named unit or one of its parts.
    Dependent,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnitFault {
    /// The unit still runs, but has rejected a reload. Otherwise it is down.
    pub is_reload: bool,
    pub reason: String,
    pub seen: UnitMark,
}

/// Enough of a unit's state to tell later whether systemd has done anything with it since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnitMark {
    pub invocation: String,
    /// Its last change of state, in microseconds since the boot.
    pub changed_at: u64,
    pub is_active: bool,
    pub has_failed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SentJob {
    /// The module and the number of the pending action.
    pub module: String,
    pub number: u64,
    pub is_reload: bool,
    /// The action has `start`.
    pub is_started: bool,
    /// The named unit before the job.
    pub before: UnitMark,
}

impl UnitRecord {
    pub(crate) fn set_fault(&mut self, unit: &str, fault: Option<UnitFault>) {
        if let Some(expected) = self.expected.get_mut(unit) {
            expected.fault = fault;
        }
    }

    /// Keeps the engine's own `reset-failed` from ending the fault of a unit, as an operator's does.
    pub(crate) fn expect_reset(&mut self, unit: &str) {
        if let Some(fault) = self.expected.get_mut(unit).and_then(|expected| expected.fault.as_mut()) {
            fault.seen.has_failed = false;
        }
    }

    /// The numbers of pending actions that it refers to.
    pub(super) fn numbers(&self) -> impl Iterator<Item = &u64> {
        self.delivered.values().chain(self.job.as_ref().map(|job| &job.number))
    }
}

impl EngineDatabase {
    pub(crate) fn unit(&self, name: &str) -> UnitRecord {
        self.units.get(name).cloned().unwrap_or_default()
    }

    pub(crate) fn units(&self) -> impl Iterator<Item = (&String, &UnitRecord)> {
        self.units.iter()
    }

    pub(super) fn apply_unit(&mut self, name: String, record: UnitRecord) {
        if record == UnitRecord::default() {
            self.units.remove(&name);
        } else {
            self.units.insert(name, record);
        }
    }

    pub(super) fn read_units(&mut self, transaction: &ReadTransaction) -> Result<(), DatabaseError> {
        for row in transaction.open_table(UNITS)?.iter()? {
            let (name, text) = row?;
            let key = name.value().to_owned();

            match serde_json::from_str(text.value()) {
                Ok(record) => self.apply_unit(key, record),
                Err(error) => self.unreadable.push(UnreadableRow {
                    table: "units",
                    key,
                    module: None,
                    text: text.value().to_owned(),
                    why: error.to_string(),
                }),
            }
        }
        Ok(())
    }
}

impl DatabaseBatch {
    /// Sets the record of a unit, unless the database already has it. The default record deletes it.
    pub(crate) fn set_unit(&mut self, database: &EngineDatabase, name: &str, record: UnitRecord) {
        if database.unit(name) != record {
            self.units.push((name.to_owned(), record));
        }
    }
}

impl DatabaseStore {
    pub(crate) fn set_unit(&mut self, name: &str, record: UnitRecord) -> Result<(), DatabaseError> {
        let mut batch = DatabaseBatch::default();
        batch.set_unit(&self.database, name, record);
        self.write_batch(batch)
    }
}

pub(super) fn write_units(
    transaction: &WriteTransaction,
    units: &[(String, UnitRecord)],
) -> Result<(), DatabaseError> {
    let mut table = transaction.open_table(UNITS)?;
    for (name, record) in units {
        if *record == UnitRecord::default() {
            table.remove(name.as_str())?;
        } else {
            table.insert(name.as_str(), json(record)?.as_str())?;
        }
    }
    Ok(())
}
