//! Defines the section `fleet`, and checks it together with `renewal` and `staging` (docs/renewal.md).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_actors::servers::DuplicatePolicy;
use quartermaster_actors::vault::Security;
use quartermaster_common::config::fault::Faults;
use quartermaster_common::section;
use quartermaster_proto::choria::subject;

use super::callers::check_callers;
use super::networks::NetworkConfig;
use super::sections::{Brokers, ClaimsConnection, ClusterMode};
use crate::config::settings::Config;

const MIN_ROLLBACK_WITHIN: Duration = Duration::from_secs(10);

/// Each collective needs a connection.
const MAX_COLLECTIVES: usize = 16;

section! {
    /// The fleet connection, to the account that provisioned servers connect to.
    #[derive(Debug)]
    pub struct FleetConfig {
        /// Client token file, with the permissions `fleet_management` and `events_viewer`. Issuer networks require it,
        /// and others use the certificate in choria.cfg.
        token_file: Option<PathBuf> = None, example "/etc/quartermaster/fleet.jwt";
        /// Seed file that belongs to `fleet.token_file`.
        seed_file: Option<PathBuf> = None, example "/etc/quartermaster/fleet.seed";
        /// Every server must be in at least one of these collectives. Default: `choria` in issuer networks, otherwise
        /// `mcollective`.
        collectives: Vec<String> = Vec::new(), example "[choria]";
        /// Comma-separated brokers that servers in service connect to. Default: the brokers in choria.cfg.
        server: Option<Brokers> = None, example "tls://broker.example.net:4222";
        /// The caller IDs of all instances, which the generated action policy allows to reprovision servers. Default:
        /// only this instance's. See docs/clusters.md#client-identities.
        callers: Vec<String> = Vec::new(), example "[choria=one.mcollective, choria=two.mcollective]";
        /// Additional broker networks, by name. The other `fleet` keys describe the network `default`. See
        /// docs/networks.md.
        networks: BTreeMap<String, NetworkConfig> = BTreeMap::new(), example "{east: {server: 'nats://east.example.net:4222'}}";
    }
}

impl Config {
    /// The collective of servers whose configuration names none.
    pub(crate) const fn default_collective(&self) -> &'static str {
        if matches!(self.security, Security::Choria { .. }) { "choria" } else { "mcollective" }
    }

    pub(super) fn complete_fleet(&mut self, faults: &mut Faults) {
        self.check_canary_and_renewal(faults);

        let collective = self.default_collective();
        let Some(fleet) = &mut self.fleet else {
            self.refuse_keys_that_need_fleet(faults);
            // A file with neither `fleet` nor `staging`, such as that of Choria Provisioner, has not asked for
            // automatic pauses.
            self.canary.only_warns = !faults.is_set("staging");
            return;
        };

        if !faults.is_set("duplicates") {
            self.duplicates = DuplicatePolicy::Wait;
        }
        if !faults.is_set("renewal.put_back") {
            self.renewal.rollback = true;
        }

        // The instances of a cluster must agree on limits, pauses and expiry dates, so they share them.
        self.canary.shared |= self.cluster.mode != ClusterMode::Off;
        if fleet.collectives.is_empty() {
            fleet.collectives.push(collective.to_owned());
        }

        fleet.check_token_files(&self.security, faults);
        check_callers(&fleet.callers, faults);
        check_collectives("fleet", &fleet.collectives, faults);
        self.check_networks(faults);
    }

    fn check_canary_and_renewal(&self, faults: &mut Faults) {
        if self.canary.initial_limit > self.canary.max_unconfirmed && faults.is_set("staging.canary") {
            let help = "lower staging.canary, or raise staging.max_unconfirmed";
            faults.error("staging.canary", "it is greater than staging.max_unconfirmed", help);
        }
        if self.renewal.enabled && !self.attempt.features.jwt {
            let what = "renewal requires features.jwt, because a server with an expired provisioning.jwt would not \
                come back after reprovisioning";
            faults.error("renewal.enabled", what, "set features.jwt and jwt_verify_cert");
        }
        if self.renewal.enabled && !self.canary.enabled {
            let what = "renewal requires the canary rollout (`staging`), which detects servers that don't come back \
                after reprovisioning";
            faults.error("renewal.enabled", what, "remove staging.enabled");
        }
        for key in ["renewal.between", "renewal.window"] {
            if faults.is_set(key) && !faults.is_set("renewal.enabled") {
                let what = "this schedule has no effect, because `renewal.enabled` is not set";
                faults.error(
                    key,
                    what,
                    "add `enabled: true` under `renewal`, or `enabled: false` to keep renewal off",
                );
            }
        }
        if self.renewal.max_failures == Some(0) {
            let what = "with a limit of 0, renewal would always be stopped";
            faults.error("renewal.max_failures", what, "use 1 to stop after the first failure");
        }
        if self.renewal.rollback_within.is_some_and(|limit| limit < MIN_ROLLBACK_WITHIN) {
            let what = "with a deadline of less than 10s, most renewals would be rolled back even if nothing is wrong";
            faults.error("renewal.put_back_within", what, "use a longer time, such as 90s, or `never`");
        }
    }

    fn refuse_keys_that_need_fleet(&self, faults: &mut Faults) {
        if self.renewal.enabled {
            let help = "add the section `fleet`, see docs/renewal.md";
            faults.error(
                "renewal.enabled",
                "renewal requires the fleet connection to reach running servers",
                help,
            );
        }
        if self.duplicates != DuplicatePolicy::Allow {
            let help = "add the section `fleet`, see docs/renewal.md";
            faults.error(
                "duplicates",
                "duplicate names cannot be detected without the fleet connection",
                help,
            );
        }
        if self.cluster.connection == ClaimsConnection::Fleet {
            faults.error(
                "cluster.connection",
                "the fleet connection is not configured",
                "add the section `fleet`, or set this key to `provisioning`",
            );
        }
    }
}

impl FleetConfig {
    /// A network with tokens (an issuer network) needs a second token for this connection.
    fn check_token_files(&self, security: &Security, faults: &mut Faults) {
        let uses_tokens = matches!(security, Security::Choria { .. });
        for (key, file) in [("fleet.token_file", &self.token_file), ("fleet.seed_file", &self.seed_file)] {
            if uses_tokens && file.is_none() {
                faults.error(
                    key,
                    "it is missing",
                    "in an issuer network, the fleet connection needs its own client token and seed, see \
                     docs/renewal.md",
                );
            } else if !uses_tokens && file.is_some() {
                faults.error(
                    key,
                    "this key is only used in issuer networks",
                    "remove it: the fleet connection uses the certificate in choria.cfg",
                );
            }
        }
    }
}

/// Checks the key `collectives` of this section.
pub(super) fn check_collectives(section: &str, collectives: &[String], faults: &mut Faults) {
    if collectives.len() > MAX_COLLECTIVES {
        let what = format!("there are more than {MAX_COLLECTIVES} collectives");
        faults.error(
            &format!("{section}.collectives"),
            what,
            "one collective that contains all servers is enough",
        );
    }

    for (index, name) in collectives.iter().enumerate() {
        let is_repeated = collectives.iter().take(index).any(|earlier| earlier == name);
        let is_one_token = subject::is_publishable(name) && !name.contains('.');
        // `provisioning` is the collective of the servers that still wait for their configuration.
        if !is_one_token || name == "provisioning" || is_repeated {
            let help = "list each collective of running servers once, without dots or wildcards";
            faults.error(
                &format!("{section}.collectives[{index}]"),
                format!("{name:?} cannot be a collective of running servers: the name is invalid, repeated or reserved"),
                help,
            );
        }
    }
}
