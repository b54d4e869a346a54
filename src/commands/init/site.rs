//! The checked command line of `init`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use quartermaster_actors::link::ServerAddress;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::network::PEER_PORT_OFFSET;
use quartermaster_vault_client::is_confidential;

use super::{InitArgs, InitError};

pub(super) const SERVICE_FOLDER: &str = "/etc/quartermaster";
pub(super) const SERVICE_GROUP: &str = "quartermaster";
const BROKER_FOLDER: &str = "/etc/choria/broker";

pub(super) struct NetworkPlan<'a> {
    pub args: &'a InitArgs,
    /// Absolute.
    pub dir: PathBuf,
    /// Host and port.
    pub brokers: Vec<(String, u16)>,
    /// The same as URLs, separated by commas.
    pub urls: String,
    pub uses_tokens: bool,
    /// Its brokers exist already.
    pub joins: bool,
}

impl<'a> NetworkPlan<'a> {
    pub(super) fn new(args: &'a InitArgs) -> Result<Self, InitError> {
        let refuse = |why: String| Err(InitError::Usage(why));
        let mut addresses: Vec<ServerAddress> = Vec::new();
        for text in &args.broker {
            let address =
                ServerAddress::parse(text).map_err(|error| InitError::Usage(format!("--broker: {error}")))?;
            let host = address.host();
            if text.contains('@') || (host.parse::<IpAddr>().is_err() && Identity::parse(host).is_err()) {
                return refuse("--broker: write a host name or an address, and optionally a port".to_owned());
            }
            addresses.push(ServerAddress::new(host.to_ascii_lowercase(), address.port()));
        }
        let brokers: Vec<_> =
            addresses.iter().map(|address| (address.host().to_owned(), address.port())).collect();
        let joins = args.issuer.is_some() || args.ca.is_some();
        if brokers
            .iter()
            .enumerate()
            .any(|(index, broker)| brokers.iter().take(index).any(|other| other == broker))
        {
            return refuse("--broker: one broker is listed twice".to_owned());
        }
        if brokers.len() == 2 && !joins {
            return refuse("--broker: list one broker or three; of two, JetStream needs both".to_owned());
        }
        if brokers.len() > 1
            && !joins
            && brokers.iter().any(|(_, port)| port.checked_add(PEER_PORT_OFFSET).is_none())
        {
            return refuse(format!(
                "--broker: the port is too high; brokers reach each other {PEER_PORT_OFFSET} above it"
            ));
        }
        if let Some(name) = args.names.iter().find(|name| !Identity::is_pattern(name)) {
            return refuse(format!(
                "--names: no server can match {name:?}; write a host name in which * stands for any text"
            ));
        }
        if args.vault.as_ref().is_some_and(|address| !address.parse().is_ok_and(|url| is_confidential(&url)))
        {
            return refuse("--vault: write https://HOST:PORT, or http:// for one on this machine".to_owned());
        }
        if args.issuer.is_some() && args.ca.is_some() {
            return refuse(
                "use either --issuer or --ca; --broker-ca verifies the brokers of an issuer".to_owned(),
            );
        }
        if args.jwt.is_some() && args.issuer.is_none() && args.jwt_cert.is_none() {
            return refuse("--jwt needs --issuer, or --ca and --jwt-cert".to_owned());
        }
        if args.broker_folder.as_ref().is_some_and(|folder| !folder.is_absolute()) {
            return refuse("--broker-folder must begin with /".to_owned());
        }
        let dir = std::path::absolute(&args.dir)
            .map_err(|source| InitError::Write { path: args.dir.clone(), source })?;
        let is_plain = |path: &Path| path.to_str().is_some_and(|text| !text.contains(char::is_control));
        if !args.broker_folder.iter().chain([&dir]).all(|path| is_plain(path)) {
            return refuse("Choria's configuration cannot name a folder with such characters".to_owned());
        }
        let urls = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let uses_tokens = !(args.certificates || args.vault.is_some() || args.ca.is_some());
        Ok(Self { args, dir, brokers, urls, uses_tokens, joins })
    }

    /// Where the provisioner's files will be.
    pub(super) fn provisioner_folder(&self) -> String {
        if self.args.service {
            SERVICE_FOLDER.to_owned()
        } else {
            self.dir.join("provisioner").display().to_string()
        }
    }

    /// Where the broker's files will be.
    pub(super) fn broker_folder(&self) -> String {
        match &self.args.broker_folder {
            Some(folder) => folder.display().to_string(),
            None if self.args.service || self.joins || self.brokers.len() > 1 => BROKER_FOLDER.to_owned(),
            None => self.dir.join("broker").display().to_string(),
        }
    }

    /// Where the files of this broker are written.
    pub(super) fn folder_of(&self, (host, port): &(String, u16)) -> String {
        match self.brokers.iter().filter(|(other, _)| other == host).count() {
            _ if self.brokers.len() == 1 => "broker".to_owned(),
            1 => format!("broker/{host}"),
            _ => format!("broker/{host}-{port}"),
        }
    }

    /// The group that the provisioner's files can be given to.
    pub(super) fn service_group(&self) -> Option<u32> {
        let may = self.args.service && rustix::process::geteuid().is_root();
        may.then(|| uzers::get_group_by_name(SERVICE_GROUP)).flatten().map(|group| group.gid())
    }
}
