//! Tests the operator's commands on a real broker, each with the account of the program that it acts for.

use std::sync::Arc;

use async_nats::HeaderMap;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh::broker::BrokerConnection;
use quartermaster_mesh::broker::entries::read_entries;
use quartermaster_mesh::broker::fetch::Fetcher;
use quartermaster_mesh::error::MeshError;
use quartermaster_mesh::operator::{
    NewAssignment, Published, Selection, assign, assign_unchecked, bundle, modules, needs, prepare,
    publish_archive, registry_faults, reports, unassign, write_registry,
};
use quartermaster_mesh::signer::SigningNkey;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::plan::{Digest, Placement, read_assignment, read_module_file};
use quartermaster_mesh_proto::records::Need;
use quartermaster_mesh_proto::report::{Outcome, Report};
use quartermaster_mesh_proto::version::ProgramVersion;
use quartermaster_mesh_proto::{Kind, key};
use quartermaster_mesh_render::archive::{self, Templates};

use crate::support::MeshBroker;

const NOW: WallClock = WallClock::from_seconds(1_795_975_200);

fn client() -> Account {
    Account::Client { node: "web1".to_owned() }
}

struct Mesh {
    broker: MeshBroker,
    controller: BrokerConnection,
    signer: SigningNkey,
}

impl Mesh {
    async fn start() -> Self {
        let broker = MeshBroker::start(&[Account::Controller, Account::Config, client()]);
        let controller = broker.connect(&Account::Controller).await;
        Self { broker, controller, signer: SigningNkey::from_seed([7; 32]) }
    }

    async fn initialised() -> Self {
        let mesh = Self::start().await;
        prepare(&mesh.controller, 1).await.unwrap();
        write_registry(&mesh.controller, &mesh.signer, None, false).await.unwrap();
        mesh
    }

    async fn published(&self, content: &str) -> Published {
        let bytes = bundle(&templates(content)).unwrap();
        publish_archive(&self.controller, "web.tar", bytes).await.unwrap()
    }

    async fn assigned(&self, node: &str, module: &str, file: &str) -> Result<u64, MeshError> {
        let file = Some(read_module_file(file.as_bytes()).unwrap().0);
        let order = NewAssignment {
            node: node.to_owned(),
            module: module.to_owned(),
            file,
            placement: Placement::new(),
            reference: None,
        };
        let done = assign(&self.controller, &self.signer, &order).await?;
        assert_eq!(done.shared, []);
        Ok(done.serial)
    }

    async fn keys(&self, bucket: &str) -> Vec<String> {
        let found = read_entries(&self.controller, bucket, ">").await.unwrap();
        found.into_iter().filter(|row| row.value.is_some()).map(|row| row.key).collect()
    }
}

fn templates(content: &str) -> Templates {
    [("a".to_owned(), Arc::from(content.as_bytes()))].into()
}

fn module(path: &str, more: &str) -> String {
    format!(
        r#"{{"templates":{{"reference":"nats-object:mesh-templates/web.tar"}},"files":[{{"path":"{path}","template":"a","owner-at-runtime":"owned","mode":"0600"}}]{more}}}"#
    )
}

/// Creates the buckets, streams and the signed registry entries. Running it again changes nothing.
#[tokio::test]
async fn a_mesh_is_made_once() {
    let mesh = Mesh::start().await;
    let missing = write_registry(&mesh.controller, &mesh.signer, None, false).await.unwrap_err();
    assert_eq!(
        missing.to_string(),
        "bucket mesh-provisioner_registry does not exist on the broker: run `quartermaster-mesh init`, or, \
         for a provider's bucket, assign that provider module"
    );
    let made = prepare(&mesh.controller, 1).await.unwrap();
    assert_eq!((made.len(), made.iter().all(|made| made.is_new)), (8, true), "{made:?}");
    let again = prepare(&mesh.controller, 1).await.unwrap();
    assert!(again.iter().all(|made| !made.is_new && made.differs.is_none()), "{again:?}");

    let key = mesh.signer.public();
    assert_eq!(registry_faults(&mesh.controller, &key).await.unwrap().len(), Kind::ALL.len());
    let registered = |box_key, anew| write_registry(&mesh.controller, &mesh.signer, box_key, anew);
    assert_eq!(registered(None, false).await.unwrap(), Kind::ALL);
    assert_eq!(registry_faults(&mesh.controller, &key).await.unwrap(), []);
    assert_eq!(registered(None, false).await.unwrap(), []);
    assert_eq!(registered(Some("KEY"), false).await.unwrap(), [Kind::Secret, Kind::Consumers]);
    assert_eq!(registered(None, false).await.unwrap(), [], "the vault's key stays");
    // An entry signed by somebody else isn't accepted, so it is written again.
    let other = SigningNkey::from_seed([8; 32]);
    write_registry(&mesh.controller, &other, None, true).await.unwrap();
    assert_eq!(registry_faults(&mesh.controller, &key).await.unwrap().len(), Kind::ALL.len());
    assert_eq!(registered(None, false).await.unwrap(), Kind::ALL);
}

/// Published templates can be fetched by the clients of all machines.
#[tokio::test]
async fn templates_are_published_and_fetched() {
    let mesh = Mesh::initialised().await;
    let long = "x".repeat(300_000);
    let first = mesh.published(&long).await;
    assert_eq!(first.reference.to_string(), "nats-object:mesh-templates/web.tar");
    assert!(first.is_new);
    assert!(!mesh.published(&long).await.is_new, "the same again is left alone");
    let fetcher = Fetcher::new(Some(mesh.broker.connect(&client()).await));
    let bytes = fetcher.fetch(&first.reference).await.unwrap();
    assert_eq!((Digest::of(&bytes), archive::read(&bytes).unwrap()), (first.digest, templates(&long)));
    let second = mesh.published("y").await;
    let bytes = fetcher.fetch(&second.reference).await.unwrap();
    assert_eq!(archive::read(&bytes).unwrap(), templates("y"));
    publish_archive(&mesh.controller, "web.tar", b"no archive".to_vec()).await.unwrap_err();
}

/// Assignments are checked, signed with a higher serial than the last one, and removed.
#[tokio::test]
async fn a_module_is_assigned_and_taken_off() {
    let mesh = Mesh::initialised().await;
    let file = module("/etc/a", "");
    let missing = mesh.assigned("web1.example", "web", &file).await.unwrap_err();
    assert!(matches!(missing, MeshError::Templates { .. }), "{missing}");
    let published = mesh.published("${config:port}").await;
    let first = mesh.assigned("web1.example", "web", &file).await.unwrap();
    let second = mesh.assigned("web1.example", "web", &file).await.unwrap();
    assert!(second > first);
    let all = Selection::default();
    let found = modules(&mesh.controller, &mesh.signer.public(), &all).await.unwrap();
    let [placed] = found.as_slice() else { panic!("{found:?}") };
    assert_eq!((placed.signature_error.as_ref(), placed.fault(), placed.serial), (None, None, second));
    assert_eq!(placed.assignment.plan().unwrap().templates.digest, published.digest);
    assert_eq!(mesh.keys(key::ASSIGNMENTS).await, ["web1=2Eexample.web"]);

    // A module without a plan can be assigned, but no files are filled.
    let bare = NewAssignment {
        node: "web2".to_owned(),
        module: "web".to_owned(),
        file: None,
        placement: Placement::new(),
        reference: None,
    };
    assign(&mesh.controller, &mesh.signer, &bare).await.unwrap();
    let chosen = Selection { node: Some("web2".to_owned()), module: None };
    let found = modules(&mesh.controller, &mesh.signer.public(), &chosen).await.unwrap();
    assert_eq!(found.iter().map(|placed| placed.assignment.plan().is_some()).collect::<Vec<_>>(), [false]);

    let off = || unassign(&mesh.controller, &mesh.signer, "web1.example", "web");
    assert!(off().await.unwrap().is_some());
    assert_eq!(off().await.unwrap(), None);
    let removed = read_entries(&mesh.controller, key::ASSIGNMENTS, "web1=2Eexample.web").await.unwrap();
    assert!(removed[0].value.is_none() && removed[0].serial(&mesh.signer.public()).unwrap() > second);
    assert_eq!(mesh.keys(key::ASSIGNMENTS).await, ["web2.web"]);
    assert!(mesh.assigned("web1.example", "web", &file).await.unwrap() >= first, "also after it was gone");
}

/// A module that fails the catalogue check isn't published, and all errors are reported.
#[tokio::test]
async fn what_can_never_be_right_is_published_to_nobody() {
    let mesh = Mesh::initialised().await;
    mesh.published("${consumers:sql}\n${foo:x}\n").await;
    let refused = mesh.assigned("db1", "db", &module("/etc/a", "")).await.unwrap_err();
    assert_eq!(
        refused.to_string(),
        "refused: template `a`, line 1: consumers sql: the module's plan does not list this service in `provides`; template `a`, line \
         2: foo x: unknown kind of placeholder"
    );
    mesh.published("${consumers:sql}\n").await;
    let open = module("/etc/a", r#","provides":["sql"]"#).replace("0600", "0640");
    assert!(matches!(mesh.assigned("db1", "db", &open).await.unwrap_err(), MeshError::Refused(_)));
    let wrong = module("/etc/a", r#","provides":["sql"]"#)
        .replace("web.tar\"", &format!("web.tar\",\"digest\":\"{}\"", Digest::of(b"")));
    assert!(mesh.assigned("db1", "db", &wrong).await.unwrap_err().to_string().contains("templates.digest"));
    mesh.assigned("a/b", "db", &open).await.unwrap_err();
    assert_eq!(mesh.keys(key::ASSIGNMENTS).await, Vec::<String>::new());
    // The check can be skipped for tests.
    let text = br#"{"node":"db1","module":"db","provisioning":{}}"#.to_vec();
    assign_unchecked(&mesh.controller, &mesh.signer, "db1", "db", text).await.unwrap();
    let found = modules(&mesh.controller, &mesh.signer.public(), &Selection::default()).await.unwrap();
    assert!(found[0].fault().is_some() && found[0].signature_error.is_none(), "{found:?}");
}

/// An account without permission gets an error, and nothing is written.
#[tokio::test]
async fn an_account_writes_only_what_its_row_says() {
    let mesh = Mesh::initialised().await;
    let config = mesh.broker.connect(&Account::Config).await;
    let order = br#"{"node":"web1","module":"web"}"#.to_vec();
    let refused = assign_unchecked(&config, &mesh.signer, "web1", "web", order).await.unwrap_err();
    assert!(refused.to_string().contains("this account lacks the permission"), "{refused}");
    assert_eq!(mesh.keys(key::ASSIGNMENTS).await, Vec::<String>::new());
}

/// Shows what clients wrote: reports with their modules, and needs in order, optionally of one machine.
#[tokio::test]
async fn what_clients_say_is_shown() {
    let mesh = Mesh::initialised().await;
    let web1 = mesh.broker.connect(&client()).await;
    let stored = |bucket: &str, key: &str, body: Vec<u8>| {
        let context = async_nats::jetstream::new(web1.client().clone());
        let subject = key::kv_subject(bucket, key);
        async move {
            let stored = context.publish_with_headers(subject, HeaderMap::new(), body.into()).await.unwrap();
            stored.await.unwrap();
        }
    };
    let report = Report {
        node: "web1".to_owned(),
        module: "web".to_owned(),
        run: "r".to_owned(),
        version: ProgramVersion::CURRENT,
        revision: 1,
        at: NOW,
        outcome: Outcome::failed("why", None),
    };
    stored(key::APPLIED, "web1.web", report.encode()).await;
    stored(key::APPLIED, "web1.other", b"{}".to_vec()).await;
    for name in ["b", "a"] {
        let need = Need {
            node: "web1".to_owned(),
            module: "web".to_owned(),
            kind: "config".to_owned(),
            name: name.to_owned(),
            owner: None,
            by: vec![],
        };
        stored(key::NEEDS, &need.key().unwrap(), need.encode()).await;
    }
    let all = Selection::default();
    assert_eq!(reports(&mesh.controller, &all).await.unwrap(), std::slice::from_ref(&report));
    let found = needs(&mesh.controller, &all).await.unwrap();
    assert_eq!(found.iter().map(|need| need.name.as_str()).collect::<Vec<_>>(), ["a", "b"]);
    let other = Selection { node: Some("web2".to_owned()), module: None };
    assert_eq!(
        (
            reports(&mesh.controller, &other).await.unwrap().len(),
            needs(&mesh.controller, &other).await.unwrap().len()
        ),
        (0, 0)
    );
    let (assignment, _) = read_assignment("web1.web", br#"{"node":"web1","module":"web"}"#).unwrap();
    assign_unchecked(&mesh.controller, &mesh.signer, "web1", "web", assignment.encode()).await.unwrap();
    let found = modules(&mesh.controller, &mesh.signer.public(), &all).await.unwrap();
    assert_eq!(found[0].report.as_ref(), Some(&report));
}
