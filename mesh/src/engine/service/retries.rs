//! Schedules the observations and retries of units after a job. `units::retry` decides what each does.
//!
//! A retry has the unit's turn like a change, so that the unit never reads half of one.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quartermaster_common::clock::now;
use quartermaster_mesh_proto::plan::ProgramName;
use tokio::sync::Notify;

use super::queues::QueueName;
use super::{Engine, or_logged};
use crate::engine::program::ActionError;
use crate::engine::units::{NotifyError, UnitRetry};
use crate::logged::OrLog as _;

/// How often the watched units are checked for one that is due.
const TICK: Duration = Duration::from_secs(1);

impl Engine {
    /// Never ends, and sleeps while no unit is watched.
    pub(super) async fn retry_units(self: &Arc<Self>) {
        loop {
            let watched = self.with_writer(|_, writer| {
                let units = writer.database().units();
                Ok(units.filter_map(|(unit, record)| Some((unit.clone(), record.watch.clone()?))).collect())
            });
            let watched: Vec<_> = or_logged(watched.await);
            if watched.is_empty() {
                self.job_ended.notified().await;
                continue;
            }

            let due = watched.into_iter().filter(|(_, watch)| watch.is_due(now().seconds()));
            join_all(due.map(|(unit, _)| self.retry_in_turn(unit))).await;
            tokio::time::sleep(TICK).await;
        }
    }

    async fn retry_in_turn(self: &Arc<Self>, unit: String) {
        let _turn = self.queues.enter([QueueName::Program(ProgramName::of_unit(&unit))].into()).await;
        if self.has_slow_job(&unit) {
            return;
        }

        let slow = Arc::new(Notify::new());
        let retry = Arc::clone(self).retry(unit.clone(), Arc::clone(&slow));
        self.follow_job(unit, &slow, retry).await;
    }

    async fn retry(self: Arc<Self>, unit: String, slow: Arc<Notify>) -> Result<(), NotifyError> {
        let retry = UnitRetry {
            units: &self.runner.units,
            unit: &unit,
            record: self.unit_record(&unit).await.map_err(ActionError::from)?,
            save: &|record| {
                let (engine, unit) = (Arc::clone(&self), unit.clone());
                Box::pin(async move {
                    let saved = engine.with_writer(move |_, writer| {
                        // The unit's module may have been unassigned meanwhile.
                        let is_watched = writer.database().unit(&unit).watch.is_some();
                        if is_watched { writer.store.set_unit(&unit, record) } else { Ok(()) }
                    });
                    saved.await
                })
            },
            slow: &slow,
        };

        if retry.run().await.or_log("retry a unit") == Some(true) {
            self.spawn_all_pending_actions().await;
        }
        Ok(())
    }
}
