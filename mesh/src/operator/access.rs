//! Changes the list of revoked keys on the broker, and sends it to the broker's accounts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nkeys::KeyPairType;
use quartermaster_runtime::clock::now;
use serde::Deserialize;
use serde_json::Value;

use super::broker::ACCOUNTS;
use super::succession::NEXT;
use super::{Intent, MAX_LOGIN_SECONDS, OwnBroker, prepare_service};
use crate::bus::entries::{load, load_all, save};
use crate::bus::login::{Connections, connect, unverified_claims};
use crate::bus::request::stream_config;
use crate::bus::{Bus, Credentials};
use crate::error::MeshError;
use crate::members::{ACCESS, Access, AccessList, DISPLACED, UNMERGED, account_jwts, erase, send_accounts};
use crate::signer::SigningNkey;
use crate::wire::accounts::Account;
use crate::wire::join::JoinRequest;
use crate::wire::join::purpose;
use crate::wire::key::{MACHINES, MEMBERS};
use crate::wire::nkey::PublicNkey;
use crate::wire::rollout::SignedText;

/// How often other copies of the folder may have replaced the service's keys since this one was used.
const MAX_MISSED_GENERATIONS: u32 = 100;
/// How long a command waits for a broker that is starting.
const START_LIMIT: Duration = Duration::from_secs(3);
/// How long a command waits for the brokers of a cluster to elect their leaders.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// What may differ between the broker's JWT of an account and this folder's.
#[derive(Default, Deserialize)]
struct AccountClaims {
    iat: i64,
    nats: AccountKeys,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AccountKeys {
    signing_keys: Vec<Value>,
    revocations: BTreeMap<PublicNkey, i64>,
}

impl OwnBroker {
    /// Connects with the service's logins, and creates the buckets of a new broker. If the broker has other service keys than this
    /// folder, the older side catches up; for [`Intent::Read`], only in memory.
    pub(crate) async fn connect(&mut self, intent: Intent) -> Result<Connections, MeshError> {
        let (began, mut has_caught_up) = (Instant::now(), false);
        let connections = loop {
            match self.service().connect(false).await {
                Err(MeshError::Away { .. }) if began.elapsed() < START_LIMIT => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(MeshError::Login { .. }) if !std::mem::replace(&mut has_caught_up, true) => {
                    self.match_generations(intent).await?;
                }
                connected => break connected?,
            }
        };
        let is_cluster = connections.mesh.client().server_info().cluster.is_some();
        loop {
            match self.prepare_if_new(&connections).await {
                Err(error) if is_cluster && error.is_transient() && began.elapsed() < ELECTION_TIMEOUT => {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
                prepared => return prepared.map(|()| connections),
            }
        }
    }

    async fn match_generations(&mut self, intent: Intent) -> Result<(), MeshError> {
        let system = self.connect_system().await?;
        let Some(generation) = self.generation_of(&self.newest_claims(&system).await?) else {
            return match intent {
                Intent::Change => send_accounts(&system, &self.access()).await,
                Intent::Read => Err(MeshError::refused(
                    "the broker has older keys for the service than this folder: run `quartermaster-mesh init`",
                )),
            };
        };

        let is_newer = generation != self.settings.access.generation;
        self.settings.access.generation = generation;
        if is_newer && intent == Intent::Change {
            self.save()?;
            self.write_files()?;
        }
        Ok(())
    }

    async fn prepare_if_new(&self, connections: &Connections) -> Result<(), MeshError> {
        if stream_config(&connections.mesh, MACHINES).await?.is_none() {
            prepare_service(connections, self.settings.replicas).await?;
        }
        Ok(())
    }

    async fn connect_system(&self) -> Result<Bus, MeshError> {
        let key = SigningNkey::generate();
        let login = self.user_of("system", &Account::System, key.public(), Value::Null);
        connect(&self.servers, Account::System, Credentials::new(&key, login)).await
    }

    async fn newest_claims(&self, system: &Bus) -> Result<AccountClaims, MeshError> {
        let jwts = account_jwts(system, &self.account_id("mesh")).await?;
        let claims = jwts.iter().map(|jwt| unverified_claims::<AccountClaims>(jwt));
        Ok(claims.max_by_key(|claims| claims.iat).unwrap_or_default())
    }

    /// Returns `None` if the broker has an older generation.
    fn generation_of(&self, theirs: &AccountClaims) -> Option<u32> {
        let has = |generation: &u32| {
            let key = self.key(&format!("mesh {generation}")).public_as(KeyPairType::Account);
            theirs.nats.signing_keys.contains(&key.into())
        };
        let own = self.settings.access.generation;
        (own..=own.saturating_add(MAX_MISSED_GENERATIONS)).find(has)
    }

    /// The list of revoked keys as this folder knows it.
    pub(super) fn signed_access(&self) -> SignedText {
        SignedText::new(&self.controller, purpose::ACCESS, &self.access())
    }

    fn access(&self) -> Access {
        let list = self.settings.access.clone();
        let accounts = ACCOUNTS.map(|name| (name.to_owned(), self.account(name, list.updated.max(1))));
        Access {
            accounts: accounts.into(),
            earlier: Some(self.account("mesh", (list.updated - 1).max(1))),
            list,
        }
    }

    /// Changes the list on the broker by compare-and-swap, together with what only this folder knows. The brokers then close the
    /// connections that are no longer allowed. That works even if their stores are full.
    pub(crate) async fn update(
        &mut self,
        state: &Bus,
        change: impl Fn(&mut AccessList),
    ) -> Result<(), MeshError> {
        let system = self.connect_system().await?;
        let sent = self.newest_claims(&system).await?;
        let pins: Vec<_> = self.settings.former.into_iter().chain([self.controller.public()]).collect();
        let own = self.settings.access.clone();
        let displaced: Vec<JoinRequest> = load_all(state, MEMBERS, &format!("{DISPLACED}.*")).await?;
        let until = now().seconds() + MAX_LOGIN_SECONDS;
        let has_next_key = self.site.dir.join(NEXT).exists();
        let stored = loop {
            let (signed, revision) = load::<SignedText>(state, MEMBERS, ACCESS).await?;
            let unmerged: Vec<SignedText> = load_all(state, MEMBERS, &format!("{UNMERGED}.*")).await?;
            let stored = signed.as_ref().and_then(|signed| Access::open(signed, &pins));
            let unmerged: Vec<_> = unmerged.iter().filter_map(|signed| Access::open(signed, &pins)).collect();
            // Accounts that this key signs now would keep the brokers from starting with the new one.
            if stored.as_ref().is_some_and(|stored| stored.list.retired == Some(self.controller.public()))
                && !has_next_key
            {
                return Err(MeshError::refused(
                    "the controller's key in this folder was retired: get the new one, and its site.json",
                ));
            }
            let list = &mut self.settings.access;
            list.clone_from(&own);
            stored.iter().chain(&unmerged).for_each(|other| list.merge(&other.list));
            // Earlier releases kept revocations only in the JWT.
            if sent.iat > stored.as_ref().map_or(0, |stored| stored.list.updated) {
                sent.nats.revocations.iter().for_each(|(key, until)| list.revoke(*key, *until));
                list.updated = list.updated.max(sent.iat);
            }
            for keys in displaced.iter().filter(|request| request.has_its_keys()).map(|request| &request.keys)
            {
                list.revoke(keys.client, until);
                list.revoke(keys.engine, until);
            }
            change(list);
            list.trim(now().seconds());
            if stored != Some(self.access()) {
                self.settings.access.updated = now().seconds().max(self.settings.access.updated + 1);
                let signed = self.signed_access();
                match save(state, MEMBERS, ACCESS, &signed, Some(revision)).await {
                    Err(MeshError::Changed(_)) => continue,
                    Err(error) => break Err(error),
                    Ok(_) => {}
                }
            }
            for merged in unmerged {
                erase(state, &format!("{UNMERGED}.{}", merged.list.updated)).await?;
            }
            for request in &displaced {
                erase(state, &format!("{DISPLACED}.{}", request.keys.client)).await?;
            }
            break Ok(());
        };
        self.save()?;
        let mut access = self.access();
        send_accounts(&system, &access).await?;
        if own.generation != access.list.generation {
            return self.write_files().and(stored);
        }
        // Another operator may have sent a newer list just before.
        while let Some(newer) =
            load(state, MEMBERS, ACCESS).await?.0.and_then(|signed| Access::open(&signed, &pins))
            && newer.list.updated > access.list.updated
        {
            access = newer;
            send_accounts(&system, &access).await?;
        }
        stored
    }
}
