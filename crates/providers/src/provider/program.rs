//! Checks the program of a provider and starts it, or a builtin in its place.
//!
//! The operator can pin a program to a digest, and limit which programs may start at all. Both are checked before
//! every start. With `pin: copy`, the digest is computed from the bytes that go into a private copy, and that copy is
//! started, so nobody can replace the program between check and start. A builtin runs as a future behind streams in
//! memory.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Context, SHA256};
use futures::future::LocalBoxFuture;
use quartermaster_common::child::{GroupLeader, Launch, Orphans, RunMark};
use quartermaster_common::text::causes;
use quartermaster_kit::provider::{HostCode, Schema};
use rustix::process::Signal;
use tokio::io::{AsyncRead, AsyncWrite, duplex};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::AllowedPrograms;
use super::call::{CallError, CallOutcome};
use super::confine::launcher;
use super::settings::ProviderSettings;
use crate::builtin::{Builtin, Surroundings};
use crate::provider::ProviderSource;

/// The buffer of a builtin's stream, in bytes. The same as a Linux pipe.
const PIPE_BUFFER_SIZE: usize = 64 * 1024;

/// A process that was just started, or a builtin in its place. Dropping it kills the process group.
pub(crate) struct Process {
    pub stdin: Box<dyn AsyncWrite + Unpin>,
    pub stdout: Box<dyn AsyncRead + Unpin>,
    pub stderr: Box<dyn AsyncRead + Unpin>,
    /// Waits until it has exited. Returns how, such as `exited with status 3`.
    pub exited: LocalBoxFuture<'static, String>,
    /// Sends a signal to the process group. Every signal ends a builtin.
    pub signal: Box<dyn Fn(Signal)>,
}

/// Fields are dropped in this order: first the process, then the mark of its run, then its program.
struct Child {
    leader: GroupLeader,
    /// While it exists, descendants that have left the process group are not killed as orphans.
    _mark: RunMark,
    _verified: VerifiedProgram,
}

/// Checks the program and starts it.
pub(crate) async fn start(settings: &ProviderSettings, orphans: &Orphans) -> Result<Process, CallError> {
    #[cfg(test)]
    if let Some(fakes) = &settings.fakes {
        return Ok(super::tests::start_fake(fakes));
    }
    if let ProviderSource::Builtin(builtin) = settings.source {
        return Ok(start_builtin(builtin, settings, orphans));
    }

    let verified = verify(settings).await?;
    let launch = command(settings, &verified.path, &[]);

    let mark = orphans.begin();
    let deadline = Instant::now() + settings.timeouts.describe;
    let (leader, pipes) = GroupLeader::start(&launch, &mark, deadline).await.map_err(|error| {
        let what = format!("could not be started: {}", describe_start_error(settings, &error));
        settings.error(CallOutcome::NotSent, HostCode::SpawnFailed, &what)
    })?;

    let child = Rc::new(Child { leader, _mark: mark, _verified: verified });
    let exiting = Rc::clone(&child);
    Ok(Process {
        stdin: Box::new(pipes.stdin),
        stdout: Box::new(pipes.stdout),
        stderr: Box::new(pipes.stderr),
        exited: Box::pin(async move {
            match exiting.leader.exited().await {
                Ok(_) => exiting.leader.how_it_ended(),
                Err(error) => format!("can no longer be monitored: {error}"),
            }
        }),
        signal: Box::new(move |signal| child.leader.signal(signal)),
    })
}

/// The program, why it could not be started, and what to do.
pub(super) fn describe_start_error(settings: &ProviderSettings, error: &io::Error) -> String {
    let hint = settings.missing_hint().filter(|_| error.kind() == io::ErrorKind::NotFound);
    format!("{}: {error}{}", settings.program().display(), hint.map_or_default(|hint| format!("; {hint}")))
}

fn start_builtin(builtin: Builtin, settings: &ProviderSettings, orphans: &Orphans) -> Process {
    let [(stdin, input), (stdout, output), (stderr, errors)] =
        [duplex(PIPE_BUFFER_SIZE), duplex(PIPE_BUFFER_SIZE), duplex(PIPE_BUFFER_SIZE)];
    let surroundings = Surroundings {
        environment: settings.environment.clone(),
        directory: settings.cwd.clone(),
        orphans: orphans.clone(),
    };
    let logs_stdout = settings.logs_stdout;
    let killed = CancellationToken::new();
    let kill = killed.clone();

    Process {
        stdin: Box::new(stdin),
        stdout: Box::new(stdout),
        stderr: Box::new(stderr),
        exited: Box::pin(async move {
            tokio::select! {
                result = builtin.run_with(surroundings, logs_stdout, input, output, errors) => match result {
                    Ok(()) => "ended".to_owned(),
                    Err(error) => causes(&error),
                },
                () = killed.cancelled() => "was stopped".to_owned(),
            }
        }),
        signal: Box::new(move |_| kill.cancel()),
    }
}

/// Checks the program against the settings before it is started.
pub(crate) async fn verify(settings: &ProviderSettings) -> Result<VerifiedProgram, CallError> {
    let (trust, program) = (settings.trust(), settings.program().to_owned());
    let refused = |code, what: &str| settings.error(CallOutcome::NotSent, code, what);

    // This reads whole files.
    let verified = tokio::task::spawn_blocking(move || trust.verify(&program))
        .await
        .map_err(|error| refused(HostCode::SpawnFailed, &error.to_string()))?;

    verified.map_err(|error| match error {
        TrustError::Read { .. } => refused(HostCode::SpawnFailed, &causes(&error)),
        TrustError::Mismatch { .. } | TrustError::Outside { .. } | TrustError::Denied { .. } => {
            refused(HostCode::ChecksumMismatch, &causes(&error))
        }
    })
}

/// Builds the command line: the launcher that applies restrictions, the operator's wrapper (such as a sandbox), and
/// the program. Adds the variables that are always set.
pub fn command(settings: &ProviderSettings, program: &Path, arguments: &[&str]) -> Launch {
    let mut command = launcher(&settings.confine)
        .into_iter()
        .chain(settings.wrapper.iter().map(OsString::from))
        .chain([program.as_os_str().to_owned()]);
    let program = command.next().unwrap_or_default();

    let mut environment = settings.environment.clone();
    let set = [
        ("X_PROVIDER_PROTOCOL", "1"),
        ("X_PROVIDER_NAME", &settings.name),
        ("X_PROVIDER_RUN", &settings.run),
    ];
    environment.extend(set.map(|(name, value)| (OsString::from(name), OsString::from(value))));

    Launch {
        program,
        arguments: command
            .chain(settings.arguments.iter().cloned())
            .chain(arguments.iter().map(OsString::from))
            .collect(),
        environment,
        directory: settings.cwd.clone(),
        user: settings.user.clone(),
    }
}

const CHUNK: usize = 64 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ProgramDigest(pub [u8; 32]);

impl ProgramDigest {
    /// Parses 64 hexadecimal digits, upper or lower case.
    pub fn parse(text: &str) -> Option<Self> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes).ok().map(|()| Self(bytes))
    }

    fn matches(&self, other: &Self) -> bool {
        verify_slices_are_equal(&self.0, &other.0).is_ok()
    }
}

impl std::fmt::Display for ProgramDigest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// Checks of the program before each start and each `schema` call.
#[derive(Debug, Clone, Default)]
pub struct ProgramChecks {
    /// The expected digest, if the program is pinned.
    pub sha256: Option<ProgramDigest>,
    /// With a private copy, nobody can replace the file between check and start.
    pub runs_private_copy: bool,
    pub allowed: AllowedPrograms,
}

#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("{} cannot be read", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} has the SHA-256 digest {found}, but the provider's `sha256` setting is {expected}", path.display())]
    Mismatch { path: PathBuf, found: ProgramDigest, expected: ProgramDigest },
    #[error("{} is not in {}, the only directory from which providers may be started (`providers_dir`)", path.display(), directory.display())]
    Outside { path: PathBuf, directory: PathBuf },
    #[error("{} is not an allowed provider: add its SHA-256 digest {found} to `providers_allow`", path.display())]
    Denied { path: PathBuf, found: ProgramDigest },
}

#[derive(Debug)]
pub struct VerifiedProgram {
    pub path: PathBuf,
    /// Deleted when this value is dropped, after the last process has ended.
    _copy: Option<PrivateCopy>,
}

/// A copy in its own directory that only our user can read.
#[derive(Debug)]
struct PrivateCopy {
    directory: PathBuf,
}

impl Drop for PrivateCopy {
    fn drop(&mut self) {
        // If this fails, cleaning up is left to the system, which empties the temporary directory.
        let _ = fs::remove_dir_all(&self.directory);
    }
}

pub fn digest(path: &Path) -> io::Result<ProgramDigest> {
    copy_and_digest(path, &mut io::sink())
}

impl ProgramChecks {
    /// Checks `program` and makes the private copy if wanted. Blocks, since it reads whole files.
    pub fn verify(&self, program: &Path) -> Result<VerifiedProgram, TrustError> {
        let read = |source| TrustError::Read { path: program.to_owned(), source };
        let mut path = program.to_owned();

        if let Some(directory) = &self.allowed.directory {
            let within = fs::canonicalize(directory)
                .map_err(|source| TrustError::Read { path: directory.clone(), source })?;
            path = fs::canonicalize(program).map_err(read)?;
            if !path.starts_with(&within) {
                return Err(TrustError::Outside { path: program.to_owned(), directory: directory.clone() });
            }
        }

        if self.sha256.is_none() && !self.runs_private_copy && self.allowed.digests.is_none() {
            return Ok(VerifiedProgram { path, _copy: None });
        }

        let (found, copy) = if self.runs_private_copy {
            let (found, copy, copy_path) = private_copy(&path).map_err(read)?;
            path = copy_path;
            (found, Some(copy))
        } else {
            (digest(&path).map_err(read)?, None)
        };

        self.check_digest(program, found)?;
        Ok(VerifiedProgram { path, _copy: copy })
    }

    fn check_digest(&self, program: &Path, found: ProgramDigest) -> Result<(), TrustError> {
        let path = || program.to_owned();
        if let Some(expected) = self.sha256.filter(|expected| !expected.matches(&found)) {
            return Err(TrustError::Mismatch { path: path(), found, expected });
        }

        let allowed =
            self.allowed.digests.as_ref().is_none_or(|list| list.iter().any(|digest| digest.matches(&found)));
        if allowed { Ok(()) } else { Err(TrustError::Denied { path: path(), found }) }
    }
}

fn private_copy(program: &Path) -> io::Result<(ProgramDigest, PrivateCopy, PathBuf)> {
    let unique = uuid::Uuid::new_v4().simple().to_string();
    let directory = std::env::temp_dir().join(format!("quartermaster-provider-{unique}"));
    DirBuilder::new().mode(0o700).create(&directory)?;
    let copy = PrivateCopy { directory };

    let copy_path = copy.directory.join(program.file_name().unwrap_or(program.as_os_str()));
    let mut to = OpenOptions::new().write(true).create_new(true).mode(0o500).open(&copy_path)?;

    let digest = copy_and_digest(program, &mut to)?;
    to.set_permissions(fs::Permissions::from_mode(0o500))?;
    to.sync_data()?;

    Ok((digest, copy, copy_path))
}

fn copy_and_digest(from: &Path, to: &mut impl io::Write) -> io::Result<ProgramDigest> {
    let mut file = File::open(from)?;
    let mut context = Context::new(&SHA256);
    let mut chunk = vec![0; CHUNK];

    while let read @ 1.. = file.read(&mut chunk)? {
        let bytes = chunk.get(..read).unwrap_or_default();
        context.update(bytes);
        to.write_all(bytes)?;
    }

    let mut digest = [0; 32];
    digest.copy_from_slice(context.finish().as_ref());
    Ok(ProgramDigest(digest))
}

/// SHA-256 of the schema's canonical JSON, in hexadecimal. Equivalent schemas have the same digest.
pub fn schema_digest(schema: &Schema) -> String {
    digest_of_text(&schema.to_value().to_canonical())
}

/// Whether this or an earlier release computes this digest for the schema. Lock files and run records contain
/// such digests.
pub fn has_schema_digest(schema: &Schema, digest: &str) -> bool {
    schema.canonical_forms().iter().any(|text| digest_of_text(text) == digest)
}

fn digest_of_text(text: &str) -> String {
    hex::encode(aws_lc_rs::digest::digest(&SHA256, text.as_bytes()))
}
