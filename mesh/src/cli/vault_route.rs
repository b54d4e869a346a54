//! Decides how a `vault` command reaches the vault: over a socket, or over the broker.
//!
//! One machine can run the vault of one mesh and have the keys of another. So a command with a site directory only
//! uses the socket of a vault that has the site's pin. A request over the broker is encrypted for the site's vault.

use std::path::{Path, PathBuf};

use quartermaster_mesh_proto::nkey::PublicNkey;

use super::site::{SITE, SiteArgs};
use crate::error::MeshError;
use crate::operator::Site;
use crate::vault::service::{AdminClient, SOCKET, VaultIdentity};

/// How a running vault is reached.
#[derive(Debug, Clone, clap::Args)]
pub struct SocketArgs {
    /// Socket of the running vault [default: vault/admin.sock in --site, /run/quartermaster-vault/admin.sock,
    /// or else the mesh's broker]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// The site directory, which has the mesh's keys. A socket is only used if its vault has this site's pin
    #[arg(long, value_name = "DIR", env = "QM_MESH_SITE", default_value = SITE)]
    site: PathBuf,
}

pub(super) enum VaultRoute {
    Socket {
        path: PathBuf,
        /// `None` for a vault of 0.6.0 or older.
        identity: Option<VaultIdentity>,
    },
    Broker,
}

impl SocketArgs {
    pub(super) fn site_args(&self) -> SiteArgs {
        SiteArgs { site: self.site.clone(), servers: std::env::var("QM_MESH_SERVER").ok() }
    }

    /// The socket comes first. Unless the operator has named it, the site's own broker is the fallback.
    pub(super) fn route(&self, has_broker: bool) -> Result<VaultRoute, MeshError> {
        let pin = self.pin()?;
        let may_use_broker = has_broker && self.socket.is_none();
        let path = self.socket_path();

        let shown = path.display();
        let identity = match AdminClient::connect(&path).map(AdminClient::identity) {
            Ok(reply) => reply.map_err(|error| format!("the vault on {shown} did not reply: {error}")),
            Err(error) => Err(format!("could not connect to the vault on {shown}: {error}")),
        };
        let checked = identity.map_err(MeshError::refused).and_then(|identity| {
            pin.map_or(Ok(()), |pin| check_pin(identity.as_ref(), &path, &self.site, pin))?;
            Ok(identity)
        });

        match checked {
            Ok(Some(identity)) if identity.is_standby && may_use_broker => Ok(VaultRoute::Broker),
            Ok(identity) => Ok(VaultRoute::Socket { path, identity }),
            Err(_) if may_use_broker => Ok(VaultRoute::Broker),
            Err(error) => Err(error),
        }
    }

    /// `None` if the command has no site directory, as on a machine that only runs the vault. A misspelled or
    /// unreadable `--site` is an error, unless `--socket` says which vault is meant.
    fn pin(&self) -> Result<Option<PublicNkey>, MeshError> {
        let is_optional = self.socket.is_some() || self.site == Path::new(SITE);
        match Site::open(&self.site).and_then(|site| site.signer()) {
            Ok(signer) => Ok(Some(signer.public())),
            Err(MeshError::NoSite(_) | MeshError::Read { .. }) if is_optional => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn socket_path(&self) -> PathBuf {
        if let Some(socket) = &self.socket {
            return socket.clone();
        }

        // Without the right to look for the site's socket, it is still chosen, so that the error names it.
        // The system's socket takes precedence then, if it exists.
        let in_site = self.site.join("vault/admin.sock");
        let may_exist = in_site.try_exists().unwrap_or_else(|_| !Path::new(SOCKET).exists());
        if may_exist { in_site } else { SOCKET.into() }
    }
}

/// Refuses the vault on `socket` unless it has the pin of the site directory `site`.
pub(super) fn check_pin(
    identity: Option<&VaultIdentity>,
    socket: &Path,
    site: &Path,
    pin: PublicNkey,
) -> Result<(), MeshError> {
    let (socket, site) = (socket.display(), site.display());
    match identity {
        Some(identity) if identity.pins.contains(&pin) => Ok(()),
        Some(_) => Err(MeshError::refused(format!(
            "the vault on {socket} does not have the pin of the site {site}: use the --site and the --socket of \
             the same mesh or, if this is that site's vault, start it with --pin {pin}"
        ))),
        None => Err(MeshError::refused(format!(
            "the vault on {socket} runs 0.6.0 or older, and cannot show that it belongs to the site {site}: \
             upgrade quartermaster-mesh and restart the vault"
        ))),
    }
}
