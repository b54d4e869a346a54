//! Replaces the controller's key. First the old key tells the machines about the new one; then the new one
//! signs everything again.
//!
//! Machines only follow what is signed with a key that they have pinned. So the steps are
//! [`Operator::announce_key`], then [`Operator::retire_key`] once all machines have pinned the new key, and
//! finally [`Operator::sign_with_new_key`], when the operator next connects for a change.
//!
//! The announcement is the `succession` in the `AccessList`, which machines get with each new JWT.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::clock::now;
use quartermaster_common::durable;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::join::{KeySuccession, MeshMember, purpose};
use quartermaster_mesh_proto::key::{MEMBERS, REGISTRY};
use quartermaster_mesh_proto::nkey::PublicNkey;

use super::broker::NATS_ACCOUNTS;
use super::site::{COMMON_ACCOUNTS, CONTROLLER};
use super::{Operator, OwnBrokerSite};
use crate::broker::entries::{load, put, read_entries, serial_after};
use crate::control::members::{
    AccessList, MemberCache, member_key, members, members_with_join_times, save_member,
};
use crate::control::state::{EntryScope, ModuleRevisions, StateStore, deliver, sign_transitions};
use crate::control::status_poll::MachineReplies;
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::signer::SigningNkey;

pub(super) const NEXT_KEY_FILE: &str = "controller.next.nk";
/// Number of machines that a message names.
const MAX_NAMED: usize = 10;

impl OwnBrokerSite {
    fn with_next_key(&self) -> Result<Self, MeshError> {
        let mut next =
            Self { controller: SigningNkey::read(&self.site.dir.join(NEXT_KEY_FILE))?, ..self.clone() };
        // The NATS accounts keep their IDs, which were derived from the old key, and with them their data.
        next.settings.accounts =
            Some(NATS_ACCOUNTS.map(|name| (name.to_owned(), self.account_id(name))).into());
        next.settings.former = Some(self.controller.public());
        Ok(next)
    }
}

impl Operator {
    /// Creates the new key and returns its public half. Machines learn it with their next JWT, which they all
    /// need now.
    pub(crate) async fn announce_key(&mut self) -> Result<PublicNkey, MeshError> {
        let path = self.broker.site.dir.join(NEXT_KEY_FILE);
        if !path.exists() {
            self.broker.site.new_key(&path)?;
        }

        let address = self.broker.with_next_key()?.address();
        let mut next = KeySuccession {
            pin: address.pin,
            login: address.join_jwt,
            signature: String::new(),
            retired: None,
        };
        next.signature = self.broker.controller.sign(0, purpose::SUCCEED, &next.body());

        let announce = |list: &mut AccessList| {
            if list.succession.as_ref() != Some(&next) {
                list.succession = Some(next.clone());
                // JWTs are signed with the keys of an epoch, and the broker accepts the last two. So this
                // ends all JWTs of machines.
                list.epoch += 2;
            }
        };
        self.broker.update(&self.connections.state, announce).await?;
        Ok(next.pin)
    }

    /// Makes the new key the directory's, and writes the brokers' configurations for it. Unless `is_forced`,
    /// all machines must know it.
    pub(crate) async fn retire_key(&mut self, is_forced: bool) -> Result<PublicNkey, MeshError> {
        // An empty change merges the broker's list into the directory's.
        self.broker.update(&self.connections.state, |_| {}).await?;

        let not_announced = || {
            MeshError::refused(
                "this site directory has no new controller key: run `quartermaster-mesh init \
                 --replace-controller-key` first",
            )
        };
        let mut next = self.broker.with_next_key().map_err(|_| not_announced())?;
        let pin = next.controller.public();
        let succession = next
            .settings
            .access
            .succession
            .as_mut()
            .filter(|next| next.pin == pin)
            .ok_or_else(not_announced)?;
        // With this signature of the new key, machines stop trusting the old one.
        succession.retired = Some(next.controller.sign(0, purpose::RETIRE, &succession.body()));

        let without_key = self.machines_without_pin(pin).await?;
        if !without_key.is_empty() && !is_forced {
            let names = without_key.get(..MAX_NAMED).unwrap_or(&without_key).join(" ");
            return Err(MeshError::refused(format!(
                "some machines have not received the new controller key, because they are offline, not ready, \
                 run an old version or were added with `machine add` ({} in total: {names}); try again, or \
                 use --force and then join or add those machines again",
                without_key.len()
            )));
        }

        // This stops operators whose directories only have the old key. Account JWTs that they signed now
        // would keep the brokers from starting with the new key.
        let old = self.broker.controller.public();
        self.broker.update(&self.connections.state, |list| list.retired = Some(old)).await?;
        next.settings.access.merge(&self.broker.settings.access);
        // This dates the accounts' new JWTs. Brokers keep the latest, so it must be after the old ones.
        next.settings.access.updated = now().seconds().max(next.settings.access.updated) + 1;

        let dir = &next.site.dir;
        next.rewrite_trust()?;
        next.save()?;
        durable::rename(&dir.join(NEXT_KEY_FILE), &dir.join(CONTROLLER))
            .map_err(MeshError::write(dir.join(CONTROLLER)))?;

        // The accounts of controller, vault and config get new keys too.
        for account in &COMMON_ACCOUNTS {
            next.site.new_key(&next.site.path_of(account))?;
        }
        next.write_files()?;
        Ok(pin)
    }

    /// Asks the machines for their keys. Returns those that aren't known to have this one, sorted by name.
    async fn machines_without_pin(&self, pin: PublicNkey) -> Result<Vec<String>, MeshError> {
        let (members, _) = members(&self.connections.state).await?;
        let current_members: Vec<_> = members.iter().filter(|member| member.removed.is_none()).collect();
        let nodes = current_members.iter().map(|member| &member.request.keys.node);
        let mut replies = MachineReplies::default();
        replies.poll(&self.connections.mesh, self.store.latest(), nodes).await?;

        let mut without_key = BTreeSet::new();
        for member in &current_members {
            let is_ready = match replies.by_machine.get(member.node()) {
                Some(answers) => answers
                    .iter()
                    .all(|answer| answer.as_ref().is_some_and(|answer| answer.pins.contains(&pin))),
                // An ephemeral machine comes and goes, and may never return.
                None => member.is_ephemeral(),
            };
            if !is_ready {
                without_key.insert(member.node().to_owned());
            }
        }

        // JWTs from `machine add` are not renewed, so their machines never learn the new key.
        let accounts = self.broker.site.accounts()?;
        without_key.extend(accounts.iter().filter_map(Account::node).map(str::to_owned));
        Ok(without_key.into_iter().collect())
    }

    /// Signs with the new key what the former one has signed. It can be repeated.
    pub(super) async fn sign_with_new_key(&mut self) -> Result<(), MeshError> {
        let Some(former_pin) = self.broker.settings.former.filter(|former_pin| *former_pin != self.store.pin)
        else {
            return Ok(());
        };

        let is_signed = self.store.load().await.or_log("read the state with the new key").is_some();
        if !is_signed {
            self.sign_declaration_again(former_pin).await?;
        }
        // This writes the entries of all machines again. It is forced, because only their signatures differ.
        for name in self.store.load().await?.modules.keys() {
            deliver(&self.connections, &self.store, name, &EntryScope { only: None, is_forced: true })
                .await?;
        }

        self.sign_registry_again(former_pin).await?;
        self.sign_members_again(former_pin).await?;
        self.broker.update(&self.connections.state, |_| {}).await?;

        self.broker.settings.former = None;
        self.broker.save()
    }

    async fn sign_declaration_again(&self, former_pin: PublicNkey) -> Result<(), MeshError> {
        let signer = &self.broker.controller;
        let before = StateStore::new(self.connections.state.clone(), former_pin, self.broker.state_copy())
            .load()
            .await?;
        let serial = before.next_serial();

        let mut modules = BTreeMap::new();
        for (name, old) in &before.modules {
            let machines: BTreeSet<_> = old.machines().into_iter().cloned().collect();
            let mut module = ModuleRevisions::clone(old);
            module.sign(name, old, signer, serial, &machines);
            modules.insert(name.clone(), (module, before.rollouts(name)));
        }

        // Transitions are signed headers of the assignments. Each assignment uses up to three serial numbers:
        // for its old revision, its new one, and a rollback.
        sign_transitions(&before, &mut modules, signer, serial, |_, _| None);
        self.store.declare(&before, signer, serial + 2, &before.groups, modules).await?;
        Ok(())
    }

    async fn sign_registry_again(&self, former_pin: PublicNkey) -> Result<(), MeshError> {
        let mesh = &self.connections.mesh;
        for row in read_entries(mesh, REGISTRY, ">").await? {
            if let Ok(serial) = row.serial(&former_pin)
                && let Some(value) = &row.value
            {
                let signing = Some((&self.broker.controller, serial_after(serial)));
                put(mesh, REGISTRY, &row.key, value.to_vec(), signing, Some(row.revision)).await?;
            }
        }
        Ok(())
    }

    /// The requests with which the members joined name the previous key, and would no longer be valid. So
    /// each that was valid gets an operator's acceptance, signed with the new key.
    ///
    /// A member that already has a decision with the new key was dealt with by an earlier run.
    async fn sign_members_again(&self, former_pin: PublicNkey) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let member_cache = MemberCache::new(&[former_pin]);

        for known in members_with_join_times(state).await?.iter().filter(|member| !member.is_ephemeral()) {
            if !member_cache.is_proven(known, &self.broker.settings.trust) {
                if known.request.keys.mesh == former_pin
                    && MemberCache::new(&[self.store.pin]).last_decision_serial(known).is_none()
                {
                    tracing::warn!(
                        component = "mesh",
                        "a joined machine's proof of identity is not valid; if you trust the machine, run \
                         `quartermaster-mesh accept {} --key {}`",
                        known.node().escape_debug(),
                        known.request.keys.client
                    );
                }
                continue;
            }

            let (_, revision) = load::<MeshMember>(state, MEMBERS, &member_key(known.node())).await?;
            let decide = |purpose| self.sign_decision(purpose, &known.request, None);
            let accepted = Some(decide(purpose::ACCEPT));
            let removed = known.removed.is_some().then(|| decide(purpose::REMOVE));
            save_member(state, &MeshMember { accepted, removed, ..known.clone() }, revision).await?;
        }
        Ok(())
    }
}
