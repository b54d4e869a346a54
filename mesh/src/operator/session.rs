//! An operator's connection to a mesh with its own broker.
//!
//! The brokers may lose the mesh's state, for example when they are restored from a backup.
//! `quartermaster-mesh serve` keeps a copy and writes it back. So a command waits for `serve` before a
//! change, to build on the latest state, and after it, to have the change copied.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_common::text::causes;
use quartermaster_mesh_proto::key::{LEADER, REGISTRY, ROLLOUTS};
use quartermaster_mesh_proto::registry::{RegistryEntry, ValueSource};
use quartermaster_mesh_proto::restore::ModuleLoss;

use super::{OwnBrokerSite, create_missing_stores, publish_archive, write_registry};
use crate::broker::auth::Connections;
use crate::broker::entries::{get, read_entries};
use crate::control::members::has_pending_revocations;
use crate::control::setup::create_provider_bucket;
use crate::control::state::{DeclaredState, Snapshot, StateCopy, StateStore, now_ms, read_plan};
use crate::error::MeshError;

/// How often a command asks for a `serve` that may be connecting to a restarted broker.
const SERVE_TRIES: usize = 12;
const SERVE_TRIES_AFTER_WRITE_BACK: usize = 80;
/// For this long after the operator's copy of the state was written back, a `serve` may still bring a newer
/// state.
const RECENT_WRITE_BACK_MS: u64 = 20_000;
const SERVE_PAUSE: Duration = Duration::from_millis(250);

/// What a command connects for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    /// Nothing is converted, repaired or saved, neither on the broker nor in the site directory.
    Read,
    Change,
}

pub(crate) struct Operator {
    pub broker: OwnBrokerSite,
    pub connections: Connections,
    pub store: StateStore,
    /// `serve` answered the last time that the command waited for it.
    has_serve_answered: Cell<bool>,
    /// The command doesn't wait for `serve` again.
    pub(super) has_given_up_on_serve: Cell<bool>,
    /// What a restore has lost of the modules that the command has looked up.
    pub(super) losses: Cell<BTreeMap<String, Option<ModuleLoss>>>,
}

impl Operator {
    /// Connects. The state of an earlier release or key is converted for a change, and refused for reading.
    pub(crate) async fn connect(broker: OwnBrokerSite, intent: Intent) -> Result<Self, MeshError> {
        broker.state_copy().check()?;

        let mut operator = Self::log_in(broker, intent).await?;
        operator.open_state(intent).await?;
        Ok(operator)
    }

    /// Connects even if the declaration or its copy can't be read, because a revocation needs neither.
    pub(crate) async fn connect_to_revoke(broker: OwnBrokerSite) -> Result<Self, MeshError> {
        let mut operator = Self::log_in(broker, Intent::Change).await?;

        let opened = match operator.store.copy.check() {
            Ok(()) => operator.open_state(Intent::Change).await,
            unreadable => unreadable,
        };
        if let Err(error) = opened {
            tracing::warn!(
                component = "mesh",
                error = causes(&error),
                "the mesh's declared state cannot be \
                read; continuing, because a revocation does not need it"
            );
        }
        Ok(operator)
    }

    async fn log_in(mut broker: OwnBrokerSite, intent: Intent) -> Result<Self, MeshError> {
        let copy = match intent {
            Intent::Read => broker.state_copy().read_only(),
            Intent::Change => broker.state_copy(),
        };

        let connections = broker.connect(intent).await?;
        let store = StateStore::new(connections.state.clone(), broker.controller.public(), copy);
        Ok(Self {
            broker,
            connections,
            store,
            has_serve_answered: Cell::new(false),
            has_given_up_on_serve: Cell::new(false),
            losses: Cell::default(),
        })
    }

    async fn open_state(&mut self, intent: Intent) -> Result<(), MeshError> {
        match intent {
            Intent::Read => self.check_signing_key().await?,
            Intent::Change => self.sign_with_new_key().await?,
        }
        if self.store.load().await?.exists() {
            return Ok(());
        }

        // Before `serve` answers, it writes back what the broker has lost.
        self.connections.sync_with_serve().await;
        if intent == Intent::Change {
            self.migrate_old_state().await?;
        } else if self.has_old_declaration().await? && !self.store.load().await?.exists() {
            return Err(MeshError::NotConverted);
        }
        Ok(())
    }

    /// Fails if the declaration is still signed with the controller's former key.
    async fn check_signing_key(&self) -> Result<(), MeshError> {
        let is_key_replaced = self.broker.settings.former.is_some();
        if is_key_replaced && matches!(self.store.load().await, Err(MeshError::Refused(_))) {
            return Err(MeshError::refused(
                "the mesh's state is not yet signed with the new controller key: run `quartermaster-mesh init`",
            ));
        }
        Ok(())
    }

    /// Creates what the modules of a declaration need: these archives of templates, the registry, and a
    /// bucket for each provider.
    pub(crate) async fn create_prerequisites(
        &self,
        declared: &DeclaredState,
        archives: &BTreeMap<String, Vec<u8>>,
    ) -> Result<(), MeshError> {
        let mesh = &self.connections.mesh;
        for (name, bytes) in archives {
            publish_archive(mesh, name, bytes.clone()).await?;
        }

        let box_key = self.vault_key_to_register().await?;
        write_registry(mesh, &self.broker.controller, box_key.as_deref(), false).await?;

        for (setting, plans) in declared.values.iter().filter(|(setting, _)| setting.is_plan()) {
            let is_provider = plans
                .values()
                .filter_map(|text| read_plan(text))
                .any(|plan| !plan.contents.provides.is_empty());
            if !is_provider {
                continue;
            }

            let bucket = create_provider_bucket(mesh, &setting.module).await?;
            if bucket.is_new {
                // The stream that machines read must copy the new bucket too.
                create_missing_stores(&self.connections, self.broker.settings.replicas).await?;
            }
        }
        Ok(())
    }

    /// Call this before a change, which must not build on the state of a backup.
    pub(crate) async fn recover_from_restore(&self) -> Result<(), MeshError> {
        self.wait_for_serve().await?;
        self.apply_pending_revocations().await
    }

    /// Lets `serve` write back what the broker may just have lost.
    pub(crate) async fn wait_for_serve(&self) -> Result<(), MeshError> {
        if self.has_given_up_on_serve.get() {
            return Ok(());
        }

        for tries in 0..SERVE_TRIES_AFTER_WRITE_BACK {
            let is_recently_written_back =
                now_ms() < self.store.latest().written_back_at_ms().saturating_add(RECENT_WRITE_BACK_MS);
            self.has_serve_answered.set(self.connections.sync_with_serve().await);
            if self.has_serve_answered.get() {
                return Ok(());
            }

            // A running `serve` writes the leader's entry. Without one there is none to wait for, unless the
            // broker has lost that entry too.
            if !is_recently_written_back {
                let (leader, _) = get(&self.connections.state, ROLLOUTS, LEADER).await?;
                if leader.is_none() {
                    return Ok(());
                }
            }

            if tries >= SERVE_TRIES && !is_recently_written_back {
                break;
            }
            tokio::time::sleep(SERVE_PAUSE).await;
        }

        let has_warned = self.has_given_up_on_serve.replace(true);
        if !has_warned {
            tracing::warn!(
                component = "mesh",
                "`serve` does not respond; if the brokers were restored from a backup, start `serve` before \
                 you change anything"
            );
        }
        Ok(())
    }

    /// Call this after a change. It waits until `serve` has a copy, because the brokers may lose theirs at
    /// any time.
    pub(crate) async fn wait_for_copy(&self) {
        if self.has_serve_answered.get() && !self.connections.sync_with_serve().await {
            tracing::warn!(
                component = "mesh",
                "`serve` does not respond, so it may not have saved a backup copy of this change; check that \
                 `serve` is running"
            );
        }
    }

    /// Whether the brokers may have lost a later state than this one. Call it after
    /// [`Self::recover_from_restore`].
    pub(super) fn may_have_lost_state(&self, state: &Snapshot) -> bool {
        self.has_given_up_on_serve.get() || state.is_written_back()
    }

    /// Revokes the keys that a restore has let back in. `serve` can't, because the list of revoked keys needs
    /// the controller's signature. An update without an edit is enough to add them.
    pub(super) async fn apply_pending_revocations(&self) -> Result<(), MeshError> {
        if has_pending_revocations(&self.connections.state).await? {
            self.broker.clone().update(&self.connections.state, |_| {}).await?;
        }
        Ok(())
    }

    /// The directory's copy of the public key with which values are encrypted for the vault. A key in the
    /// registry is kept, because another operator may have replaced it.
    pub(crate) async fn vault_key_to_register(&self) -> Result<Option<String>, MeshError> {
        let rows = read_entries(&self.connections.mesh, REGISTRY, ">").await?;
        let signed = rows.iter().filter(|row| row.serial(&self.store.pin).is_ok());
        let mut entries = signed.filter_map(|row| RegistryEntry::read(&row.key, row.value.as_ref()?).ok());
        let is_registered =
            entries.any(|entry| matches!(entry.source, ValueSource::Vault(vault) if vault.box_key.is_some()));

        let settings = self.broker.site.settings()?;
        Ok(if is_registered { None } else { settings.box_key })
    }
}

impl OwnBrokerSite {
    pub(super) fn state_copy(&self) -> StateCopy {
        StateCopy::new(&self.site.dir.join(StateCopy::DIRECTORY))
    }
}
