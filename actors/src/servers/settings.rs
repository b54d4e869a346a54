//! The configuration sections `staging` (the canary rollout) and `renewal`, which the daemon reads at startup.
//!
//! The canary rollout limits how many servers may be unconfirmed, so that a mistake in the rules or the helper
//! reaches only a few. Confirming servers by ping and renewing them needs the fleet connection (the section `fleet`).
//!
//! `section!` defines a struct together with its keys, defaults and ranges, so every value read from a file is in
//! range. Its doc comments become the configuration reference. Fields after `and` are not keys.

use std::time::Duration;

use quartermaster_common::config::yaml::{YamlNode, YamlValue};
use quartermaster_common::config::{Faults, SettingType};
use quartermaster_common::{choices, section};
use serde_json::Value as Json;

use crate::renewal::window::RenewalWindow;

section! {
    #[derive(Debug, Copy)]
    pub struct CanarySettings {
        /// Enable the canary rollout. It limits how many servers may be unconfirmed (configured, but not yet seen in
        /// service) at the same time, and pauses provisioning if too many don't come into service.
        enabled: bool = true;
        /// How many servers may be unconfirmed at the same time after a quiet period, or after the rules, the helper or
        /// the configuration change. The limit grows to four times the number of new servers that were confirmed within
        /// the last `confirm_within`. This is also the limit for servers with brokers that no confirmed server uses.
        initial_limit as "canary": usize = 5, in 1..=1_000_000;
        /// The maximum to which the limit on unconfirmed servers can grow.
        max_unconfirmed: usize = 2000, in 1..=1_000_000;
        /// How long a server may take to come into service after its restart, or to enter provisioning mode after a
        /// reprovision request.
        confirm_within: Duration = Duration::from_mins(2), in Duration::from_secs(1)..=Duration::from_hours(1);
        /// Pause provisioning if more than this percentage of the last 200 servers, and at least two servers, did not
        /// come into service.
        pause_at: Percent = Percent(10);
        /// Share the rollout limit, the pause and the expiry dates of credentials with other instances through
        /// JetStream. This is always enabled in a cluster that has a `fleet` section.
        shared: bool = false;
    }
    and {
        /// Without the fleet connection and without a key of this section, the canary rollout neither pauses nor
        /// delays.
        only_warns: bool = false;
    }
}

impl CanarySettings {
    /// Whether the canary rollout is enforced, so that it may delay and pause provisioning.
    pub(crate) const fn is_enabled(&self) -> bool {
        self.enabled && !self.only_warns
    }

    /// How many servers may be unconfirmed before any has been confirmed.
    pub(crate) fn initial_limit(&self) -> usize {
        self.initial_limit.min(self.max_unconfirmed)
    }

    /// Whether `bad` of `all` results exceed `pause_at`. A single bad result never does.
    pub(crate) fn is_too_many(&self, bad: usize, all: usize) -> bool {
        bad >= 2 && bad * 100 > all * usize::from(self.pause_at.0)
    }
}

choices! {
    /// What happens to a machine in provisioning mode whose name also answers as a running server.
    pub enum DuplicatePolicy { "allow" => Allow, "wait" => Wait, "shutdown" => Shutdown }
}

section! {
    #[derive(Debug)]
    pub struct RenewalSettings {
        /// Reprovision servers automatically before their credentials expire. Requires the `fleet` section and
        /// `features.jwt`.
        enabled: bool = false;
        /// The part of a credential's lifetime in which it is renewed. Renewals are spread over this range, so that
        /// servers that were provisioned together are not all renewed at once.
        between: PercentRange = PercentRange([Percent(50), Percent(80)]);
        /// Maximum number of servers that are reprovisioned per minute, including those requested with
        /// `quartermaster reprovision`.
        rate: u32 = 60, in 1..=6000;
        /// Stop renewal when this many servers have failed after reprovisioning. Servers in progress count too, so this
        /// also limits how many are reprovisioned at the same time. Default: the value of `staging.canary`.
        max_failures: Option<usize> = None, example "10";
        /// Enable renewal rollback. If no new configuration can be produced for a server that is being reprovisioned,
        /// the server gets its previous configuration, with credentials that expire when the old ones would have.
        /// Default: `true` with the `fleet` section.
        rollback as "put_back": bool = false;
        /// Roll a server back if the helper, the rules or the steps have not finished this long after the server
        /// entered provisioning mode. The minimum is 10s. Requires `put_back`. See
        /// docs/reference/renewal.md#the-deadline.
        rollback_within as "put_back_within": Option<Duration> = None;
        /// Send each server an authorization check about once a day, to verify that it would accept a reprovision
        /// request. The check changes nothing, but appears as `reprovision` in the server's audit log. See
        /// docs/reference/renewal.md#authorization-checks.
        ask_servers: bool = true;
        /// A maintenance window: servers that are due for renewal are only reprovisioned at these times. The window
        /// does not delay an operator's requests, or servers whose credentials would expire before it opens.
        window: Option<RenewalWindow> = None;
    }
}

/// From 0 to 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Percent(pub u8);

/// A start and an end, from 1 % to 99 %.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PercentRange(pub [Percent; 2]);

impl SettingType for Percent {
    const KIND: &'static str = "percentage";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let number: Option<u8> = match &node.value {
            YamlValue::Text(text) => text.strip_suffix('%').and_then(|number| number.trim().parse().ok()),
            _ => None,
        };
        if let Some(number @ 0..=100) = number {
            return Some(Self(number));
        }

        let help = "use a whole number from 0% to 100%, with the percent sign";
        faults.reject(key, "the value is not a percentage", help)
    }

    fn show(&self) -> Json {
        format!("{}%", self.0).into()
    }
}

impl SettingType for PercentRange {
    const KIND: &'static str = "list";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let bounds = Vec::<Percent>::read(key, node, faults)?;
        if let &[first, last] = bounds.as_slice()
            && Percent(0) < first
            && first <= last
            && last < Percent(100)
        {
            return Some(Self([first, last]));
        }

        let help = "write the start and end of the range, such as [50%, 80%]";
        faults.reject(key, "the value is not a range between 1% and 99%", help)
    }

    fn show(&self) -> Json {
        self.0.to_vec().show()
    }
}
