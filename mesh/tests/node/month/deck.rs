//! The events of a month. Every seed has every event; it only chooses their order, and which two of the
//! indirect changes are bad.
//!
//! The events are dealt from a shuffled deck into four weeks. Before each week, `apply --prune` adds, renames
//! or removes a module, and one finished rollout is undone. A week begins with two or three changes that have
//! the healthy mesh to themselves, one of them indirect. The other events overlap: changes, events of
//! machines, killed services, partitions, and backups and losses of stores.

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

const WEEKS: usize = 4;

/// What a command changes in the module `app`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edit {
    Title,
    Secret,
    /// `apply` with a new template and title.
    Folder,
    /// The same with a new secret.
    FolderAndSecret,
    /// `apply --prune` with a new template and title.
    Pruned,
}

/// A change that doesn't name the new content of the file that it changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Indirect {
    UnsetValue,
    DeleteSecret,
    LeaveGroup,
    Item,
}

/// What happens to a whole module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reshape {
    Add,
    Rename,
    Restore,
}

/// One for each week. Each needs the one before it, so they are not shuffled.
pub const RESHAPES: [Reshape; WEEKS] = [Reshape::Add, Reshape::Rename, Reshape::Restore, Reshape::Add];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manner {
    /// The command starts a rollout and ends.
    Staged,
    /// With `--wait`.
    Awaited,
    /// With `--now`.
    AtOnce,
    /// The command is killed, unless it is very fast.
    Killed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Order {
    pub edit: Edit,
    pub manner: Manner,
    /// It makes the machines' health check fail.
    pub is_bad: bool,
}

impl Order {
    pub const fn good(edit: Edit, manner: Manner) -> Self {
        Self { edit, manner, is_bad: false }
    }

    pub const fn bad(edit: Edit, manner: Manner) -> Self {
        Self { edit, manner, is_bad: true }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineEvent {
    Join,
    SwitchOff,
    Reinstall,
    /// It is removed, and keeps running with its keys.
    Steal,
    /// A new machine gets the name of a removed one.
    Readmit,
    Clone,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    KillBroker,
    /// It keeps its clients, but hears nothing from its peers.
    CutOffBroker,
    KillOneServe,
    KillBothServes,
    KillVault,
    WipeServe,
    BackUp,
    RestoreBrokers,
    WipeBrokers,
    RestoreVault,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    Change(Order),
    /// Both operators add groups at the same moment.
    Race,
    Machine(MachineEvent),
    Fault(Fault),
}

#[derive(Debug, Default)]
pub struct Week {
    /// Each of these has the healthy mesh to itself, so it has exactly one right result.
    pub quiet: Vec<Order>,
    /// So do these, each with whether it is bad.
    pub indirect: Vec<(Indirect, bool)>,
    /// These overlap.
    pub busy: Vec<Event>,
}

const QUIET: [Order; 6] = [
    Order::good(Edit::Title, Manner::Awaited),
    Order::good(Edit::Secret, Manner::Awaited),
    Order::good(Edit::Folder, Manner::Staged),
    Order::good(Edit::FolderAndSecret, Manner::Awaited),
    Order::bad(Edit::Folder, Manner::Awaited),
    Order::bad(Edit::Secret, Manner::Awaited),
];

const INDIRECT: [Indirect; WEEKS] =
    [Indirect::UnsetValue, Indirect::DeleteSecret, Indirect::LeaveGroup, Indirect::Item];

const CHANGES: [Order; 11] = [
    Order::good(Edit::Title, Manner::Staged),
    Order::good(Edit::Title, Manner::Awaited),
    Order::good(Edit::Title, Manner::AtOnce),
    Order::good(Edit::Secret, Manner::Staged),
    Order::good(Edit::Secret, Manner::AtOnce),
    Order::good(Edit::Folder, Manner::Staged),
    Order::good(Edit::Folder, Manner::Killed),
    Order::good(Edit::FolderAndSecret, Manner::Staged),
    Order::bad(Edit::Title, Manner::Staged),
    Order::bad(Edit::Secret, Manner::Staged),
    Order::bad(Edit::Folder, Manner::Staged),
];

const MACHINE_EVENTS: [MachineEvent; 6] = [
    MachineEvent::Join,
    MachineEvent::SwitchOff,
    MachineEvent::Reinstall,
    MachineEvent::Steal,
    MachineEvent::Readmit,
    MachineEvent::Clone,
];

const FAULTS: [Fault; 11] = [
    Fault::CutOffBroker,
    Fault::CutOffBroker,
    Fault::KillBroker,
    Fault::KillOneServe,
    Fault::KillBothServes,
    Fault::KillVault,
    Fault::WipeServe,
    Fault::BackUp,
    Fault::RestoreBrokers,
    Fault::WipeBrokers,
    Fault::RestoreVault,
];

/// Deals one suit after the other, so that every week has changes, events of machines and faults.
pub fn deal(random: &mut StdRng) -> [Week; WEEKS] {
    let mut weeks: [Week; WEEKS] = Default::default();

    let mut quiet = QUIET;
    quiet.shuffle(random);
    for (place, order) in quiet.into_iter().enumerate() {
        weeks[place % WEEKS].quiet.push(order);
    }

    let mut indirect = INDIRECT;
    indirect.shuffle(random);
    for (place, kind) in indirect.into_iter().enumerate() {
        weeks[place].indirect.push((kind, place % 2 == 0));
    }

    let mut suits = [
        CHANGES.map(Event::Change).into_iter().chain([Event::Race]).collect(),
        MACHINE_EVENTS.map(Event::Machine).to_vec(),
        FAULTS.map(Event::Fault).to_vec(),
    ];
    for suit in &mut suits {
        suit.shuffle(random);
    }
    for (place, event) in suits.into_iter().flatten().enumerate() {
        weeks[place % WEEKS].busy.push(event);
    }

    for week in &mut weeks {
        week.busy.shuffle(random);
    }
    weeks
}
