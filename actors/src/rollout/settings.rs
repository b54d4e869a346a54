//! The sections `staging` and `renewal` of the configuration.
//!
//! Staging limits how many servers may be unconfirmed, so that a mistake in the configuration or the helper
//! reaches only a few. Seeing and renewing running servers needs a second login to the broker, `fleet`.
//!
//! `section!` defines a struct together with its keys, their defaults and their ranges. Fields after `and`
//! are not keys.

use std::time::Duration;

use quartermaster_runtime::config::yaml::{YamlNode, YamlValue};
use quartermaster_runtime::config::{Faults, SettingType};
use quartermaster_runtime::{choices, section};
use serde_json::Value as Json;

use super::window::RenewalWindow;

section! {
    #[derive(Debug, Copy)]
    pub struct StagingSettings {
        /// Limit the number of unconfirmed servers, and pause if too many don't come up.
        enabled: bool = true;
        /// The limit after a change of helper or configuration. It grows fourfold whenever nearly that many servers are confirmed.
        canary: usize = 5, in 1..=1_000_000;
        /// The highest limit.
        max_unconfirmed: usize = 2000, in 1..=1_000_000;
        /// Time that a server has to come up after its restart, or to return when it is called back.
        confirm_within: Duration = Duration::from_mins(2), in Duration::from_secs(1)..=Duration::from_hours(1);
        /// Pause if more than this share of the last 200 servers, and at least two, did not come up.
        pause_at: Percent = Percent(10);
        /// Share limit, pause and expiry dates with other instances through JetStream. Always on in a cluster with `fleet`.
        shared: bool = false;
    }
    and {
        /// Without the login `fleet` and without a key of this section, staging neither pauses nor delays.
        only_warns: bool = false;
    }
}

impl StagingSettings {
    /// Whether staging may delay and pause provisioning.
    pub const fn has_brake(&self) -> bool {
        self.enabled && !self.only_warns
    }

    /// How many servers may be unconfirmed before any has been confirmed.
    pub(super) fn initial_limit(&self) -> usize {
        self.canary.min(self.max_unconfirmed)
    }

    /// Whether this many bad results are a reason to stop. A single one never is.
    pub(super) fn is_too_many(&self, bad: usize, all: usize) -> bool {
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
        /// Call servers back into provisioning mode before their credentials expire. Needs `fleet` and `features.jwt`.
        enabled: bool = false;
        /// Each server is renewed at its own moment within this part of its credential's life.
        between: PercentRange = PercentRange([Percent(50), Percent(80)]);
        /// Servers that are called back in a minute, including those of `quartermaster reprovision`.
        rate: u32 = 60, in 1..=6000;
        /// Stop renewal when this many servers have failed after reprovisioning. Default: the value of `staging.canary`.
        max_failures: Option<usize> = None, example "10";
        /// If a server that was called back gets no new configuration, give it its last one again, with credentials that end when
        /// the old ones did. Read SECURITY.md first if the site has neither rules nor `admission`.
        put_back: bool = false;
        /// Put a server back if the helper, the rules or the steps have not finished this long after its return. At least 10s.
        /// Needs `put_back`, see docs/reference/renewal.md#the-deadline.
        put_back_within: Option<Duration> = None;
        /// Ask each server about once a day whether it would obey a call. That changes nothing, but shows as `reprovision` in its
        /// audit log, see docs/reference/renewal.md#the-question.
        ask_servers: bool = true;
        /// Call due servers back only at these times. Requests, and servers that would expire first, don't wait.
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
        faults.reject(key, "it is not a percentage", help)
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

        let help = "write its start and end, such as [50%, 80%]";
        faults.reject(key, "it is not a range between 1% and 99%", help)
    }

    fn show(&self) -> Json {
        self.0.to_vec().show()
    }
}
