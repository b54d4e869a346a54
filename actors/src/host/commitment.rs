//! Records whether a server may be configured already, and what is then left to do.
//!
//! A provisioning attempt *commits* just before it sends `configure`. From then on, the server has to be restarted,
//! by this attempt or the next one. The roster (the list of servers in provisioning mode) owns the commitment. When
//! it ends or replaces an attempt, it revokes the commitment, so that the old attempt can't change what the next one
//! sees.
//!
//! If `configure` had no reply, the next attempt sends the same configuration again, even after the instance has
//! crashed and become the leader again. Should another instance have provisioned the server meanwhile, that request
//! fails after its retries, and the server is not changed.

use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use zeroize::Zeroizing;

/// The input of `configure` as JSON, without the provisioning token. If the reply is lost, the next attempt sends the
/// same data again. `Debug` does not print the content, because it contains secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct Material(Arc<Zeroizing<String>>);

impl Material {
    pub fn new(json: Zeroizing<String>) -> Self {
        Self(Arc::new(json))
    }

    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Material {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Material(..)")
    }
}

/// Where an attempt continues, instead of starting with the first step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resume {
    /// `configure` may have been sent, but no reply arrived: send the same data again.
    Configure(Material),
    /// The server is configured: only finish the steps after `configure` and restart it.
    Restart {
        /// The restart may have been sent already, so a missing reply is not a failure.
        sent: bool,
    },
    /// Only undo what the earlier attempt has done on other systems, such as DNS.
    Undo,
}

#[derive(Debug, Default)]
enum CommitmentState {
    /// The next attempt starts with the first step.
    #[default]
    Open,
    Resume(Resume),
    /// The server is configured for a key that it no longer has. The attempt must not stop, but the next one would
    /// start over.
    Outdated,
}

#[derive(Debug, Default)]
struct CommitmentData {
    state: CommitmentState,
    /// The roster has ended or replaced the attempt that holds this commitment.
    is_revoked: bool,
}

impl CommitmentData {
    const fn must_continue(&self) -> bool {
        matches!(self.state, CommitmentState::Resume(Resume::Configure(_) | Resume::Restart { .. }))
    }
}

/// The one place that knows whether a server may be configured already.
///
/// The server's entry in the roster owns it, and lends it to the running attempt and to its claim, which keeps other
/// instances off the server. The journal and the claim's key are written from it.
#[derive(Debug, Clone, Default)]
pub struct Commitment(Arc<Mutex<CommitmentData>>);

impl Commitment {
    pub fn new(resume: Option<Resume>) -> Self {
        let commitment = Self::default();
        commitment.set(resume);
        commitment
    }

    fn lock(&self) -> MutexGuard<'_, CommitmentData> {
        // Every change is one assignment, so a panic can't leave the state half changed.
        self.0.lock()
    }

    /// Where the next attempt continues. `None`: it starts with the first step.
    pub fn resume(&self) -> Option<Resume> {
        match &self.lock().state {
            CommitmentState::Resume(resume) => Some(resume.clone()),
            CommitmentState::Open | CommitmentState::Outdated => None,
        }
    }

    /// Whether the server may be configured. From then on, neither a pause nor a stop ends its attempt.
    ///
    /// This concerns the attempt that holds the commitment. Unlike `must_continue`, it is also true in the state
    /// `Outdated`, in which there is nothing for a next attempt to resume.
    pub(crate) fn is_committed(&self) -> bool {
        let data = self.lock();
        data.must_continue() || matches!(data.state, CommitmentState::Outdated)
    }

    /// Whether the next attempt would only finish what an earlier one began.
    pub(crate) fn must_continue(&self) -> bool {
        self.lock().must_continue()
    }

    /// Replaces the point to resume from. With `None`, the server no longer counts as configured.
    pub fn set(&self, resume: Option<Resume>) {
        self.lock().state = resume.map_or(CommitmentState::Open, CommitmentState::Resume);
    }

    /// Records that the attempt is about to change its server, and where the next one continues if it is interrupted.
    /// Returns false if the roster has replaced the attempt, so that another one may be running.
    ///
    /// `resume` is `None` for a request that leaves no point to resume from, such as that for a new key.
    pub fn commit(&self, resume: Option<Resume>) -> bool {
        let data = &mut *self.lock();
        match resume {
            Some(resume) => data.state = CommitmentState::Resume(resume),
            // The server may be configured already, and a request such as that for a new key invalidates that
            // configuration.
            None if data.must_continue() => data.state = CommitmentState::Outdated,
            None => {}
        }
        !data.is_revoked
    }

    /// Takes the commitment back from an attempt. Its later commits fail, and don't affect the next attempt.
    pub fn revoke(&mut self) {
        self.revoke_if(|_| true);
    }

    /// Whether the roster has ended or replaced the attempt that holds this commitment.
    pub(crate) fn is_revoked(&self) -> bool {
        self.lock().is_revoked
    }

    /// Like [`Self::revoke`], but returns false and changes nothing if the attempt has to finish.
    ///
    /// `forget` uses this. Under one lock, it checks that the attempt has not sent `configure`, and keeps it from doing
    /// so.
    pub(crate) fn revoke_unless_unfinished(&mut self) -> bool {
        self.revoke_if(|data| !data.must_continue())
    }

    fn revoke_if(&mut self, is_allowed: impl FnOnce(&CommitmentData) -> bool) -> bool {
        let mut data = self.lock();
        if !is_allowed(&data) {
            return false;
        }

        // An attempt that has configured its server still restarts it. `Outdated` keeps `is_committed` true for that
        // attempt, while the point to resume from moves to the new commitment.
        let old_attempt_state = match data.state {
            CommitmentState::Open | CommitmentState::Resume(Resume::Undo) => CommitmentState::Open,
            CommitmentState::Resume(_) | CommitmentState::Outdated => CommitmentState::Outdated,
        };
        data.is_revoked = true;
        let resume = match std::mem::replace(&mut data.state, old_attempt_state) {
            CommitmentState::Resume(resume) => Some(resume),
            CommitmentState::Open | CommitmentState::Outdated => None,
        };
        drop(data);

        // The old attempt keeps the revoked state, and the roster continues with a separate one.
        *self = Self::new(resume);
        true
    }
}
