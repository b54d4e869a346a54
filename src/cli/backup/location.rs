//! Finds the state directory to back up. Only provisioner.yaml is read for that, so that a backup works without
//! credentials, and while other settings have errors.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::{BackupArgs, BackupError, could_not};
use crate::cli::check::service::InstalledService;
use crate::config::loading::load_yaml_only;
use crate::config::{ClusterMode, PACKAGED_FILE, initialised_file, why_default_is_inaccessible};
use crate::environment::{SystemContext, system_context};
use crate::site::install::destination;
use crate::unix_account::user_name;

pub(super) struct StateLocation {
    pub directory: PathBuf,
    /// The configuration says that the servers' records are in JetStream.
    pub is_shared: bool,
}

impl StateLocation {
    pub(super) fn find(args: &BackupArgs) -> Result<Self, BackupError> {
        let system = system_context();
        let location = match &args.state_dir {
            Some(directory) => Self { directory: system.absolute(directory), is_shared: false },
            None => Self::from_configuration(args.config.as_deref(), &system)?,
        };

        let directory = location.directory.display();
        match location.directory.read_dir() {
            Ok(_) => Ok(location),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(BackupError::Refused(format!(
                "the user `{}` cannot read {directory}: run the command as root or as the instance's user",
                user_name()
            ))),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(BackupError::Refused(format!(
                "{directory} does not exist: run the command on the instance's machine, or set --state-dir"
            ))),
            Err(error) => Err(could_not(format!("read {directory}"))(error)),
        }
    }

    fn from_configuration(chosen: Option<&Path>, system: &SystemContext<'_>) -> Result<Self, BackupError> {
        let service = InstalledService::installed().ok().flatten();
        let of_service = |variable: &str| service.as_ref()?.environment.get(variable).map(PathBuf::from);
        let service_file = of_service("CONFIG").unwrap_or_else(|| PACKAGED_FILE.into());

        // `site install` copies the files that were generated for the service, which uses that copy.
        let is_for_service = |file: &PathBuf| {
            file.parent().and_then(destination).as_deref() == Path::new(PACKAGED_FILE).parent()
        };
        let local = initialised_file(system).filter(|file| !is_for_service(file));
        let file = chosen.map(|file| system.absolute(file)).or(local).unwrap_or_else(|| service_file.clone());

        let config =
            load_yaml_only(&file).map_err(|faults| {
                let inaccessible = why_default_is_inaccessible(system).filter(|_| chosen.is_none());
                let fault = || faults.errors().next().map_or_default(|fault| fault.what.clone());
                BackupError::Refused(inaccessible.unwrap_or_else(|| {
                    format!("{}: {}; set --config or --state-dir", file.display(), fault())
                }))
            })?;

        let from_systemd = || of_service("STATE_DIRECTORY").filter(|_| file == service_file);
        let directory = config.state_dir.clone().or_else(from_systemd).ok_or_else(|| {
            BackupError::Refused(format!(
                "{} does not set `state_dir`: if the instance has a state directory, name it with --state-dir",
                file.display()
            ))
        })?;

        let is_shared =
            config.canary.shared || config.leader_election || config.cluster.mode != ClusterMode::Off;
        Ok(Self { directory: system.absolute(&directory), is_shared })
    }
}
