//! Replaces the controller's key. First the old key tells the machines about the new one; then the new one signs everything again.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_runtime::clock::now;

use super::broker::ACCOUNTS;
use super::site::{ALWAYS, CONTROLLER};
use super::{Operator, OwnBroker};
use crate::bus::entries::{load, put, read_entries, serial_after};
use crate::error::MeshError;
use crate::members::{MemberRoll, dated_members, member_key, members, save_member};
use crate::signer::SigningNkey;
use crate::state::{ModuleRevisions, Scope, StateStore, deliver};
use crate::survey::ask_machines;
use crate::wire::accounts::Account;
use crate::wire::join::{KeySuccession, MeshMember, purpose};
use crate::wire::key::{MEMBERS, REGISTRY};
use crate::wire::nkey::PublicNkey;

/// The file of the new key until the old one is retired.
pub(super) const NEXT: &str = "controller.next.nk";

impl OwnBroker {
    /// This broker as it is with the new key.
    fn successor(&self) -> Result<Self, MeshError> {
        let mut next = Self { controller: SigningNkey::read(&self.site.dir.join(NEXT))?, ..self.clone() };
        next.settings.accounts = Some(ACCOUNTS.map(|name| (name.to_owned(), self.account_id(name))).into());
        next.settings.former = Some(self.controller.public());
        Ok(next)
    }
}

impl Operator {
    /// Creates the new key and returns its public half. Machines learn it with their next login, which they all need now.
    pub async fn announce_key(&mut self) -> Result<PublicNkey, MeshError> {
        let path = self.broker.site.dir.join(NEXT);
        if !path.exists() {
            self.broker.site.new_key(&path)?;
        }
        let address = self.broker.successor()?.address();
        let mut next =
            KeySuccession { pin: address.pin, login: address.login, signature: String::new(), retired: None };
        next.signature = self.broker.controller.sign(0, purpose::SUCCEED, &next.body());
        let announce = |list: &mut crate::members::AccessList| {
            if list.succession.replace(next.clone()).as_ref() != Some(&next) {
                list.epoch += 2;
            }
        };
        self.broker.update(&self.connections.state, announce).await.map(|()| next.pin)
    }

    /// Makes the new key the folder's, and writes the brokers' configurations for it. Unless `is_forced`, all machines must know it.
    pub async fn retire_key(&mut self, is_forced: bool) -> Result<PublicNkey, MeshError> {
        self.broker.update(&self.connections.state, |_| {}).await?;
        let not_announced = || {
            MeshError::refused(
                "this folder has no new key: run `quartermaster-mesh init --replace-controller-key` first",
            )
        };
        let mut next = self.broker.successor().map_err(|_| not_announced())?;
        let pin = next.controller.public();
        let succession = next
            .settings
            .access
            .succession
            .as_mut()
            .filter(|next| next.pin == pin)
            .ok_or_else(not_announced)?;
        succession.retired = Some(next.controller.sign(0, purpose::RETIRE, &succession.body()));
        let (members, _) = members(&self.connections.state).await?;
        let present: Vec<_> = members.iter().filter(|member| member.removed.is_none()).collect();
        let answers =
            ask_machines(&self.connections.mesh, present.iter().map(|member| &member.request.keys.node))
                .await?;
        let lacks = |member: &&&MeshMember| match answers.get(member.node()) {
            Some(answers) => {
                !answers.iter().all(|answer| answer.as_ref().is_some_and(|answer| answer.pins.contains(&pin)))
            }
            None => !member.is_ephemeral(),
        };
        // Logins from `machine add` are not renewed, so their machines never learn the new key.
        let accounts = next.site.accounts()?;
        let lacking: BTreeSet<_> = present
            .iter()
            .filter(lacks)
            .map(|member| member.node())
            .chain(accounts.iter().filter_map(Account::node))
            .collect();
        let lacking = Vec::from_iter(lacking);
        if !lacking.is_empty() && !is_forced {
            let names = lacking.get(..10).unwrap_or(&lacking).join(" ");
            return Err(MeshError::refused(format!(
                "machines that are offline, too old, not ready or from `machine add` do not have the new key ({} in all: {names}); try again, or use --force and let them join or add them again",
                lacking.len()
            )));
        }
        let old = self.broker.controller.public();
        self.broker.update(&self.connections.state, |list| list.retired = Some(old)).await?;
        next.settings.access.merge(&self.broker.settings.access);
        next.settings.access.updated = now().seconds().max(next.settings.access.updated) + 1;
        let dir = &next.site.dir;
        next.rewrite_trust()?;
        next.save()?;
        std::fs::rename(dir.join(NEXT), dir.join(CONTROLLER))
            .map_err(MeshError::write(dir.join(CONTROLLER)))?;
        ALWAYS.iter().try_for_each(|account| next.site.new_key(&next.site.path_of(account)))?;
        next.write_files().map(|_| pin)
    }

    /// Signs with the new key what the former one has signed. It can be repeated.
    pub(super) async fn sign_with_new_key(&mut self) -> Result<(), MeshError> {
        let Some(former) = self.broker.settings.former.filter(|former| *former != self.store.pin) else {
            return Ok(());
        };
        let (mesh, state, signer) =
            (&self.connections.mesh, &self.connections.state, &self.broker.controller);
        if self.store.load().await.is_err() {
            let before = StateStore::new(state.clone(), former, self.broker.copy()).load().await?;
            let (serial, mut modules) = (before.next_serial(), BTreeMap::new());
            for (name, old) in &before.modules {
                let mut module = ModuleRevisions::clone(old);
                module.sign(
                    name,
                    old,
                    signer,
                    serial,
                    &old.machines().into_iter().cloned().collect::<BTreeSet<_>>(),
                );
                modules.insert(name.clone(), (module, before.rollouts(name)));
            }
            self.store.declare(&before, signer, serial + 2, &before.groups, modules).await?;
        }
        for name in self.store.load().await?.modules.keys() {
            deliver(&self.connections, &self.store, name, &Scope { only: None, is_forced: true }).await?;
        }
        for row in read_entries(mesh, REGISTRY, ">").await? {
            if let (Ok(serial), Some(value)) = (row.serial(&former), &row.value) {
                put(
                    mesh,
                    REGISTRY,
                    &row.key,
                    value.to_vec(),
                    Some((signer, serial_after(serial))),
                    Some(row.revision),
                )
                .await?;
            }
        }
        // Their proofs name the former key, so they count as accepted from now on.
        let roll = MemberRoll::new(&[former]);
        for known in dated_members(state).await?.iter().filter(|member| !member.is_ephemeral()) {
            if !roll.is_proven(known, &self.broker.settings.trust) {
                if known.request.keys.mesh == former
                    && MemberRoll::new(&[self.store.pin]).decided(known).is_none()
                {
                    tracing::warn!(
                        component = "mesh",
                        "the proof of a member is not valid; if you know it, run `quartermaster-mesh accept {} --key {}`",
                        known.node().escape_debug(),
                        known.request.keys.client
                    );
                }
                continue;
            }
            let (_, revision) = load::<MeshMember>(state, MEMBERS, &member_key(known.node())).await?;
            let decide = |purpose| self.decide(purpose, &known.request, None);
            let (accepted, removed) =
                (Some(decide(purpose::ACCEPT)), known.removed.as_ref().map(|_| decide(purpose::REMOVE)));
            save_member(state, &MeshMember { accepted, removed, ..known.clone() }, revision).await?;
        }
        self.broker.update(state, |_| {}).await?;
        self.broker.settings.former = None;
        self.broker.save()
    }
}
