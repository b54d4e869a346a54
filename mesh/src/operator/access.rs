//! Changes the list of revoked keys on the broker, and sends it to the broker's accounts.
//!
//! Operators share this access list as a signed entry, and each keeps a copy in their directory. It takes effect
//! when the broker receives it as the JWTs of its accounts. The list also has the *generation* of the service's
//! keys, a number that grows whenever they are replaced. Those keys are derived from the controller's key.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nkeys::KeyPairType;
use quartermaster_common::clock::now;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::join::{JoinRequest, purpose};
use quartermaster_mesh_proto::key::{MACHINES, MEMBERS};
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::rollout::SignedText;
use serde::Deserialize;
use serde_json::Value;

use super::broker::NATS_ACCOUNTS;
use super::succession::NEXT_KEY_FILE;
use super::{Intent, MAX_JWT_SECONDS, OwnBrokerSite, create_missing_stores};
use crate::broker::auth::{Connections, connect, unverified_claims};
use crate::broker::entries::{get_in_any_format, load, load_readable, save};
use crate::broker::request::stream_config;
use crate::broker::{BrokerConnection, BrokerError, Credentials};
use crate::control::members::{
    ACCESS, Access, AccessList, DISPLACED, UNMERGED, account_jwts, purge_member_entry, send_accounts,
};
use crate::error::MeshError;
use crate::signer::SigningNkey;

/// How often other copies of the directory may have replaced the service's keys since this one was used.
const MAX_MISSED_GENERATIONS: u32 = 100;
/// How long a command waits for a broker that is starting.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a command waits for the brokers of a cluster to elect their leaders.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// The claims of an account's JWT that may differ between the broker and this directory.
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

impl OwnBrokerSite {
    /// Connects with the service's JWTs, and creates the buckets of a new broker. If the broker has other
    /// service keys than this directory, the older side catches up; for [`Intent::Read`], only in memory.
    pub(crate) async fn connect(&mut self, intent: Intent) -> Result<Connections, MeshError> {
        let began = Instant::now();
        let mut has_caught_up = false;
        let connections = loop {
            match self.service().connect(false).await {
                Err(MeshError::Unreachable { .. }) if began.elapsed() < START_TIMEOUT => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(MeshError::CredentialsRefused { .. }) if !has_caught_up => {
                    has_caught_up = true;
                    self.sync_generation(intent).await?;
                }
                connected => break connected?,
            }
        };

        let is_cluster = connections.mesh.client().server_info().cluster.is_some();
        loop {
            match self.create_stores_if_missing(&connections).await {
                Err(error) if is_cluster && error.is_transient() && began.elapsed() < ELECTION_TIMEOUT => {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
                prepared => return prepared.map(|()| connections),
            }
        }
    }

    /// Adopts the broker's generation of the service's keys, or sends this directory's if the broker's is
    /// older.
    async fn sync_generation(&mut self, intent: Intent) -> Result<(), MeshError> {
        let system = self.connect_system().await?;
        let Some(generation) = self.find_broker_generation(&self.newest_broker_claims(&system).await?) else {
            return match intent {
                Intent::Change => send_accounts(&system, &self.access()).await,
                Intent::Read => Err(MeshError::refused(
                    "the broker has older keys for `serve` than this site directory: run `quartermaster-mesh init`",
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

    async fn create_stores_if_missing(&self, connections: &Connections) -> Result<(), MeshError> {
        if stream_config(&connections.mesh, MACHINES).await?.is_none() {
            create_missing_stores(connections, self.settings.replicas).await?;
        }
        Ok(())
    }

    async fn connect_system(&self) -> Result<BrokerConnection, MeshError> {
        let key = SigningNkey::generate();
        let jwt = self.sign_user_jwt("system", &Account::System, key.public(), Value::Null);
        let credentials = Credentials::new(&key, jwt).trusting(self.ca.as_ref());
        Ok(connect(&self.servers, Account::System, credentials).await?)
    }

    async fn newest_broker_claims(&self, system: &BrokerConnection) -> Result<AccountClaims, MeshError> {
        let jwts = account_jwts(system, &self.account_id("mesh")).await?;
        let claims = jwts.iter().map(|jwt| unverified_claims::<AccountClaims>(jwt));
        Ok(claims.max_by_key(|claims| claims.iat).unwrap_or_default())
    }

    /// Derives the key of each generation, from this directory's upwards. Returns `None` if the broker has an
    /// older one.
    fn find_broker_generation(&self, claims: &AccountClaims) -> Option<u32> {
        let is_trusted = |generation: &u32| {
            let key = self.derived_key(&format!("mesh {generation}")).public_as(KeyPairType::Account);
            claims.nats.signing_keys.contains(&key.into())
        };

        let own_generation = self.settings.access.generation;
        (own_generation..=own_generation.saturating_add(MAX_MISSED_GENERATIONS)).find(is_trusted)
    }

    /// The list of revoked keys as this directory knows it.
    pub(super) fn signed_access(&self) -> SignedText {
        self.controller.sign_record(purpose::ACCESS, &self.access())
    }

    fn access(&self) -> Access {
        let list = self.settings.access.clone();
        let accounts =
            NATS_ACCOUNTS.map(|name| (name.to_owned(), self.account_jwt(name, list.updated.max(1))));
        Access {
            accounts: accounts.into(),
            // A broker ignores a JWT that it has. `serve` sends this one first, to make it check its
            // connections again.
            earlier: Some(self.account_jwt("mesh", (list.updated - 1).max(1))),
            list,
        }
    }

    /// Changes the list on the broker by compare-and-swap, and merges in the revocations that only this
    /// directory has. The brokers then close the connections that are no longer allowed. That works even if
    /// their stores are full.
    pub(crate) async fn update(
        &mut self,
        state: &BrokerConnection,
        change: impl Fn(&mut AccessList),
    ) -> Result<(), MeshError> {
        let system = self.connect_system().await?;
        let broker_claims = self.newest_broker_claims(&system).await?;
        // Just after the controller's key was replaced, the stored lists still have the former signature.
        let pins: Vec<_> = self.settings.former.into_iter().chain([self.controller.public()]).collect();
        let own_list = self.settings.access.clone();

        // These machines got JWTs for a name while the broker had lost its real owner. Their keys are revoked
        // for as long as a JWT can last.
        let displaced: Vec<JoinRequest> = load_readable(state, MEMBERS, &format!("{DISPLACED}.*")).await?;
        let until = now().seconds() + MAX_JWT_SECONDS;
        let has_next_key = self.site.dir.join(NEXT_KEY_FILE).exists();

        // A failure to store the list is only returned after the brokers have received the accounts.
        let saved = loop {
            let (signed, revision) = stored_list(state).await?;
            // These are older lists with revocations that the current one lacks.
            let unmerged: Vec<SignedText> = load_readable(state, MEMBERS, &format!("{UNMERGED}.*")).await?;
            let stored = signed.as_ref().and_then(|signed| Access::open(signed, &pins));
            let unmerged: Vec<_> = unmerged.iter().filter_map(|signed| Access::open(signed, &pins)).collect();

            // Account JWTs that a retired key signs would keep the brokers from starting with the new key.
            // Only the directory that is replacing the key may go on.
            let is_retired =
                stored.as_ref().is_some_and(|stored| stored.list.retired == Some(self.controller.public()));
            if is_retired && !has_next_key {
                return Err(MeshError::refused(
                    "the controller key in this site directory was retired: copy the new key and its \
                     site.json from the operator who replaced it",
                ));
            }

            let list = &mut self.settings.access;
            list.clone_from(&own_list);
            for other in stored.iter().chain(&unmerged) {
                list.merge(&other.list);
            }

            // Earlier releases kept revocations only in the JWT. So if the broker's JWT is newer than the
            // stored list, its revocations are added.
            if broker_claims.iat > stored.as_ref().map_or(0, |stored| stored.list.updated) {
                for (key, until) in &broker_claims.nats.revocations {
                    list.revoke(*key, *until);
                }
                list.updated = list.updated.max(broker_claims.iat);
            }
            // A machine that has not proved that it owns its keys could have another machine's keys revoked.
            for request in displaced.iter().filter(|request| request.proves_key_possession()) {
                list.revoke(request.keys.client, until);
                list.revoke(request.keys.engine, until);
            }

            change(list);
            list.trim(now().seconds());

            if stored != Some(self.access()) {
                self.settings.access.updated = now().seconds().max(self.settings.access.updated + 1);
                let signed = self.signed_access();
                let written = async { save(state, MEMBERS, ACCESS, &signed, Some(revision?)).await };
                match written.await {
                    Err(BrokerError::Changed(_)) => continue,
                    Err(error) => break Err(MeshError::from(error)),
                    Ok(_) => {}
                }
            }

            for merged in unmerged {
                purge_member_entry(state, &format!("{UNMERGED}.{}", merged.list.updated)).await?;
            }
            for request in &displaced {
                purge_member_entry(state, &format!("{DISPLACED}.{}", request.keys.client)).await?;
            }
            break Ok(());
        };

        self.save()?;
        let access = self.access();
        send_accounts(&system, &access).await?;
        // The `state` connection has a JWT of the old generation, which the brokers now refuse.
        if own_list.generation != access.list.generation {
            self.write_files()?;
            return saved;
        }

        send_newer_lists(&system, state, &pins, access.list.updated).await?;
        saved
    }
}

/// The list on the broker as far as it can be read, and its revision, or why it must not be replaced.
async fn stored_list(
    state: &BrokerConnection,
) -> Result<(Option<SignedText>, Result<u64, BrokerError>), BrokerError> {
    let Some(entry) = get_in_any_format(state, MEMBERS, ACCESS).await? else { return Ok((None, Ok(0))) };

    let signed = entry.value.as_deref().map(decode).transpose();
    Ok(match (signed, entry.check_format(MEMBERS)) {
        (signed, Err(newer)) => (signed.unwrap_or_default(), Err(newer.into())),
        (Err(damage), Ok(())) => (None, Err(damage.into())),
        (Ok(signed), Ok(())) => (signed, Ok(entry.revision)),
    })
}

/// Another operator may have sent a newer list just before this command did, so the stored list is sent until
/// there is no newer one.
async fn send_newer_lists(
    system: &BrokerConnection,
    state: &BrokerConnection,
    pins: &[PublicNkey],
    mut sent_list_time: i64,
) -> Result<(), MeshError> {
    loop {
        let (signed, _) = load::<SignedText>(state, MEMBERS, ACCESS).await?;
        let Some(stored) = signed.and_then(|signed| Access::open(&signed, pins)) else { return Ok(()) };
        if stored.list.updated <= sent_list_time {
            return Ok(());
        }

        send_accounts(system, &stored).await?;
        sent_list_time = stored.list.updated;
    }
}
