//! The keys that the broker must refuse, and the JWTs of its accounts that tell it so.
//!
//! Revocations are part of an account's JWT, whose size is limited. To keep the list short, machines' JWTs are
//! signed with the keys of an epoch. When the list grows too long, a new epoch begins, and the revocations of JWTs
//! that the broker no longer accepts anyway are dropped.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use quartermaster_mesh_proto::accounts::{CLAIMS_UPDATE, claims_lookup};
use quartermaster_mesh_proto::join::{KeySuccession, purpose};
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::rollout::SignedText;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::broker::BrokerConnection;
use crate::error::MeshError;
use crate::logged::OrLog as _;

/// The key of the signed [`Access`] in the bucket of members.
pub(crate) const ACCESS: &str = "access";
/// The prefix of the bucket's keys for older lists with revocations that the current list lacks. They are
/// kept until an operator merges them, because the result must be signed with the operator's key.
pub(crate) const UNMERGED: &str = "unmerged";
/// The end of the revocation of a JWT that never expires.
pub(crate) const FOREVER: i64 = u32::MAX as i64;
/// Number of machines' keys that are revoked in one epoch. The JWT of an account has room for about 11,000.
const EPOCH_SIZE: usize = 4_000;
/// The broker accepts the JWTs of this many epochs: the present one and the one before.
const VALID_EPOCHS: u32 = 2;
const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const NEXT_REPLY_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessList {
    /// Increases when the keys of `quartermaster-mesh serve` are replaced.
    pub generation: u32,
    /// Machines' JWTs are signed with the keys of an epoch, and the broker accepts those of the last two. So
    /// a revocation is no longer needed two epochs later.
    pub(crate) epoch: u32,
    /// Revoked keys, with the Unix time at which their JWTs have expired.
    pub(crate) revoked: BTreeMap<PublicNkey, i64>,
    /// The epoch in which each key was revoked. Keys of epoch 0 are left out.
    revoked_in: BTreeMap<PublicNkey, u32>,
    /// The time of issue of the accounts' last JWTs.
    pub(crate) updated: i64,
    /// Tells machines the next key of the controller while it is replaced.
    pub(crate) succession: Option<KeySuccession>,
    /// The last key of the controller that was retired.
    pub(crate) retired: Option<PublicNkey>,
}

impl AccessList {
    pub(crate) fn revoke(&mut self, key: PublicNkey, until: i64) {
        self.add(key, until, self.epoch);
    }

    fn add(&mut self, key: PublicNkey, until: i64, epoch: u32) {
        let known = self.revoked.entry(key).or_default();
        *known = until.max(*known);
        if epoch > self.epoch_of(&key) {
            self.revoked_in.insert(key, epoch);
        }
    }

    fn epoch_of(&self, key: &PublicNkey) -> u32 {
        self.revoked_in.get(key).copied().unwrap_or_default()
    }

    /// Adds everything that another list refuses.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (key, until) in &other.revoked {
            self.add(*key, *until, other.epoch_of(key));
        }

        if other.updated >= self.updated {
            self.retired = other.retired.or(self.retired);

            if let Some(succession) = &other.succession {
                // A succession first announces the new key (`pin`), and later names the old one as `retired`.
                // Its first stage must not replace the second, or the old key would be trusted again.
                let is_finished = self
                    .succession
                    .as_ref()
                    .is_some_and(|own| own.pin == succession.pin && own.retired.is_some());
                if !is_finished {
                    self.succession = Some(succession.clone());
                }
            }
        }

        self.generation = self.generation.max(other.generation);
        self.epoch = self.epoch.max(other.epoch);
        self.updated = self.updated.max(other.updated);
    }

    /// Drops the revocations that are no longer needed, and begins new epochs until the others fit.
    pub(crate) fn trim(&mut self, now: i64) {
        self.drop_obsolete(now);
        while !self.fits_in_jwt() {
            self.epoch += 1;
            self.drop_obsolete(now);
        }

        self.revoked_in.retain(|key, _| self.revoked.contains_key(key));
    }

    /// Drops the revocations of JWTs that have expired, or whose epoch the broker no longer accepts.
    fn drop_obsolete(&mut self, now: i64) {
        self.revoked.retain(|key, until| {
            let revoked_in = self.revoked_in.get(key).copied().unwrap_or_default();
            let is_epoch_valid = self.epoch.saturating_sub(revoked_in) < VALID_EPOCHS;
            *until == FOREVER || (*until > now && is_epoch_valid)
        });
    }

    /// Whether the revocations are few enough. Permanent ones don't count, because no new epoch would drop
    /// them.
    fn fits_in_jwt(&self) -> bool {
        let expiring = self.revoked.iter().filter(|(_, until)| **until != FOREVER);
        let of_this_epoch = expiring.clone().filter(|(key, _)| self.epoch_of(key) >= self.epoch);

        expiring.count() <= 2 * EPOCH_SIZE && of_this_epoch.count() <= EPOCH_SIZE
    }

    /// Whether this list refuses everything that another does, and is not older.
    pub(crate) fn covers(&self, other: &Self, now: i64) -> bool {
        let is_obsolete = |key: &PublicNkey, until: i64| {
            until != FOREVER && (until <= now || other.epoch_of(key) + VALID_EPOCHS <= self.epoch)
        };
        let is_covered =
            |(key, until): (&PublicNkey, &i64)| self.revoked.contains_key(key) || is_obsolete(key, *until);

        self.updated >= other.updated
            && self.generation >= other.generation
            && self.epoch >= other.epoch
            && other.revoked.iter().all(is_covered)
    }
}

/// A list with the JWTs that follow from it, so that it can be sent to brokers without the controller's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    pub list: AccessList,
    /// By the accounts' names.
    pub accounts: BTreeMap<String, String>,
    /// The JWT of the machines' account, issued a second earlier. A broker ignores a JWT that it has, so this
    /// one goes first to make it check its connections again.
    #[serde(default)]
    pub earlier: Option<String>,
}

impl Access {
    pub(crate) fn open(signed: &SignedText, pins: &[PublicNkey]) -> Option<Self> {
        signed.open(pins, purpose::ACCESS).or_log("verify the revoked keys")
    }
}

/// Sends the JWTs to all brokers, which close the connections that are no longer allowed.
pub(crate) async fn send_accounts(system: &BrokerConnection, access: &Access) -> Result<(), MeshError> {
    for (name, jwt) in &access.accounts {
        let refused = |why: String| MeshError::Broker { what: format!("the account {name}"), why };

        let reply = system.client().request(CLAIMS_UPDATE, jwt.clone().into()).await;
        let reply = reply.map_err(|error| refused(error.to_string()))?;
        let reply: Value = decode(&reply.payload)?;
        if let Some(error) = reply.get("error") {
            return Err(refused(error.to_string()));
        }
    }
    Ok(())
}

/// The JWT that each broker has of an account.
pub(crate) async fn account_jwts(system: &BrokerConnection, account: &str) -> Result<Vec<String>, MeshError> {
    let replies = system.ask_brokers(claims_lookup(account)).await?;
    Ok(replies.iter().map(|reply| String::from_utf8_lossy(reply).into_owned()).collect())
}

impl BrokerConnection {
    /// Sends a request that every broker of a cluster answers.
    pub(crate) async fn ask_brokers(&self, subject: String) -> Result<Vec<Bytes>, MeshError> {
        let no_answer = || MeshError::NoAnswer(subject.clone());
        let inbox = self.client().new_inbox();

        let subscribed = self.client().subscribe(inbox.clone()).await;
        let mut messages = subscribed.or_log("ask the brokers").ok_or_else(no_answer)?;
        let published = self.client().publish_with_reply(subject.clone(), inbox, Bytes::new()).await;
        published.or_log("ask the brokers").ok_or_else(no_answer)?;

        // The number of brokers isn't known, so the replies end with a pause.
        let mut replies = Vec::new();
        let mut timeout = FIRST_REPLY_TIMEOUT;
        while let Ok(Some(reply)) = tokio::time::timeout(timeout, messages.next()).await {
            replies.push(reply.payload);
            timeout = NEXT_REPLY_TIMEOUT;
        }

        if replies.is_empty() { Err(no_answer()) } else { Ok(replies) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> PublicNkey {
        PublicNkey::user(std::array::from_fn(|at| number.to_le_bytes()[at % 4]))
    }

    #[test]
    fn a_revocation_is_only_dropped_with_the_keys_that_signed_its_logins() {
        let (mut list, mut epochs) = (AccessList::default(), Vec::new());
        list.revoke(key(u32::MAX), FOREVER);
        for batch in [3_000, 1_500, 100, 3_900, 2, 20_000, 7] {
            for _ in 0..batch {
                list.revoke(key(epochs.len().try_into().unwrap()), 100);
                epochs.push(list.epoch);
            }
            let before = list.clone();
            list.trim(50);
            assert!(list.revoked.len() <= 8_001 && list.covers(&before, 50));
            for (number, epoch) in (0..).zip(&epochs) {
                assert_eq!(list.revoked.contains_key(&key(number)), epoch + 2 > list.epoch, "{number}");
            }
        }
        assert!(!AccessList { updated: 9, ..AccessList::default() }.covers(&list, 50));
        list.trim(100);
        assert_eq!(list.revoked.into_keys().collect::<Vec<_>>(), [key(u32::MAX)]);
    }
}
