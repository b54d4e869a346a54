//! The two kinds of mesh, and the change of a site directory from one to the other.
//!
//! A broker of one kind refuses all credentials of the other, so the kind only changes on request, and the change
//! can be undone.

use std::fs;

use quartermaster_common::file::{DATA_FILE, read_bytes};
use quartermaster_mesh_proto::accounts::Account;
use zeroize::Zeroizing;

use super::site::SETTINGS;
use super::{ServeSettings, Site, SiteSettings};
use crate::broker::Credentials;
use crate::error::MeshError;
use crate::format;
use crate::signer::SigningNkey;

/// The last settings of a mesh that has left its own broker. They have its revocations.
const OWN_BROKER_SETTINGS_BACKUP: &str = "site.own-broker.json";

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum MeshKind {
    OwnBroker,
    FixedUsers,
}

impl Site {
    /// Returns `None` for a directory that has never been given a broker.
    pub(crate) fn kind(&self) -> Result<Option<MeshKind>, MeshError> {
        let settings = self.settings()?;
        if settings.broker.is_some() {
            return Ok(Some(MeshKind::OwnBroker));
        }
        if settings.servers.is_some() {
            return Ok(Some(MeshKind::FixedUsers));
        }

        // The keys may have been copied without the settings.
        let credentials = Credentials::read(&self.path_of(&Account::Controller));
        let has_jwt = credentials.is_ok_and(|credentials| credentials.jwt.is_some());
        Ok(has_jwt.then_some(MeshKind::OwnBroker))
    }

    /// Removes the credentials for the mesh's own broker. All keys stay. It is safe to run again after an
    /// error.
    pub(crate) fn leave_own_broker(&self) -> Result<(), MeshError> {
        let settings = self.settings()?;
        if settings.broker.is_some() {
            let path = self.dir.join(SETTINGS);
            let text = read_bytes(&path, DATA_FILE).map_err(MeshError::read(&path))?;
            self.replace(&self.dir.join(OWN_BROKER_SETTINGS_BACKUP), &text, 0o600)?;
        }

        // Each account's file is rewritten with only its private key, which drops the JWT.
        for account in self.accounts()? {
            let path = self.path_of(&account);
            let seed = SigningNkey::read(&path)?.text();
            self.replace(&path, &Zeroizing::new([seed.as_bytes(), b"\n"].concat()), 0o600)?;
        }

        let service = self.dir.join(ServeSettings::FILE);
        if service.exists() {
            fs::remove_file(&service).map_err(MeshError::write(&service))?;
        }
        self.save_settings(&SiteSettings { broker: None, ..settings })
    }

    /// What [`Self::leave_own_broker`] has kept, or empty settings.
    pub(crate) fn former_settings(&self) -> Result<SiteSettings, MeshError> {
        format::check_file_up_to(
            format::SITE_WITH_CA,
            &self.dir.join(OWN_BROKER_SETTINGS_BACKUP),
            format::MEMBER,
        )?;
        self.settings_in(OWN_BROKER_SETTINGS_BACKUP)
    }
}
