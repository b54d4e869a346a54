//! Writes the *claim* on one host, which is an instance's exclusive right to provision it. A claim covers one
//! provisioning attempt, is taken by compare-and-set in a JetStream bucket, and expires with the bucket's TTL
//! unless it is renewed. `ClaimHandle` takes claims through a [`Lease`], and `keeper.rs` renews and ends them.
//!
//! There is one key for each host (`host.<name>`) and one for each instance (`member.<name>`); the values are JSON.
//! All instances have to write exactly the same format.
//!
//! A claim is valid for three quarters of the TTL, counted from when its last successful write was sent, so it ends
//! here before it expires in the bucket. A renewal only replaces a value that this process wrote. Deleting a key
//! therefore frees its host: the attempt renews its claim before it sends `configure`, and notices the loss then.
//!
//! A host's `Commitment` is *made* once `configure` may have been sent. The claim then says `Committed`, so that a
//! restarted instance doesn't configure the host a second time.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quartermaster_proto::choria::identity::Identity;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{ClaimSettings, ClaimShared};
use crate::broker::{CasFault, CasKey};
use crate::cluster::stored;
use crate::control::LeadingUntil;
use crate::host::Commitment;

/// Delay between two attempts to write if the broker reports an error or doesn't answer.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a write is tried while the key has an unexpected revision.
const MAX_WRITE_ATTEMPTS: usize = 3;

/// Which values may be overwritten, besides those that this process wrote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overwrite {
    /// Only the values that this process wrote.
    Own,
    /// Missing and free keys, and unfinished claims from before a restart of this instance, unless the host
    /// may have been configured.
    Unfinished,
    /// Like `Unfinished`, and also claims whose host may have been configured. Used by a provisioning attempt that
    /// knows how far the earlier process got, and so won't configure the host twice.
    Resumed,
}

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClaimWritten {
    Yes,
    /// The key has a value that may not be overwritten. Contains the record, if there is one, and its
    /// revision.
    Refused(Option<ClaimRecord>, u64),
    /// The write failed, or its result is unknown. Contains the reason.
    Failed(String),
}

impl Overwrite {
    /// Whether `new` may replace `old`, which is `None` if the key is missing or deleted.
    fn permits(self, old: Option<&ClaimRecord>, new: &ClaimRecord) -> bool {
        let Some(old) = old else { return self != Self::Own };

        let is_same_instance = old.by == new.by;
        let is_same_process = is_same_instance && old.process_id == new.process_id;
        if is_same_process {
            return true;
        }
        if self == Self::Own {
            return false;
        }

        match old.state {
            ClaimState::Free => true,
            ClaimState::Working | ClaimState::Resting | ClaimState::Member => is_same_instance,
            ClaimState::Committed => is_same_instance && self == Self::Resumed,
            ClaimState::Done | ClaimState::Unknown => false,
        }
    }
}

impl ClaimShared {
    /// Writes a key if `overwrite` permits it. `seq` is the expected revision of the key; it is updated to
    /// the actual one.
    pub(super) async fn write(
        &self,
        key: String,
        state: ClaimState,
        overwrite: Overwrite,
        seq: &mut u64,
    ) -> ClaimWritten {
        let ClaimSettings { link, bucket, identity, limit, .. } = &self.settings;
        // No prefix, because the bucket is in our own NATS account.
        let key = CasKey { prefix: String::new(), bucket: bucket.name.clone(), key };
        let record = ClaimRecord { by: identity.clone(), process_id: self.process_id.clone(), state };

        for _ in 0..MAX_WRITE_ATTEMPTS {
            match link.cas_write(&key, &record.to_bytes(), *seq, *limit).await {
                Ok(written) => {
                    *seq = written;
                    return ClaimWritten::Yes;
                }
                Err(CasFault::Conflict { .. }) => {}
                Err(fault) => return ClaimWritten::Failed(fault.to_string()),
            }

            // The key has another revision than expected. Its value decides whether to try again.
            let (revision, old) = match link.cas_read(&key, *limit).await {
                Ok(Some((revision, value))) => (revision, ClaimRecord::parse(&value)),
                Ok(None) => (0, None),
                Err(fault) => return ClaimWritten::Failed(fault.to_string()),
            };
            if !overwrite.permits(old.as_ref(), &record) {
                return ClaimWritten::Refused(old, revision);
            }
            *seq = revision;
        }

        ClaimWritten::Failed("another client keeps changing the key in the claims bucket".to_owned())
    }
}

/// This instance's claim on one host. The lease is kept for as long as its value may exist in the bucket, so that
/// the host's next provisioning attempt knows the revision.
#[derive(Debug)]
pub(super) struct Lease {
    pub host: Identity,
    /// Revision of the last write; 0 before the first.
    seq: Mutex<u64>,
    /// Counts the attempts of the host, so that the end of one can't release the claim of the next.
    attempt_number: AtomicU64,
    /// Until when the claim is certain to be in the bucket.
    until: LeadingUntil,
    /// Set when a renewal finds that the key is no longer ours.
    lost: AtomicBool,
    /// False from when the claim is taken until `note_loss` has reported its loss. It starts as true, because a claim
    /// that was never held can't be lost.
    is_loss_noted: AtomicBool,
    /// Says whether the latest attempt may have configured the host.
    commitment: parking_lot::Mutex<Commitment>,
}

impl Lease {
    pub(super) fn new(host: &Identity) -> Self {
        Self {
            host: host.clone(),
            seq: Mutex::new(0),
            attempt_number: AtomicU64::new(0),
            until: LeadingUntil::new(),
            lost: AtomicBool::new(false),
            is_loss_noted: AtomicBool::new(true),
            commitment: parking_lot::Mutex::default(),
        }
    }

    /// Claims the host for a new attempt. `after` is the last known revision of the key.
    pub(super) async fn claim(
        &self,
        shared: &ClaimShared,
        after: u64,
        resumed: bool,
        commitment: Commitment,
        ttl: Duration,
    ) -> ClaimWritten {
        let overwrite = if resumed { Overwrite::Resumed } else { Overwrite::Unfinished };
        let mut seq = self.seq.lock().await;
        // The revision of our own last write may be newer than what the watch has delivered.
        *seq = after.max(*seq);
        self.lost.store(false, Ordering::SeqCst);
        *self.commitment.lock() = commitment;

        let sent = Instant::now();
        let written = shared.write(host_key(&self.host), ClaimState::Working, overwrite, &mut seq).await;
        if written == ClaimWritten::Yes {
            self.is_loss_noted.store(false, Ordering::SeqCst);
            self.extend_validity(sent, ttl);
        }
        written
    }

    /// Renews the claim. Returns false if it is lost.
    pub(super) async fn renew(&self, shared: &ClaimShared, ttl: Duration) -> bool {
        loop {
            let sent = Instant::now();
            let state = if self.is_committed() { ClaimState::Committed } else { ClaimState::Working };
            let written =
                shared.write(host_key(&self.host), state, Overwrite::Own, &mut *self.seq.lock().await).await;

            match written {
                ClaimWritten::Yes => self.extend_validity(sent, ttl),
                ClaimWritten::Refused(..) => self.lost.store(true, Ordering::SeqCst),
                // Retry while the claim is valid: the JetStream cluster may be electing a new leader.
                ClaimWritten::Failed(_) if self.holds() => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                ClaimWritten::Failed(_) => {}
            }
            return self.holds();
        }
    }

    /// Counts from when the write was sent, and leaves a quarter of the TTL as a safety margin.
    fn extend_validity(&self, sent: Instant, ttl: Duration) {
        self.until.extend(sent + ttl * 3 / 4);
    }

    /// Starts the next attempt of the host and returns its number.
    pub(super) fn next_attempt_number(&self) -> u64 {
        self.attempt_number.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Writes the final `state` of the attempt with this number, unless the host's next attempt has started.
    pub(super) async fn end(
        &self,
        shared: &ClaimShared,
        state: ClaimState,
        attempt_number: u64,
        ttl: Duration,
    ) {
        let mut seq = self.seq.lock().await;
        if self.attempt_number.load(Ordering::SeqCst) != attempt_number {
            return;
        }

        // After one TTL the claim has expired anyway.
        let deadline = Instant::now() + ttl;
        loop {
            let written = shared.write(host_key(&self.host), state, Overwrite::Own, &mut seq).await;
            let has_failed = matches!(written, ClaimWritten::Failed(_));
            if !has_failed || Instant::now() >= deadline {
                return;
            }

            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Whether the claim is valid, so that no other instance can claim the host.
    ///
    /// Unlike `has_expired`, this also notices a key that was deleted or overwritten before its time.
    pub(super) fn holds(&self) -> bool {
        !self.lost.load(Ordering::SeqCst) && !self.has_expired()
    }

    /// Notes that the claim is lost. Returns true only once for each claim that was held, so that its loss is
    /// reported once.
    pub(super) fn note_loss(&self) -> bool {
        !self.is_loss_noted.swap(true, Ordering::SeqCst)
    }

    /// Whether the claim may have expired.
    pub(super) fn has_expired(&self) -> bool {
        self.until.has_passed()
    }

    /// Whether it is time to renew the claim, which it is a quarter of the TTL after the last successful write.
    pub(super) fn is_due(&self, ttl: Duration) -> bool {
        self.until.left() < ttl / 2
    }

    pub(super) fn is_committed(&self) -> bool {
        self.commitment.lock().is_committed()
    }
}

const HOST: &str = "host.";
const MEMBER: &str = "member.";

/// The state of a host or an instance, as stored in its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ClaimState {
    /// The host is being provisioned. Renewed until the attempt ends.
    Working,
    /// Like `Working`, but the host may already be configured.
    Committed,
    /// An attempt failed, and the same instance will retry soon.
    Resting,
    /// The host was provisioned or needs nothing.
    Done,
    /// Not claimed. Any instance may overwrite it.
    Free,
    /// A running instance. Renewed as long as the instance runs.
    Member,
    /// A state from a newer version. Don't overwrite it, since that instance may be working on the host.
    #[serde(other)]
    Unknown,
}

/// The value of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClaimRecord {
    /// The identity of the instance that wrote the value.
    pub by: String,
    /// Identifies the process of the instance, so that a restarted instance recognizes its claims from
    /// before.
    #[serde(rename = "life")]
    pub process_id: String,
    pub state: ClaimState,
}

/// What a key of the bucket is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum KeySubject {
    Host(Identity),
    /// The identity of an instance.
    Member(String),
}

impl ClaimRecord {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        stored::encode(self).unwrap_or_default()
    }

    /// Parses a value. Returns `None` for an empty value (a deleted key) and a record with the state
    /// `Unknown` for one that is invalid or has a newer format.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return None;
        }

        let unknown = Self { by: String::new(), process_id: String::new(), state: ClaimState::Unknown };
        Some(stored::decode(bytes).unwrap_or(unknown))
    }
}

pub(crate) fn host_key(host: &Identity) -> String {
    format!("{HOST}{host}")
}

pub(crate) fn member_key(identity: &str) -> String {
    format!("{MEMBER}{identity}")
}

/// Parses a key. Returns `None` for keys that are not ours.
pub(crate) fn subject_of(key: &str) -> Option<KeySubject> {
    if let Some(host) = key.strip_prefix(HOST) {
        return Identity::parse(host).ok().map(KeySubject::Host);
    }

    let member = key.strip_prefix(MEMBER)?;
    Some(KeySubject::Member(member.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_can_be_parsed() {
        for name in ["web1.example.net", "Web_1-x"] {
            let host = Identity::parse(name).unwrap();
            let key = host_key(&host);
            assert_eq!(subject_of(&key), Some(KeySubject::Host(host)));
        }
        assert_eq!(subject_of(&member_key("p1")), Some(KeySubject::Member("p1".to_owned())));
        assert_eq!((subject_of("other.x"), subject_of("host.a=b")), (None, None));
    }

    #[test]
    fn a_value_is_readable_json() {
        let record =
            ClaimRecord { by: "p1".to_owned(), process_id: "ab".to_owned(), state: ClaimState::Working };
        assert_eq!(record.to_bytes(), br#"{"by":"p1","life":"ab","state":"working","format":2}"#);
        assert_eq!(
            ClaimRecord::parse(br#"{"by":"p1","life":"ab","state":"working"}"#).as_ref(),
            Some(&record)
        );
        let newer = ClaimRecord::parse(br#"{"by":"p1","life":"ab","state":"free","format":3}"#);
        assert_eq!(newer.unwrap().state, ClaimState::Unknown);
        assert_eq!(ClaimRecord::parse(&record.to_bytes()), Some(record));
        assert_eq!(ClaimRecord::parse(b""), None);
        for newer in [r#"{"by":"p1","life":"ab","state":"handing_over"}"#, r#"{"v":2}"#, "intruder"] {
            assert_eq!(ClaimRecord::parse(newer.as_bytes()).unwrap().state, ClaimState::Unknown, "{newer}");
        }
    }
}
