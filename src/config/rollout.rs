//! Defines the section `fleet`, and checks it together with `renewal` and `staging` (docs/renewal.md).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_actors::rollout::DuplicatePolicy;
use quartermaster_actors::vault::Security;
use quartermaster_proto::choria::subject;
use quartermaster_runtime::config::fault::Faults;
use quartermaster_runtime::section;

use super::callers::check_callers;
use super::networks::NetworkConfig;
use super::sections::{Brokers, ClaimsConnection, ClusterMode};
use crate::config::settings::Config;

const MIN_PUT_BACK_WITHIN: Duration = Duration::from_secs(10);

/// Each collective needs a connection.
const MAX_COLLECTIVES: usize = 16;

section! {
    /// A second NATS login, for the account that provisioned servers connect to.
    #[derive(Debug)]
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
        /// Caller IDs of all instances, if their logins have different names. The policy that rules write allows each of them to
        /// call servers back, see docs/clusters.md#logins. Default: only that of this instance.
        callers: Vec<String> = Vec::new(), example "[choria=one.mcollective, choria=two.mcollective]";
        /// Further broker networks that servers are sent to, each under a name you choose, see docs/networks.md. The network
        /// of the keys above is named `default`.
        networks: BTreeMap<String, NetworkConfig> = BTreeMap::new(), example "{east: {server: 'nats://east.example.net:4222'}}";
    }
}

impl Config {
    /// The collective of servers whose configuration names none.
    pub(crate) const fn default_collective(&self) -> &'static str {
        if matches!(self.security, Security::Choria { .. }) { "choria" } else { "mcollective" }
    }

    pub(super) fn complete_rollout(&mut self, faults: &mut Faults) {
        self.check_staging_and_renewal(faults);

        let collective = self.default_collective();
        let Some(fleet) = &mut self.fleet else {
            self.refuse_keys_that_need_fleet(faults);
            // A file with neither section, such as that of a Choria Provisioner, has not asked for pauses.
            self.staging.only_warns = !faults.is_set("staging");
            return;
        };

        // The provisioners of a cluster must agree on limits, pauses and expiry dates, so they share them.
        self.staging.shared |= self.cluster.mode != ClusterMode::Off;
        if fleet.collectives.is_empty() {
            fleet.collectives.push(collective.to_owned());
        }

        fleet.check_token_files(&self.security, faults);
        check_callers(&fleet.callers, faults);
        check_collectives("fleet", &fleet.collectives, faults);
        self.check_networks(faults);
    }

    fn check_staging_and_renewal(&self, faults: &mut Faults) {
        // Both limit how many restarted servers may not have been seen yet: `canary` at first, and
        // `max_unconfirmed` at most.
        if self.staging.canary > self.staging.max_unconfirmed && faults.is_set("staging.canary") {
            let help = "the limit grows from staging.canary to staging.max_unconfirmed";
            faults.error("staging.canary", "it is greater than staging.max_unconfirmed", help);
        }
        if self.renewal.enabled && !self.cycle.features.jwt {
            let what = "it requires features.jwt, because a server with an expired provisioning.jwt would not return";
            faults.error("renewal.enabled", what, "set features.jwt and jwt_verify_cert");
        }
        if self.renewal.enabled && !self.staging.enabled {
            let what = "it requires staging, which stops the calls if servers don't return";
            faults.error("renewal.enabled", what, "remove staging.enabled");
        }
        if self.renewal.max_failures == Some(0) {
            let what = "it is 0, so renewal would always be stopped";
            faults.error("renewal.max_failures", what, "use 1 to stop after the first failure");
        }
        if self.renewal.put_back_within.is_some_and(|limit| limit < MIN_PUT_BACK_WITHIN) {
            let what = "it is less than 10s, so even a site that works would renew few servers";
            faults.error("renewal.put_back_within", what, "use a longer time, such as 90s, or `never`");
        }
    }

    fn refuse_keys_that_need_fleet(&self, faults: &mut Faults) {
        if self.renewal.enabled {
            let help = "add the section `fleet`, see docs/renewal.md";
            faults.error("renewal.enabled", "it requires a login that reaches running servers", help);
        }
        // A duplicate is a new machine that has the name of a running server.
        if self.duplicates != DuplicatePolicy::Allow {
            let help = "add the section `fleet`, see docs/renewal.md";
            faults.error(
                "duplicates",
                "they go unnoticed without a login that reaches running servers",
                help,
            );
        }
        if self.cluster.connection == ClaimsConnection::Fleet {
            faults.error(
                "cluster.connection",
                "there is no login `fleet`",
                "add the section `fleet`, or use provisioning",
            );
        }
    }
}

impl FleetConfig {
    /// A network with tokens (an issuer network) needs a second token for this login.
    fn check_token_files(&self, security: &Security, faults: &mut Faults) {
        let uses_tokens = matches!(security, Security::Choria { .. });
        for (key, file) in [("fleet.token_file", &self.token_file), ("fleet.seed_file", &self.seed_file)] {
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
                format!("{name:?} cannot be used"),
                help,
            );
        }
    }
}
