//! Reports which signing keys, CAs and provisioning tokens this instance and its servers use. With that,
//! `quartermaster rotate` can tell who has not received a new key yet.
//!
//! A server's keys are read from its snapshot, which only the preflight checker can decrypt. Without one, no keys are
//! known.

use std::collections::BTreeMap;
use std::ops::Bound;

use quartermaster_proto::choria::Identity;

use super::ServerTracker;
use crate::model::{HostKeys, InstanceKeys, KeySet};

impl ServerTracker {
    /// The signing key, the root CAs and the provisioning tokens that a provisioning attempt would use now.
    pub async fn own_keys(&self) -> InstanceKeys {
        match &self.settings.preflight_checker {
            Some(preflight_checker) => preflight_checker.own_keys().await,
            None => InstanceKeys::default(),
        }
    }

    /// The brokers of the monitored entries of `fleet.networks`, as `host:port`, each with its network. A rotation of
    /// the CA has to wait for them.
    pub fn further_monitored_brokers(&self) -> BTreeMap<String, String> {
        self.settings.directory.further_monitored_brokers()
    }

    /// The keys of the first server after this name, whatever its state, so that callers can page through all.
    ///
    /// Retired servers, which we have shut down, are left out, and so are those in unmonitored networks, which no
    /// rotation can reach.
    pub fn next_host_keys(&self, after: Option<&Identity>) -> Option<(Identity, HostKeys)> {
        // The digest must be read before the lock is taken.
        let digest = self.store.digest();
        let state = self.store.lock();
        let start = after.cloned().map_or(Bound::Unbounded, Bound::Excluded);
        let mut later = state.records.all().range((start, Bound::Unbounded));
        let (host, record) = later.find(|(_, record)| !record.is_retired() && !record.is_unmonitored())?;

        let now = self.store.now_ms();
        let fleet = state.fleet_state(&digest, false, now);
        // A rotation reaches a server by reprovisioning it, so `rotate` shows what prevents that.
        let obstacle = state.assess(host, record, now).why_not_reprovisioned(&fleet, now);
        // A record from before a restore may be outdated. A server that was rolled back needs a new configuration
        // before it counts for a rotation.
        let has_known_keys = !state.may_be_outdated(record) && !record.is_rolled_back();
        let is_silent = state.is_silent(host);
        let host = host.clone();
        let record = record.clone();
        drop(state);

        // The snapshot is decrypted without the lock.
        let mut keys = KeySet::default();
        let mut provisioned = None;
        if let Some(preflight_checker) = &self.settings.preflight_checker
            && has_known_keys
            && let Some(sealed) = &record.snapshot
            && let Some(snapshot) = self.store.snapshots().open(&host, sealed)
        {
            keys = preflight_checker.keys_in(&snapshot);
            provisioned = Some(snapshot.taken);
        }

        let found = HostKeys {
            name: host.to_string(),
            state: record.phase().state(),
            keys,
            provisioned,
            // We only see the provisioning.jwt of servers that we provision ourselves. A server with an unknown one may
            // come from another provisioner.
            is_foreign: record.credential.provisioning_jwt_expires.is_none(),
            is_requested: record.request.is_some(),
            obstacle,
            is_silent,
        };
        Some((host, found))
    }

    /// The fingerprint of the provisioning token that a server presented in its latest attempt, even if that attempt
    /// failed.
    pub fn latest_token(&self, host: &Identity) -> Option<String> {
        let preflight_checker = self.settings.preflight_checker.as_ref()?;
        let snapshots = self.store.snapshots();
        let snapshot = snapshots.open(host, &snapshots.recent(host).or_else(|| snapshots.sealed(host))?)?;
        preflight_checker.keys_in(&snapshot).token
    }
}
