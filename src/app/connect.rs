//! Logs in to the broker once, for `check --connect`.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::link::{ConnectHints, Hint, LinkHandle, LinkState};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::supervise::{Overseer, OverseerSettings, RestartPolicy, Slot, SupervisedChild};
use quartermaster_actors::vault::{VaultEnvironment, VaultKeeper};

use super::build::build_link;
use super::{NetworkTimeouts, STOP_WITHIN, hints, rollout, service, settings};
use crate::config::Config;

/// Timeout for a login.
const CONNECT_WITHIN: Duration = Duration::from_secs(15);

/// Result of a successful login.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct ConnectReport {
    /// The broker that answered, as `host:port`.
    pub broker: String,
    pub name: String,
    /// The largest message it accepts, in bytes.
    pub max_payload: u64,
    /// True if clients without a login can send commands to this instance.
    pub control_open_to_all: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectError {
    /// The configuration key that most likely needs a change.
    pub key: &'static str,
    pub what: String,
    pub help: String,
}

/// Logs in once with the configured credentials, including those of `control` and `fleet`, and disconnects.
pub fn connect_check(config: &Config) -> Result<ConnectReport, ConnectError> {
    actix_rt::System::new().block_on(async {
        let recorder = Recorder::new(&config.site).map_err(|error| ConnectError {
            key: "site",
            what: quartermaster_actors::text::chain(&error),
            help: String::new(),
        })?;
        let vault = VaultKeeper::start_alone(settings::vault(config), VaultEnvironment::system());
        let discovery = Slot::new("discovery", 1);
        let link = build_link(config, NetworkTimeouts::default(), &vault, &recorder, &discovery);
        let mut children: Vec<Box<dyn SupervisedChild>> =
            vec![Box::new(link.child(RestartPolicy::standard()))];
        let control = config.control.enabled.then(|| service::link(config, &link, &mut children));
        let fleet = rollout::fleet_links(config, Vec::new(), &mut children);
        let overseer = Overseer::launch(OverseerSettings::default(), children, Arc::new(|_| ()));
        let report = log_in(config, &link, control.as_ref(), fleet.first()).await;
        overseer.stop(STOP_WITHIN).await;
        report
    })
}

async fn log_in(
    config: &Config,
    link: &LinkHandle,
    control: Option<&LinkHandle>,
    fleet: Option<&LinkHandle>,
) -> Result<ConnectReport, ConnectError> {
    let mut report = connected(link, hints::provisioning(config)).await?;
    if let Some((link, fleet)) = fleet.zip(config.fleet.as_ref()) {
        connected(link, hints::fleet(config, fleet))
            .await
            .map_err(|error| ConnectError { what: format!("login `fleet`: {}", error.what), ..error })?;
    }
    if let Some(control) = control {
        let hints = if config.control.has_login() {
            hints::control(&config.control)
        } else {
            hints::provisioning(config)
        };
        connected(control, hints)
            .await
            .map_err(|error| ConnectError { what: format!("control connection: {}", error.what), ..error })?;
        let drain = format!("{}.drain.{}", config.control.subject_prefix, config.identity);
        report.control_open_to_all = control.is_open_to_all(drain).await;
    }
    Ok(report)
}

async fn connected(link: &LinkHandle, hints: ConnectHints) -> Result<ConnectReport, ConnectError> {
    let connected = link.ready(CONNECT_WITHIN).await;
    let error = match link.snapshot().state {
        LinkState::Connected { server, server_name, max_payload } if connected => {
            return Ok(ConnectReport {
                broker: server,
                name: server_name,
                max_payload: u64::try_from(max_payload).unwrap_or(u64::MAX),
                control_open_to_all: false,
            });
        }
        LinkState::Connecting { last_error, .. } if !last_error.is_empty() => last_error,
        _ => format!("no broker answered within {} s", CONNECT_WITHIN.as_secs()),
    };
    // The link appends the matching hint to its errors. Split it off to find the key.
    let split =
        |hint: &Hint| Some((hint.key, error.strip_suffix(hint.help)?.trim_end_matches("; ").to_owned()));
    let ConnectHints { address, tls, no_tls, login } = hints;
    let (key, what, help) = [address, tls, no_tls, login]
        .iter()
        .find_map(|hint| split(hint).map(|(key, what)| (key, what, hint.help)))
        .unwrap_or((address.key, error.clone(), ""));
    Err(ConnectError { key, what, help: help.to_owned() })
}
