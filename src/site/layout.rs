//! Where the files of a site are written, and where they are used.
//!
//! Files are written below the site directory, and often copied to another machine. Their install directory is the
//! absolute path at which they are used, and so the one that the generated configurations contain.
//!
//! If the site has joined an existing network, the brokers are not its own, and share one directory of additions.

use std::collections::BTreeSet;
use std::path::Path;

use quartermaster_actors::broker::ServerAddress;

use super::Description;
use super::description::{FIRST_ADMIN, HERE};
use super::networks::DEFAULT_NETWORK;
use crate::daemon::operators::OperatorRole;

pub(super) const SERVICE_FOLDER: &str = "/etc/quartermaster";
pub(super) const SERVICE_STATE: &str = "/var/lib/quartermaster";
const BROKER_FOLDER: &str = "/etc/choria/broker";
pub(super) const BROKER_DATA: &str = "/var/lib/choria/broker";

/// An admin or a reader.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct SiteOperator {
    pub name: String,
    pub role: OperatorRole,
    /// The directory with the operator's credentials, relative to the site.
    pub folder: String,
}

impl SiteOperator {
    /// The files of the credentials, without their endings.
    pub(super) fn stem(&self) -> String {
        format!("{}/{}", self.folder, self.file_stem())
    }

    pub(super) const fn file_stem(&self) -> &'static str {
        match self.role {
            OperatorRole::Admin => "admin",
            OperatorRole::Reader => "reader",
        }
    }
}

impl Description {
    /// Whether the provisioner runs as the packaged service or from the Helm chart, which have fixed paths.
    pub(super) const fn is_packaged(&self) -> bool {
        self.service || self.kubernetes
    }

    pub(crate) fn provisioner_install_dir(&self, site_dir: &Path) -> String {
        match &self.provisioner_folder {
            Some(folder) => folder.clone(),
            None if self.is_packaged() => SERVICE_FOLDER.to_owned(),
            None => site_dir.join("provisioner").display().to_string(),
        }
    }

    pub(super) fn state_dir(&self, site_dir: &Path) -> String {
        if self.is_packaged() {
            SERVICE_STATE.to_owned()
        } else {
            self.provisioner_install_dir(site_dir) + "/state"
        }
    }

    /// Relative to the site directory.
    pub(super) fn broker_subdirectory(&self, broker: &ServerAddress) -> String {
        let folder = match self.network_of(broker) {
            DEFAULT_NETWORK => "broker".to_owned(),
            network => format!("networks/{network}/broker"),
        };
        if self.peers_of(broker).len() == 1 || self.is_foreign(broker) {
            return folder;
        }
        format!("{folder}/{}", self.short_name(broker))
    }

    /// The broker's host, with the port if that is needed to tell it from the others in its network.
    pub(super) fn short_name(&self, broker: &ServerAddress) -> String {
        match self.peers_of(broker).iter().filter(|other| other.host() == broker.host()).count() {
            1 => broker.host().to_owned(),
            _ => format!("{}-{}", broker.host(), broker.port()),
        }
    }

    pub(crate) fn broker_install_dir(&self, site_dir: &Path, broker: &ServerAddress) -> String {
        match self.broker_folder.as_deref() {
            // Only a single broker beside a provisioner that is started by hand runs from the site directory.
            None if self.is_packaged() || self.joined || self.peers_of(broker).len() > 1 => {
                BROKER_FOLDER.to_owned()
            }
            None | Some(HERE) => site_dir.join(self.broker_subdirectory(broker)).display().to_string(),
            Some(folder) => folder.to_owned(),
        }
    }

    /// Where JetStream keeps its data. Each of the `resets` to empty storage takes a new, numbered directory, so the
    /// old data stays on disk.
    pub(super) fn broker_store(&self, site_dir: &Path, broker: &ServerAddress, resets: u32) -> String {
        let install_dir = self.broker_install_dir(site_dir, broker);
        let folder = match &self.broker_data {
            Some(folder) => folder.clone(),
            // Data doesn't belong in /etc.
            None if install_dir.starts_with("/etc/") => BROKER_DATA.to_owned(),
            None => format!("{install_dir}/streams"),
        };
        if resets == 0 { folder } else { format!("{folder}-{}", resets.saturating_add(1)) }
    }

    /// Whether two brokers on one host would use the same directory for their data.
    pub(super) fn has_colliding_brokers(&self, site_dir: &Path) -> bool {
        let mut stores = BTreeSet::new();
        self.own_brokers()
            .any(|broker| !stores.insert((broker.host(), self.broker_store(site_dir, broker, 0))))
    }

    /// The host of a broker, followed by those that it had before it was renamed, which servers may still
    /// use.
    pub(super) fn hosts_of(&self, broker: &ServerAddress) -> Vec<String> {
        let mut hosts = vec![broker.host().to_owned()];
        for (old, new) in &self.former_brokers {
            if new == broker && !hosts.iter().any(|host| host == old.host()) {
                hosts.push(old.host().to_owned());
            }
        }
        hosts
    }

    /// The URLs of a network's brokers, separated by commas.
    pub(super) fn urls(&self, network: &str) -> String {
        self.brokers_in(network).iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    pub(super) fn operators(&self) -> Vec<SiteOperator> {
        let operator = |name: &String, role| SiteOperator {
            name: name.clone(),
            role,
            folder: if name == FIRST_ADMIN { "client".to_owned() } else { format!("clients/{name}") },
        };

        let admins = self.admins.iter().map(|name| operator(name, OperatorRole::Admin));
        admins.chain(self.readers.iter().map(|name| operator(name, OperatorRole::Reader))).collect()
    }

    /// The name in a client's certificate or token. Servers only accept certificates of callers with this ending.
    pub(super) fn caller(&self, name: &str) -> String {
        if self.uses_tokens() { name.to_owned() } else { format!("{name}.mcollective") }
    }
}
