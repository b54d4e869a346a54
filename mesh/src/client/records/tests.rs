use super::*;

const NOW: WallClock = WallClock::from_seconds(1_795_975_200);

/// Records with simulated buckets that acknowledge everything.
struct TestBuckets {
    records: Records,
    buckets: BTreeMap<(RecordBucket, String), Vec<u8>>,
    said: Vec<String>,
}

impl TestBuckets {
    fn new() -> Self {
        let records = Records::new("web1".to_owned(), "run2".to_owned());
        Self { records, buckets: BTreeMap::new(), said: Vec::new() }
    }

    fn holds(mut self, bucket: RecordBucket, key: &str) -> Self {
        self.buckets.insert((bucket, key.to_owned()), b"old".to_vec());
        self
    }

    fn read(&mut self) {
        self.records.forget_buckets();
        for bucket in RecordBucket::ALL {
            let entries = self.buckets.iter().filter(|((one, _), _)| *one == bucket);
            let entries: Vec<_> = entries.map(|((_, key), value)| (key.clone(), Digest::of(value))).collect();
            self.records.read(bucket, entries);
        }
    }

    /// Carries out all tasks. Returns their number.
    fn settle(&mut self) -> usize {
        let mut count = 0;
        loop {
            let tasks = self.records.next(NOW);
            if tasks.is_empty() {
                return count;
            }
            for task in tasks {
                count += 1;
                let at = (task.bucket, task.key.clone());
                match task.action.clone() {
                    RecordAction::Put(value) => drop(self.buckets.insert(at, value)),
                    RecordAction::Delete => drop(self.buckets.remove(&at)),
                    RecordAction::Report(value) => {
                        self.said.push(Report::read(&value).unwrap().outcome.as_str().to_owned());
                        self.buckets.insert(at, value);
                    }
                    RecordAction::ReportRemoval(value) => {
                        self.said.push(Report::read(&value).unwrap().outcome.as_str().to_owned());
                        self.buckets.remove(&at);
                    }
                }
                self.records.done(&task, true);
            }
        }
    }

    fn keys(&self, bucket: RecordBucket) -> Vec<&str> {
        self.buckets.keys().filter(|(one, _)| *one == bucket).map(|(_, key)| key.as_str()).collect()
    }
}

fn need(name: &str) -> Need {
    Need {
        node: "web1".to_owned(),
        module: "forge".to_owned(),
        kind: "config".to_owned(),
        name: name.to_owned(),
        owner: None,
        by: Vec::new(),
    }
}

fn item(collection: &str) -> (String, CollectionItem) {
    let item = CollectionItem {
        node: "web1".to_owned(),
        collection: collection.to_owned(),
        contributor: "forge".to_owned(),
        text: "x".to_owned(),
    };
    (collection.to_owned(), item)
}

fn report(outcome: Outcome) -> Arc<Report> {
    let (node, module, run) = ("web1".to_owned(), "forge".to_owned(), "run2".to_owned());
    Arc::new(Report {
        node,
        module,
        run,
        version: quartermaster_mesh_proto::version::ProgramVersion::CURRENT,
        revision: 3,
        at: NOW,
        outcome,
    })
}

fn waiting() -> ModuleRecords {
    ModuleRecords {
        needs: Some(vec![need("a"), need("b")]),
        items: Some(ItemRecords {
            collections: BTreeSet::from(["kept".to_owned(), "filled".to_owned()]),
            rendered: BTreeMap::from([item("filled")]),
            ..ItemRecords::default()
        }),
        report: Some(report(Outcome::Waiting { waiting: Vec::new() })),
        is_unassigned: false,
    }
}

fn record(world: &mut TestBuckets, records: ModuleRecords) {
    world.records.change("forge", |now| *now = records);
}

#[test]
fn what_is_there_becomes_what_is_to_be_there() {
    let mut world = TestBuckets::new()
        .holds(RecordBucket::Needs, "web1.forge.config.a")
        .holds(RecordBucket::Needs, "web1.forge.config.old")
        .holds(RecordBucket::Needs, "web1.hub.config.a")
        .holds(RecordBucket::Items, "web1.kept.forge")
        .holds(RecordBucket::Items, "web1.dropped.forge")
        .holds(RecordBucket::Items, "web1.dropped.hub");
    record(&mut world, waiting());
    assert_eq!(world.settle(), 0, "nothing is done before it is known what lies there");
    world.read();
    assert_eq!(world.settle(), 6);
    assert_eq!(
        world.keys(RecordBucket::Needs),
        ["web1.forge.config.a", "web1.forge.config.b", "web1.hub.config.a"]
    );
    assert_eq!(world.keys(RecordBucket::Items), ["web1.dropped.hub", "web1.filled.forge", "web1.kept.forge"]);
    assert_eq!(world.said, ["waiting"]);
    assert!(world.records.is_idle());
    world.read();
    record(&mut world, waiting());
    assert_eq!(world.settle(), 0, "what lies there is not written again");
}

#[test]
fn what_was_not_said_in_this_run_is_left_as_it_is() {
    let mut world = TestBuckets::new()
        .holds(RecordBucket::Needs, "web1.forge.config.a")
        .holds(RecordBucket::Items, "web1.kept.forge");
    world.read();
    record(&mut world, ModuleRecords { report: waiting().report, ..ModuleRecords::default() });
    assert_eq!(world.settle(), 1);
    assert_eq!(world.keys(RecordBucket::Needs).len() + world.keys(RecordBucket::Items).len(), 2);
}

#[test]
fn a_module_that_is_gone_leaves_nothing_and_says_so() {
    let mut world = TestBuckets::new();
    world.read();
    record(&mut world, waiting());
    world.settle();
    record(&mut world, ModuleRecords { report: Some(report(Outcome::Removed)), ..waiting() });
    assert_eq!(world.settle(), 0, "it is said with the rest");
    world.records.remove("forge");
    assert_eq!(world.settle(), 4);
    assert!(world.records.wanted.is_empty());
    assert!(world.buckets.is_empty());
    assert_eq!(world.said, ["waiting", "removed"]);
    assert!(world.records.is_idle() && world.records.modules_only_in_buckets().is_empty());
}

#[test]
fn a_module_that_an_earlier_run_left_is_a_stranger_until_it_is_parted_with() {
    let mut world = TestBuckets::new()
        .holds(RecordBucket::Reports, "web1.forge")
        .holds(RecordBucket::Needs, "web1.forge.config.a");
    world.read();
    assert_eq!(world.records.modules_only_in_buckets(), BTreeSet::from(["forge".to_owned()]));
    world.records.remove("forge");
    world.settle();
    assert!(world.buckets.is_empty());
    assert_eq!(world.said, ["removed"]);
}

#[test]
fn what_fails_is_tried_again_and_a_key_is_written_by_one_at_a_time() {
    let mut world = TestBuckets::new();
    world.read();
    record(&mut world, ModuleRecords { needs: Some(vec![need("a")]), ..ModuleRecords::default() });
    let tasks = world.records.next(NOW);
    assert_eq!(tasks.len(), 1);
    record(&mut world, ModuleRecords { needs: Some(vec![need("a")]), ..ModuleRecords::default() });
    assert_eq!(world.records.next(NOW), [], "it is open");
    world.records.done(&tasks[0], false);
    assert!(!world.records.is_idle());
    assert_eq!(world.records.next(NOW), [], "not at once");
    world.records.retry();
    assert_eq!(world.settle(), 1);
    assert!(world.records.is_idle());
}

#[test]
fn many_needs_are_written_in_parts() {
    let mut world = TestBuckets::new();
    world.read();
    let needs = (0..200).map(|number| need(&format!("n{number}"))).collect();
    record(&mut world, ModuleRecords { needs: Some(needs), ..ModuleRecords::default() });
    assert_eq!(world.records.next(NOW).len(), MAX_TASKS_PER_MODULE);
    let mut world = TestBuckets::new();
    world.read();
    let needs = (0..200).map(|number| need(&format!("n{number}"))).collect();
    record(&mut world, ModuleRecords { needs: Some(needs), ..ModuleRecords::default() });
    assert_eq!(world.settle(), 200);
}

#[test]
fn applied_waits_for_items() {
    let mut world = TestBuckets::new();
    world.read();
    let applied = report(Outcome::Applied { files: Vec::new(), programs: Vec::new() });
    record(&mut world, ModuleRecords { needs: None, report: Some(applied), ..waiting() });

    let tasks = world.records.next(NOW);
    assert_eq!(tasks.iter().map(|task| task.bucket).collect::<Vec<_>>(), [RecordBucket::Items]);
    let fault = RecordFault::Unavailable("no acknowledgement".to_owned());
    world.records.done(&tasks[0], false);
    assert!(world.records.note_fault(&tasks[0], Some(&fault)));
    assert_eq!(world.records.item_fault("forge"), Some(("filled".to_owned(), fault)));

    world.records.retry();
    world.settle();
    assert_eq!(world.said, ["applied"]);
    assert_eq!(world.records.item_fault("forge"), None);
}

#[test]
fn removed_waits_for_the_engine() {
    let mut world = TestBuckets::new().holds(RecordBucket::Reports, "web1.forge");
    world.read();
    world.records.set_leftover("forge", None);
    world.records.remove("forge");
    assert_eq!(world.settle(), 0);

    world.records.set_leftover("forge", Some(report(Outcome::failed("read-only", None))));
    world.settle();
    world.records.remove_leftover("forge");
    world.settle();
    assert_eq!(world.said, ["failed", "removed"]);
}
