//! Undoes a run of `apply` from its record.
//!
//! The record has the calls that undo each step. The run's YAML file is read again for the settings of the providers.
//! Progress is recorded, so the command can be repeated until all steps are undone.
//!
//! Unless the operator accepts the changes, nothing is undone if a provider's schema differs from the recorded one,
//! because an undo could then do something else.

use std::collections::BTreeSet;
use std::path::Path;

use quartermaster_common::exit::Exit;
use quartermaster_kit::provider::Schema;
use quartermaster_providers::provider::has_schema_digest;
use quartermaster_providers::steps::{UndoResult, UnresolvedReason, UnresolvedStep};

use super::output::{RunEvent, RunOutput};
use super::record::{OpenedRecord, RecordedProvider, RunHeader, RunRecord, RunSecrets};
use super::session::{RunProviders, Schemas, StepsSession};
use super::{Interrupts, StepsError, UndoArgs, key, load, migrate, print};
use crate::config::settings::Config;
use crate::daemon::trace::TraceFile;

/// The status of an undo that had nothing to do.
pub(crate) const NOTHING_TO_UNDO: &str = "nothing to undo";

pub(super) async fn undo(args: &UndoArgs) -> Result<Exit, StepsError> {
    let stop = Interrupts::listen()?.first;
    let secrets = RunSecrets::default();
    let output = RunOutput { json: args.output.json, secrets: secrets.clone() };

    let key = key::read()?;
    let Some(mut opened) = RunRecord::open(&args.record, key, secrets.clone())? else {
        output.show(RunEvent::NothingToUndo("no step has run: nothing to undo"));
        return Ok(Exit::Success);
    };
    if args.decided {
        opened.decide()?;
    }

    let OpenedRecord { record, header, ledger, .. } = opened;
    let left = ledger.left();
    if left.is_empty() {
        // Steps for which the provider returned no undo stay in effect, but don't count as left.
        output.show_steps_without_undo(&ledger);
        output.show(RunEvent::NothingToUndo("nothing left to undo"));
        return Ok(Exit::Success);
    }

    // A lost undo can't be decrypted, so its provider would have nothing to do.
    let needed = left.into_iter().filter(|left| left.why != UnresolvedReason::Lost).map(|left| left.provider);
    let needed: BTreeSet<String> = needed.collect();
    let file = match &args.file {
        Some(file) => file,
        None => migrate::recorded_file(&header, &args.record)?,
    };
    let config = load_providers(file, &needed)?;

    let trace = args.output.trace_wire.as_deref().map(TraceFile::create).transpose()?;
    let providers = RunProviders::new(&config, &needed, &header.run, &secrets, trace.as_ref());

    // An early return only leaves this block, so the providers are always closed.
    let undone = async {
        // The steps of a provider that can't be started are shown as not undone.
        let schemas = providers.start(&config, &secrets).await;
        if !args.accept_changes {
            refuse_changes(&header, &schemas)?;
        }

        let session = StepsSession::new(&providers, schemas, record, ledger, output);
        let UndoResult { left, stopped, .. } = session.undo("requested", &stop).await?;

        let (status, why) = if left.is_empty() {
            ("undone", None)
        } else if stopped {
            ("interrupted", None)
        } else {
            ("not everything was undone", advice(&left))
        };
        session.end(status, why)?;
        Ok(if left.is_empty() { Exit::Success } else { Exit::Failure })
    };

    let exit = undone.await;
    providers.close().await;
    exit
}

/// What the operator can do about the steps that are left.
fn advice(left: &[UnresolvedStep]) -> Option<&'static str> {
    if left.iter().any(|left| left.why == UnresolvedReason::Lost) {
        return Some(
            "restore the record.key file that encrypted the run record, or undo the remaining steps manually",
        );
    }

    let needs_decision = left.iter().any(UnresolvedStep::asks_operator);
    needs_decision
        .then_some("check the outcome of the remaining steps manually, then run `undo` again with --decided")
}

/// Loads a YAML file that must have these providers.
fn load_providers(file: &Path, needed: &BTreeSet<String>) -> Result<Config, StepsError> {
    let (config, faults) = load(file)?;
    let Some(name) = needed.iter().find(|name| !config.providers.contains_key(*name)) else {
        return Ok(config);
    };

    print(&faults);
    let why = format!("{} has no usable provider `{name}`, which is needed to undo a step", file.display());
    Err(StepsError::Input(why))
}

/// Checks that the providers still have the recorded schemas. Otherwise, an undo could do something else.
fn refuse_changes(header: &RunHeader, schemas: &Schemas) -> Result<(), StepsError> {
    for (name, schema) in schemas {
        if let Some(RecordedProvider { version, schema_sha256 }) = header.providers.get(name)
            && !has_schema_digest(
                &Schema { version: version.clone(), ..Schema::clone(schema) },
                schema_sha256,
            )
        {
            return Err(StepsError::Input(format!(
                "the schema of the provider `{name}` has changed (now version {}, recorded version {version}): \
                    review the changes, then run `undo` again with --accept-changes",
                schema.version
            )));
        }
    }
    Ok(())
}
