//! Runs `on-change` commands so that one which ends the engine, as by restarting it, doesn't do so for ever.
//!
//! Each start of a command is counted in the database before it happens, until the command has a result. An
//! interrupted command may not have done its work, so it is repeated once. After that, it counts as done.

use quartermaster_common::text::causes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Engine;
use super::notify::Attempt;
use crate::engine::database::{DatabaseError, StartedCommand};
use crate::engine::program::{ActionError, CommandKind};
use crate::logged::OrLog as _;

/// How often a command is started without a result.
const MAX_STARTS: u32 = 2;
/// systemd signals the engine and its commands together, so a command may fail before the engine has noticed.
const SIGNAL_DELAY: Duration = Duration::from_millis(100);

impl Engine {
    /// Runs the command of the pending action with this number.
    pub(super) async fn run_on_change(
        self: &Arc<Self>,
        module: &str,
        words: &[String],
        number: u64,
    ) -> Attempt {
        if self.is_ending.load(Ordering::Relaxed) {
            return Attempt::Waiting;
        }

        match self.edit_starts(module, words, number, |starts| starts.saturating_add(1)).await {
            Ok(starts) if starts > MAX_STARTS => {
                tracing::warn!(
                    module,
                    command = words.first(),
                    "the engine has ended twice while this command ran, so the command counts as done"
                );
                return Attempt::Ended(Ok(()));
            }
            Ok(_) => {}
            Err(error) => {
                let reason = format!("could not record the start of the command: {}", causes(&error));
                return Attempt::Ended(Err(ActionError::Failed(reason)));
            }
        }

        let Err(error) = self.run_command(module, words, CommandKind::OnChange).await else {
            return Attempt::Ended(Ok(()));
        };
        tokio::time::sleep(SIGNAL_DELAY).await;
        if self.is_ending.load(Ordering::Relaxed) {
            return Attempt::Waiting;
        }

        let reset = self.edit_starts(module, words, number, |_| 0).await;
        reset.map_err(|error| causes(&error)).or_log("record the failure of a command");
        Attempt::Ended(Err(error))
    }

    /// Changes how often a command has been started for a pending action, and returns the new count.
    async fn edit_starts(
        self: &Arc<Self>,
        module: &str,
        words: &[String],
        number: u64,
        edit: fn(u32) -> u32,
    ) -> Result<u32, DatabaseError> {
        let (module, words) = (module.to_owned(), words.to_vec());
        self.with_writer(move |_, writer| {
            let mut started = writer.database().change_of(&module).started;
            let earlier = started.iter().find(|one| one.words == words && one.number == number);
            let starts = edit(earlier.map_or(0, |one| one.starts));

            started.retain(|one| one.words != words);
            if starts > 0 {
                started.push(StartedCommand { words, number, starts });
            }
            writer.store.edit_change(&module, |record| record.started = started)?;
            Ok(starts)
        })
        .await
    }
}
