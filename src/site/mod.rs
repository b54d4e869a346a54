//! The site directory, whose files are generated from its description (site.yaml) and its keys. The commands
//! `init`, `site` and `rotate` all write it through this module.
//!
//! [`Site::open`] reads the directory, a command changes the `Site` in memory, and [`Site::commit`] makes the files
//! match. Keys and credentials are generated once (`credentials`). All other files are generated each time (`texts`),
//! and merged with the operator's edits (`merge`). `files` writes all changes or none.
//!
//! The directory is locked from `open` until the `Site` is dropped, if its file system allows that.

mod brokers;
mod callers;
mod changes;
mod command;
mod comments;
mod credentials;
mod description;
mod files;
pub(crate) mod fuzzing;
mod git;
pub(crate) mod init;
pub(crate) mod install;
mod keys;
mod layout;
mod merge;
mod migrate;
mod networks;
mod occupancy;
mod operators;
mod overrides;
mod renew;
mod report;
pub(crate) mod rotate;
mod rotation;
mod staged;
mod state;
mod texts;
mod update;
mod verify;

use std::path::{Path, PathBuf};

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::text::causes;
use quartermaster_proto::choria::authority::{Authority, AuthorityError};
use quartermaster_proto::choria::chain::IssueError;
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::trust::ChainRefusal;
use zeroize::Zeroizing;

pub(crate) use self::command::{SiteArgs, run};
pub(crate) use self::credentials::{CredentialKind, PROVISIONING_JWT_FILE};
pub(crate) use self::description::{DESCRIPTION, Description, DescriptionError};
pub(crate) use self::files::Files;
use self::files::unusable;
pub(crate) use self::git::is_clone;
use self::merge::ConflictArgs;
pub(crate) use self::report::Report;
pub(crate) use self::state::Shared;
use self::state::{History, STATE, StoredSite};
use crate::config::PROVISIONER_YAML;
use crate::unix_account::how_to_read;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SiteError {
    #[error("{0}")]
    Usage(String),
    /// The change would do harm, or needs a decision.
    #[error("{0}")]
    Refused(String),
    /// The change conflicts with the operator's edits. There is a line for each conflict.
    #[error("nothing was written, because the change conflicts with your edits")]
    Conflicts(Vec<String>),
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{} cannot be used: {why}", path.display())]
    Unusable { path: PathBuf, why: String },
    #[error(
        "{} exists, so nothing was written. To change this deployment, use `quartermaster site`, for example \
         `quartermaster site set service=true`. To renew its credentials, use --renew. To create a separate \
         deployment, choose another --dir",
        .0.display()
    )]
    Exists(PathBuf),
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
    #[error(
        "the change was only partly written; fix the following error, and then run `quartermaster site apply` \
         to finish the change"
    )]
    Interrupted(#[source] Box<Self>),
    #[error("quartermaster-mesh could not create the mesh: {0}")]
    Mesh(String),
    #[error(transparent)]
    Account(#[from] quartermaster_common::child::LookupError),
    #[error("failed to create a key")]
    Key(#[from] rcgen::Error),
    #[error(transparent)]
    Certificate(#[from] AuthorityError),
    #[error("nothing was written, because Choria would reject {file}")]
    Unaccepted { file: String, source: ChainRefusal },
    #[error(transparent)]
    Token(#[from] IssueError),
    #[error("the system did not provide random bytes")]
    Randomness,
}

/// Prints the result of a command.
pub(crate) fn finish(result: Result<String, SiteError>, out: &mut Out) -> Exit {
    match result {
        Ok(report) => {
            out.text(&fold_for_stdout(&report));
            Exit::Success
        }
        Err(error) => {
            say(&format!("error: {}\n", causes(&error)));
            if let SiteError::Conflicts(lines) = &error {
                say(&merge::join(lines));
                say(
                    "Repeat the command with `--keep FILE` (your edits win) or `--overwrite FILE` (the change \
                     wins) for each file, or edit the file to resolve the conflict.\n",
                );
            }
            if matches!(error, SiteError::Usage(_)) { Exit::Usage } else { Exit::Failure }
        }
    }
}

#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct FolderArgs {
    /// The site directory that `init` created
    #[arg(long, global = true, value_name = "DIR", default_value = ".")]
    pub dir: PathBuf,
    /// Only show what would change
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// File with the seed of the network's issuer [default: offline/issuer.seed]
    #[arg(long, global = true, value_name = "FILE")]
    pub issuer: Option<PathBuf>,
    /// File with the certificate of the network's CA [default: offline/ca.pem]
    #[arg(long, global = true, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// File with the CA's private key [default: the --ca file with the extension .key, else the --ca file itself]
    #[arg(long, global = true, value_name = "FILE")]
    pub ca_key: Option<PathBuf>,
    #[command(flatten)]
    pub conflicts: ConflictArgs,
}

impl FolderArgs {
    fn absolute_dir(&self) -> Result<PathBuf, SiteError> {
        // The files name this path, so it must not depend on how it was written.
        let dir = self.dir.canonicalize().or_else(|_| std::path::absolute(&self.dir));
        let dir = dir.map_err(|source| SiteError::Read { path: self.dir.clone(), source })?;

        if dir.to_str().is_none_or(|text| text.contains(char::is_control)) {
            let why = "the path of the site directory contains control characters or invalid UTF-8, which \
                 Choria's configuration cannot hold; choose another --dir";
            return Err(SiteError::Usage(why.to_owned()));
        }
        Ok(dir)
    }

    fn load_issuer(&self, files: &Files) -> Result<SigningKey, SiteError> {
        const SEED: &str = "offline/issuer.seed";
        match &self.issuer {
            Some(file) => keys::load_issuer(file),
            None => {
                keys::parse_seed(&read_offline_file(files, SEED, ", or use --issuer")?, &files.path(SEED))
            }
        }
    }

    fn load_authority(&self, files: &Files) -> Result<(Authority, Zeroizing<String>), SiteError> {
        if let Some(file) = &self.ca {
            return keys::load_authority(file, self.ca_key.as_deref());
        }

        let chain = read_offline_file(files, "offline/ca.pem", ", or use --ca")?;
        let key = match &self.ca_key {
            Some(file) => files::read_lossy(file)?,
            None if chain.contains("PRIVATE KEY") => chain.clone(),
            None => read_offline_file(files, "offline/ca.key", ", or use --ca")?,
        };
        let authority = Authority::from_pem(&chain, &key)
            .map_err(|error| unusable(&files.path("offline/ca.pem"), causes(&error)))?;
        Ok((authority, key))
    }
}

/// Reads a file of `offline/`, which is usually kept on another machine. `alternative` ends the error
/// message.
fn read_offline_file(files: &Files, name: &str, alternative: &str) -> Result<Zeroizing<String>, SiteError> {
    files.get(name)?.ok_or_else(|| {
        SiteError::Usage(format!(
            "this command needs {name}, which is missing: copy \
         it back into the site directory{alternative}"
        ))
    })
}

/// A site in memory: what its directory has, and the change that a command is making.
pub(crate) struct Site {
    /// The absolute path of the directory.
    pub dir: PathBuf,
    /// The description that the files will follow after the commit.
    pub description: Description,
    /// The secrets and public keys on which the files have to agree.
    pub shared: Shared,
    pub files: Files,
    /// What the files on disk follow. It comes from the stored state, not from site.yaml, so an edit of that file is a
    /// change like any other.
    applied_description: Description,
    /// The provisioning token, the secret shared with new servers, that the files on disk have.
    applied_token: Zeroizing<String>,
    /// What earlier changes have left for this one, such as the generated texts without edits.
    history: History,
    args: FolderArgs,
    /// Missing files below these paths are made. Others are assumed to have been moved to where they are
    /// used.
    paths_to_recreate: Vec<PathBuf>,
    /// The old and the new name of each operator that this change renames.
    renames: Vec<(String, String)>,
    /// Accept a change that can lock servers out, or lose state.
    is_forced: bool,
    /// Paragraphs for the end of the report.
    pub notes: Vec<String>,
}

impl Site {
    pub(crate) fn new(args: &FolderArgs, description: Description) -> Result<Self, SiteError> {
        let dir = args.absolute_dir()?;
        Ok(Self {
            files: Files::new(&dir),
            dir,
            applied_description: description.clone(),
            applied_token: Zeroizing::default(),
            description,
            shared: Shared::default(),
            history: History::default(),
            args: args.clone(),
            // Every file is below the empty path, so all of them are made.
            paths_to_recreate: vec![PathBuf::new()],
            renames: Vec::new(),
            is_forced: false,
            notes: Vec::new(),
        })
    }

    /// Locks the directory and reads it. If an earlier release wrote it without a description, one is worked out from
    /// its files (`adopt`), and written with the next commit.
    pub(crate) fn open(args: &FolderArgs) -> Result<Self, SiteError> {
        let mut site = Self::new(args, Description::default())?;
        // If permissions keep this user out, say how to get access before anything else fails.
        for name in [STATE, PROVISIONER_YAML] {
            if let Some(why) = how_to_read(&site.dir.join(name)) {
                return Err(unusable(&site.dir, why));
            }
        }

        site.files = Files::lock(&site.dir, args.dry_run)?;
        site.paths_to_recreate.clear();

        if let Some(stored) = StoredSite::read(&site.files)? {
            site.applied_description = stored.description(&site.files)?;
            site.shared = stored.shared;
            site.history = stored.history;
            // Instances use the secrets in provisioner.yaml, so an edit there takes precedence over the stored ones.
            migrate::follow_edited_secrets(&mut site)?;
        } else {
            migrate::adopt(&mut site)?;
        }
        site.applied_token = site.shared.token.clone();

        site.description = match site.files.get(DESCRIPTION)? {
            Some(text) => site
                .applied_description
                .with_edits(&text)
                .map_err(|why| unusable(Path::new(DESCRIPTION), why))?,
            None => site.applied_description.clone(),
        };
        Ok(site)
    }

    /// Writes the files of a new site, unless one of them exists.
    pub(crate) fn create(&mut self) -> Result<(), SiteError> {
        self.update()?;

        let group = if self.description.service { install::service_group()? } else { None };
        self.files.create(group)
    }

    /// Makes the files match the description, and says what to do with them.
    pub(crate) fn commit(mut self) -> Result<Report, SiteError> {
        let edited = self.update()?;
        let report = Report::new(&self, &edited)?;

        if !self.args.dry_run {
            // From this log, `site install` recognises outdated files, and learns of renamed operators.
            changes::record(&mut self.files, &self.renames)?;
            self.files.commit(&report.to_string())?;
        }
        Ok(report)
    }

    /// True if the file is missing and lies below one of `paths_to_recreate`.
    fn should_recreate(&self, name: &str) -> bool {
        // This key signs the credentials of all servers, so naming its directory is not enough to replace it.
        let is_signer = name.starts_with("provisioner/signer.");
        let covers = |path: &PathBuf| {
            Path::new(name).starts_with(path) && !(is_signer && path == Path::new("provisioner"))
        };
        self.paths_to_recreate.iter().any(covers) && !self.files.has(name)
    }

    /// Loads the key that signs the network's tokens, and refuses that of another network.
    pub(crate) fn issuer(&self) -> Result<SigningKey, SiteError> {
        let key = self.args.load_issuer(&self.files)?;
        if self.shared.issuer.is_some() && key.ed25519_public() != self.shared.issuer {
            let file = self.args.issuer.as_deref().unwrap_or(Path::new("offline/issuer.seed"));
            return Err(unusable(file, "it is not the seed of this network's issuer"));
        }
        Ok(key)
    }

    /// Loads the CA, and also returns the text of its key.
    pub(crate) fn authority(&self) -> Result<(Authority, Zeroizing<String>), SiteError> {
        self.args.load_authority(&self.files)
    }

    /// A configuration with which commands on this machine reach the instances.
    pub(crate) fn control_config_path(&self) -> PathBuf {
        install::control_file(self.dir.join(PROVISIONER_YAML))
    }
}
