//! Selects the files of a module to send to the engine, and interprets its reply.
//!
//! After a change, only files whose content the engine hasn't accepted yet are sent. Once a minute, all files
//! are sent, so that the engine can restore those that somebody has edited. Until the engine has answered, it
//! isn't known what was written, so a lost answer also causes all files to be sent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::engine_socket::{Failure, FileCode, RenderedFile, RequestCode, Written};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::report::{
    Action, FileReport, MissingReason, Program, ProgramReport, ProgramResult,
};
use quartermaster_mesh_render::check::{ContentSource, NeededValue, PlaceholderOrigin, PreparedFile};

use super::Blocked;
use crate::client::engine::EngineReply;
use crate::client::service::DigestKey;

const FULL_WRITE_INTERVAL: Duration = Duration::from_mins(1);

/// Longest text of the engine in a report, in characters. It may include the output of a command.
const MAX_SHOWN: usize = 700;

/// A file whose template was rendered with values.
pub(super) struct RenderedContent {
    pub path: String,
    pub content: Vec<u8>,
    /// True if the content includes a secret.
    pub sensitive: bool,
    /// The names of its secrets in the vault.
    secrets: Vec<String>,
}

impl RenderedContent {
    pub(super) fn new(file: &PreparedFile, content: Vec<u8>) -> Self {
        let name = |want: &NeededValue| {
            if let NeededValue::Vault(name) = want { Some(name.to_string()) } else { None }
        };
        let secrets: BTreeSet<_> = match &file.rendered {
            ContentSource::Value(want) => name(want).into_iter().collect(),
            ContentSource::Template(_, origins) => origins
                .iter()
                .filter_map(
                    |meaning| if let PlaceholderOrigin::Needed(want) = meaning { name(want) } else { None },
                )
                .collect(),
        };
        Self { path: file.path.clone(), content, sensitive: file.sensitive, secrets: Vec::from_iter(secrets) }
    }
}

/// What the engine knows of a module's files.
#[derive(Debug, Default)]
pub(super) struct WriteState {
    /// SHA-256 of each content that the engine has accepted, by path.
    accepted: BTreeMap<String, String>,
    /// What the engine last said about each file, by path.
    notes: BTreeMap<String, String>,
    /// The revision of the assignment and the digests of all files in the last request.
    last_sent: Option<(u64, Vec<(String, String)>)>,
    pub needs_full_write: bool,
    /// The periodic writes are calculated from this.
    first_request_at: Option<Duration>,
    /// Offset of the periodic writes, less than a minute. It spreads the writes of modules that start at the
    /// same time.
    phase: Duration,
}

/// What must be remembered of a request until its reply arrives.
pub(super) struct SentFiles {
    /// SHA-256 of each content, by path.
    hashes: BTreeMap<String, String>,
    /// Every file of the module with the digest for the report, in order.
    digests: Vec<(String, String)>,
}

/// The result of a request after which all files match the plan.
pub(super) struct Applied {
    pub files: Vec<FileReport>,
    pub programs: Vec<ProgramReport>,
    pub effects: WriteEffects,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WriteEffects {
    pub has_changed_file: bool,
    /// A failed notification counts too.
    pub has_notified_program: bool,
    pub are_files_written: bool,
    /// The files are written, but an `on-change` action has failed.
    pub has_failed_action: bool,
}

impl WriteState {
    pub(crate) fn with_phase(phase: Duration) -> Self {
        Self { phase, ..Self::default() }
    }

    /// Forgets everything that was written.
    pub(crate) fn start_over(&mut self) {
        *self = Self::with_phase(self.phase);
    }

    /// Selects the files that the engine doesn't have yet, or all files if `needs_full_write` is set. Returns
    /// `None` if there is nothing to send.
    ///
    /// Until the engine has answered, it isn't known what was written. If the answer never arrives, all files
    /// are therefore sent again.
    pub(super) fn begin(
        &mut self,
        now: Duration,
        files: &[RenderedContent],
        key: &DigestKey,
    ) -> Option<(SentFiles, Vec<RenderedFile>)> {
        let mut selected = Vec::new();
        let mut sent = SentFiles { hashes: BTreeMap::new(), digests: Vec::new() };
        for &RenderedContent { ref path, ref content, sensitive, ref secrets } in files {
            let hash = Digest::of(content);
            // The plain hash of a short secret could be found by guessing, so reports get a keyed one.
            let digest = if sensitive { key.digest(content, true) } else { hash.to_string() };
            sent.digests.push((path.clone(), digest));

            let sha256 = hash.hex();
            if self.needs_full_write || self.accepted.get(path) != Some(&sha256) {
                sent.hashes.insert(path.clone(), sha256.clone());
                selected.push(RenderedFile {
                    path: path.clone(),
                    content: content.clone(),
                    sha256,
                    sensitive,
                    secrets: secrets.clone(),
                });
            }
        }

        self.accepted.retain(|path, _| sent.digests.iter().any(|(planned, _)| planned == path));
        if selected.is_empty() && !self.needs_full_write {
            return None;
        }

        self.needs_full_write = true;
        self.first_request_at.get_or_insert(now);
        Some((sent, selected))
    }

    /// Remembers the request. Returns true if its plan or contents differ from those of the previous one.
    pub(super) fn note_if_changed(&mut self, revision: u64, sent: &SentFiles) -> bool {
        let has_changed = self
            .last_sent
            .as_ref()
            .is_none_or(|(last, digests)| *last != revision || *digests != sent.digests);
        if has_changed {
            self.last_sent = Some((revision, sent.digests.clone()));
        }
        has_changed
    }

    /// Processes the reply to the request that [`Self::begin`] has prepared.
    pub(super) fn end(&mut self, sent: SentFiles, answer: &EngineReply) -> Result<Applied, Blocked> {
        match answer {
            EngineReply::Written(written) => self.written(sent, written),
            EngineReply::Failed(failure) => Err(rejection(failure)),
            EngineReply::Unavailable => Err(Blocked::Engine(MissingReason::NoAnswer)),
        }
    }

    fn written(&mut self, sent: SentFiles, written: &Written) -> Result<Applied, Blocked> {
        let mut actions: BTreeMap<&str, Action> = BTreeMap::new();
        for file in &written.files {
            self.notes.remove(&file.path);
            if let Some(note) = &file.note {
                self.notes.insert(file.path.clone(), escaped_for_report(note));
            }
            if file.err.is_none()
                && let Some(action) = file.action
            {
                actions.insert(&file.path, action);
            }
        }

        // Only one failure is reported. A failed validation explains the others, so it comes first.
        let mut failure = validation_failure(written).or_else(|| file_failure(written));
        for (path, hash) in sent.hashes {
            if actions.contains_key(path.as_str()) {
                self.accepted.insert(path, hash);
            } else {
                self.accepted.remove(&path);
                failure.get_or_insert_with(|| {
                    format!(
                        "{}: the file is missing from the engine's \
                    response",
                        escaped_for_report(&path)
                    )
                });
            }
        }

        let has_changed_file = written.files.iter().any(|file| file.action.is_some_and(Action::is_change));
        let are_files_written = failure.is_none();
        let failure = failure.or_else(|| program_failure(written));
        let has_failed_action = are_files_written && failure.is_some();
        let effects = WriteEffects {
            has_changed_file,
            has_notified_program: !written.programs.is_empty(),
            are_files_written,
            has_failed_action,
        };
        if let Some(reason) = failure {
            return Err(Blocked::NotWritten { reason, effects });
        }
        self.needs_full_write = false;

        // The engine adds the paths that have no content, and files that have left the plan with a note.
        let mut reported = sent.digests;
        let added: Vec<_> = written
            .files
            .iter()
            .filter(|file| reported.iter().all(|(path, _)| *path != file.path))
            .map(|file| (file.path.clone(), String::new()))
            .collect();
        reported.extend(added);

        let files = reported.into_iter().map(|(path, digest)| FileReport {
            action: actions.get(path.as_str()).copied().unwrap_or(Action::Unchanged),
            note: self.notes.get(&path).cloned(),
            path,
            digest,
        });
        Ok(Applied { files: files.collect(), programs: written.programs.clone(), effects })
    }

    /// Returns the time of the next periodic write after `now`, once something was written. It is a whole
    /// second, so that modules with different offsets share some wake-ups of the machine.
    pub(super) fn next_full_write(&self, now: Duration) -> Option<Duration> {
        let exact = (self.first_request_at? + FULL_WRITE_INTERVAL).saturating_sub(self.phase);
        let first_full_write = Duration::from_secs(exact.as_secs());
        let Some(elapsed) = now.checked_sub(first_full_write) else { return Some(first_full_write) };

        let intervals_passed =
            u32::try_from(elapsed.as_secs() / FULL_WRITE_INTERVAL.as_secs()).unwrap_or(u32::MAX - 1);
        Some(first_full_write + FULL_WRITE_INTERVAL.saturating_mul(intervals_passed + 1))
    }
}

/// The engine reports a file that its `validate` command has rejected with [`FileCode::Other`].
fn validation_failure(written: &Written) -> Option<String> {
    written.files.iter().find_map(|file| {
        let err = file.err.as_ref().filter(|err| err.code == FileCode::Other)?;
        Some(format!("{}: {}", escaped_for_report(&file.path), escaped_for_report(&err.reason)))
    })
}

fn file_failure(written: &Written) -> Option<String> {
    let file = written.files.iter().find(|file| file.err.is_some() || file.action.is_none())?;
    let path = escaped_for_report(&file.path);

    Some(match &file.err {
        Some(err) => format!("{path}: {}: {}", err.code.name(), escaped_for_report(&err.reason)),
        None => format!("{path}: the engine reported no result"),
    })
}

fn program_failure(written: &Written) -> Option<String> {
    let failed = written.programs.iter().find(|program| program.result == ProgramResult::Failed)?;
    let reason = escaped_for_report(failed.reason.as_deref().unwrap_or_default());
    Some(format!("{}: {reason}", action_of(&failed.program)))
}

/// What it means that the engine has rejected a whole request.
pub(super) fn rejection(failure: &Failure<RequestCode>) -> Blocked {
    match failure.code {
        // The engine reads the module's plan itself, and has another version or none. That is temporary, so the
        // module waits and doesn't fail.
        RequestCode::Behind | RequestCode::Stale | RequestCode::UnknownModule => {
            Blocked::Engine(MissingReason::NotLoaded)
        }
        code => Blocked::NotWritten {
            reason: format!("the engine: {}: {}", code.name(), escaped_for_report(&failure.reason)),
            effects: WriteEffects::default(),
        },
    }
}

/// The first file or program that has failed, with the reason.
pub(super) fn first_failure(written: &Written) -> Option<String> {
    let files = written
        .files
        .iter()
        .filter_map(|file| Some((escaped_for_report(&file.path), &file.err.as_ref()?.reason)));
    let failed = written.programs.iter().filter(|report| report.result == ProgramResult::Failed);
    let programs = failed.filter_map(|report| Some((action_of(&report.program), report.reason.as_ref()?)));

    files.chain(programs).next().map(|(what, reason)| format!("{what}: {}", escaped_for_report(reason)))
}

fn escaped_for_report(text: &str) -> String {
    escape_bounded(text, MAX_SHOWN)
}

fn action_of(program: &Program) -> String {
    match program {
        Program::Restart(unit) => format!("restart of {}", escaped_for_report(unit)),
        Program::Reload(unit) => format!("reload of {}", escaped_for_report(unit)),
        Program::Command(command) => escaped_for_report(command.first().map_or("", String::as_str)),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_minute_ends_on_whole_seconds_that_modules_share_and_late_ends_are_skipped() {
        // Time of the first request, offset, current time and expected next write, in milliseconds.
        let cases = [
            (5_400, 0, 5_400, 65_000),
            (5_400, 300, 5_400, 65_000),
            (5_400, 59_999, 5_400, 65_000),
            (5_400, 45_000, 5_400, 20_000),
            (5_400, 45_000, 20_000, 80_000),
            (5_400, 45_000, 79_999, 80_000),
            (5_400, 45_000, 500_000, 560_000),
        ];
        for (first, phase, now, end) in cases {
            let mut writing = WriteState::with_phase(ms(phase));
            writing.first_request_at = Some(ms(first));
            assert_eq!(writing.next_full_write(ms(now)), Some(ms(end)), "{first} {phase} {now}");
        }
    }
}
