use std::sync::Arc;

mod revisions;

use parking_lot::MutexGuard;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::key::SECRET_CHANGED;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::read_assignment;
use quartermaster_mesh_proto::signature::{public_key_of_seed, sign};
use quartermaster_mesh_proto::vault::{GetReply, GetRequest, PutReply, PutRequest, SecretChanged};

use super::audit::{AuditLog, AuditOutcome, Operation};
use super::identity::{Requester, RequesterError, SignedRequest};
use super::key::StoreKey;
use super::policy::{AssignmentIndex, Rules, may_get, readers};
use super::service::AdminReply;
use super::service::operations::VaultService;
use super::store::{SecretStore, SecretValue};
use super::{SecretError, Vault};
use crate::sealed::{BoxKey, seal};

const NOW: WallClock = WallClock::from_seconds(1_795_975_200);

fn requester(account: &Account) -> Requester {
    Requester { account: account.clone(), key: PublicNkey::user([0; 32]), signed_at: 1 }
}

fn provisioner(node: &str) -> Account {
    Account::Client { node: node.to_owned() }
}

fn provider(node: &str, module: &str) -> Account {
    Account::Provider { node: node.to_owned(), module: module.to_owned() }
}

/// Assignments for the tests.
///
/// `web1` has `forge`, with a secret and bindings to `postgres` (pair) and `hub` (issued). `web2` has the
/// same, but only uses the `postgres` on `db1`. `db1` and `db2` have `postgres`, and `db1` has `hub`.
fn assignments() -> AssignmentIndex {
    let digest = format!("sha256:{}", "0".repeat(64));
    let forge = |at: &str| {
        format!(
            r#""provisioning":{{"templates":{{"reference":"file:/t","digest":"{digest}"}},"secrets":[{{"name":"pw"}}],"provisions":[{{"provision":"db","provider":"postgres","credential":"pair","local":"main","name":"db-pw"{at}}},{{"provision":"read","provider":"hub","credential":"issued","name":"token"}},{{"provision":"dns","provider":"dns","credential":"none"}},{{"provision":"db","provider":"postgres","credential":"pair","local":"unnamed"}}]}}"#
        )
    };
    let mut assignments = AssignmentIndex::default();
    let mut put = |node: &str, module: &str, plan: &str| {
        let comma = if plan.is_empty() { "" } else { "," };
        let text = format!(r#"{{"node":"{node}","module":"{module}"{comma}{plan}}}"#);
        assignments.put(read_assignment(&format!("{node}.{module}"), text.as_bytes()).unwrap().0);
    };
    put("web1", "forge", &forge(""));
    put("web2", "forge", &forge(r#","at":"db1""#));
    put("db1", "postgres", "");
    put("db2", "postgres", "");
    put("db1", "hub", "");
    put("db1", "dns", "");
    assignments
}

#[track_caller]
fn check_may(account: &Account, name: &str, expected: Result<&[&str], &str>) {
    let access = may_get(&Rules::default(), &assignments(), account, &name.parse().unwrap());
    match (access, expected) {
        (Ok(access), Ok(expected)) => assert_eq!(access.names, expected),
        (Err(reason), Err(says)) => assert!(reason.to_string().contains(says), "{reason}"),
        (access, _) => panic!("{access:?}"),
    }
}

#[test]
fn an_own_secret_goes_to_the_machines_whose_plan_names_it() {
    check_may(&provisioner("web1"), "own/forge/pw", Ok(&["own/forge/pw/web1", "own/forge/pw"]));
    check_may(&provisioner("web1"), "own/forge/other", Err("is not in the plan of web1.forge"));
    check_may(&provisioner("db1"), "own/forge/pw", Err("is not in the plan of db1.forge"));
    check_may(&provisioner("web1"), "own/forge/pw/web2", Err("without a machine or group in its name"));
    check_may(
        &Account::Engine { node: "web1".to_owned() },
        "own/forge/pw",
        Err("has no access to the vault"),
    );
    check_may(&provider("web1", "forge"), "own/forge/pw", Err("has no access to the vault"));
}

#[test]
fn a_credential_goes_to_its_consumer() {
    let pair = "provision/postgres/db/web1/forge/main";
    check_may(&provisioner("web1"), pair, Ok(&["pair/postgres/db/web1/forge/main"]));
    check_may(&provisioner("web2"), pair, Err("is not in the plan of web2.forge"));
    check_may(&provisioner("web1"), "provision/postgres/db/web1/forge", Err("is not in the plan"));
    check_may(&provisioner("web1"), "provision/postgres/db/web1/forge/unnamed", Err("is not in the plan"));
    let issued = "provision/hub/read/web1/forge";
    check_may(&provisioner("web1"), issued, Ok(&[issued]));
    check_may(&provisioner("web1"), "provision/dns/dns/web1/forge", Err("is not in the plan"));
}

#[test]
fn the_other_half_goes_to_every_machine_of_the_provider_that_is_bound() {
    let (one, two) = ("pair/postgres/db/web1/forge/main", "pair/postgres/db/web2/forge/main");
    check_may(&provisioner("db1"), one, Ok(&[one]));
    check_may(&provisioner("db2"), one, Ok(&[one]));
    check_may(&provisioner("db1"), two, Ok(&[two]));
    check_may(
        &provisioner("db2"),
        two,
        Err("the plan of web2.forge does not request this credential from postgres on db2"),
    );
    check_may(&provisioner("web1"), one, Err("postgres is not assigned to web1"));
    check_may(&provisioner("db1"), "pair/hub/read/web1/forge", Ok(&["pair/hub/read/web1/forge"]));
    check_may(&provisioner("db1"), "pair/dns/dns/web1/forge", Err("has no credential"));
    check_may(&provisioner("db1"), "pair/postgres/db/web3/forge", Err("does not request this credential"));
}

#[test]
fn a_site_denies_first_and_allows_last() {
    let rules = Rules::parse("deny provisioner.web1 own/*\nallow provisioner.* own/extra/*").unwrap();
    let may =
        |node: &str, name: &str| may_get(&rules, &assignments(), &provisioner(node), &name.parse().unwrap());
    assert!(may("web1", "own/forge/pw").unwrap_err().to_string().contains("a vault access rule denies"));
    assert!(may("web2", "own/forge/pw").is_ok());
    assert_eq!(may("web2", "own/extra/x").unwrap().names, ["own/extra/x"]);
    assert!(may("web1", "own/extra/x").is_err());
}

#[test]
fn everybody_who_may_have_a_value_hears_of_its_change_and_nobody_else() {
    let names = |row: &str| {
        let found = readers(&Rules::default(), &assignments(), row);
        found.into_iter().map(|(account, name)| format!("{} {name}", account.name())).collect::<Vec<_>>()
    };
    assert_eq!(names("own/forge/pw"), ["provisioner.web1 own/forge/pw", "provisioner.web2 own/forge/pw"]);
    assert_eq!(names("own/forge/pw/web2"), ["provisioner.web2 own/forge/pw"]);
    assert_eq!(
        names("pair/postgres/db/web1/forge/main"),
        [
            "provisioner.web1 provision/postgres/db/web1/forge/main",
            "provisioner.db1 pair/postgres/db/web1/forge/main",
            "provisioner.db2 pair/postgres/db/web1/forge/main",
        ]
    );
    assert_eq!(names("provision/hub/read/web1/forge"), ["provisioner.web1 provision/hub/read/web1/forge"]);
    assert_eq!(names("own/nobody/x"), Vec::<String>::new());
    assert_eq!(names("box-key"), Vec::<String>::new());
}

const LAST_CHANGE: &str = "mesh-vault.secret-changed.last.last";

/// A vault without NATS and sockets.
struct OfflineVault {
    directory: tempfile::TempDir,
    service: Arc<VaultService>,
    runtime: tokio::runtime::Runtime,
    key: BoxKey,
}

impl OfflineVault {
    fn new() -> Self {
        Self::open(tempfile::tempdir().unwrap(), "audit")
    }

    fn open(directory: tempfile::TempDir, audit: &str) -> Self {
        let store = SecretStore::open(&directory.path().join("vault"), StoreKey::new([1; 32])).unwrap();
        let audit = AuditLog::open(&directory.path().join(audit)).unwrap();
        let vault = Vault::new(store, audit, Rules::default()).unwrap();
        let (closing, _) = tokio::sync::oneshot::channel();
        let service = VaultService::new(vault, None, None, Arc::new(|| NOW), closing);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let site = Self { directory, service: Arc::new(service), runtime, key: BoxKey::generate() };
        site.vault().assignments = assignments();
        site.vault().finish_loading_assignments(NOW).unwrap();
        site
    }

    /// Closes the store and opens it again.
    fn restart(self) -> Self {
        let Self { directory, service, runtime, .. } = self;
        drop((service, runtime));
        Self::open(directory, "audit")
    }

    fn vault(&self) -> MutexGuard<'_, Vault> {
        self.service.vault()
    }

    fn try_get(&self, node: &str, name: &str) -> Result<GetReply, SecretError> {
        let request =
            GetRequest { name: name.parse().unwrap(), key: self.key.public(), revision: 0, nonce: 0 };
        self.runtime
            .block_on(self.service.get(requester(&provisioner(node)), request, NOW))
            .map(|answer| answer.unwrap().reply)
    }

    fn get(&self, node: &str, name: &str) -> Result<(String, u64), String> {
        match self.try_get(node, name).unwrap() {
            GetReply::Sealed { sealed, version } => {
                let request =
                    GetRequest { name: name.parse().unwrap(), key: self.key.public(), revision: 0, nonce: 0 };
                let opened = self.key.open(&sealed).unwrap();
                let value = request.value_in(version, &opened).unwrap();
                Ok((String::from_utf8(value.to_vec()).unwrap(), version))
            }
            GetReply::Absent { reason } | GetReply::Refused { reason } | GetReply::Unproven { reason } => {
                Err(reason)
            }
        }
    }

    fn put(&self, requester: Requester, name: &str, sealed: &[u8]) -> PutReply {
        let request = PutRequest { name: name.parse().unwrap(), sealed: sealed.to_vec() };
        self.runtime.block_on(self.service.put(requester, request, NOW)).unwrap()
    }

    fn try_set(&self, name: &str, value: &str) -> Result<u64, SecretError> {
        self.runtime.block_on(self.service.set(name, secret(value), true)).map(version_in)
    }

    fn set(&self, name: &str, value: &str) -> u64 {
        self.try_set(name, value).unwrap()
    }

    fn rotate(&self, name: &str, bytes: usize) -> Result<u64, SecretError> {
        self.runtime.block_on(self.service.rotate(name, bytes, true)).map(version_in)
    }

    fn delete(&self, name: &str) -> Result<(), SecretError> {
        self.runtime.block_on(self.service.delete(name, None)).map(drop)
    }

    fn audit(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("audit")).unwrap()
    }

    /// Pending announcements to accounts.
    fn unsent(&self) -> Vec<(String, u64)> {
        let mut unsent = self.all_unsent();
        unsent.retain(|(subject, _)| subject != LAST_CHANGE);
        unsent
    }

    fn all_unsent(&self) -> Vec<(String, u64)> {
        let unsent = self.vault().store.unsent("", 100).unwrap();
        let is_mark = |subject: &str| subject.contains(".last.") && subject != LAST_CHANGE;
        unsent
            .into_iter()
            .filter(|(_, entry)| !is_mark(&entry.subject))
            .map(|(_, entry)| (entry.subject, SecretChanged::read(&entry.payload).unwrap().version))
            .collect()
    }
}

fn version_in(reply: AdminReply) -> u64 {
    match reply {
        AdminReply::Version(version) => version,
        other => panic!("{other:?}"),
    }
}

fn secret(text: &str) -> SecretValue {
    SecretValue::new(text.as_bytes().to_vec())
}

#[test]
fn a_secret_is_absent_then_sealed_to_its_asker_and_the_audit_tells_both() {
    let site = OfflineVault::new();
    assert_eq!(site.get("web1", "own/forge/pw"), Err("not stored yet".to_owned()));
    let version = site.set("own/forge/pw", "canary");
    assert_eq!(site.get("web1", "own/forge/pw"), Ok(("canary".to_owned(), version)));
    assert!(site.get("db1", "own/forge/pw").is_err());
    let audit = site.audit();
    let outcomes: Vec<&str> = audit
        .lines()
        .map(|line| line.split("\"outcome\":\"").nth(1).unwrap().split('"').next().unwrap())
        .collect();
    assert_eq!(outcomes, ["absent", "stored", "sealed", "refused"]);
    assert!(!audit.contains("canary") && audit.contains("\"account\":\"provisioner.web1\""));
}

#[test]
fn a_value_for_one_machine_goes_before_the_one_for_all_and_versions_do_not_fall() {
    let site = OfflineVault::new();
    site.set("own/forge/pw", "all");
    let own = site.set("own/forge/pw/web1", "one");
    assert_eq!(site.get("web1", "own/forge/pw"), Ok(("one".to_owned(), own)));
    assert_eq!(site.get("web2", "own/forge/pw").unwrap().0, "all");
    site.delete("own/forge/pw/web1").unwrap();
    let (value, version) = site.get("web1", "own/forge/pw").unwrap();
    assert_eq!(value, "all");
    assert!(version > own, "the machine's own row went, and that counts as a change");
}

#[test]
fn both_ends_of_a_pair_get_one_value_whoever_asks_first() {
    for first in ["consumer", "provider"] {
        let site = OfflineVault::new();
        let ask = |who: &str| match who {
            "consumer" => site.get("web1", "provision/postgres/db/web1/forge/main"),
            _ => site.get("db1", "pair/postgres/db/web1/forge/main"),
        };
        let made = ask(first).unwrap();
        assert_eq!(made.0.len(), 43);
        assert_eq!([ask("consumer").unwrap(), ask("provider").unwrap()], [made.clone(), made]);
        assert_eq!(site.unsent().len(), 3, "both ends hear of it");
    }
}

#[test]
fn an_issued_credential_is_deposited_by_its_provider_alone() {
    let site = OfflineVault::new();
    let name = "provision/hub/read/web1/forge";
    assert_eq!(site.get("web1", name), Err("not stored yet".to_owned()));
    let public =
        base64::Engine::decode(&base64::engine::general_purpose::STANDARD, site.vault().public_box_key())
            .unwrap();
    let public: [u8; 32] = public.try_into().unwrap();
    let sealed = seal(&public, b"token").unwrap();
    let put = |account: &Account, name: &str, sealed: &[u8]| site.put(requester(account), name, sealed);
    for (account, name) in [
        (provider("db1", "postgres"), name),
        (provider("db1", "hub"), "provision/hub/read/web3/forge"),
        (provider("db1", "postgres"), "provision/postgres/db/web1/forge/main"),
        (provisioner("web1"), name),
        (provider("db1", "hub"), "own/forge/pw"),
    ] {
        assert!(matches!(put(&account, name, &sealed), PutReply::Refused { .. }), "{account:?} {name}");
    }
    assert!(matches!(put(&provider("db1", "hub"), name, &[0; 60]), PutReply::Refused { .. }));
    let PutReply::Stored { version } = put(&provider("db1", "hub"), name, &sealed) else { panic!() };
    let held_back = Requester { signed_at: 0, ..requester(&provider("db1", "hub")) };
    let old = seal(&public, b"old").unwrap();
    assert!(matches!(site.put(held_back, name, &old), PutReply::Refused { .. }));
    assert_eq!(site.get("web1", name), Ok(("token".to_owned(), version)));
    assert_eq!(
        site.unsent(),
        [("mesh-vault.secret-changed.provisioner.web1.provision/hub/read/web1/forge".to_owned(), version)]
    );
}

#[test]
fn an_account_is_known_by_the_key_that_an_operator_registered() {
    let site = OfflineVault::new();
    let (subject, body) = ("mesh-vault.get.provisioner.web1", b"{}");
    let now = 1_795_975_200_000;
    let ask = |site: &OfflineVault, seed: u8, serial: u64| {
        let header = sign(&[seed; 32], serial, subject, body);
        let request = SignedRequest { subject, header: Some(&header), body };
        site.vault().identify(&provisioner("web1"), request, NOW).unwrap().map(|requester| requester.key)
    };
    let no_key = ask(&site, 1, now).unwrap_err().to_string();
    assert!(no_key.contains("`quartermaster-mesh vault register provisioner.web1 KEY`"), "{no_key}");
    site.vault().register("provisioner.web1", public_key_of_seed(&[1; 32]), NOW).unwrap();
    assert!(matches!(
        site.vault().register("engine.web1", public_key_of_seed(&[1; 32]), NOW),
        Err(SecretError::Account(_))
    ));
    assert_eq!(ask(&site, 1, now + 1), Ok(public_key_of_seed(&[1; 32])));
    assert_eq!(ask(&site, 1, now + 1), Err(RequesterError::Repeated));
    assert!(matches!(ask(&site, 2, now + 2), Err(RequesterError::Signature { .. })));
    let unsigned = SignedRequest { subject, header: None, body };
    let found = site.vault().identify(&provisioner("web1"), unsigned, NOW).unwrap();
    assert!(matches!(found, Err(RequesterError::Signature { .. })));
    let late = RequesterError::Clock { account: "provisioner.web1".to_owned(), seconds: 600 };
    assert_eq!(ask(&site, 1, now - 600_000), Err(late));
    assert!(site.vault().list().is_empty(), "a key is no secret");
    let site = site.restart();
    let registered = [("provisioner.web1".to_owned(), public_key_of_seed(&[1; 32]).to_string())];
    assert_eq!(site.vault().keys(), registered);
    site.vault().unregister("provisioner.web1", NOW).unwrap();
    assert_eq!(site.vault().keys(), []);
    assert!(matches!(site.vault().unregister("provisioner.web1", NOW), Err(SecretError::NoKey(_))));
}

#[test]
fn the_last_change_is_announced_whatever_it_was() {
    let site = OfflineVault::new();
    let mut last = 0;
    let mut is_newer = |site: &OfflineVault| {
        let [(subject, version)] = &site.all_unsent()[..] else { panic!("{:?}", site.all_unsent()) };
        assert_eq!(subject, LAST_CHANGE);
        std::mem::replace(&mut last, *version) < *version
    };
    site.vault().register("provisioner.web1", public_key_of_seed(&[1; 32]), NOW).unwrap();
    assert!(is_newer(&site));
    site.vault().unregister("provisioner.web1", NOW).unwrap();
    assert!(is_newer(&site), "a backup would bring the key back");
    site.set("own/nobody/x", "a value that no plan names");
    assert!(is_newer(&site));
}

#[test]
fn requests_that_get_nothing_cannot_fill_the_audit() {
    let site = OfflineVault::new();
    let lines =
        |site: &OfflineVault, node: &str| site.audit().matches(&format!("provisioner.{node}")).count();
    for _ in 0..1_000 {
        site.vault()
            .reject(Operation::Get, "provisioner.web1", AuditOutcome::Refused, "not signed", NOW)
            .unwrap();
        site.get("db1", "own/forge/pw").unwrap_err();
    }
    assert_eq!([lines(&site, "web1"), lines(&site, "db1")], [60, 60]);
    site.vault()
        .reject(Operation::Get, "provisioner.web2", AuditOutcome::Refused, "not signed", NOW)
        .unwrap();
    let later = WallClock::from_seconds(NOW.seconds() + 60);
    site.vault()
        .reject(Operation::Get, "provisioner.web1", AuditOutcome::Refused, "not signed", later)
        .unwrap();
    assert_eq!([lines(&site, "web1"), lines(&site, "web2")], [61, 1]);
}

#[test]
fn a_rotation_makes_another_value_and_is_said_to_all_who_have_it() {
    let site = OfflineVault::new();
    let first = site.set("own/forge/pw", "first");
    let second = site.rotate("own/forge/pw", 16).unwrap();
    assert!(second > first);
    let (value, version) = site.get("web1", "own/forge/pw").unwrap();
    assert_eq!((value.len(), version), (22, second));
    let subject = |node: &str| (format!("mesh-vault.secret-changed.provisioner.{node}.own/forge/pw"), second);
    assert_eq!(site.unsent(), [subject("web1"), subject("web2")]);
    assert!(matches!(site.rotate("own/forge/none", 16), Err(SecretError::Absent(_))));
    assert!(matches!(site.rotate("own/forge/pw", 0), Err(SecretError::TooLong)));
}

#[test]
fn operators_name_secrets_and_nothing_else() {
    let site = OfflineVault::new();
    assert!(matches!(site.try_set("box-key", "x"), Err(SecretError::Name(_))));
    assert!(matches!(site.delete("box-key"), Err(SecretError::Name(_))));
    assert!(matches!(site.delete("own/forge/pw"), Err(SecretError::Absent(_))));
    assert_eq!(site.vault().list(), []);
    let long = "x".repeat(512 * 1024 + 1);
    assert!(matches!(site.try_set("own/forge/pw", &long), Err(SecretError::TooLong)));
}

#[test]
fn nothing_leaves_when_the_audit_cannot_be_written() {
    let directory = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/dev/full", directory.path().join("full")).unwrap();
    let site = OfflineVault::open(directory, "full");
    assert!(site.try_get("web1", "own/forge/pw").is_err());
    assert!(site.try_set("own/forge/pw", "x").is_err());
}

#[test]
fn the_key_for_deposits_outlives_a_restart() {
    let site = OfflineVault::new();
    let first = site.vault().public_box_key();
    assert_eq!(site.restart().vault().public_box_key(), first);
}

#[test]
fn secret_stays_lost_when_the_broker_loses_its_mark() {
    let name = "own/forge/pw";
    let read = |mark: Option<super::Announcement>| serde_json::from_slice(&mark.unwrap().payload).unwrap();
    let site = OfflineVault::new();
    let version = site.set(name, "old");
    let newer = read(site.vault().mark(name, version + 10, true));
    site.vault().compare_marks(&[newer]).unwrap();

    assert!(site.vault().compare_marks(&[]).unwrap().unmarked.iter().any(|row| row == name));
    let written_again = read(site.vault().current_mark(name));

    let site = site.restart();
    assert!(!site.vault().is_lost(name));
    site.vault().compare_marks(&[written_again]).unwrap();
    assert!(site.vault().is_lost(name));
}

#[test]
fn a_change_before_the_assignments_are_known_is_said_once_they_are() {
    let site = OfflineVault::new();
    site.vault().forget_assignments();
    let first = site.set("own/forge/pw", "one");
    let second = site.set("own/forge/pw", "two");
    let other = site.set("own/forge/pw/web2", "for web2");
    let to_machines = site.vault().store.unsent(&format!("{SECRET_CHANGED}.provisioner"), 100).unwrap();
    assert!(second > first && to_machines.is_empty(), "nobody is known yet");
    let site = site.restart();
    let subject = |node: &str| format!("mesh-vault.secret-changed.provisioner.{node}.own/forge/pw");
    assert_eq!(site.unsent(), [(subject("web1"), second), (subject("web2"), other)]);
    site.vault().finish_loading_assignments(NOW).unwrap();
    assert_eq!(site.unsent().len(), 2, "once");
}
