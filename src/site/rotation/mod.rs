//! The state of a key rotation, and the order of its phases. See docs/rotation.md.
//!
//! The state is committed together with the files of its phase (`material.rs`), so the two always agree. A
//! rollback takes the same phases towards the old key. `quartermaster rotate` decides when a phase has
//! reached its goal.

mod goal;
mod material;

use std::collections::BTreeSet;
use std::fmt;

use quartermaster_common::clock;
use serde::{Deserialize, Serialize};
use serde_json::json;
use zeroize::Zeroizing;

pub(crate) use self::goal::PhaseGoal;
pub(super) use self::material::has_moved_signer;
use super::files::unusable;
use super::{Site, SiteError};

const STATE_FILE: &str = ".site/rotation.json";
const FORMAT: u32 = 1;
/// The maximum size of `left_behind`, which keeps the state small enough to be read. Further servers need
/// `--force` again in the next phase.
const MAX_LEFT_BEHIND: usize = 2000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum KeyKind {
    /// The key that signs the tokens or certificates of servers.
    Signer,
    /// The root CA, with all keys below it.
    Ca,
    /// The secret in provisioning.jwt.
    Token,
}

impl fmt::Display for KeyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Signer => "signing key",
            Self::Ca => "CA",
            Self::Token => "provisioning token",
        })
    }
}

/// The phases in their order; a rotation skips those it doesn't need. Both keys are valid until `Retire`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    /// The new CA becomes trusted beside the old one.
    Trust,
    /// Servers get credentials from the new signing key.
    Reissue,
    /// The site's own certificates come from the new CA, or servers get the new provisioning.jwt.
    Switch,
    /// The old key is no longer accepted.
    Retire,
}

/// One of the two keys of a rotation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum KeySide {
    Old,
    #[default]
    New,
}

impl KeySide {
    pub(crate) const fn other(self) -> Self {
        match self {
            Self::Old => Self::New,
            Self::New => Self::Old,
        }
    }
}

impl fmt::Display for KeySide {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Old => "old",
            Self::New => "new",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rotation {
    pub kind: KeyKind,
    pub phase: Phase,
    pub is_rollback: bool,
    /// When the phase began, in Unix seconds.
    since: i64,
    /// Which of the two root CAs has signed the certificates in the site directory at present.
    #[serde(rename = "logins")]
    own_certificates: KeySide,
    /// The servers that `--force` has passed over. Later phases don't wait for them.
    pub left_behind: BTreeSet<String>,
}

#[derive(Default, Serialize, Deserialize)]
struct StoredState {
    format: u32,
    /// A provisioning.jwt with another token has been signed, and has to be refused from now on.
    has_rotated_token: bool,
    rotation: Option<Rotation>,
}

impl StoredState {
    fn read(site: &Site) -> Result<Self, SiteError> {
        let Some(text) = site.files.get(STATE_FILE)? else { return Ok(Self::default()) };
        let path = site.dir.join(STATE_FILE);

        let state: Self = serde_json::from_str(&text)
            .map_err(|error| unusable(&path, format!("{error}; restore it from a backup")))?;
        if state.format > FORMAT {
            return Err(unusable(&path, "a newer version of Quartermaster wrote it; use that version"));
        }
        Ok(state)
    }

    fn write(site: &mut Site, rotation: Option<&Rotation>) -> Result<(), SiteError> {
        let mut state = Self::read(site)?;
        state.format = FORMAT;
        if rotation.is_some_and(|rotation| rotation.kind == KeyKind::Token) {
            state.has_rotated_token = true;
        }
        state.rotation = rotation.cloned();

        site.files.put_secret(STATE_FILE, format!("{:#}\n", json!(state)));
        Ok(())
    }
}

/// The functions that take `&mut Site` only stage its files, and the caller commits them.
impl Rotation {
    /// The rotation that is under way, if there is one.
    pub(crate) fn of(site: &Site) -> Result<Option<Self>, SiteError> {
        Ok(StoredState::read(site)?.rotation)
    }

    /// Makes the new key, and enters the first phase.
    pub(crate) fn begin(site: &mut Site, kind: KeyKind) -> Result<Self, SiteError> {
        material::create(site, kind)?;

        let phase = match kind {
            KeyKind::Signer => Phase::Reissue,
            KeyKind::Ca => Phase::Trust,
            KeyKind::Token => Phase::Switch,
        };
        let rotation = Self {
            kind,
            phase,
            is_rollback: false,
            since: 0,
            own_certificates: KeySide::Old,
            left_behind: BTreeSet::new(),
        };
        rotation.enter(site)
    }

    /// Returns the next phase, or `None` if the rotation ends.
    pub(crate) fn advance(
        &self,
        site: &mut Site,
        left_behind: impl Iterator<Item = String>,
    ) -> Result<Option<Self>, SiteError> {
        let phase = match (self.kind, self.phase) {
            // The rotation of a signing key has only the phase `Reissue`, because the root above it stays trusted.
            (KeyKind::Signer, _) | (_, Phase::Retire) => {
                material::discard(site, self)?;
                StoredState::write(site, None)?;
                return Ok(None);
            }
            // If servers log in with tokens instead of certificates, the CA has signed nothing of theirs to
            // reissue.
            (_, Phase::Trust) if !site.description.uses_tokens() => Phase::Reissue,
            (_, Phase::Trust | Phase::Reissue) => Phase::Switch,
            (_, Phase::Switch) => Phase::Retire,
        };

        let left_behind = left_behind.take(MAX_LEFT_BEHIND).collect();
        Self { phase, left_behind, ..*self }.enter(site).map(Some)
    }

    /// Reverses the rotation, and enters the phase from which the network can safely return to the old key.
    pub(crate) fn roll_back(&self, site: &mut Site) -> Result<Self, SiteError> {
        let phase = match (self.kind, self.phase) {
            (KeyKind::Signer, _) => Phase::Reissue,
            // Some may have dropped the old root, and must trust it again before anything uses it.
            (KeyKind::Ca, Phase::Retire) => Phase::Trust,
            // Both keys are accepted in `Switch`, and its files include those of the earlier phases.
            (KeyKind::Ca | KeyKind::Token, _) => Phase::Switch,
        };

        material::require_valid_old_signer(site)?;
        Self { phase, is_rollback: true, left_behind: BTreeSet::new(), ..*self }.enter(site)
    }

    /// The key that remains at the end.
    pub(crate) const fn target(&self) -> KeySide {
        if self.is_rollback { KeySide::Old } else { KeySide::New }
    }

    /// Stages the files and the state of this phase.
    fn enter(mut self, site: &mut Site) -> Result<Self, SiteError> {
        self.since = clock::now().seconds();
        material::install(site, &mut self)?;
        StoredState::write(site, Some(&self))?;
        Ok(self)
    }
}

impl fmt::Display for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = if self.is_rollback { "Rollback" } else { "Rotation" };
        write!(f, "{direction} of the {}, phase ", self.kind)?;

        let side = self.target();
        match (self.kind, self.phase) {
            (_, Phase::Trust) => {
                write!(f, "`trust`: the {side} CA becomes trusted in addition to the other CA")
            }
            (_, Phase::Reissue) => {
                write!(f, "`reissue`: servers get credentials from the {side} {}", self.kind)
            }
            (KeyKind::Token, Phase::Switch) => write!(f, "`switch`: servers get the {side} provisioning.jwt"),
            (_, Phase::Switch) => write!(f, "`switch`: all certificates come from the {side} CA"),
            (_, Phase::Retire) => {
                write!(f, "`retire`: the {} {} is no longer accepted", side.other(), self.kind)
            }
        }
    }
}

/// The second provisioning token that the instances accept at present.
pub(super) fn previous_token(site: &Site) -> Result<Option<Zeroizing<String>>, SiteError> {
    Rotation::of(site)?.map_or(Ok(None), |rotation| material::previous_token(site, &rotation))
}

/// Stays true after the rotation, because brokers still let the retired provisioning.jwt log in.
pub(super) fn has_rotated_token(site: &Site) -> Result<bool, SiteError> {
    Ok(StoredState::read(site)?.has_rotated_token)
}

/// A line for `site show`.
pub(super) fn summary(site: &Site) -> Result<Option<String>, SiteError> {
    Ok(Rotation::of(site)?.map(|rotation| format!("{rotation}. See `quartermaster rotate status`.")))
}
