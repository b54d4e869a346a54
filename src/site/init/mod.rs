//! `quartermaster init`: creates the site directory, with everything that a Choria network with Quartermaster
//! needs, or renews the credentials in it.
//!
//! The command turns its options into a description (site.yaml), from which [`Site`] generates the files. `network`
//! generates or loads the keys of the whole network, and `mesh` adds the optional mesh.

mod mesh;
mod network;
mod report;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;

use crate::site::renew::renew;
use crate::site::{Description, DescriptionError, FolderArgs, Site, SiteError, finish};

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "`init` never overwrites a file, except for the credentials that --renew replaces. \
         docs/production.md#the-files explains each file.")]
pub struct InitArgs {
    /// Address at which servers reach the broker; for a cluster, three addresses separated by commas
    #[arg(
        long,
        value_name = "HOST[:PORT]",
        value_delimiter = ',',
        required_unless_present = "renew",
        conflicts_with = "renew"
    )]
    broker: Vec<String>,
    /// Names of the servers that may enroll; * is a wildcard
    #[arg(
        long,
        value_name = "PATTERN",
        value_delimiter = ',',
        required_unless_present = "renew",
        conflicts_with = "renew"
    )]
    names: Vec<String>,
    /// Authenticate with X.509 certificates instead of JWTs
    #[arg(long, conflicts_with_all = ["issuer", "renew"])]
    certificates: bool,
    /// Sign server certificates with this Vault or OpenBao
    #[arg(long, value_name = "URL", conflicts_with_all = ["issuer", "renew"])]
    vault: Option<String>,
    /// Bind each server name to an SSH host key, and require an invitation (join token) for new names
    #[arg(long, conflicts_with = "renew")]
    admission: bool,
    /// Also create a mesh, which manages files on every server, with this NATS broker or cluster of three
    #[arg(long, value_name = "[tls://]HOST:PORT,...", conflicts_with = "renew")]
    mesh: Option<String>,
    /// The site directory, in which the files are created
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Generate the provisioner's files for the systemd service, which reads them from /etc/quartermaster
    #[arg(long, conflicts_with = "renew")]
    service: bool,
    /// Generate the provisioner's files for the Helm chart
    #[arg(long, conflicts_with_all = ["renew", "service"])]
    kubernetes: bool,
    /// Let servers in provisioning mode find the brokers through the SRV records of this domain
    #[arg(long, value_name = "DOMAIN", conflicts_with_all = ["renew", "jwt"])]
    srv_domain: Option<String>,
    /// Directory from which the broker will read its files [default: where they are written, or /etc/choria/broker
    /// with --service, --kubernetes, --issuer, --ca or several brokers]
    #[arg(long, value_name = "DIR", conflicts_with = "renew")]
    broker_folder: Option<PathBuf>,
    /// Listen address of the web UI
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8322", conflicts_with = "renew")]
    listen: SocketAddr,
    /// How long the credentials of the provisioner, the brokers and the operators are valid
    #[arg(long, value_name = "TIME", default_value = "2y", value_parser = Description::parse_validity)]
    validity: Duration,
    /// Renew the credentials of the provisioner, the brokers and the operators, keeping their keys; needs offline/,
    /// --issuer or --ca
    #[arg(long)]
    renew: bool,
    /// File with the seed of the network's issuer
    #[arg(long, value_name = "FILE", help_heading = "An existing network")]
    issuer: Option<PathBuf>,
    /// File with the certificate of the network's CA, followed by the rest of its chain
    #[arg(long, value_name = "FILE", help_heading = "An existing network")]
    ca: Option<PathBuf>,
    /// File with the CA's private key [default: the --ca file with the extension .key, else the --ca file itself]
    #[arg(long, value_name = "FILE", requires = "ca", help_heading = "An existing network")]
    ca_key: Option<PathBuf>,
    /// File with the CA certificate that verifies the brokers; required with --issuer
    #[arg(
        long,
        value_name = "FILE",
        requires = "issuer",
        conflicts_with = "renew",
        help_heading = "An existing network"
    )]
    broker_ca: Option<PathBuf>,
    /// File with the provisioning password that the brokers already use
    #[arg(long, value_name = "FILE", conflicts_with = "renew", help_heading = "An existing network")]
    password_file: Option<PathBuf>,
    /// The provisioning.jwt that your machine images already contain
    #[arg(long, value_name = "FILE", conflicts_with = "renew", help_heading = "An existing network")]
    jwt: Option<PathBuf>,
    /// With --ca: file with the certificate that verifies the --jwt file
    #[arg(
        long,
        value_name = "FILE",
        requires = "jwt",
        requires = "ca",
        help_heading = "An existing network"
    )]
    jwt_cert: Option<PathBuf>,
}

pub(crate) fn run(args: &InitArgs, out: &mut Out) -> Exit {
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
