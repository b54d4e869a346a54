//! Test driver for a module. The test plays the broker, the vault and the engine, and time passes only when
//! it says so.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_nats::HeaderMap;
use bytes::Bytes;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::engine_socket::{Failure, FileCode, FileReply, RequestCode, Write, Written};
use quartermaster_mesh_proto::plan::{Digest, Planned, read_assignment};
use quartermaster_mesh_proto::registry::RegistryEntry;
use quartermaster_mesh_proto::report::{Action, Outcome, ProgramReport, Report};
use quartermaster_mesh_proto::vault::SecretName;
use quartermaster_mesh_proto::{Kind, key};
use quartermaster_mesh_render::archive::Templates;
use quartermaster_mesh_render::check::{self, NeededValue};
use quartermaster_mesh_render::render::Values;
use quartermaster_mesh_render::template::Value;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::super::Module;
use crate::broker::StreamEntry;
use crate::broker::bucket::BucketEvent;
use crate::broker::fetch::{Fetcher, TemplateStore};
use crate::broker::seen::SeenVersions;
use crate::client::engine::{EngineReply, EngineRequest};
use crate::client::lookup::{Consumers, ValueSources};
use crate::client::mirrors::{Bucket, Mirror};
use crate::client::secret_requests::SecretEvent;
use crate::client::service::{DigestKey, NodeMetrics};
use crate::client::vault::VaultReply;
use crate::client::{Node, OwnAssignment, Timers};

pub(crate) const START: i64 = 1_795_975_200;

pub(super) struct ModuleDriver {
    pub node: Arc<Node>,
    module: Option<JoinHandle<()>>,
    phase: Duration,
    queue: mpsc::Receiver<EngineRequest>,
    /// Takes the reply to the last request, until that is answered.
    asked: Option<oneshot::Sender<EngineReply>>,
    /// All requests to the engine.
    pub writes: Vec<Write>,
    /// The reports, except those that were replaced immediately.
    pub reports: Vec<Arc<Report>>,
    connects: watch::Sender<u64>,
    digest: Digest,
    templates: Vec<Arc<Templates>>,
    /// The latest version of all secrets.
    version: u64,
}

impl ModuleDriver {
    /// Creates a module for which the registry is known and all buckets are empty.
    pub(super) async fn new() -> Self {
        Self::with_phase(Duration::ZERO).await
    }

    /// Like `new`, with this offset of the periodic writes.
    pub(crate) async fn with_phase(phase: Duration) -> Self {
        let mut drive = Self::without_registry();
        drive.phase = phase;
        drive.registry(|_| true).await;
        for bucket in [config(), items()] {
            drive.node.update_mirror(&bucket, BucketEvent::Loaded);
        }
        drive
    }

    pub(crate) fn without_registry() -> Self {
        let (connects, connected) = watch::channel(1);
        let began = Instant::now();
        let clock = move || {
            let nanos = i64::try_from(began.elapsed().as_nanos()).unwrap();
            WallClock::from_nanos(START * 1_000_000_000 + nanos)
        };
        let node = Node::new(
            "web1".to_owned(),
            Timers::new(1, Arc::new(clock)),
            TemplateStore::new(Fetcher::new(None), None),
            NodeMetrics::new().unwrap(),
            DigestKey::new(Zeroizing::new([7; 32])),
            SeenVersions::open("/does/not/exist".into()),
            connected,
        );
        for bucket in [config(), items()] {
            node.state().mirrors.insert(bucket, Mirror::default());
        }
        Self {
            queue: node.engine.open(),
            node: Arc::new(node),
            module: None,
            phase: Duration::ZERO,
            asked: None,
            writes: Vec::new(),
            reports: Vec::new(),
            connects,
            digest: Digest::of(b"first"),
            templates: Vec::new(),
            version: 0,
        }
    }

    /// Lets the module work until it waits for something.
    async fn work(&mut self) {
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
        while let Ok(EngineRequest { write, sent, reply }) = self.queue.try_recv() {
            self.writes.push(write);
            self.asked = Some(reply);
            let _ = sent.send(());
        }
        let report = self.node.records().wanted.get("forge").and_then(|records| records.report.clone());
        if let Some(report) = report
            && self.reports.last().is_none_or(|last| !Arc::ptr_eq(last, &report))
        {
            self.reports.push(report);
        }
    }

    pub(super) async fn pass(&mut self, time: Duration) {
        // Requests are recorded in between, in case there are several.
        let end = Instant::now() + time;
        while Instant::now() < end {
            let next = Instant::now() + Duration::from_secs(1);
            tokio::time::sleep_until(end.min(next)).await;
            self.work().await;
        }
    }

    pub(super) async fn settle(&mut self) {
        self.pass(Duration::from_millis(250)).await;
    }

    pub(super) async fn registry(&mut self, keep: impl Fn(&RegistryEntry) -> bool) {
        let entries = RegistryEntry::defaults(None).into_iter().filter(keep).map(|entry| (entry.kind, entry));
        self.node.set_registry(ValueSources { unknown: None, entries: Arc::new(entries.collect()) });
        self.settle().await;
    }

    /// Assigns a plan with these fields. The value contains the revision, so that each plan has its own
    /// digest.
    pub(super) async fn assign(&mut self, revision: u64, members: &str) {
        let digest = self.digest;
        let plan = format!(
            r#","provisioning":{{"templates":{{"reference":"nats-object:t/a","digest":"{digest}"}},{members}}}"#
        );
        self.assign_raw(revision, &plan).await;
    }

    pub(crate) async fn assign_raw(&mut self, revision: u64, plan: &str) {
        let text = format!(r#"{{"node":"web1","module":"forge","serial":{revision}{plan}}}"#);
        let (assignment, _) = read_assignment("web1.forge", text.as_bytes()).unwrap();
        if let Planned::Unreadable(fault) = &assignment.planned {
            assert!(plan.contains("bad"), "{fault}");
        }
        let (digest, planned) = (Digest::of(text.as_bytes()), assignment.planned);
        let has_validate_command = plan.contains("validate");
        self.node.assign(
            "forge",
            Some(OwnAssignment { revision, digest, planned, scope: None, has_validate_command }),
        );
        if self.module.as_ref().is_none_or(JoinHandle::is_finished) {
            let module = Module::new(Arc::clone(&self.node), "forge".to_owned(), self.phase);
            self.module = Some(tokio::spawn(module.run()));
        }
        self.work().await;
    }

    pub(super) async fn unassign(&mut self) {
        self.node.assign("forge", None);
        self.work().await;
        assert!(self.module.as_ref().unwrap().is_finished());
    }

    /// Plans that are assigned from now on have another archive.
    pub(crate) fn other_archive(&mut self) {
        self.digest = Digest::of(self.digest.to_string().as_bytes());
    }

    /// Makes the archive available.
    pub(super) async fn archive(&mut self, templates: &[(&str, &str)]) {
        let templates: Templates =
            templates.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().into())).collect();
        let templates = Arc::new(templates);
        self.node.templates.insert(self.digest, &templates).await;
        self.templates.push(templates);
        self.connects.send_modify(|count| *count += 1);
        self.work().await;
    }

    pub(crate) fn news(&self, bucket: &Bucket, news: BucketEvent) {
        self.node.update_mirror(bucket, news);
    }

    pub(super) async fn config(&mut self, name: &str, stored: &str) {
        self.news(&config(), put(key::config_key("web1", "forge", name).unwrap(), stored));
        self.work().await;
    }

    pub(super) async fn no_config(&mut self, name: &str) {
        self.news(&config(), BucketEvent::Deleted(key::config_key("web1", "forge", name).unwrap()));
        self.work().await;
    }

    /// The vault announces a change of a secret and gives this answer to the next request.
    pub(super) async fn vault(&mut self, name: &str, answer: VaultReply) {
        let name: SecretName = name.parse().unwrap();
        assert!(self.wants(&NeededValue::Vault(name.clone())), "{name} is not wanted");
        self.version += 1;
        self.node.vault_event(SecretEvent::Changed(name.clone(), self.version));
        self.node.vault_answered(name, answer, None);
        self.work().await;
    }

    pub(super) async fn secret(&mut self, name: &str, value: &str) {
        let value = Value::bytes(value.as_bytes().to_vec());
        let version = self.version + 1;
        self.vault(name, VaultReply::Value(value, version)).await;
    }

    /// A provider writes this entry for the module.
    pub(super) async fn bound(&mut self, entry: &str) {
        let (bucket, key) = self.provider();
        self.news(&bucket, put(key, entry));
        self.work().await;
    }

    /// Returns the bucket of the only provider whose values are wanted, and the key of the module's entry.
    pub(super) fn provider(&self) -> (Bucket, String) {
        let mut state = self.node.state();
        let found = state.wants().find_map(|want| match want {
            NeededValue::Bound { provider, provision, local } => {
                let key = key::bound_key("web1", "forge", provision, local.as_deref()).unwrap();
                Some(((Kind::Bound, key::bound_bucket(provider)), key))
            }
            _ => None,
        });
        let (bucket, key) = found.unwrap();
        state.mirrors.entry(bucket.clone()).or_default();
        (bucket, key)
    }

    /// Replaces the consumers of the provision `read`: node, module, local name and credential of each.
    pub(super) async fn consumers(&mut self, consumers: &[(&str, &str, &str, &str)]) {
        let mut index = Consumers::default();
        for (node, module, local, credential) in consumers {
            let local = if local.is_empty() { String::new() } else { format!(r#","local":"{local}""#) };
            let text = format!(
                r#"{{"node":"{node}","module":"{module}","provisioning":{{"templates":{{"reference":"file:/t","digest":"{}"}},"provisions":[{{"provision":"read","provider":"forge","credential":"{credential}"{local}}}]}}}}"#,
                self.digest
            );
            let key = key::module_key(node, module).unwrap();
            let (assignment, _) = read_assignment(&key, text.as_bytes()).unwrap();
            index.put(&key, &assignment);
        }
        {
            let mut state = self.node.state();
            state.consumers = Some(index);
            state.wake_readers(|_, want| matches!(want, NeededValue::Consumers(_)));
        }
        self.work().await;
    }

    pub(super) fn wants(&self, wanted: &NeededValue) -> bool {
        self.node.state().wants().any(|want| want == wanted)
    }

    pub(crate) fn count_wants(&self) -> usize {
        self.node.state().wants().count()
    }

    pub(super) fn state(&self) -> String {
        self.node.statuses.shown()["forge"].state.clone()
    }

    /// Returns the recorded needs as `kind:name`, and whether each has an owner.
    pub(super) fn needs(&self) -> Vec<(String, bool)> {
        let records = self.node.records();
        let needs = records.wanted["forge"].needs.iter().flatten();
        needs.map(|need| (format!("{}:{}", need.kind, need.name), need.owner.is_some())).collect()
    }

    /// Returns the recorded items by collection.
    pub(super) fn items(&self) -> BTreeMap<String, String> {
        let records = self.node.records();
        let items = records.wanted["forge"].items.iter().flat_map(|items| items.rendered.values());
        items.map(|item| (item.collection.clone(), item.text.clone())).collect()
    }

    /// Returns whether all records of the module are to be deleted.
    pub(super) fn is_removed(&self) -> bool {
        self.node.records().wanted["forge"].is_unassigned
    }

    /// Returns whether the tool runner is told that all values may have changed, and forgets it.
    pub(crate) fn is_announced(&self) -> bool {
        std::mem::take(&mut self.node.state().announcements).contains(&("forge".to_owned(), None))
    }

    /// Returns the consumers that are left out of the list, with the reasons.
    pub(super) fn skipped(&self) -> Vec<String> {
        let assigned = self.node.assigned("forge").unwrap();
        let Planned::Plan(plan) = &assigned.planned else { panic!("there is a plan") };
        let sources = check::read(&plan.contents, self.templates.last().unwrap()).unwrap();
        let prepared = check::prepare("web1", "forge", plan, sources).unwrap();
        let (registry, found) = self.node.read("forge", &assigned, &prepared.wants).ok().unwrap();
        let mut skipped = quartermaster_mesh_render::render::Skipped::new();
        Values { plan, registry, found }.render(&prepared.files[0].rendered, &mut skipped).unwrap();
        skipped.into_iter().map(|(credential, why)| format!("{credential}: {why}")).collect()
    }

    /// Returns the files of the last request as text.
    pub(super) fn sent(&self) -> Vec<(String, String)> {
        let write = self.writes.last().expect("something was sent");
        let text = |content: &[u8]| String::from_utf8(content.to_vec()).unwrap();
        write.files.iter().map(|file| (file.path.clone(), text(&file.content))).collect()
    }

    async fn answer(&mut self, answer: EngineReply) {
        // A module that was assigned again no longer waits.
        let _ = self.asked.take().expect("a request is open").send(answer);
        self.work().await;
    }

    /// Responds that the engine did this with every file of the last request.
    pub(crate) async fn engine_does(&mut self, action: Action) {
        self.engine_does_and_tells(action, vec![]).await;
    }

    pub(crate) async fn engine_does_and_tells(&mut self, action: Action, programs: Vec<ProgramReport>) {
        let write = self.writes.last().expect("something was sent");
        let files = write.files.iter().map(|file| FileReply {
            note: None,
            path: file.path.clone(),
            action: Some(action),
            sha256: Some(file.sha256.clone()),
            err: None,
        });
        let written = Written { files: files.collect(), programs };
        self.answer(EngineReply::Written(written)).await;
    }

    pub(crate) async fn engine_refuses_file(&mut self, code: FileCode, reason: &str) {
        let path = self.writes.last().expect("something was sent").files[0].path.clone();
        let failure = Failure { code, reason: reason.to_owned() };
        let file = FileReply { note: None, path, action: None, sha256: None, err: Some(failure) };
        self.answer(EngineReply::Written(Written { files: vec![file], programs: vec![] })).await;
    }

    pub(crate) async fn engine_fails(&mut self, code: RequestCode) {
        let failure = Failure { code, reason: "has revision 0".to_owned() };
        self.answer(EngineReply::Failed(failure)).await;
    }

    pub(crate) async fn engine_is_away(&mut self) {
        self.answer(EngineReply::Unavailable).await;
    }

    /// Returns the last report in short form: `applied /a=written`, `waiting config a no-entry`, `failed …`,
    /// `removed`.
    pub(super) fn said(&self) -> String {
        let Some(report) = self.reports.last() else { return String::new() };
        let each: Vec<String> = match &report.outcome {
            Outcome::Applied { files, .. } => {
                files.iter().map(|file| format!("{}={}", file.path, file.action.name())).collect()
            }
            Outcome::Waiting { waiting } => {
                let shown = waiting.iter().map(|one| format!("{} {} {}", one.kind, one.name, one.why.name()));
                shown.collect()
            }
            Outcome::Failed { reason, .. } => vec![reason.clone()],
            Outcome::Removed => vec![],
        };
        format!("{} {}", report.outcome.as_str(), each.join(", ")).trim_end().to_owned()
    }
}

pub(crate) fn config() -> Bucket {
    (Kind::Config, key::CONFIG.to_owned())
}

pub(crate) fn items() -> Bucket {
    (Kind::Collected, key::COLLECT.to_owned())
}

pub(crate) fn put(key: String, value: &str) -> BucketEvent {
    let body = Some(Bytes::copy_from_slice(value.as_bytes()));
    let entry = StreamEntry { subject: String::new(), revision: 1, time: 1, headers: HeaderMap::new(), body };
    BucketEvent::Put { key, revision: 1, entry: Ok(entry) }
}
