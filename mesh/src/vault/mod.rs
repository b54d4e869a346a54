//! The mesh's vault (`quartermaster-mesh vault`): stores secrets and sends each one only to the machines that need
//! it, encrypted for the requester.
//!
//! A good reading order is `StoreKey`, the encrypted `SecretStore`, the deployment's `Rules`, the policy based on
//! all assignments (`may_get`), the `AuditLog`, and [`Vault`], which combines them. [`service`] receives requests
//! and answers them. Values can also be kept in an external store ([`kv`]) instead of the vault's own file.
//!
//! The store gives each change an increasing number, and a value's version is that of its last change. No value is
//! sent without an entry in the audit log.

mod audit;
mod denials;
mod groups;
mod identity;
mod key;
mod migrate;
mod policy;
mod previous;
pub(crate) mod record;
mod restore;
mod staging;
mod store;
mod withheld;

pub mod kv;
pub mod service;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;

pub(crate) use audit::{AuditEntry, AuditLog, AuditOutcome, Operation};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
pub(crate) use identity::{Requester, RequesterError, SignedRequest};
pub(crate) use key::{KeyError, StoreKey, box_key};
pub(crate) use kv::wire::ExternalVersion;
pub use kv::wire::{ExternalError, ExternalMetadata, ExternalValue};
pub(crate) use policy::{
    AccessDenied, AssignmentIndex, ReadAccess, Rules, RulesError, may_get, may_put, readers,
};
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::key::{SECRET_CHANGED, secret_changed_subject};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::vault::{
    GetReply, GetRequest, MAX_VALUE, PutRequest, SecretChanged, SecretName,
};
pub use store::SecretValue;
pub(crate) use store::{Announcement, SecretStore, StorageError};
use zeroize::Zeroizing;

use self::identity::RecentRequests;
use self::record::ModuleChanges;
use crate::sealed::{BoxKey, SealedError, seal};

/// Number of random bytes in a value that the vault generates on first use.
pub(crate) const GENERATED_BYTES: usize = 32;
/// Maximum number of random bytes in a value generated for an operator.
pub(crate) const MAX_RANDOM_BYTES: usize = 4 * 1024;
/// The account name of operators in the audit log.
const ADMIN: &str = "admin";
/// The row that marks a store for external values. It is not a valid secret name, so it can't be requested.
const EXTERNAL_ROW: &str = "kept-elsewhere";

/// Why a request failed. Accounts get no reply and retry; operators get the message.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(transparent)]
    Store(#[from] StorageError),
    /// The external store returned an error.
    #[error(transparent)]
    External(#[from] ExternalError),
    /// The audit entry couldn't be written. No value may be sent without one.
    #[error("could not write the audit log")]
    Audit(#[source] io::Error),
    /// The same key has signed a newer deposit of this value.
    #[error("the provider has already deposited a newer value")]
    NewerDeposit,
    /// The processing panicked or was cancelled.
    #[error("the request handler panicked or was canceled: {0}")]
    Lost(String),
    #[error("`{0}` is not a valid name in the vault: it must begin with own/, provision/ or pair/")]
    Name(String),
    #[error("the secret {0} does not exist")]
    Absent(String),
    #[error(
        "the value for {0} is empty or only white space, so nothing was changed: check the command or file that \
         supplies it"
    )]
    Blank(String),
    #[error(
        "the vault has no previous value of {0}: set the right value, or remove the secret with `vault delete`"
    )]
    NoPrevious(String),
    #[error("the latest value of {0} was lost when a backup was restored: set the secret again")]
    LostInRestore(String),
    /// The account can't request values.
    #[error(
        "`{0}` is not an account of the vault: use provisioner.MACHINE, or provider.MACHINE.MODULE for a provider's helper"
    )]
    Account(String),
    #[error("not a public key: copy the 56 letters and digits that `quartermaster-mesh node key` prints")]
    Key,
    #[error("this vault is a standby: send the request to the active vault")]
    Standby,
    #[error(
        "the vault has not loaded the module assignments yet, so it cannot tell whether this change needs a \
         rollout: try again, or use --now"
    )]
    NotLoaded,
    #[error("no key is registered for {0}")]
    NoKey(String),
    /// The value is too long, or the requested number of random bytes is out of range.
    #[error("a secret can have at most {MAX_VALUE} bytes, and a generated secret at most {MAX_RANDOM_BYTES}")]
    TooLong,
}

/// Why a deposit is refused. The message is sent to the provider.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DepositError {
    #[error(transparent)]
    Denied(#[from] AccessDenied),
    #[error(transparent)]
    Sealed(#[from] SealedError),
    #[error(transparent)]
    Value(#[from] SecretError),
}

/// A value that answers a request.
#[derive(Debug)]
pub struct FoundValue {
    pub value: SecretValue,
    /// The highest change number of all values that determine the answer, when the value was read.
    pub version: u64,
}

/// Checks deposits, accesses the store and writes the audit log, without NATS or sockets. Callers authorize
/// reads with `may_get`.
pub struct Vault {
    store: SecretStore,
    audit: AuditLog,
    rules: Rules,
    assignments: AssignmentIndex,
    /// False from `forget_assignments` until `finish_loading_assignments`. A missing assignment then doesn't
    /// mean that there is none.
    assignments_loaded: bool,
    recent: RecentRequests,
    box_key: BoxKey,
    /// The last deposit of each value: the key that signed it, and its time by that machine's clock.
    deposits: HashMap<String, (PublicNkey, u64)>,
    /// The records that were read from the store, by module.
    records: HashMap<String, Arc<ModuleChanges>>,
    /// The last change of each secret that the store was found to lack.
    lost: BTreeMap<String, u64>,
    /// The store's last change when it was opened.
    opened_at: u64,
    /// The rows whose marks the broker has lost, with their changes.
    newer_than_broker: BTreeMap<String, u64>,
    /// The modules of those rows. The broker may have lost a change of their values too, so no machine gets
    /// their secrets until the vault is given their history.
    modules_awaiting_history: BTreeSet<String>,
}

impl Vault {
    /// Creates a vault with this store. A new store gets its key for deposits.
    pub fn new(mut store: SecretStore, audit: AuditLog, rules: Rules) -> Result<Self, StorageError> {
        migrate::convert_changes(&mut store)?;

        Ok(Self {
            box_key: box_key(&mut store)?,
            opened_at: store.last_change(),
            store,
            audit,
            rules,
            assignments: AssignmentIndex::default(),
            assignments_loaded: true,
            recent: RecentRequests::default(),
            deposits: HashMap::new(),
            records: HashMap::new(),
            lost: BTreeMap::new(),
            newer_than_broker: BTreeMap::new(),
            modules_awaiting_history: BTreeSet::new(),
        })
    }

    /// False if the values are in an external store, and this one only has their versions.
    fn stores_values_locally(&self) -> bool {
        !self.store.has(EXTERNAL_ROW)
    }

    /// The public key for encrypting deposits, in base64.
    pub(crate) fn public_box_key(&self) -> String {
        STANDARD.encode(self.box_key.public())
    }

    /// Writes an entry to the audit log.
    pub fn record(&mut self, record: &AuditEntry) -> Result<(), SecretError> {
        self.audit.write(record).map_err(SecretError::Audit)
    }

    /// Records a request that isn't answered, or whose sender isn't known.
    pub fn reject(
        &mut self,
        op: Operation,
        who: &str,
        outcome: AuditOutcome,
        reason: &str,
        now: WallClock,
    ) -> Result<(), SecretError> {
        let record = AuditEntry::new(now, op, who, "", outcome);
        let record = AuditEntry { reason: reason.to_owned(), ..record };
        self.audit.write_rejected(&record, now).map_err(SecretError::Audit)
    }

    /// Records that a request was refused, and returns the reason for the reply.
    pub fn refuse(
        &mut self,
        requester: &Requester,
        op: Operation,
        name: &SecretName,
        reason: String,
        now: WallClock,
    ) -> Result<String, SecretError> {
        let record = AuditEntry::of(requester, now, op, &name.to_string(), AuditOutcome::Refused);
        let record = AuditEntry { reason, ..record };
        self.audit.write_rejected(&record, now).map_err(SecretError::Audit)?;
        Ok(record.reason)
    }

    /// Reads the first of `access.names` that exists in the vault's own store, or generates a value. There
    /// can be several names, because a value for one machine or group overrides the general one.
    pub fn find(
        &mut self,
        requester: &Requester,
        access: &ReadAccess,
        now: WallClock,
    ) -> Result<Option<FoundValue>, SecretError> {
        let stored = access.names.iter().find_map(|name| self.store.get(name).transpose());
        let mut found = stored.transpose()?;

        // A credential that a provider shares with its user is created when the first of them asks for it.
        if found.is_none()
            && access.is_generated
            && let Some(name) = access.names.first()
        {
            let value = random_value(GENERATED_BYTES);
            let version = self.store_value(name, &value, now)?;
            self.record_generated(requester, name, version, now)?;
            found = Some(value);
        }

        // All names count, so that the version also rises when a preferred value is deleted.
        Ok(found.map(|value| FoundValue { value, version: self.store.highest_version_of(&access.names) }))
    }

    /// Records that the vault generated a value because this account requested it.
    fn record_generated(
        &mut self,
        requester: &Requester,
        name: &str,
        version: u64,
        now: WallClock,
    ) -> Result<(), SecretError> {
        let record = AuditEntry::of(requester, now, Operation::Set, name, AuditOutcome::Made);
        self.record(&AuditEntry { version, ..record })
    }

    /// Replies with the value, encrypted for the requester's key.
    pub fn reply(
        &mut self,
        requester: &Requester,
        request: &GetRequest,
        found: Option<&FoundValue>,
        now: WallClock,
    ) -> Result<GetReply, SecretError> {
        let record =
            |outcome| AuditEntry::of(requester, now, Operation::Get, &request.name.to_string(), outcome);
        let Some(FoundValue { value, version }) = found else {
            self.record(&record(AuditOutcome::Absent))?;
            return Ok(GetReply::Absent { reason: "not stored yet".to_owned() });
        };

        let version = *version;
        let Ok(sealed) = seal(&request.key, &request.answer(version, value.expose())) else {
            let reason = "the public key in the request cannot be used for encryption".to_owned();
            let reason = self.refuse(requester, Operation::Get, &request.name, reason, now)?;
            return Ok(GetReply::Refused { reason });
        };

        self.record(&AuditEntry { version, ..record(AuditOutcome::Sealed) })?;
        Ok(GetReply::Sealed { sealed, version })
    }

    /// Checks and decrypts a deposit. Returns the name and the value to store.
    pub(crate) fn open_deposit(
        &mut self,
        requester: &Requester,
        request: &PutRequest,
    ) -> Result<(String, SecretValue), DepositError> {
        let name = may_put(&self.rules, &self.assignments, &requester.account, &request.name)?;
        let value = self.box_key.open(&request.sealed)?;
        let value = SecretValue::new(value);
        check_value(&name, &value)?;

        self.reject_older_deposit(&name, requester)?;
        self.deposits.insert(name.clone(), (requester.key, requester.signed_at));
        Ok((name, value))
    }

    /// A deposit that was delayed on its way must not replace a newer one that the same key has signed.
    fn reject_older_deposit(&self, name: &str, requester: &Requester) -> Result<(), SecretError> {
        match self.deposits.get(name) {
            Some((key, last)) if *key == requester.key && *last > requester.signed_at => {
                Err(SecretError::NewerDeposit)
            }
            _ => Ok(()),
        }
    }

    /// Stores a value with its announcements, and keeps the previous one. Returns the number of the change.
    fn store_value(&mut self, name: &str, value: &SecretValue, now: WallClock) -> Result<u64, StorageError> {
        let mut announcements = self.announcements(name, now);
        announcements.extend(self.mark(name, self.store.next_change(now), true));

        let mut rows = vec![(name.to_owned(), Some(value.clone()))];
        rows.extend(self.previous_value_row(name, value)?);
        self.store.change_all(&rows, now, &announcements)
    }

    /// Deletes a value with the previous one, and announces that. Returns false if it didn't exist.
    fn delete_value(&mut self, name: &str, now: WallClock) -> Result<bool, StorageError> {
        if !self.store.has(name) && !self.is_lost(name) {
            return Ok(false);
        }

        let mut announcements = self.announcements(name, now);
        announcements.extend(self.mark(name, self.store.next_change(now), false));

        let rows: Vec<_> = self.rows_deleted_with(name).chain([(name.to_owned(), None)]).collect();
        self.store.change_all(&rows, now, &announcements)?;
        Ok(true)
    }

    /// The number of the last change of a value, including deletions.
    fn last_change_of(&self, name: &str) -> u64 {
        self.store.highest_version_of(&[name])
    }

    /// Names and versions of all values.
    pub fn list(&self) -> Vec<(String, u64)> {
        self.store.list().into_iter().filter(|(name, _)| secret_name(name).is_ok()).collect()
    }
}

/// Checks a name that an operator gave.
fn secret_name(name: &str) -> Result<String, SecretError> {
    match name.parse::<SecretName>() {
        Ok(name) => Ok(name.to_string()),
        Err(_) => Err(SecretError::Name(name.to_owned())),
    }
}

/// Checks a new value of the secret `name`.
fn check_value(name: &str, value: &SecretValue) -> Result<(), SecretError> {
    if value.expose().len() > MAX_VALUE {
        return Err(SecretError::TooLong);
    }
    if value.is_blank() { Err(SecretError::Blank(name.to_owned())) } else { Ok(()) }
}

/// Generates a value with this many random bytes, encoded as base64url.
fn random_value(bytes: usize) -> SecretValue {
    let mut plain = Zeroizing::new(vec![0; bytes]);
    rand::fill(plain.as_mut_slice());
    // Allocate the full size, so that the buffer doesn't grow and leave a copy in memory.
    let mut text = Zeroizing::new(vec![0; bytes * 4 / 3 + 4]);
    let length = URL_SAFE_NO_PAD.encode_slice(plain.as_slice(), text.as_mut_slice()).unwrap_or_default();
    text.truncate(length);
    SecretValue::new(text)
}

/// Every change is also announced with this as account and name, so that a store restored from a backup can
/// detect that it is out of date. No real account has this name.
const LAST_CHANGE: &str = "last";
/// Prefix of the entries for changes whose readers aren't known yet, followed by the value's name. No NATS
/// subject of the vault starts with it.
const UNADDRESSED: char = '?';
/// The content of such an entry if the value itself has not changed.
const REMINDER: &[u8] = b"reminder";
/// Number of changes processed at a time.
const UNADDRESSED_AT_ONCE: usize = 64;

impl Announcement {
    /// Tells `account` that the value which it requests as `name` has a new version.
    fn secret_changed(account: &str, name: String, version: u64, now: WallClock) -> Self {
        Self {
            subject: secret_changed_subject(SECRET_CHANGED, account, &name),
            payload: SecretChanged { name, version, at: now }.encode(),
        }
    }
}

/// A change is announced to each account that may read the value. These are only known once all assignments
/// are loaded.
impl Vault {
    /// Clears the assignments. Changes are not announced until they are loaded again.
    pub(crate) fn forget_assignments(&mut self) {
        self.assignments = AssignmentIndex::default();
        self.assignments_loaded = false;
    }

    /// Call when all assignments are loaded. Creates the announcements for changes made in the meantime.
    pub(crate) fn finish_loading_assignments(&mut self, now: WallClock) -> Result<(), StorageError> {
        self.assignments_loaded = true;

        loop {
            let waiting = self.store.unsent(&UNADDRESSED.to_string(), UNADDRESSED_AT_ONCE)?;
            if waiting.is_empty() {
                // Clients keep secrets in memory, and must be told if a rule now denies them one.
                return self.announce_denials(now);
            }

            for (change, entry) in waiting {
                let name = entry.subject.trim_start_matches(UNADDRESSED);
                let announcements = if entry.payload == REMINDER {
                    self.announcements_to_readers(name, change, now)
                } else {
                    self.announcements_of(name, change, now)
                };
                self.store.replace_unsent(&entry.subject, change, &announcements)?;
            }
        }
    }

    /// The announcements for the next change of a value.
    fn announcements(&self, name: &str, now: WallClock) -> Vec<Announcement> {
        if !self.assignments_loaded {
            return vec![Announcement { subject: format!("{UNADDRESSED}{name}"), payload: Vec::new() }];
        }

        self.announcements_of(name, self.store.next_change(now), now)
    }

    /// Makes the readers of a value ask for it again. It doesn't count as the last change, because another
    /// vault with the same secrets would then take its store for a backup.
    fn reminders(&self, name: &str, now: WallClock) -> Vec<Announcement> {
        if !self.assignments_loaded {
            return vec![Announcement {
                subject: format!("{UNADDRESSED}{name}"),
                payload: REMINDER.to_vec(),
            }];
        }

        self.announcements_to_readers(name, self.store.next_change(now), now)
    }

    /// The announcements for a change with this number.
    fn announcements_of(&self, name: &str, version: u64, now: WallClock) -> Vec<Announcement> {
        let mut announcements = self.announcements_to_readers(name, version, now);
        announcements.push(Announcement::secret_changed(LAST_CHANGE, LAST_CHANGE.to_owned(), version, now));
        announcements
    }

    fn announcements_to_readers(&self, name: &str, version: u64, now: WallClock) -> Vec<Announcement> {
        let mut announcements = Vec::new();
        for (account, requested_as) in readers(&self.rules, &self.assignments, name) {
            announcements.push(Announcement::secret_changed(&account.name(), requested_as, version, now));
        }
        announcements
    }
}
