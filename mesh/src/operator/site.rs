//! The site directory: the controller's key, a key for each account, and the broker configuration generated from
//! them.
//!
//! A mesh's own broker trusts JWTs, so keys must be revoked there. Any other broker has a list of all keys in
//! its configuration, and refuses those that are no longer in it.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use nkeys::KeyPair;
use quartermaster_common::durable;
use quartermaster_common::file::{DATA_FILE, read_text};
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::nkey::PublicNkey;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::broker::{BrokerSettings, OwnBrokerSite};
use super::certificates::tls_settings;
use crate::broker::{BrokerCa, ConnectionSettings, Credentials};
use crate::control::members::FOREVER;
use crate::error::MeshError;
use crate::format;
use crate::signer::SigningNkey;

pub(super) const CONTROLLER: &str = "controller.nk";
const ACCOUNTS_DIRECTORY: &str = "accounts";
pub(super) const SETTINGS: &str = "site.json";
const BROKER_FILE: &str = "broker.conf";

pub(super) const COMMON_ACCOUNTS: [Account; 3] = [Account::Controller, Account::Vault, Account::Config];

/// The site directory. Only the owner can read the keys in it.
#[derive(Debug, Clone)]
pub struct Site {
    pub(super) dir: PathBuf,
}

/// Settings that are stored in the directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct SiteSettings {
    /// Comma-separated addresses of the brokers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub servers: Option<String>,
    /// Public key with which values are encrypted for the vault, as printed by `vault init`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub box_key: Option<String>,
    /// Set if the mesh has its own broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker: Option<BrokerSettings>,
    /// The CA of the brokers, if `init` has created one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_ca: Option<BrokerCa>,
}

impl SiteSettings {
    /// The version of a directory with these settings.
    const fn format(&self) -> u64 {
        match (&self.broker_ca, &self.broker) {
            (Some(_), _) => format::SITE_WITH_CA,
            (None, Some(_)) => format::STATE,
            (None, None) => format::CURRENT,
        }
    }
}

impl Site {
    /// Creates the directory, or adds what is missing in it.
    pub fn create(dir: &Path) -> Result<Self, MeshError> {
        let site = Self { dir: dir.to_owned() };
        site.check_format()?;

        let accounts = site.dir.join(ACCOUNTS_DIRECTORY);
        let created = durable::create_private_folder(&accounts);
        created.map_err(MeshError::write(&accounts))?;

        let controller = site.dir.join(CONTROLLER);
        if !controller.exists() {
            site.new_key(&controller)?;
        }
        for account in COMMON_ACCOUNTS {
            site.add(&account)?;
        }
        Ok(site)
    }

    pub fn open(dir: &Path) -> Result<Self, MeshError> {
        let site = Self { dir: dir.to_owned() };
        site.check_format()?;

        let controller = site.dir.join(CONTROLLER);
        let exists = controller.try_exists().map_err(MeshError::read(&controller))?;
        if exists { Ok(site) } else { Err(MeshError::NoSite(dir.to_owned())) }
    }

    /// Refuses the directory of a later release. The version in the settings is that of the whole directory;
    /// with an own broker, it is that of the state on the broker. Earlier releases wrote none, and their
    /// directories need no conversion.
    fn check_format(&self) -> Result<(), MeshError> {
        let highest_format = self.settings().map_or(format::SITE_WITH_CA, |settings| settings.format());
        Ok(format::check_file_up_to(highest_format, &self.dir.join(SETTINGS), format::MEMBER)?)
    }

    pub fn signer(&self) -> Result<SigningNkey, MeshError> {
        SigningNkey::read(&self.dir.join(CONTROLLER))
    }

    /// Reads the settings. They are empty if none were saved.
    pub fn settings(&self) -> Result<SiteSettings, MeshError> {
        self.settings_in(SETTINGS)
    }

    pub(super) fn settings_in(&self, name: &str) -> Result<SiteSettings, MeshError> {
        let path = self.dir.join(name);
        match read_text(&path, DATA_FILE) {
            Ok(text) => serde_json::from_str(&text).map_err(|_| MeshError::Settings(path)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(SiteSettings::default()),
            Err(source) => Err(MeshError::Read { path, source }),
        }
    }

    pub(crate) fn save_settings(&self, settings: &SiteSettings) -> Result<(), MeshError> {
        let file = format::Versioned { format: settings.format(), content: settings };
        let text = serde_json::to_string_pretty(&file).unwrap_or_default() + "\n";
        self.replace(&self.dir.join(SETTINGS), text.as_bytes(), 0o600)
    }

    /// Returns all accounts that have a key in the directory, sorted by name.
    pub fn accounts(&self) -> Result<Vec<Account>, MeshError> {
        let directory = self.dir.join(ACCOUNTS_DIRECTORY);
        let mut names = Vec::new();
        for entry in fs::read_dir(&directory).map_err(MeshError::read(&directory))? {
            let entry = entry.map_err(MeshError::read(&directory))?;
            names.extend(entry.file_name().into_string());
        }

        names.sort_unstable();
        Ok(names.iter().filter_map(|name| Account::parse(name).ok()).collect())
    }

    /// Returns the path for an account's key, whether or not it exists.
    pub fn path_of(&self, account: &Account) -> PathBuf {
        self.dir.join(ACCOUNTS_DIRECTORY).join(account.name())
    }

    /// Returns the connection settings of an account. Fails if the directory has no valid credentials for it.
    pub fn connection_settings(
        &self,
        account: &Account,
        servers: &str,
    ) -> Result<ConnectionSettings, MeshError> {
        let path = self.path_of(account);
        if !path.try_exists().map_err(MeshError::read(&path))? {
            let help = match account {
                Account::Controller | Account::Vault | Account::Config => {
                    "create them with `quartermaster-mesh init`"
                }
                _ => "create them with `quartermaster-mesh machine add NODE`",
            };
            return Err(MeshError::NoAccount { account: account.name(), help });
        }

        Credentials::read(&path).map_err(|_| MeshError::NoSeed(path.clone()))?;
        Ok(ConnectionSettings {
            servers: servers.to_owned(),
            account: account.clone(),
            credentials: Some(path),
        })
    }

    /// Creates a key for an account that has none. Returns true if it was created.
    pub fn add(&self, account: &Account) -> Result<bool, MeshError> {
        let path = self.path_of(account);
        if path.exists() {
            return Ok(false);
        }

        self.new_key(&path)?;
        Ok(true)
    }

    /// Replaces the key of an account.
    pub fn rotate(&self, account: &Account) -> Result<(), MeshError> {
        self.revoke(account)?;
        self.new_key(&self.path_of(account))
    }

    /// Deletes the key of an account. Returns true if there was one.
    pub fn remove(&self, account: &Account) -> Result<bool, MeshError> {
        self.revoke(account)?;
        let path = self.path_of(account);
        match fs::remove_file(&path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(MeshError::Write { path, source }),
        }
    }

    /// Returns the accounts of a node: its client, its engine, its tool runner and the providers on it.
    pub(crate) fn accounts_of_machine(&self, machine: &str) -> Result<Vec<Account>, MeshError> {
        Ok(self.accounts()?.into_iter().filter(|account| account.node() == Some(machine)).collect())
    }

    /// Writes the broker's configuration and returns its path.
    pub fn write_broker(&self) -> Result<PathBuf, MeshError> {
        if let Some(broker) = OwnBrokerSite::open(self)? {
            return broker.write_files();
        }

        let ca = self.settings()?.broker_ca;
        let user = |account: Account| {
            let key = SigningNkey::read(&self.path_of(&account))?;
            self.update_credentials(&account, Credentials::of_key(&key), ca.as_ref())?;
            Ok(User { account, key: key.public() })
        };
        let users = self.accounts()?.into_iter().map(user).collect::<Result<Vec<_>, MeshError>>()?;

        let path = self.dir.join(BROKER_FILE);
        let mut text = "# Written by `quartermaster-mesh`. Include this file in the broker's configuration, which must enable jetstream.\n"
            .to_owned()
            + &configuration(&users);
        if ca.is_some() {
            let dir = std::path::absolute(&self.dir).map_err(MeshError::read(&self.dir))?;
            let note = "# For the broker's other applications. The mesh itself always uses TLS.";
            let _ = write!(text, "tls {{ {} }}\n{note}\nallow_non_tls: true\n", tls_settings(&dir));
        }

        // The file contains only public keys, and the broker runs as a different user.
        self.replace(&path, text.as_bytes(), 0o644)?;
        Ok(path)
    }

    /// Writes the file of an account, unless it has this JWT and CA already. The accounts of the operator's own
    /// programs get no CA, because some NATS libraries take the whole file for the seed.
    pub(super) fn update_credentials(
        &self,
        account: &Account,
        credentials: Credentials,
        ca: Option<&BrokerCa>,
    ) -> Result<(), MeshError> {
        let is_for_library = matches!(account, Account::ToolRunner { .. } | Account::Provider { .. });
        let credentials = credentials.trusting(ca.filter(|_| !is_for_library));

        let path = self.path_of(account);
        let is_current = Credentials::read(&path).is_ok_and(|stored| {
            let has_credentials = credentials.jwt.is_none() || stored.jwt == credentials.jwt;
            has_credentials && stored.broker_ca == credentials.broker_ca
        });
        if is_current { Ok(()) } else { self.replace(&path, credentials.encode().as_bytes(), 0o600) }
    }

    /// Waits until no other command changes the mesh. The lock ends when the file is closed.
    pub fn lock(&self) -> Result<fs::File, MeshError> {
        let path = self.dir.join(CONTROLLER);
        let file = fs::File::open(&path).map_err(MeshError::read(&path))?;
        file.lock().map_err(MeshError::read(&path))?;
        Ok(file)
    }

    /// Records that the key of an account is revoked, forever because its JWT never expires. Does nothing
    /// without an own broker or a readable key.
    fn revoke(&self, account: &Account) -> Result<(), MeshError> {
        match (OwnBrokerSite::open(self)?, SigningNkey::read(&self.path_of(account))) {
            (Some(mut broker), Ok(key)) => {
                broker.settings.access.revoke(key.public(), FOREVER);
                broker.save()
            }
            _ => Ok(()),
        }
    }

    pub(super) fn new_key(&self, path: &Path) -> Result<(), MeshError> {
        let seed = KeyPair::new_user().seed().map(Zeroizing::new);
        let seed = seed.map_err(|_| MeshError::NoSeed(path.to_owned()))?;
        self.replace(path, &Zeroizing::new([seed.as_bytes(), b"\n"].concat()), 0o600)
    }

    /// Replaces a file atomically.
    pub(super) fn replace(&self, path: &Path, content: &[u8], mode: u32) -> Result<(), MeshError> {
        durable::replace_with_mode(path, content, mode, &self.dir).map_err(MeshError::write(path))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The program that logs in. It determines the permissions.
    pub account: Account,
    /// Public key with which it logs in.
    pub key: PublicNkey,
}

/// Returns the part of a nats-server configuration that defines these users, each with the permissions of
/// `Account::grant` and no others.
///
/// All users belong to one account of the broker, which must have JetStream enabled.
pub fn configuration(users: &[User]) -> String {
    let mut text = String::from("authorization {\n  users = [\n");
    for user in users {
        let grant = user.account.grant();
        // Writing to a string can't fail.
        let _ = write!(
            text,
            "    # {}\n    {{\n      nkey: {}\n      permissions: {{\n        publish: {{ allow: [\n{}        ] }}\n        \
             subscribe: {{ allow: [\n{}        ] }}\n      }}\n    }}\n",
            user.account.name(),
            user.key,
            subjects(&grant.publish),
            subjects(&grant.subscribe),
        );
    }
    text.push_str("  ]\n}\n");
    text
}

/// Quotes each subject, so that a dollar sign is literal.
fn subjects(subjects: &[String]) -> String {
    let mut text = String::new();
    for subject in subjects {
        let _ = writeln!(text, "          \"{subject}\"");
    }
    text
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn web1() -> Account {
        Account::Client { node: "web1.example".to_owned() }
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn the_directory_is_made_once_and_keeps_its_keys() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("mesh");
        assert!(matches!(Site::open(&dir), Err(MeshError::NoSite(_))));
        let public = Site::create(&dir).unwrap().signer().unwrap().public();
        let site = Site::create(&dir).unwrap();
        assert_eq!(site.signer().unwrap().public(), public);
        assert_eq!(site.accounts().unwrap(), [Account::Config, Account::Controller, Account::Vault]);
        assert_eq!(mode(&dir.join(CONTROLLER)), 0o600);
        assert_eq!(mode(&site.path_of(&Account::Vault)), 0o600);
        assert_eq!(mode(&dir), 0o700);
    }

    #[test]
    fn a_machine_comes_changes_and_goes() {
        let dir = tempfile::tempdir().unwrap();
        let site = Site::create(dir.path()).unwrap();
        let provider = Account::Provider { node: "web1.example".to_owned(), module: "postgres".to_owned() };
        assert!(site.add(&web1()).unwrap() && site.add(&provider).unwrap());
        assert!(!site.add(&web1()).unwrap(), "its key stays");
        assert_eq!(site.accounts_of_machine("web1.example").unwrap(), [provider, web1()]);
        let configured = || fs::read_to_string(site.write_broker().unwrap()).unwrap();
        let first = configured();
        assert!(first.contains("# provisioner.web1=2Eexample\n"), "{first}");
        assert_eq!(mode(&dir.path().join(BROKER_FILE)), 0o644);
        site.rotate(&web1()).unwrap();
        assert_ne!(configured(), first);
        assert!(site.remove(&web1()).unwrap() && !site.remove(&web1()).unwrap());
        assert!(!configured().contains("# provisioner.web1"));
        assert!(!first.contains("nkey: S"), "no seed is in it");
    }

    #[test]
    fn who_has_no_key_is_told_what_makes_one() {
        let dir = tempfile::tempdir().unwrap();
        let site = Site::create(dir.path()).unwrap();
        let error = site.connection_settings(&web1(), "x").unwrap_err().to_string();
        assert_eq!(
            error,
            "the account provisioner.web1=2Eexample has no credentials: create them with `quartermaster-mesh machine add NODE`"
        );
        assert!(site.connection_settings(&Account::Vault, "x").is_ok());
        fs::write(site.path_of(&Account::Vault), "x").unwrap();
        assert!(matches!(site.connection_settings(&Account::Vault, "x"), Err(MeshError::NoSeed(_))));
    }

    #[test]
    fn settings_are_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let site = Site::create(dir.path()).unwrap();
        assert_eq!(site.settings().unwrap(), SiteSettings::default());
        let settings = SiteSettings { servers: Some("a:4222".to_owned()), ..SiteSettings::default() };
        site.save_settings(&settings).unwrap();
        assert_eq!(site.settings().unwrap(), settings);
        fs::write(dir.path().join(SETTINGS), "x").unwrap();
        assert!(matches!(site.settings(), Err(MeshError::Settings(_))));
    }

    #[test]
    fn a_user_is_written_with_its_grant_alone() {
        let user = User {
            account: Account::ToolRunner { node: "web1.example".to_owned() },
            key: PublicNkey::user([0; 32]),
        };
        let key = user.key.to_string();
        assert_eq!(
            configuration(&[user]),
            format!(
                "authorization {{\n  users = [\n    # toolrunner.web1=2Eexample\n    {{\n      nkey: {key}\n      permissions: \
                 {{\n        publish: {{ allow: [\n          \"prov.ask.web1=2Eexample\"\n        ] }}\n        subscribe: {{ \
                 allow: [\n          \"prov.changed.web1=2Eexample.>\"\n          \
                 \"_INBOX_toolrunner.web1=2Eexample.>\"\n        ] }}\n      }}\n    }}\n  ]\n}}\n"
            )
        );
    }
}
