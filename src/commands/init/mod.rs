//! `quartermaster init`: creates everything that a Choria network with Quartermaster needs, or renews its
//! logins.
//!
//! It turns its command line into a description, from which `commands::site` makes the site. `network` makes
//! or loads the keys of the whole network, and `mesh` adds the optional mesh.

mod mesh;
mod network;
mod report;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_runtime::cli::out::Out;
use quartermaster_runtime::exit::Exit;

use crate::commands::site::renew::renew;
use crate::commands::site::{Description, DescriptionError, FolderArgs, Site, SiteError, finish};

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "It overwrites nothing, except for the logins that --renew replaces. docs/production.md#the-files explains each file."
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
    /// Prepare the provisioner's files for the replicas of the Helm chart
    #[arg(long, conflicts_with_all = ["renew", "service"])]
    kubernetes: bool,
    /// Let provisioning.jwt name this domain, whose SRV records name the brokers
    #[arg(long, value_name = "DOMAIN", conflicts_with_all = ["renew", "jwt"])]
    srv_domain: Option<String>,
    /// Where the broker's files will be [default: where they are written; with --service, --ca or several
    /// brokers /etc/choria/broker]
    #[arg(long, value_name = "DIR", conflicts_with = "renew")]
    broker_folder: Option<PathBuf>,
    /// The address of the web page
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8322", conflicts_with = "renew")]
    listen: SocketAddr,
    /// How long the logins of provisioner, brokers and client are valid
    #[arg(long, value_name = "TIME", default_value = "2y", value_parser = Description::parse_validity)]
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

pub fn run(args: &InitArgs, out: &mut Out) -> Exit {
    let folder = FolderArgs {
        dir: args.dir.clone(),
        issuer: args.issuer.clone(),
        ca: args.ca.clone(),
        ca_key: args.ca_key.clone(),
        ..FolderArgs::default()
    };

    let report = if args.renew { renew(&folder, args.validity) } else { create(args, &folder) };
    finish(report, out)
}

/// Writes the files of a new site, and returns the text for the user.
fn create(args: &InitArgs, folder: &FolderArgs) -> Result<String, SiteError> {
    // The error names a key of site.yaml, but the user has typed an option.
    let description = describe(args).map_err(|DescriptionError { key, why }| {
        let option = if key == "brokers" { "broker".to_owned() } else { key.replace('_', "-") };
        SiteError::Usage(format!("--{option}: {why}"))
    })?;

    let mut site = Site::new(folder, description)?;
    network::prepare(args, &mut site)?;

    match &args.mesh {
        Some(brokers) => create_with_mesh(&mut site, brokers)?,
        None => site.create()?,
    }
    Ok(report::report(args, &site))
}

/// The mesh comes first, because the site's rules contain its settings. A failure removes it again.
fn create_with_mesh(site: &mut Site, brokers: &str) -> Result<(), SiteError> {
    let folder = site.dir.join(mesh::FOLDER);
    if folder.symlink_metadata().is_ok() {
        return Err(SiteError::Exists(folder));
    }

    mesh::check_ports(site, brokers)?;
    let created = mesh::create(site, brokers).and_then(|settings| {
        site.shared.mesh = settings;
        site.create()
    });
    if created.is_err() {
        drop(std::fs::remove_dir_all(folder));
    }
    created
}

/// Turns the options into a description, with the same checks as for site.yaml.
fn describe(args: &InitArgs) -> Result<Description, DescriptionError> {
    let mut description = Description {
        certificates: args.certificates || args.vault.is_some() || args.ca.is_some(),
        // An existing issuer (the key that signs tokens) or CA means that the network and its brokers exist.
        joined: args.issuer.is_some() || args.ca.is_some(),
        admission: args.admission,
        validity: args.validity,
        service: args.service,
        kubernetes: args.kubernetes,
        listen: args.listen,
        ..Description::default()
    };

    description.set("brokers", &args.broker.join(","))?;
    description.set("names", &args.names.join(","))?;
    description.set("vault", args.vault.as_deref().unwrap_or_default())?;
    description.set("srv_domain", args.srv_domain.as_deref().unwrap_or_default())?;
    description.set("broker_folder", &args.broker_folder.clone().unwrap_or_default().to_string_lossy())?;

    description.check()?;
    Ok(description)
}
