//! `quartermaster init`: creates everything that a Choria network with Quartermaster needs, or renews its logins.
//!
//! `site` checks the command line, `network` decides on the files, `keys` makes their keys and `texts` their configuration, and
//! `files` writes them. `mesh` adds a mesh.

mod files;
mod keys;
mod mesh;
mod network;
mod renew;
mod site;
mod texts;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_proto::choria::authority::AuthorityError;
use quartermaster_proto::choria::chain::IssueError;
use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::duration::parse_duration;
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::text::causes;

use self::site::NetworkPlan;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "It overwrites nothing, except for the logins that --renew replaces. docs/init.md explains each file."
)]
pub struct InitArgs {
    /// The broker as servers reach it, or three of them, separated by commas
    #[arg(
        long,
        value_name = "HOST[:PORT]",
        value_delimiter = ',',
        required_unless_present = "renew",
        conflicts_with = "renew"
    )]
    broker: Vec<String>,
    /// The servers that may join; * stands for any text
    #[arg(
        long,
        value_name = "PATTERN",
        value_delimiter = ',',
        required_unless_present = "renew",
        conflicts_with = "renew"
    )]
    names: Vec<String>,
    /// Use certificates instead of tokens
    #[arg(long, conflicts_with_all = ["issuer", "renew"])]
    certificates: bool,
    /// Let this Vault or OpenBao sign the certificates of servers
    #[arg(long, value_name = "URL", conflicts_with_all = ["issuer", "renew"])]
    vault: Option<String>,
    /// Bind each name to one machine, and give new names only to machines with an invitation
    #[arg(long, conflicts_with = "renew")]
    admission: bool,
    /// Also create a mesh with this broker, or with three; every server joins it
    #[arg(long, value_name = "[tls://]HOST:PORT,...", conflicts_with = "renew")]
    mesh: Option<String>,
    /// The folder for the files
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Prepare the provisioner's files for the packaged service, in /etc/quartermaster
    #[arg(long, conflicts_with = "renew")]
    service: bool,
    /// Where the broker's files will be [default: where they are written; with --service, --ca or several brokers /etc/choria/broker]
    #[arg(long, value_name = "DIR", conflicts_with = "renew")]
    broker_folder: Option<PathBuf>,
    /// The address of the web page
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8322", conflicts_with = "renew")]
    listen: SocketAddr,
    /// How long the logins of provisioner, brokers and client are valid
    #[arg(long, value_name = "TIME", default_value = "2y", value_parser = validity)]
    validity: Duration,
    /// Replace these logins with new ones for the same keys; needs the keys in offline/, --issuer or --ca
    #[arg(long)]
    renew: bool,
    /// File with the seed of the network's issuer
    #[arg(long, value_name = "FILE", help_heading = "An existing network")]
    issuer: Option<PathBuf>,
    /// File with the certificate of the network's CA, followed by those above it
    #[arg(long, value_name = "FILE", help_heading = "An existing network")]
    ca: Option<PathBuf>,
    /// File with the key of that CA [default: the same name with .key, else the same file]
    #[arg(long, value_name = "FILE", requires = "ca", help_heading = "An existing network")]
    ca_key: Option<PathBuf>,
    /// With --issuer: file with the CA that verifies the brokers
    #[arg(
        long,
        value_name = "FILE",
        requires = "issuer",
        conflicts_with = "renew",
        help_heading = "An existing network"
    )]
    broker_ca: Option<PathBuf>,
    /// File with the provisioning password that the brokers have already
    #[arg(long, value_name = "FILE", conflicts_with = "renew", help_heading = "An existing network")]
    password_file: Option<PathBuf>,
    /// The provisioning.jwt that images have already
    #[arg(long, value_name = "FILE", conflicts_with = "renew", help_heading = "An existing network")]
    jwt: Option<PathBuf>,
    /// With --ca: file with the certificate that verifies it
    #[arg(
        long,
        value_name = "FILE",
        requires = "jwt",
        requires = "ca",
        help_heading = "An existing network"
    )]
    jwt_cert: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
enum InitError {
    /// The command line is wrong.
    #[error("{0}")]
    Usage(String),
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{} cannot be used: {why}", path.display())]
    Unusable { path: PathBuf, why: String },
    #[error("{} exists, so nothing was written: use another --dir, or --renew for new logins", .0.display())]
    Exists(PathBuf),
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
    #[error("quartermaster-mesh could not create the mesh: {0}")]
    Mesh(String),
    #[error("failed to create a key")]
    Key(#[from] rcgen::Error),
    #[error(transparent)]
    Certificate(#[from] AuthorityError),
    #[error(transparent)]
    Token(#[from] IssueError),
    #[error("the system did not provide random bytes")]
    Randomness,
}

fn validity(text: &str) -> Result<Duration, String> {
    let validity = parse_duration(text).map_err(|error| error.to_string())?;
    if validity.as_secs() == 0 { Err("it must be at least a second".to_owned()) } else { Ok(validity) }
}

pub fn run(args: &InitArgs, out: &mut Out) -> Exit {
    match if args.renew { renew::renew(args) } else { create(args) } {
        Ok(report) => {
            out.text(&report);
            Exit::Success
        }
        Err(error) => {
            say(&format!("error: {}\n", causes(&error)));
            if matches!(error, InitError::Usage(_)) { Exit::Usage } else { Exit::Failure }
        }
    }
}

fn create(args: &InitArgs) -> Result<String, InitError> {
    let site = NetworkPlan::new(args)?;
    let mesh = args.mesh.as_ref().map(|_| site.dir.join(mesh::FOLDER));
    if let Some(folder) = mesh.as_ref().filter(|folder| folder.symlink_metadata().is_ok()) {
        return Err(InitError::Exists(folder.clone()));
    }
    let files =
        network::files(&site).and_then(|files| files.create(&site.dir, site.service_group()).map(|()| files));
    if let Some(folder) = mesh.filter(|_| files.is_err()) {
        drop(std::fs::remove_dir_all(folder));
    }
    Ok(texts::report(&site, &files?))
}
