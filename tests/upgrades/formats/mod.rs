//! Ties the format number of each store to its list of members, `STORE-NUMBER.txt`.
//!
//! An earlier release takes data with its own number for complete, and drops or misreads what it doesn't know.
//! `UPDATE_FORMATS=1` writes the lists that are missing.

mod members;

use std::collections::BTreeSet;

use quartermaster_test_support::repository;

use self::members::StoredTypes;
use crate::interface::read;

const PROVISIONER: &[&str] = &["actors/src", "crates/providers/src", "crates/proto/src", "kit/src"];
const CONTROL: &[&str] = &["mesh/src/control", "crates/mesh-proto/src"];
const ENGINE: &[&str] = &["mesh/src/engine", "crates/mesh-proto/src"];
const MESH: &str = "mesh/src/format.rs";

struct Store {
    name: &'static str,
    /// The file and the name of the constant with its number.
    number: (&'static str, &'static str),
    folders: &'static [&'static str],
    /// `LABEL=TYPE` for each kind of value.
    values: &'static str,
}

const STORES: &[Store] = &[
    Store {
        name: "journal",
        number: ("actors/src/journal/store.rs", "FORMAT"),
        folders: PROVISIONER,
        values: "server=SavedServer cycle=AttemptEntry attempt=ExplainedAttempt details=ServerDetails \
                 step=StoredRecord ledger=LedgerRecord record=ServerRecord orders=OperatorOrders \
                 shutdowns=GrantedShutdowns snapshot=ServerSnapshot record.sealed=PrivatePart",
    },
    Store {
        name: "cluster",
        number: ("actors/src/cluster/stored.rs", "FORMAT"),
        folders: PROVISIONER,
        values: "claim=ClaimRecord census=FleetScanReport shutdowns=SharedShutdowns \
                 record=ServerRecord orders=OperatorOrders snapshot=ServerSnapshot record.sealed=PrivatePart",
    },
    Store {
        name: "admission",
        number: ("actors/src/admission/entry.rs", "FORMAT"),
        folders: PROVISIONER,
        values: "entry=AdmissionEntry",
    },
    Store {
        name: "run",
        number: ("src/cli/steps/record.rs", "FORMAT"),
        folders: &["src/cli/steps", "crates/providers/src", "kit/src"],
        values: "header=RunHeader line=LedgerRecord",
    },
    Store {
        name: "site",
        number: ("src/site/state.rs", "FORMAT"),
        folders: &["src/site"],
        values: "state=StoredSite changes=ChangeLog pending=PendingChange",
    },
    Store {
        name: "rotation",
        number: ("src/site/rotation/mod.rs", "FORMAT"),
        folders: &["src/site"],
        values: "state=StoredState",
    },
    Store {
        name: "declaration",
        number: (MESH, "DECLARATION"),
        folders: CONTROL,
        values: "head=Head declaration=Declaration group=MachineGroup module=ModuleRevisions \
                 assignment=AssignmentOut scope=AssignmentScope",
    },
    Store {
        name: "progress",
        number: (MESH, "PROGRESS"),
        folders: CONTROL,
        values: "record=ProgressRecord progress=Progress machine=MachineProgress losses=RestoreLosses",
    },
    Store {
        name: "members",
        number: (MESH, "MEMBERS"),
        folders: CONTROL,
        values: "member=MeshMember access=Access",
    },
    Store {
        name: "mesh-folder",
        number: (MESH, "STATE"),
        folders: &["mesh/src", "crates/mesh-proto/src"],
        values: "settings=SiteSettings",
    },
    Store {
        name: "mesh-files",
        number: (MESH, "CURRENT"),
        folders: &["mesh/src", "crates/mesh-proto/src"],
        values: "seen=SeenFile pins=LearnedPins service=ServeSettings",
    },
    Store {
        name: "ledger",
        number: (MESH, "ENGINE_DATABASE"),
        folders: ENGINE,
        values: "file=FileEntry checkpoint=Checkpoint displaced=DisplacedFile change=ChangeRecord unit=UnitRecord",
    },
    Store {
        name: "mirror",
        number: (MESH, "MIRROR"),
        folders: ENGINE,
        values: "assignment=SavedAssignment arrival=Arrival",
    },
    Store {
        name: "vault",
        number: (MESH, "VAULT"),
        folders: &["mesh/src/vault", "crates/mesh-proto/src"],
        values: "changes=ModuleChanges mark=ChangeMark external=ExternalVersion",
    },
];

impl Store {
    fn number(&self) -> u64 {
        let (file, constant) = self.number;
        let source = read(&repository().join(file));
        let line = source.lines().find(|line| line.contains(&format!("const {constant}: "))).unwrap();
        line.rsplit(' ').next().unwrap().trim_end_matches(';').parse().unwrap()
    }

    fn members(&self) -> BTreeSet<String> {
        let types = StoredTypes::in_folders(self.folders);
        let values = self.values.split(' ').map(|value| value.split_once('=').unwrap());
        values.flat_map(|(label, name)| types.members(label, name)).collect()
    }
}

/// The members that were added or removed, except for new optional ones and all that they contain.
fn breaks_cluster<'a>(old: &'a BTreeSet<String>, new: &'a BTreeSet<String>) -> Vec<&'a String> {
    let optional: Vec<_> = new.difference(old).filter_map(|member| member.strip_suffix('?')).collect();
    let is_optional = |member: &String| {
        optional
            .iter()
            .any(|outer| member.strip_prefix(outer).is_some_and(|rest| rest.starts_with(['?', '.'])))
    };
    new.difference(old).filter(|member| !is_optional(member)).chain(old.difference(new)).collect()
}

#[test]
fn each_number_has_its_members() {
    for store in STORES {
        let list = format!("tests/upgrades/formats/{}-{}.txt", store.name, store.number());
        let file = repository().join(&list);
        let found = store.members();
        if std::env::var_os("UPDATE_FORMATS").is_some() && !file.exists() {
            std::fs::write(&file, Vec::from_iter(found.clone()).join("\n") + "\n").unwrap();
        }

        let listed = read(&file).lines().map(str::to_owned).collect();
        let mut fix = "raise the format, unless an earlier release can ignore them without harm";
        if store.name == "cluster" {
            assert_eq!(store.number(), 2, "instances are upgraded one by one");
            assert_eq!(breaks_cluster(&listed, &found), [""; 0], "shared values only gain optional members");
            fix = "add them there";
        }

        let changed: Vec<_> = found.symmetric_difference(&listed).collect();
        assert!(changed.is_empty(), "these members differ from {list}: {changed:?}; {fix}");
    }
}

#[test]
fn cluster_only_gains_optional_members() {
    let set = |members: &str| members.split(' ').map(str::to_owned).collect();
    let old = set("a? a.<One> b");
    let new = set("a? a.<One> a.<Two> c? c.inner cd");

    assert_eq!(breaks_cluster(&old, &new), ["a.<Two>", "cd", "b"]);
}
