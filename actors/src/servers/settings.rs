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
        /// Enable the canary rollout.
        enabled: bool = true;
        /// The limit after a change or a quiet period, and for brokers that no confirmed server uses. It grows to four
        /// times the number of new servers confirmed within the last `confirm_within`.
        initial_limit as "canary": usize = 5, in 1..=1_000_000;
        /// The maximum to which the limit can grow.
        max_unconfirmed: usize = 2000, in 1..=1_000_000;
        /// How long a server may take to come into service after its restart, or to enter provisioning mode after a
        /// reprovision request.
        confirm_within: Duration = Duration::from_mins(2), in Duration::from_secs(1)..=Duration::from_hours(1);
        /// Pause provisioning if more than this percentage of the last 200 servers, and at least two servers, did not
        /// come into service.
        pause_at: Percent = Percent(10);
        /// Share the limit, the pause and the expiry dates of credentials through JetStream. A cluster with a `fleet`
        /// section always does.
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
        /// Reprovision servers before their credentials expire. Requires `fleet` and `features.jwt`.
        enabled: bool = false;
        /// The part of a credential's lifetime over which renewals are spread.
        between: PercentRange = PercentRange([Percent(50), Percent(80)]);
        /// Maximum number of servers reprovisioned per minute, including by `quartermaster reprovision`.
        rate: u32 = 60, in 1..=6000;
        /// Stop renewal when this many servers have failed after reprovisioning. Servers in progress count too, so this
        /// also limits concurrency. Default: `staging.canary`.
        max_failures: Option<usize> = None, example "10";
        /// Enable renewal rollback: if no new configuration can be produced, a server gets its previous one, with
        /// credentials that keep their expiry date. Default: `true` with the `fleet` section.
        rollback as "put_back": bool = false;
        /// Roll a server back if the helper, rules or steps have not finished this long (at least 10s) after it entered
        /// provisioning mode. Requires `put_back`. See docs/reference/renewal.md#the-deadline.
        rollback_within as "put_back_within": Option<Duration> = None;
        /// Check about once a day that each server would accept a reprovision request. The check appears as
        /// `reprovision` in the server's audit log. See docs/reference/renewal.md#authorization-checks.
        ask_servers: bool = true;
        /// A maintenance window for renewal. It does not delay an operator's requests, or servers whose credentials
        /// would expire before it opens.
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
