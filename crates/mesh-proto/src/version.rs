//! The versions of the mesh's binaries, as they state them to each other.
//!
//! Commands read them to refuse a change that an older peer would get wrong.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::as_string;

/// The reason that is shown for a machine of 0.4.0 or older. Its replies don't say whether a change is healthy.
pub const UNSUPPORTED_MACHINE: &str = "the machine runs an unsupported release of quartermaster-mesh: \
    upgrade it, and restart its client and its engine";

/// A release of `quartermaster-mesh`. The default is 0.6.0, the last release whose messages have no version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProgramVersion([u32; 3]);

impl ProgramVersion {
    /// The version of this binary.
    pub const CURRENT: Self = Self([
        number(env!("CARGO_PKG_VERSION_MAJOR")),
        number(env!("CARGO_PKG_VERSION_MINOR")),
        number(env!("CARGO_PKG_VERSION_PATCH")),
    ]);
    /// The version of a peer that states none.
    pub const UNSTATED: Self = Self([0, 6, 0]);

    /// The peer may be any release up to 0.6.0, so output doesn't name its version.
    pub fn is_unstated(&self) -> bool {
        *self == Self::UNSTATED
    }
}

/// The release of a machine: the older of its client's and its engine's. The oldest comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// 0.4.0 or older.
    Unsupported,
    Supported(ProgramVersion),
}

const fn number(digits: &str) -> u32 {
    match u32::from_str_radix(digits, 10) {
        Ok(number) => number,
        Err(_) => 0,
    }
}

impl Default for ProgramVersion {
    fn default() -> Self {
        Self::UNSTATED
    }
}

impl FromStr for ProgramVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers: Option<Vec<u32>> = text.splitn(3, '.').map(|digits| digits.parse().ok()).collect();
        numbers.and_then(|numbers| numbers.try_into().ok()).map(Self).ok_or("must be a version such as 0.7.0")
    }
}

impl fmt::Display for ProgramVersion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(out, "{major}.{minor}.{patch}")
    }
}

as_string!(ProgramVersion);

/// The reply to a [`super::rollout::HealthRequest`] with `wants_versions`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineVersions {
    pub client: ProgramVersion,
    /// `None` if the client has never reached its engine.
    pub engine: Option<ProgramVersion>,
}

impl MachineVersions {
    /// The version of the older of the two.
    pub fn oldest(self) -> ProgramVersion {
        self.engine.map_or(self.client, |engine| engine.min(self.client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ordered_by_their_numbers() {
        let version = |text: &str| text.parse::<ProgramVersion>();
        assert!(version("0.10.0").unwrap() > version("0.9.12").unwrap());
        assert_eq!(version("0.6.0"), Ok(ProgramVersion::default()));
        assert_eq!(ProgramVersion::CURRENT.to_string(), env!("CARGO_PKG_VERSION"));
        for text in ["", "0.7", "0.7.0.1", "0.7.x"] {
            assert!(version(text).is_err(), "{text}");
        }
    }
}
