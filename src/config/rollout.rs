//! The sections `fleet`, `renewal` and `staging`.

use std::path::PathBuf;
use std::time::Duration;

use quartermaster_actors::rollout::{Percent, RenewalSettings, StagingSettings};
use quartermaster_actors::vault::Security;
use quartermaster_proto::choria::subject;
use serde_json::Value as Json;

use super::fault::Faults;
use super::keys::Config;
use super::sections::{Brokers, ClusterMode};
use super::setting::{SettingType, section};
use super::yaml::{YamlNode, YamlValue};

/// Each collective needs a connection.
const MAX_COLLECTIVES: usize = 16;

section! {
    /// A second NATS login, for the account that provisioned servers connect to.
    pub struct FleetConfig {
        /// Issuer networks: file with a client token that has the permissions `fleet_management` and `events_viewer`. Other
        /// networks use the certificate of choria.cfg.
        token_file: Option<PathBuf> = None, example "/etc/quartermaster/fleet.jwt";
        /// File with the seed of that token.
        seed_file: Option<PathBuf> = None, example "/etc/quartermaster/fleet.seed";
        /// Every server must be in one of these collectives. Default: `choria` in issuer networks, otherwise `mcollective`.
        collectives: Vec<String> = Vec::new(), example "[choria]";
        /// Brokers of running servers, separated by commas. Default: those of choria.cfg.
        server: Option<Brokers> = None, example "tls://broker.example.net:4222";
    }
}

section! {
    RenewalSettings:
    /// Call servers back into provisioning mode before their credentials expire. Needs `fleet` and `features.jwt`.
    enabled;
    /// Each server is renewed at its own moment within this part of its credential's life.
    between;
    /// Servers that are called back in a minute, including those of `quartermaster reprovision`.
    rate, in 1..=6000;
}

section! {
    StagingSettings:
    /// Limit the number of unconfirmed servers, and pause if too many don't come up.
    enabled;
    /// The limit after a change of helper or configuration. It doubles whenever that many servers have been confirmed.
    canary, in 1..=1_000_000;
    /// The highest limit.
    max_unconfirmed, in 1..=1_000_000;
    /// Time that a server has to come up after its restart, or to return when it is called back.
    confirm_within, in Duration::from_secs(1)..=Duration::from_hours(1);
    /// Pause if more than this share of the last 50 servers, and at least two, did not come up.
    pause_at;
    /// Share limit, pause and expiry dates with other instances through JetStream. Always on in a cluster with `fleet`.
    shared;
}

impl SettingType for Percent {
    const KIND: &'static str = "percentage";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let number = match &node.value {
            YamlValue::Text(text) => text.strip_suffix('%').and_then(|number| number.trim().parse().ok()),
            _ => None,
        };
        let help = "use a whole number from 0% to 100%, with the percent sign";
        let percent = number.filter(|number| *number <= 100).map(Self);
        percent.or_else(|| faults.reject(key, "it is not a percentage", help))
    }

    fn show(&self) -> Json {
        format!("{}%", self.0).into()
    }
}

impl SettingType for [Percent; 2] {
    const KIND: &'static str = "list";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let range = Self::try_from(Vec::read(key, node, faults)?).ok();
        let range =
            range.filter(|[first, last]| Percent(0) < *first && first <= last && *last < Percent(100));
        let help = "write its start and end, such as [50%, 80%]";
        range.or_else(|| faults.reject(key, "it is not a range between 1% and 99%", help))
    }

    fn show(&self) -> Json {
        self.to_vec().show()
    }
}

impl Config {
    /// The collective of servers whose configuration names none.
    pub const fn default_collective(&self) -> &'static str {
        if matches!(self.security, Security::Choria { .. }) { "choria" } else { "mcollective" }
    }

    pub(super) fn complete_rollout(&mut self, faults: &mut Faults) {
        if self.staging.canary > self.staging.max_unconfirmed && faults.is_set("staging.canary") {
            let help = "the limit grows from staging.canary to staging.max_unconfirmed";
            faults.error("staging.canary", "it is greater than staging.max_unconfirmed", help);
        }
        if self.renewal.enabled && !self.features.jwt {
            let what = "it requires features.jwt, because a server with an expired provisioning.jwt would not return";
            faults.error("renewal.enabled", what, "set features.jwt and jwt_verify_cert");
        }
        if self.renewal.enabled && !self.staging.enabled {
            let what = "it requires staging, which stops the calls if servers don't return";
            faults.error("renewal.enabled", what, "remove staging.enabled");
        }
        let collective = self.default_collective();
        let Some(fleet) = &mut self.fleet else {
            if self.renewal.enabled {
                let help = "add the section `fleet`, see docs/renewal.md";
                faults.error("renewal.enabled", "it requires a login that reaches running servers", help);
            }
            return;
        };
        self.staging.shared |= self.cluster.mode != ClusterMode::Off;
        let uses_tokens = matches!(self.security, Security::Choria { .. });
        for (key, file) in [("fleet.token_file", &fleet.token_file), ("fleet.seed_file", &fleet.seed_file)] {
            if uses_tokens && file.is_none() {
                faults.error(
                    key,
                    "it is missing",
                    "issuer networks need a second client token, see docs/renewal.md",
                );
            } else if !uses_tokens && file.is_some() {
                faults.error(
                    key,
                    "it is only used in issuer networks",
                    "remove it: the certificate of choria.cfg is used",
                );
            }
        }
        if fleet.collectives.is_empty() {
            fleet.collectives.push(collective.to_owned());
        }
        if fleet.collectives.len() > MAX_COLLECTIVES {
            let what = format!("there are more than {MAX_COLLECTIVES} collectives");
            faults.error("fleet.collectives", what, "one collective that contains all servers is enough");
        }
        for (index, name) in fleet.collectives.iter().enumerate() {
            let is_repeated = fleet.collectives.iter().take(index).any(|earlier| earlier == name);
            if !subject::is_publishable(name) || name.contains('.') || name == "provisioning" || is_repeated {
                let help = "list each collective of running servers once, without dots or wildcards";
                faults.error(
                    &format!("fleet.collectives[{index}]"),
                    format!("{name:?} cannot be used"),
                    help,
                );
            }
        }
    }
}
