//! Where the values of secrets are: in the vault's own store, or in an external one.
//!
//! Either kind gives each write a change number in the vault, and announces it. Neither has transactions for
//! several values; `editor.rs` makes up for that.

use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use quartermaster_kit::time::WallClock;

use super::external::ExternalValues;
use super::operations::VaultService;
use crate::vault::record::{NewValue, PreviousValues};
use crate::vault::{FoundValue, ReadAccess, Requester, SecretError, SecretValue};

pub(super) type ValueReply<'a, T> = BoxFuture<'a, Result<T, SecretError>>;

/// Staged values by name. `None` is a staged deletion.
pub(super) type SharedValues = Vec<(String, Option<SecretValue>)>;

pub(super) trait ValueStore: Send + Sync {
    fn exists<'a>(&'a self, name: &'a str) -> ValueReply<'a, bool>;

    fn read<'a>(&'a self, name: &'a str) -> ValueReply<'a, Option<SecretValue>>;

    /// Reads the first of `access.names` that exists, or generates a credential.
    fn find<'a>(
        &'a self,
        requester: &'a Requester,
        access: &'a ReadAccess,
    ) -> ValueReply<'a, Option<FoundValue>>;

    /// Returns the number of the change. A `deposit` is only written if its sender hasn't signed a newer one.
    fn write<'a>(
        &'a self,
        name: &'a str,
        value: &'a SecretValue,
        deposit: Option<&'a Requester>,
    ) -> ValueReply<'a, u64>;

    /// Returns false if there was no value.
    fn delete<'a>(&'a self, name: &'a str) -> ValueReply<'a, bool>;

    /// Takes note of what others have changed.
    fn refresh(&self) -> ValueReply<'_, ()> {
        Box::pin(ready(Ok(())))
    }

    /// What to restore if the store refuses one of these values after it has taken others.
    fn values_to_restore<'a>(&'a self, _values: &'a [NewValue]) -> ValueReply<'a, PreviousValues> {
        Box::pin(ready(Ok(Vec::new())))
    }

    /// Keeps a staged value, or with `None` a staged deletion, for the other vaults that use this store.
    fn share<'a>(&'a self, _name: &'a str, _value: Option<&'a SecretValue>) -> ValueReply<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    fn unshare<'a>(&'a self, _name: &'a str, _is_deletion: bool) -> ValueReply<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    /// All that is shared. `None` if no other vault can use this store.
    fn shared(&self) -> ValueReply<'_, Option<SharedValues>> {
        Box::pin(ready(Ok(None)))
    }
}

impl VaultService {
    /// The values, for one operation at the time `now`.
    pub(super) fn values(self: &Arc<Self>, now: WallClock) -> Box<dyn ValueStore + '_> {
        match self.external.as_deref() {
            Some(store) => Box::new(ExternalValues { service: self, store, now }),
            None => Box::new(OwnValues { service: self, now }),
        }
    }
}

struct OwnValues<'a> {
    service: &'a Arc<VaultService>,
    now: WallClock,
}

impl ValueStore for OwnValues<'_> {
    fn exists<'a>(&'a self, name: &'a str) -> ValueReply<'a, bool> {
        let name = name.to_owned();
        Box::pin(self.service.on_vault(move |vault| Ok(vault.store.has(&name))))
    }

    fn read<'a>(&'a self, name: &'a str) -> ValueReply<'a, Option<SecretValue>> {
        let name = name.to_owned();
        Box::pin(self.service.on_vault(move |vault| Ok(vault.store.get(&name)?)))
    }

    fn find<'a>(
        &'a self,
        requester: &'a Requester,
        access: &'a ReadAccess,
    ) -> ValueReply<'a, Option<FoundValue>> {
        let requester = requester.clone();
        let access = access.clone();
        let now = self.now;
        Box::pin(self.service.on_vault(move |vault| vault.find(&requester, &access, now)))
    }

    fn write<'a>(
        &'a self,
        name: &'a str,
        value: &'a SecretValue,
        deposit: Option<&'a Requester>,
    ) -> ValueReply<'a, u64> {
        let name = name.to_owned();
        let value = value.clone();
        let deposit = deposit.cloned();
        let now = self.now;

        Box::pin(self.service.on_vault(move |vault| {
            if let Some(requester) = &deposit {
                vault.reject_older_deposit(&name, requester)?;
            }
            Ok(vault.store_value(&name, &value, now)?)
        }))
    }

    fn delete<'a>(&'a self, name: &'a str) -> ValueReply<'a, bool> {
        let name = name.to_owned();
        let now = self.now;
        Box::pin(self.service.on_vault(move |vault| Ok(vault.delete_value(&name, now)?)))
    }
}
