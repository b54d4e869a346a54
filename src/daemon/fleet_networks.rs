//! Creates the settings and connections of the monitored entries of `fleet.networks`.
//!
//! Each entry starts from the settings of the section `fleet`, and replaces what it sets itself. Its links only carry
//! Choria requests and events: shared records, claims and operators' commands stay in the network `default`.

use std::sync::Arc;

use quartermaster_actors::broker::{
    ConnectHints, EventSubscription, Hint, LinkHandle, LinkSettings, Servers,
};
use quartermaster_actors::model::{NetworkName, OwnCredential};
use quartermaster_actors::vault::{
    CredentialFile, DeclaredNetworks, KnownNetwork, Security, TlsMode, VaultEnvironment, VaultFault,
    VaultSettings, VaultSeverity, examine_fleet, examine_keys, own_certificate,
};
use quartermaster_common::clock;
use quartermaster_common::supervise::{RestartPolicy, SupervisedChild};
use quartermaster_proto::helper::OwnBrokers;

use super::network::NetworkAccess;
use super::{service, settings};
use crate::config::settings::Config;
use crate::config::{FleetConfig, NetworkConfig};

/// A monitored entry of `fleet.networks`, with the sections from which it inherits.
pub(crate) struct MonitoredNetwork<'c> {
    pub name: NetworkName,
    entry: &'c NetworkConfig,
    fleet: &'c FleetConfig,
    config: &'c Config,
}

/// The connections to one such network, one for each collective.
pub(super) struct NetworkLinks {
    pub name: NetworkName,
    /// Its section of the configuration, which names it in logs and in the health summary.
    pub section: &'static str,
    pub hints: ConnectHints,
    pub links: Vec<LinkHandle>,
}

pub(crate) fn monitored(config: &Config) -> impl Iterator<Item = MonitoredNetwork<'_>> {
    config.fleet.iter().flat_map(move |fleet| {
        fleet.monitored_networks().map(move |(name, entry)| MonitoredNetwork { name, entry, fleet, config })
    })
}

pub(super) fn declared(config: &Config) -> DeclaredNetworks {
    DeclaredNetworks {
        directory: Arc::new(config.network_directory()),
        monitored: monitored(config).map(|network| (network.name.clone(), network.known_network())).collect(),
    }
}

/// Names of actors and configuration keys live as long as the process.
fn leak_name(text: String) -> &'static str {
    text.leak()
}

impl MonitoredNetwork<'_> {
    pub(crate) fn collectives(&self) -> &[String] {
        if self.entry.collectives.is_empty() { &self.fleet.collectives } else { &self.entry.collectives }
    }

    /// The name in its own client certificate, with which servers in this network see our requests.
    pub(crate) fn certname(&self) -> Option<String> {
        own_certificate(self.entry.certificate.as_ref()?)?.common_name
    }

    fn key(&self, name: &str) -> &'static str {
        leak_name(format!("{}.{name}", self.name.section()))
    }

    fn vault(&self) -> VaultSettings {
        let entry = self.entry;
        let mut settings = settings::fleet_vault(self.config, self.fleet);

        let replace = |file: &mut _, by: &Option<_>| {
            if let Some(by) = by {
                std::path::PathBuf::clone_from(file, by);
            }
        };
        match &mut settings.security {
            Security::Insecure => {}
            Security::File { certificate, key, ca } => {
                replace(certificate, &entry.certificate);
                replace(key, &entry.key);
                replace(ca, &entry.ca);
                settings.certname = self.certname().unwrap_or(settings.certname);
            }
            Security::Choria { token_file, seed_file, tls } => {
                replace(token_file, &entry.token_file);
                replace(seed_file, &entry.seed_file);
                tls.certificate = entry.certificate.clone().or(tls.certificate.take());
                tls.key = entry.key.clone().or(tls.key.take());
                tls.ca = entry.ca.clone().or(tls.ca.take());
                if tls.ca.is_some() {
                    settings.tls = TlsMode::Verify;
                }
            }
        }
        settings
    }

    fn known_network(&self) -> KnownNetwork {
        let addresses =
            self.entry.addresses().iter().map(|address| (address.host().to_owned(), address.port()));
        let token = self.entry.token_file.as_ref().or(self.fleet.token_file.as_ref());

        self.vault()
            .network()
            .with(true, self.collectives().to_vec(), token)
            .with_brokers(OwnBrokers { addresses: addresses.collect(), srv_domain: None })
            .with_callers(self.fleet.callers.clone())
    }

    fn hints(&self) -> ConnectHints {
        let hint = |name, help: &str| {
            let key = self.key(name);
            Hint { key, help: leak_name(format!("`{key}` {help}")) }
        };
        let login = if self.fleet.token_file.is_some() {
            hint("token_file", "must be a valid client token of this network's issuer")
        } else {
            hint("certificate", "must be a client certificate that this network's brokers accept")
        };

        ConnectHints {
            address: hint("server", "must be reachable: check the address, the broker and the firewall"),
            tls: hint("ca", "must be the CA of the broker's certificate"),
            login,
            ..settings::fleet_hints(self.config, self.fleet)
        }
    }

    /// Creates its links, whose actors are added to `children`.
    pub(super) fn connect(
        &self,
        access: &NetworkAccess,
        mut events: Vec<EventSubscription>,
        children: &mut Vec<Box<dyn SupervisedChild>>,
    ) -> NetworkLinks {
        let name = &self.name;
        let section = leak_name(name.section());
        let hints = self.hints();

        let vault = VaultSettings { position: leak_name(format!("network.{name}.vault")), ..self.vault() };
        let (vault, keeper) = vault.supervised(VaultEnvironment::system());
        children.push(Box::new(keeper));
        let parts = access.link_parts(Arc::new(vault), service::log_changes(section));

        let mut links = Vec::new();
        for collective in self.collectives() {
            let settings = LinkSettings {
                position: leak_name(format!("network.{name}.link_{collective}")),
                servers: Servers::List(self.entry.addresses().to_vec()),
                hints,
                // Only the first link subscribes, so that each event arrives once.
                events: std::mem::take(&mut events),
                ..settings::fleet_link(self.config, self.fleet, collective)
            };

            let link = LinkHandle::new(settings, parts.clone());
            children.push(Box::new(link.child(RestartPolicy::standard())));
            links.push(link);
        }
        NetworkLinks { name: name.clone(), section, hints, links }
    }

    /// The files that this entry sets itself and that can expire.
    pub(super) fn credentials(&self) -> NetworkCredentials {
        NetworkCredentials {
            section: self.name.section(),
            entry: self.entry.clone(),
            files: self.vault().credential_files(),
        }
    }

    /// Checks the files that this entry sets itself. Those that it inherits are checked with their own sections.
    pub(crate) fn examine(&self) -> Vec<VaultFault> {
        let now = clock::now();
        let mut found = Vec::new();

        if let Some((token, seed)) = self.entry.token_file.as_ref().zip(self.entry.seed_file.as_ref()) {
            found.extend(examine_fleet(token, seed, false, now));
        }
        if self.entry.certificate.is_some() || self.entry.ca.is_some() {
            let vault = self.vault();
            let mut tls_only = VaultSettings { tls: vault.tls, ..VaultSettings::new(&vault.certname) };
            match vault.security {
                Security::File { .. } => tls_only.security = vault.security,
                Security::Choria { tls, .. } => tls_only.own_tls = Some(tls),
                Security::Insecure => {}
            }
            found.extend(examine_keys(&tls_only, VaultSeverity::Warn, now));
        }

        let in_own_section = |fault: VaultFault| {
            let name = Some(last_part(fault.key)).filter(|name| self.entry.sets_credential(name))?;
            let key = self.key(name);
            Some(VaultFault { key, message: fault.message.replace(fault.key, key), ..fault })
        };
        found.into_iter().filter_map(in_own_section).collect()
    }
}

/// The keys of an entry are named like the last part of the corresponding keys of choria.cfg.
fn last_part(key: &str) -> &str {
    key.rsplit('.').next().unwrap_or(key)
}

/// Reads when the credentials of one network expire.
pub(super) struct NetworkCredentials {
    section: String,
    entry: NetworkConfig,
    files: Vec<CredentialFile>,
}

impl NetworkCredentials {
    pub(super) fn read(&self) -> impl Iterator<Item = OwnCredential> {
        self.files.iter().filter_map(CredentialFile::read).filter_map(|OwnCredential { key, expires }| {
            let name = last_part(&key);
            let is_own = key.starts_with("plugin.security.") && self.entry.sets_credential(name);
            is_own.then(|| OwnCredential { key: format!("{}.{name}", self.section), expires })
        })
    }
}
