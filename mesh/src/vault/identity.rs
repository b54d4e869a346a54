//! Verifies who sent a request to the vault, and keeps the public keys of the accounts.
//!
//! Requests are signed with keys that operators register on the vault's own socket, or that come with a
//! machine's proof of its name. Neither the NATS server nor `quartermaster-mesh serve` is trusted, so they
//! can't send requests on behalf of a machine.
//!
//! Only the first key of a name, or of one that was ephemeral, is accepted with the machine's own proof; any
//! other needs the controller's signature. A replayed proof doesn't bring a retired key back. Requests that
//! were signed before the vault started are rejected, because they may have been answered already.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::join::{MeshMember, purpose};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::signature::{SignatureError, next_serial, verify};
use sha2::{Digest as _, Sha256};

use super::audit::{AuditEntry, AuditOutcome, Operation};
use super::store::{SecretValue, StorageError};
use super::{ADMIN, SecretError, Vault};
use crate::join::{JoinTrust, ProofError};

/// Maximum difference between a machine's clock and the vault's, in milliseconds.
const MAX_SKEW_MILLIS: u64 = 5 * 60 * 1_000;
/// Maximum number of recent requests stored per key, to detect repeated ones. If it is reached, older
/// requests are rejected.
const MAX_RECENT_REQUESTS: usize = 4_096;
/// Prefix of the store's rows for account keys. It is not a valid secret name, so these rows can't be
/// requested.
const KEY_PREFIX: &str = "key/";
/// Prefix of the rows for keys that were replaced or removed. A replayed proof doesn't bring them back.
const RETIRED_PREFIX: &str = "retired/";
/// Prefix of the rows for the accounts of ephemeral machines, whose keys can be replaced without an operator.
const EPHEMERAL_PREFIX: &str = "ephemeral/";
/// The row whose version is the last time at which `serve` had sent this store all members. The version of a row
/// is the time of its last change, in milliseconds.
const MEMBERS_SENT: &str = "members-sent";

fn key_row(account: &str) -> String {
    format!("{KEY_PREFIX}{account}")
}

fn retired_row(key: PublicNkey) -> String {
    format!("{RETIRED_PREFIX}{key}")
}

fn ephemeral_row(account: &str) -> String {
    format!("{EPHEMERAL_PREFIX}{account}")
}

/// An account whose request had a valid signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requester {
    pub account: Account,
    pub key: PublicNkey,
    /// When the request was signed, by the sender's clock, in milliseconds since 1970.
    pub signed_at: u64,
}

/// A request as received from NATS.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SignedRequest<'a> {
    /// The subject it was sent to. Contains the account.
    pub subject: &'a str,
    pub header: Option<&'a str>,
    pub body: &'a [u8],
}

/// Why the sender could not be verified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequesterError {
    /// No key is registered for the account.
    #[error(
        "the vault has no key for {0}: run `quartermaster-mesh vault register {0} KEY` on the vault's \
         machine, with the key that `quartermaster-mesh node key` prints on the other machine"
    )]
    NoKey(String),
    #[error("the vault has no key for {account}, and cannot store one: {cause}")]
    KeyNotStored { account: String, cause: String },
    /// The request is not signed with the registered key.
    #[error(
        "the vault has a different key for {account}, or the request was modified ({why}): if the machine was \
         reinstalled, register the key that `quartermaster-mesh node key` prints there"
    )]
    Signature { account: String, why: SignatureError },
    /// The difference between the machine's clock and the vault's is too large.
    #[error("the clocks of {account} and the vault differ by {seconds} s: synchronize them")]
    Clock { account: String, seconds: u64 },
    /// The request is a duplicate, or older than the start of the vault. Clients retry with a new request.
    #[error("the request was replayed")]
    Repeated,
}

/// Why the key of a member isn't registered.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MemberRefusal {
    #[error("the machine's key was replaced or removed")]
    RetiredKey,
    #[error("the machine was previously registered with a different key")]
    OtherKey,
    #[error(transparent)]
    Proof(ProofError),
}

/// Recent requests of each key, as signing time and the first 8 bytes of their hash.
#[derive(Debug, Default)]
pub(super) struct RecentRequests {
    /// Requests signed before this time are rejected, because they may have been answered before the vault
    /// was restarted.
    rejected_before: u64,
    by_key: BTreeMap<PublicNkey, BTreeSet<(u64, u64)>>,
}

impl RecentRequests {
    /// Remembers a request that was signed at the time `serial`. Returns false if it may be a repeated one.
    fn remember_if_new(&mut self, key: PublicNkey, serial: u64, body: &[u8], now: u64) -> bool {
        let recent = self.by_key.entry(key).or_default();

        // Older requests are rejected by their time and needn't be stored.
        let cutoff = now.saturating_sub(MAX_SKEW_MILLIS);
        while recent.first().is_some_and(|(oldest, _)| *oldest < cutoff) {
            recent.pop_first();
        }

        let is_full = recent.len() == MAX_RECENT_REQUESTS;
        let may_be_forgotten = is_full && recent.first().is_some_and(|(oldest, _)| serial <= *oldest);
        if serial <= self.rejected_before || may_be_forgotten {
            return false;
        }

        let hash: [u8; 32] = Sha256::digest(body).into();
        let hash = hash.first_chunk().map_or(0, |start| u64::from_be_bytes(*start));
        let is_new = recent.insert((serial, hash));

        // The set must stay full, because only then are the requests that it has dropped rejected.
        if recent.len() > MAX_RECENT_REQUESTS {
            recent.pop_first();
        }
        is_new
    }
}

impl Vault {
    pub fn reject_requests_signed_before(&mut self, now: WallClock) {
        let now_millis = next_serial(0, now);
        self.recent.rejected_before = now_millis;
    }

    /// Verifies the sender of a request.
    ///
    /// # Errors
    /// If the store can't be read. The inner error says why the sender could not be verified.
    pub(crate) fn identify(
        &mut self,
        account: &Account,
        request: SignedRequest<'_>,
        now: WallClock,
    ) -> Result<Result<Requester, RequesterError>, StorageError> {
        let name = account.name();
        let Some(key) = self.key_of(&name)? else {
            // If the store can't be written, that may be why the key is missing, and registering it won't
            // help.
            return Ok(Err(match self.store.fault() {
                Some(cause) => RequesterError::KeyNotStored { account: name, cause: cause.to_owned() },
                None => RequesterError::NoKey(name),
            }));
        };

        let serial = match verify(request.header, &[key], request.subject, request.body) {
            Ok(serial) => serial,
            Err(why) => return Ok(Err(RequesterError::Signature { account: name, why })),
        };

        // The serial number of a signature is its time in milliseconds.
        let now_millis = next_serial(0, now);
        let skew = serial.abs_diff(now_millis);
        if skew > MAX_SKEW_MILLIS {
            return Ok(Err(RequesterError::Clock { account: name, seconds: skew / 1_000 }));
        }

        if !self.recent.remember_if_new(key, serial, request.body, now_millis) {
            return Ok(Err(RequesterError::Repeated));
        }
        Ok(Ok(Requester { account: account.clone(), key, signed_at: serial }))
    }

    fn key_of(&self, account: &str) -> Result<Option<PublicNkey>, StorageError> {
        let Some(stored) = self.store.get(&key_row(account))? else { return Ok(None) };
        Ok(std::str::from_utf8(stored.expose()).ok().and_then(|text| text.parse().ok()))
    }

    pub(super) fn has_keys(&self) -> bool {
        self.store.list_below(KEY_PREFIX).next().is_some()
    }

    /// Whether a machine has a key with which it can request secrets.
    pub(super) fn has_joined(&self, node: &str) -> bool {
        self.store.has(&key_row(&Account::Client { node: node.to_owned() }.name()))
    }

    /// Registers an account's public key and replaces an earlier one.
    ///
    /// # Errors
    /// If the account can't request values, or the key can't be stored.
    pub fn register(&mut self, account: &str, key: PublicNkey, now: WallClock) -> Result<(), SecretError> {
        if !matches!(Account::parse(account), Ok(Account::Client { .. } | Account::Provider { .. })) {
            return Err(SecretError::Account(account.to_owned()));
        }

        self.store_key(ADMIN, account, key, now)
    }

    fn store_key(
        &mut self,
        by: &str,
        account: &str,
        key: PublicNkey,
        now: WallClock,
    ) -> Result<(), SecretError> {
        self.retire_key_of(account, now)?;

        let value = SecretValue::new(key.to_string().into_bytes());
        self.store_value(&key_row(account), &value, now)?;

        let record = AuditEntry::new(now, Operation::Key, by, account, AuditOutcome::Stored);
        self.record(&AuditEntry { key: key.to_string(), ..record })
    }

    /// Removes the key of an account. Its requests are rejected from then on.
    ///
    /// # Errors
    /// If there is no key, or it can't be removed.
    pub fn unregister(&mut self, account: &str, now: WallClock) -> Result<(), SecretError> {
        self.retire_key_of(account, now)?;

        let existed = self.delete_value(&key_row(account), now)?;
        if !existed {
            return Err(SecretError::NoKey(account.to_owned()));
        }

        self.record(&AuditEntry::new(now, Operation::Key, ADMIN, account, AuditOutcome::Deleted))
    }

    fn retire_key_of(&mut self, account: &str, now: WallClock) -> Result<(), StorageError> {
        match self.key_of(account) {
            Ok(Some(key)) => self.retire(key, now),
            // A key that can't be read must not prevent its own replacement.
            Ok(None) | Err(_) => Ok(()),
        }
    }

    fn retire(&mut self, key: PublicNkey, now: WallClock) -> Result<(), StorageError> {
        let row = retired_row(key);
        if !self.store.has(&row) {
            self.store.put_marker(&row, now)?;
        }
        Ok(())
    }

    /// Registers the key of a machine that has joined, or removes it. Only the first key of a name, or of one
    /// that was ephemeral, is accepted with the machine's own proof; everything else needs the controller's
    /// signature.
    pub(crate) fn update_member(
        &mut self,
        member: &MeshMember,
        trust: &JoinTrust,
        pins: &[PublicNkey],
        now: WallClock,
    ) -> Result<Result<(), MemberRefusal>, SecretError> {
        let keys = &member.request.keys;
        let account = Account::Client { node: keys.node.clone() }.name();
        let ephemeral = ephemeral_row(&account);
        let is_current = self.key_of(&account)? == Some(keys.vault);

        if keys.is_signed(member.removed.as_deref(), pins, purpose::REMOVE) {
            if is_current {
                self.unregister(&account, now)?;
            }
            self.retire(keys.vault, now)?;
            self.store.delete(&ephemeral, now, &[])?;
            return Ok(Ok(()));
        }

        let is_accepted = keys.is_signed(member.accepted.as_deref(), pins, purpose::ACCEPT);
        if is_current {
            // A machine that an operator has accepted is no longer ephemeral.
            if is_accepted {
                self.store.delete(&ephemeral, now, &[])?;
            }
            return Ok(Ok(()));
        }

        let verified = if self.store.has(&retired_row(keys.vault)) {
            Err(MemberRefusal::RetiredKey)
        } else if is_accepted {
            Ok(())
        } else if self.had_permanent_key(&account) {
            Err(MemberRefusal::OtherKey)
        } else {
            self.verify_proof(member, trust, pins, now).map_err(MemberRefusal::Proof)
        };
        if let Err(refusal) = verified {
            self.reject(Operation::Key, &account, AuditOutcome::Refused, &refusal.to_string(), now)?;
            return Ok(Err(refusal));
        }

        if !is_accepted && member.request.is_ephemeral() {
            self.store.put_marker(&ephemeral, now)?;
        } else {
            self.store.delete(&ephemeral, now, &[])?;
        }
        self.store_key(&Account::Service.name(), &account, keys.vault, now)?;
        Ok(Ok(()))
    }

    /// Whether the account has or had a key that only an operator may replace.
    fn had_permanent_key(&self, account: &str) -> bool {
        // Deletions count as changes, so the number is only 0 for a row that never existed.
        self.last_change_of(&key_row(account)) > 0 && !self.store.has(&ephemeral_row(account))
    }

    /// Verifies a machine's own proof of its name: a Choria token, a certificate or an invitation.
    fn verify_proof(
        &self,
        member: &MeshMember,
        trust: &JoinTrust,
        pins: &[PublicNkey],
        now: WallClock,
    ) -> Result<(), ProofError> {
        if trust.verify(&member.request, pins, now).is_ok() {
            return Ok(());
        }

        // The proof may have expired since the machine joined. The claimed time of joining only counts back
        // to when this store last had all members, because it would know a machine that joined before that.
        let members_sent = i64::try_from(self.last_change_of(MEMBERS_SENT) / 1_000).unwrap_or(i64::MAX);
        let joined = match member.joined {
            Some(joined) => WallClock::from_seconds(joined.max(members_sent).min(now.seconds())),
            None => now,
        };
        trust.verify(&member.request, pins, joined)
    }

    pub(super) fn note_members_sent(&mut self, now: WallClock) -> Result<(), StorageError> {
        self.store.put_marker(MEMBERS_SENT, now)
    }

    /// Removes the key of an ephemeral machine, and returns the names of its credentials. Other machines are
    /// left alone.
    pub(super) fn forget_machine(&mut self, node: &str, now: WallClock) -> Result<Vec<String>, SecretError> {
        let account = Account::Client { node: node.to_owned() }.name();
        if !self.store.has(&ephemeral_row(&account)) {
            return Ok(Vec::new());
        }

        // The key is not retired, because a machine that was only switched off joins with it again.
        let existed = self.delete_value(&key_row(&account), now)?;
        if existed {
            let by = Account::Service.name();
            self.record(&AuditEntry::new(now, Operation::Key, &by, &account, AuditOutcome::Deleted))?;
        }

        Ok(self.store.secrets().credentials_of(node))
    }

    /// All accounts with a registered key, and their keys.
    pub fn keys(&self) -> Vec<(String, String)> {
        let key = |account: &str| match self.key_of(account) {
            Ok(Some(key)) => key.to_string(),
            Ok(None) | Err(_) => "cannot be read".to_owned(),
        };

        self.store.list_below(KEY_PREFIX).map(|(account, _)| (account.to_owned(), key(account))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_once_whatever_the_order() {
        let mut requests = RecentRequests { rejected_before: 1_000, by_key: BTreeMap::new() };
        let key = PublicNkey::user([1; 32]);
        let mut is_new = |serial, body: &[u8]| requests.remember_if_new(key, serial, body, serial);
        assert!(!is_new(1_000, b"a"), "the vault may have answered it before it was started");
        assert!(is_new(1_002, b"a") && is_new(1_001, b"a") && is_new(1_002, b"b"));
        assert!(!is_new(1_002, b"a") && !is_new(1_001, b"a") && !is_new(1_002, b"b"));
        for serial in 2_000..12_000 {
            assert!(is_new(serial, b"a"));
        }
        assert!(!is_new(1_002, b"a"), "also when it is no longer remembered");
        assert_eq!(requests.by_key[&key].len(), MAX_RECENT_REQUESTS);
        assert!(requests.remember_if_new(key, 1_000_000, b"a", 1_000_000));
        assert_eq!(requests.by_key[&key].len(), 1, "what is refused by its time is forgotten");
    }

    #[test]
    fn duplicate_evicts_nothing() {
        let mut requests = RecentRequests::default();
        let key = PublicNkey::user([1; 32]);
        let mut is_new = |serial| requests.remember_if_new(key, serial, b"a", 10_000);
        for serial in 1..=10_000 {
            assert!(is_new(serial));
        }

        assert!(!is_new(10_000));
        assert!(!is_new(1));
    }
}
