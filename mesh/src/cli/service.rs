//! `quartermaster-mesh serve`: starts the service that lets machines join, runs rollouts and watches the
//! mesh.
//!
//! This file reads its settings and binds the listeners for metrics and the status page. The work itself is
//! in [`crate::control::service`].

use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::cli::LogArgs;
use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::exit::Exit;
use quartermaster_common::file::{SMALL_FILE, read_bytes};
use quartermaster_common::http::serve_http;
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::plan::Digest;

use super::daemon::{
    MetricsServer, listen, print_config_error, run_until_stopped, start_systemd_reporter, systemd_credential,
};
use super::site::SiteArgs;
use crate::control::service::{self, RunningService, ServeMetrics, ServeOptions, page_routes};
use crate::control::state::StateCopy;
use crate::error::MeshError;
use crate::format;
use crate::operator::{MAX_JWT_SECONDS, ServeSettings};

/// Shortest token for the page, in bytes.
const MIN_TOKEN: usize = 16;

#[derive(Debug, Clone, clap::Args)]
pub struct ServeArgs {
    /// Lifetime of the machines' credentials in seconds; they are renewed after half of that time
    #[arg(long, value_name = "SECONDS", default_value_t = MAX_JWT_SECONDS, value_parser = 5..=MAX_JWT_SECONDS)]
    login_lifetime: i64,
    /// Directory for the copy of the mesh's state, from which data that a broker loses is restored [default:
    /// systemd's StateDirectory, or `copy` in --site]
    #[arg(long = "state-dir", value_name = "DIR", env = "STATE_DIRECTORY")]
    state: Option<PathBuf>,
    /// How long an ephemeral machine must be offline before its keys and records are deleted; at least ten
    /// minutes
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_cfg_duration)]
    forget_after: Duration,
    /// How long an ephemeral machine must be offline before another can have its name, for tests
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_cfg_duration, hide = true)]
    reuse_after: Duration,
    /// Address for Prometheus metrics (path /metrics) [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    metrics: Option<String>,
    /// Address for the read-only web UI [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    page: Option<String>,
    /// File with the password for the web UI; required unless --page is a loopback address
    #[arg(long, value_name = "FILE", requires = "page")]
    page_token_file: Option<PathBuf>,
}

pub(super) fn run_service(site_args: &SiteArgs, args: &ServeArgs, log: &LogArgs) -> Exit {
    start(site_args, args, log).unwrap_or_else(|exit| exit)
}

/// Reads the file that `init` has written. The error is the exit code, and has already been printed.
fn read_settings(site_args: &SiteArgs) -> Result<ServeSettings, Exit> {
    let path =
        systemd_credential(ServeSettings::FILE).unwrap_or_else(|| site_args.site.join(ServeSettings::FILE));
    format::check_file_up_to(format::SERVICE_WITH_CA, &path, format::MEMBER)
        .map_err(|error| print_config_error(&error))?;

    let settings = match read_bytes(&path, SMALL_FILE) {
        Ok(text) => decode::<ServeSettings>(&text).map_err(|_| MeshError::Settings(path)),
        Err(_) if matches!(site_args.own_broker(), Err(MeshError::NoOwnBroker)) => {
            Err(MeshError::NoOwnBroker)
        }
        Err(source) => Err(MeshError::Read { path, source }),
    };

    let mut settings = settings.map_err(|error| print_config_error(&error))?;
    settings.servers = site_args.servers.clone().unwrap_or(settings.servers);
    Ok(settings)
}

/// Runs the service until it ends. The error is the exit code if it couldn't start.
fn start(site_args: &SiteArgs, args: &ServeArgs, log: &LogArgs) -> Result<Exit, Exit> {
    let settings = read_settings(site_args)?;
    let options = ServeOptions {
        jwt_seconds: args.login_lifetime,
        state: args.state.clone().unwrap_or_else(|| site_args.site.join(StateCopy::DIRECTORY)),
        reuse_after: args.reuse_after,
        forget_after: args.forget_after.max(args.reuse_after),
    };

    let metrics =
        args.metrics.as_deref().map(|address| MetricsServer::bind(address, ServeMetrics::new)).transpose()?;
    let page = args.page.as_deref().map(listen).transpose()?;
    let token = match &page {
        Some(page) => page_token(args, page).map_err(|error| print_config_error(&error))?,
        None => None,
    };

    // The reporter notifies systemd until it is dropped.
    let mut reporter = None;
    let on_start = |running: RunningService| {
        let connection = running.connection.clone();
        let running = Arc::new(running);
        if let Some((server, metrics)) = metrics {
            let running = Arc::clone(&running);
            server.serve(move || metrics.refresh(&running));
        }

        reporter =
            start_systemd_reporter(running.heartbeat.clone(), move || match connection.version_error() {
                Some(problem) => problem,
                None if connection.is_connected() => "connected".to_owned(),
                None => "waiting for the broker".to_owned(),
            });

        let Some(page) = page else { return };
        if let Ok(address) = page.local_addr() {
            tracing::info!(%address, "serving the web UI");
        }
        if let Err(error) = serve_http(vec![page], None, move |routes| page_routes(routes, running, token)) {
            tracing::warn!(%error, "could not start the listener for the web UI");
        }
    };

    let exit = |error: &MeshError| match error {
        // A restart doesn't repair a file.
        MeshError::Read { .. } => Exit::Config,
        _ => Exit::Failure,
    };
    Ok(run_until_stopped(log, None, |stop| service::run(settings, options, on_start, stop), exit))
}

/// The digest of the page's password.
fn page_token(args: &ServeArgs, page: &TcpListener) -> Result<Option<Digest>, MeshError> {
    let Some(path) = &args.page_token_file else {
        let is_local = page.local_addr().is_ok_and(|address| address.ip().is_loopback());
        return if is_local {
            Ok(None)
        } else {
            Err(MeshError::refused(
                "--page is not a loopback address, so the web UI needs a password: add --page-token-file",
            ))
        };
    };

    let token = read_bytes(path, SMALL_FILE).map_err(MeshError::read(path))?;
    if token.trim_ascii().len() < MIN_TOKEN {
        return Err(MeshError::refused(format!(
            "the web UI password in {} must have at least {MIN_TOKEN} characters",
            path.display()
        )));
    }
    Ok(Some(Digest::of(token.trim_ascii())))
}
