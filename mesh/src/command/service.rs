//! `quartermaster-mesh serve`.

use quartermaster_runtime::cli::LogArgs;
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::file::{SMALL_FILE, read_bytes};

use super::daemon::{failed, serve, systemd_credential, watched};
use super::site::SiteArgs;
use crate::bus::Bus;
use crate::error::MeshError;
use crate::operator::{MAX_LOGIN_SECONDS, ServeSettings};
use crate::service;
use crate::wire::message::decode;

#[derive(Debug, Clone, clap::Args)]
pub struct ServeArgs {
    /// Seconds for which the logins of machines are valid; they are renewed after half of that
    #[arg(long, value_name = "SECONDS", default_value_t = MAX_LOGIN_SECONDS, value_parser = 5..=MAX_LOGIN_SECONDS)]
    login_lifetime: i64,
}

pub(super) fn run_service(site_args: &SiteArgs, args: &ServeArgs, log: &LogArgs) -> Exit {
    let path =
        systemd_credential(ServeSettings::FILE).unwrap_or_else(|| site_args.site.join(ServeSettings::FILE));
    let settings = match read_bytes(&path, SMALL_FILE) {
        Ok(text) => decode::<ServeSettings>(&text).map_err(|_| MeshError::Settings(path)),
        Err(_) if matches!(site_args.own_broker(), Ok(None)) => Err(MeshError::NoOwnBroker),
        Err(source) => Err(MeshError::Read { path, source }),
    };
    let Ok(mut settings) = settings.map_err(|error| failed(&error)) else { return Exit::Config };
    settings.servers = site_args.servers.clone().unwrap_or(settings.servers);
    let mut reporter = None;
    let begun = |heartbeat, bus: Bus| {
        reporter = watched(heartbeat, move || {
            if bus.is_connected() { "connected" } else { "waiting for the broker" }.to_owned()
        });
    };
    serve(log, None, |stop| service::run(settings, args.login_lifetime, begun, stop), |_| Exit::Failure)
}
