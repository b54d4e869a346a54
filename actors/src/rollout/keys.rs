//! Reads from the records which keys servers have.

use std::ops::Bound;

use quartermaster_proto::choria::Identity;

use super::Rollout;
use crate::model::{HostKeys, InstanceKeys};

impl Rollout {
    pub async fn own_keys(&self) -> InstanceKeys {
        match &self.outlook.rehearser {
            Some(rehearser) => rehearser.own_keys().await,
            None => InstanceKeys::default(),
        }
    }

    /// The keys of the first server after this name, whatever its phase. Retired servers are left out.
    pub fn next_host_keys(&self, after: Option<&Identity>) -> Option<(Identity, HostKeys)> {
        let state = self.records.lock();
        let start = after.cloned().map_or(Bound::Unbounded, Bound::Excluded);
        let mut later = state.records.all().range((start, Bound::Unbounded));
        let (host, record) = later.find(|(_, record)| !record.is_retired())?;

        let obstacle = state.why_not_called(host, self.records.now());
        let host = host.clone();
        let record = record.clone();
        drop(state);

        let opened = self.outlook.rehearser.as_ref().and_then(|rehearser| {
            let snapshot = rehearser.keys().open(&host, record.snapshot.as_ref()?)?;
            Some((rehearser.keys_in(&snapshot), snapshot.taken))
        });
        let (keys, provisioned) = opened.unzip();

        let found = HostKeys {
            name: host.to_string(),
            state: record.phase().state(),
            keys: keys.unwrap_or_default(),
            provisioned,
            is_foreign: record.credential.provisioning_expires.is_none(),
            is_requested: record.request.is_some(),
            obstacle,
        };
        Some((host, found))
    }

    /// The fingerprint of the provisioning token that a server showed in its latest cycle, even if that has failed.
    pub fn latest_token(&self, host: &Identity) -> Option<String> {
        let rehearser = self.outlook.rehearser.as_ref()?;
        let snapshot = rehearser.keys().open(host, &self.outlook.latest_snapshot(host)?)?;
        rehearser.keys_in(&snapshot).token
    }
}
