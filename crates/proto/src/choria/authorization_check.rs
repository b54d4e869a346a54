//! The authorization check: finds out whether a server would accept `reprovision`, without reprovisioning it.
//!
//! Choria authorises a request, then decodes its data, and only then acts. The check has a number where the token
//! belongs, so it ends at the second step. A server without a provisioning token would act on any string, or none.
//! Early releases decode nothing, and would act even on this.

use serde::{Deserialize, Serialize};

use super::rpc::{StatusCode, decode_reply};

const FIRST_SAFE_VERSION: (u32, u32) = (0, 29);
/// Choria's builds from its main branch have this version, however old they are.
const NIGHTLY_VERSION: (u32, u32) = (0, 99);

/// The request of the check. It can't carry a token, and can only be created for versions that don't act on it.
#[derive(Debug, Clone, Copy)]
pub struct AuthorizationCheck(());

impl AuthorizationCheck {
    pub fn for_version(version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(str::parse::<u32>);
        let release = (numbers.next()?.ok()?, numbers.next()?.ok()?);
        (release >= FIRST_SAFE_VERSION && release != NIGHTLY_VERSION).then_some(Self(()))
    }

    pub const fn data(self) -> &'static str {
        r#"{"token":0}"#
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuthorizationAnswer {
    Allows,
    Refuses,
    /// The server has taken the check for a real request.
    Obeyed,
    /// It was silent, or has said something else.
    #[serde(other)]
    Unclear,
}

impl AuthorizationAnswer {
    pub fn of_reply(payload: &[u8]) -> Self {
        match decode_reply(payload).map(|reply| reply.statuscode) {
            Ok(StatusCode::InvalidData) => Self::Allows,
            Ok(StatusCode::Aborted) => Self::Refuses,
            Ok(StatusCode::Ok) => Self::Obeyed,
            _ => Self::Unclear,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_releases_from_0_29_are_asked() {
        for version in ["0.29.0", "0.30.0", "0.100.1", "1.0.0"] {
            assert!(AuthorizationCheck::for_version(version).is_some(), "{version}");
        }
        for version in ["", "development", "0.28.9", "0.3.0", "0.99.0.20180101", "29", "0.x"] {
            assert!(AuthorizationCheck::for_version(version).is_none(), "{version}");
        }
    }
}
