//! Gets the schemas of providers without configuring them: `provider schema` shows one, `provider lock`
//! records digests to detect changed programs, and other commands keep the schemas of pinned programs in a
//! cache.
//!
//! A program is *pinned* if its settings name its SHA-256 digest.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quartermaster_common::child::Orphans;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::durable;
use quartermaster_common::exit::Exit;
use quartermaster_common::file::{DATA_FILE, read_bytes, read_text};
use quartermaster_kit::provider::{Schema, Warning};
use quartermaster_providers::provider::{
    CallError, Probed, ProviderSettings, digest, has_schema_digest, probe, probe_by_describe, schema_digest,
};
use serde::{Deserialize, Serialize};

use super::{CommandError, CommandResult, settings};
use crate::environment::user_folder;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Runs the provider only with the argument `schema`; nothing is configured or executed."
)]
pub struct SchemaArgs {
    /// The provider's executable
    #[arg(value_name = "PROGRAM")]
    pub program: PathBuf,
    /// Print the normalized schema as JSON
    #[arg(long)]
    pub json: bool,
}

pub(crate) async fn show(args: &SchemaArgs, out: &mut Out) -> CommandResult {
    let probed = probe(&settings(&args.program), &Orphans::unadopted()).await;
    let Probed { schema, warnings, .. } = probed.map_err(|error| CommandError::Call(error.into()))?;
    for warning in warnings {
        say(&format!("warning: {warning}\n"));
    }

    out.escaped(&if args.json { format!("{}\n", schema.to_value().to_json()) } else { schema.to_text() });
    Ok(Exit::Success)
}

/// The schema of a program, and the tolerated errors in it.
pub(crate) type SchemaWithWarnings = (Arc<Schema>, Vec<Warning>);

/// Gets the schema of a program, from the cache if the program's digest is pinned.
///
/// # Errors
/// The digest doesn't match the pinned one, the program can't be run, or its schema is invalid.
pub(crate) async fn cached_schema(
    settings: &ProviderSettings,
    by_describe: bool,
) -> Result<SchemaWithWarnings, CallError> {
    let file = cache_path(settings, by_describe).await;
    let cached = file.as_ref().and_then(|file| read_bytes(file, DATA_FILE).ok());
    if let Some(read) = cached.and_then(|cached| Schema::from_probe(&cached).ok()) {
        // The cache has what the program printed. How values are encoded for it depends on the settings.
        return Ok((
            Arc::new(read.value.with_any_encoding(settings.compat.any_encoding.unwrap_or_default())),
            read.warnings,
        ));
    }

    let orphans = Orphans::unadopted();
    let probed = if by_describe {
        probe_by_describe(settings, &orphans).await?
    } else {
        probe(settings, &orphans).await?
    };
    if let Some(file) = file {
        // If caching fails, the program is asked again next time.
        let _ = cache(&file, &probed.printed);
    }

    let schema = Arc::unwrap_or_clone(probed.schema)
        .with_any_encoding(settings.compat.any_encoding.unwrap_or_default());
    Ok((Arc::new(schema), probed.warnings))
}

/// Where the program's schema is cached. `None` unless it has its pinned digest and the user has a cache.
async fn cache_path(settings: &ProviderSettings, by_describe: bool) -> Option<PathBuf> {
    let program = settings.program().to_owned();
    let sha256 = tokio::task::spawn_blocking(move || digest(&program).ok()).await.ok().flatten()?;
    if settings.sha256 != Some(sha256) {
        return None;
    }

    // The two ways to get a schema may return different ones, so cache them separately.
    let way = if by_describe { "describe" } else { "schema" };
    let folder = user_folder("XDG_CACHE_HOME", ".cache")?;
    Some(folder.join(format!("schemas/{sha256}.{way}.json")))
}

fn cache(file: &Path, printed: &[u8]) -> std::io::Result<()> {
    if let Some(folder) = file.parent() {
        durable::create_private_folder(folder)?;
    }
    durable::replace(file, printed)
}

const LOCK_FORMAT: u32 = 1;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Runs each provider with the argument `schema`; nothing is configured or executed. With \
        --check, the command fails if a provider does not match the lock file."
)]
pub struct LockArgs {
    /// The providers' executables
    #[arg(value_name = "PROGRAM", required = true)]
    pub programs: Vec<PathBuf>,
    /// The lock file
    #[arg(long, value_name = "FILE", default_value = "providers.lock.json")]
    pub file: PathBuf,
    /// Verify the providers against the lock file instead of writing it
    #[arg(long)]
    pub check: bool,
}

/// The lock file: providers by the path given on the command line.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LockFile {
    /// Version of the file format.
    pub form: u32,
    pub providers: BTreeMap<String, LockedProvider>,
}

/// Only the version of a lock file.
#[derive(Deserialize)]
struct LockFormat {
    form: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LockedProvider {
    pub name: String,
    pub version: String,
    /// SHA-256 digest of the program file, as in the `sha256` setting of a provider.
    pub sha256: String,
    pub schema_sha256: String,
}

/// `provider lock`: adds the programs to the lock file, or with `--check` compares them with it.
pub(crate) async fn lock(args: &LockArgs, out: &mut Out) -> CommandResult {
    let file = args.file.display();
    let mut lock = read(&args.file).map_err(|error| CommandError::system(file.to_string(), error))?;

    let mut exit = Exit::Success;
    for program in &args.programs {
        let key = program.to_string_lossy().into_owned();
        let (current, schema) = inspect(program).await?;
        if args.check {
            match compare(lock.providers.get(&key), &current, &schema) {
                None => out.text(&format!("{key}: as locked ({} {})\n", current.name, current.version)),
                Some(difference) => {
                    out.text(&format!("{key}: {difference}\n"));
                    exit = Exit::Failure;
                }
            }
        } else {
            out.text(&format!("{key}: {} {} {}\n", current.name, current.version, current.sha256));
            lock.providers.insert(key, current);
        }
    }

    if !args.check {
        write(&args.file, &lock).map_err(|error| CommandError::system(file.to_string(), error))?;
    }
    Ok(exit)
}

async fn inspect(program: &Path) -> Result<(LockedProvider, Arc<Schema>), CommandError> {
    let settings = settings(program);
    let sha256 = digest(settings.program()).map_err(|error| CommandError::UnreadableProgram {
        program: program.to_owned(),
        source: error.into(),
    })?;
    let probed =
        probe(&settings, &Orphans::unadopted()).await.map_err(|error| CommandError::Call(error.into()))?;

    let current = LockedProvider {
        name: probed.schema.name.clone(),
        version: probed.schema.version.clone(),
        sha256: sha256.to_string(),
        schema_sha256: schema_digest(&probed.schema),
    };
    Ok((current, probed.schema))
}

/// Describes the difference. Returns `None` if there is none.
fn compare(locked: Option<&LockedProvider>, current: &LockedProvider, schema: &Schema) -> Option<String> {
    let Some(locked) = locked else { return Some("is not in the lock file".to_owned()) };
    // Not compared with `current`, because an earlier release may have computed another digest for the same
    // schema.
    let is_same_schema = has_schema_digest(schema, &locked.schema_sha256);
    if locked.sha256 == current.sha256 && is_same_schema {
        return None;
    }

    let what = if is_same_schema {
        "is a different executable with the same schema"
    } else {
        "has a different schema"
    };
    Some(format!("{what}: {} {}, expected {} {}", current.name, current.version, locked.name, locked.version))
}

/// Reads a lock file. A missing one counts as empty.
fn read(file: &Path) -> Result<LockFile, String> {
    let text = match read_text(file, DATA_FILE) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(LockFile { form: LOCK_FORMAT, ..LockFile::default() });
        }
        Err(error) => return Err(error.to_string()),
    };

    let invalid = |error: serde_json::Error| format!("not a lock file: {error}");
    // The version comes first, because a newer file may have another shape.
    match serde_json::from_str::<LockFormat>(&text).map_err(invalid)?.form {
        LOCK_FORMAT => serde_json::from_str(&text).map_err(invalid),
        form if form > LOCK_FORMAT => Err(format!(
            "the lock file has format {form}, but this version only reads format {LOCK_FORMAT}; use the \
             newer Quartermaster that wrote it"
        )),
        form => Err(format!("the lock file has format {form}, expected {LOCK_FORMAT}")),
    }
}

fn write(file: &Path, lock: &LockFile) -> io::Result<()> {
    durable::replace(file, format!("{}\n", serde_json::to_string_pretty(lock)?).as_bytes())
}
