//! Hints about which key or option to change when no broker can be reached.

use quartermaster_actors::link::{ConnectHints, Hint, Servers};
use quartermaster_actors::vault::{PROVISIONER_USER, Security};

use crate::config::{Config, ControlConfig, FleetConfig};

const fn hint(key: &'static str, help: &'static str) -> Hint {
    Hint { key, help }
}

/// For the provisioning connection.
pub(super) fn provisioning(config: &Config) -> ConnectHints {
    ConnectHints {
        address: match config.broker.servers {
            Servers::List(_) => hint(
                "plugin.choria.middleware_hosts",
                "check `plugin.choria.middleware_hosts`, the network and the firewall",
            ),
            Servers::Srv { .. } => hint(
                "plugin.choria.middleware_hosts",
                "set `plugin.choria.middleware_hosts`, or correct the SRV records of `plugin.choria.srv_domain`",
            ),
        },
        tls: match config.security {
            Security::Insecure => hint(
                "choria_insecure",
                "the broker requires TLS: remove `choria_insecure` and set `plugin.security.provider`",
            ),
            Security::File { .. } => hint(
                "plugin.security.file.ca",
                "`plugin.security.file.ca` must be the CA of the broker's certificate",
            ),
            Security::Choria { .. } => hint(
                "plugin.security.choria.ca",
                "`plugin.security.choria.ca` must be the CA of the broker's certificate",
            ),
        },
        no_tls: hint(
            "choria_insecure",
            "enable TLS in the broker, or set `choria_insecure: true` for a network without it",
        ),
        login: match (&config.broker.password, config.broker.user.as_deref()) {
            (Some(_), Some(user)) if user != PROVISIONER_USER => {
                hint("plugin.nats.pass", "correct `plugin.nats.user` and `plugin.nats.pass`")
            }
            _ => hint(
                "broker_provisioning_password",
                "`broker_provisioning_password` must be the broker's `plugin.choria.network.provisioning.client_password`",
            ),
        },
    }
}

/// For the connections to running servers.
pub(super) fn fleet(config: &Config, fleet: &FleetConfig) -> ConnectHints {
    let mut hints = provisioning(config);
    if fleet.server.is_some() {
        hints.address = hint("fleet.server", "check `fleet.server`, the network and the firewall");
    }
    hints.login = match fleet.token_file {
        Some(_) => {
            hint("fleet.token_file", "`fleet.token_file` must be a valid client token of the broker's issuer")
        }
        None => hint("fleet", "the broker must accept the certificate of choria.cfg for clients"),
    };
    hints
}

/// For a control connection with its own login.
pub(super) const fn control(control: &ControlConfig) -> ConnectHints {
    ConnectHints {
        address: hint("control.server", "check `control.server`, the network and the firewall"),
        tls: hint("control.ca", "`control.ca` must be the CA of the broker's certificate"),
        no_tls: hint("control.server", "enable TLS in the broker, or remove `tls://` and `control.ca`"),
        login: if control.credentials.is_some() {
            hint("control.credentials", "set `control.credentials` to those of a valid broker user")
        } else {
            hint("control.user", "correct `control.user` and `control.password`")
        },
    }
}

/// For a login given on the command line.
pub(super) const fn command_line() -> ConnectHints {
    ConnectHints {
        address: hint("--server", "check --server, the network and the firewall"),
        tls: hint("--tls-ca", "set the CA of the broker's certificate with --tls-ca"),
        no_tls: hint("--server", "connect without TLS: use nats:// and no --tls-ca"),
        login: hint("--creds", "log in with --creds, or with --user and --password-file"),
    }
}
