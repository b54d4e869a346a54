//! One queue for each program. A change validates, places and notifies in its turn, so that a `validate`
//! command sees what the program will read, and no program reads half of a change.
//!
//! A change first waits for the earlier ones of its module, and then for all its programs at once. It holds
//! none of them while it waits for earlier changes, so later ones can overtake it, and a program that hangs
//! doesn't stop the modules of another. When only those later ones are left, nothing more overtakes it. So its
//! wait ends even if its programs are never free at the same time by themselves.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use quartermaster_mesh_proto::plan::{OnChange, ProgramName};
use tokio::sync::oneshot;

use crate::engine::database::{EarlierFile, EngineDatabase, FileHistory};
use crate::engine::module_plan::EnginePlan;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QueueName {
    /// Keeps the requests of a module in order.
    Module(String),
    Program(ProgramName),
    /// The name of a `validate` command. Its arguments differ from file to file.
    Validator(String),
}

impl QueueName {
    fn of_action(action: &OnChange) -> Option<Self> {
        action.program().map(Self::Program)
    }

    /// A plan gives the command's name, or its path in the directory of commands.
    pub(crate) fn of_validator(words: &[String]) -> Option<Self> {
        let name = words.first()?.rsplit('/').next()?;
        Some(Self::Validator(name.to_owned()))
    }

    pub(crate) const fn is_validator(&self) -> bool {
        matches!(self, Self::Validator(_))
    }
}

/// The programs that a change of a module may concern: those of its plan, and those of the files that it may
/// give up, take over or bring back.
pub(super) fn programs_of(
    module: &str,
    plan: Option<&EnginePlan>,
    database: &EngineDatabase,
) -> BTreeSet<QueueName> {
    let declared = || plan.into_iter().flat_map(|plan| plan.files.iter().flatten());

    let own = database.files().filter(|(_, record)| record.module == module).map(|(path, _)| path);
    let paths = own.chain(declared().map(|file| &file.path));
    let mut histories: Vec<&FileHistory> = paths.filter_map(|path| database.history(path)).collect();

    let deleted = database.paths_without_record().filter_map(|path| database.leftover_original(path));
    histories.extend(deleted.filter(|history| history.left_by.as_deref() == Some(module)));
    for earlier in database.checkpoints(module).iter().flat_map(|checkpoint| checkpoint.files.values()) {
        if let EarlierFile::Saved { file, .. } = earlier {
            histories.push(&file.entry.history);
        }
    }

    let planned = declared().map(|file| (&file.on_change, &file.validate));
    let recorded = histories.into_iter().map(|history| (&history.on_change, &history.validate));
    let mut programs = BTreeSet::new();
    for (action, validate) in planned.chain(recorded) {
        programs.extend(action.as_ref().and_then(QueueName::of_action));
        programs.extend(QueueName::of_validator(validate));
    }

    programs.extend(database.pending_of(module).iter().filter_map(|one| QueueName::of_action(&one.action)));
    programs
}

/// The number of tickets is bounded by that of open requests, plus two for each module.
#[derive(Clone, Default)]
pub(super) struct Queues(Arc<Mutex<Tickets>>);

#[derive(Default)]
struct Tickets {
    /// In the order of their arrival.
    open: Vec<Ticket>,
    last_id: u64,
}

struct Ticket {
    id: u64,
    names: BTreeSet<QueueName>,
    /// `None` once it has its turn.
    waiter: Option<oneshot::Sender<()>>,
}

/// Dropping it lets the next change go.
pub(super) struct Turn {
    queues: Queues,
    id: u64,
}

impl Queues {
    /// Waits until the earlier changes of a module are over.
    pub(crate) async fn enter_module(&self, module: &str) -> Turn {
        self.enter([QueueName::Module(module.to_owned())].into()).await
    }

    /// Waits until all these queues are free.
    pub(super) async fn enter(&self, names: BTreeSet<QueueName>) -> Turn {
        let (waiter, admitted) = oneshot::channel();
        let id = self.0.lock().add(names, waiter);

        // If this future is dropped, the turn takes the ticket out of the queues.
        let turn = Turn { queues: self.clone(), id };
        let _ = admitted.await;
        turn
    }
}

impl Tickets {
    fn add(&mut self, names: BTreeSet<QueueName>, waiter: oneshot::Sender<()>) -> u64 {
        self.last_id += 1;
        self.open.push(Ticket { id: self.last_id, names, waiter: Some(waiter) });
        self.admit();
        self.last_id
    }

    /// Gives a turn to each ticket whose queues are free, oldest first. A ticket that is the oldest in all its
    /// queues reserves them.
    fn admit(&mut self) {
        let running = self.open.iter().filter(|ticket| ticket.waiter.is_none());
        let mut taken: BTreeSet<_> = running.flat_map(|ticket| ticket.names.iter().cloned()).collect();
        let mut wanted_by_older = BTreeSet::new();

        for ticket in &mut self.open {
            let is_free = ticket.names.is_disjoint(&taken);
            let is_oldest = ticket.names.is_disjoint(&wanted_by_older);
            wanted_by_older.extend(ticket.names.iter().cloned());

            if is_free || is_oldest {
                taken.extend(ticket.names.iter().cloned());
            }
            if is_free && let Some(waiter) = ticket.waiter.take() {
                let _ = waiter.send(());
            }
        }
    }
}

impl Turn {
    /// Once the files are placed, a `validate` command sees them, so it needn't wait for their programs.
    pub(crate) fn release_validators(&self) {
        let mut tickets = self.queues.0.lock();
        for ticket in tickets.open.iter_mut().filter(|ticket| ticket.id == self.id) {
            ticket.names.retain(|name| !name.is_validator());
        }
        tickets.admit();
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut tickets = self.queues.0.lock();
        tickets.open.retain(|ticket| ticket.id != self.id);
        tickets.admit();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::FutureExt;
    use futures::future::BoxFuture;

    use super::*;

    fn enter<'a>(queues: &'a Queues, units: &[&str]) -> BoxFuture<'a, Turn> {
        let restart = |unit: &&str| OnChange::Restart { unit: (*unit).to_owned(), start: false };
        let names = units.iter().map(restart).filter_map(|action| QueueName::of_action(&action));
        queues.enter(names.collect()).boxed()
    }

    #[test]
    fn turns_come_in_order() {
        let queues = Queues::default();
        let first = enter(&queues, &["web"]).now_or_never().unwrap();
        let mut waiting = [(); 3].map(|()| enter(&queues, &["web"]));
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));

        let [cancelled, second, mut third] = waiting;
        drop((cancelled, first));
        assert!((&mut third).now_or_never().is_none());
        drop(second.now_or_never().unwrap());
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn waiting_change_holds_no_program() {
        let queues = Queues::default();
        let hanging = enter(&queues, &["db"]).now_or_never().unwrap();
        let mut both = enter(&queues, &["db", "web"]);
        assert!((&mut both).now_or_never().is_none());

        let web = enter(&queues, &["web"]).now_or_never().unwrap();
        drop(hanging);
        assert!((&mut both).now_or_never().is_none());
        drop(web);
        assert!(both.now_or_never().is_some());
    }

    #[test]
    fn change_of_two_busy_programs_gets_its_turn() {
        let queues = Queues::default();
        let db = enter(&queues, &["db"]).now_or_never().unwrap();
        let mut both = enter(&queues, &["db", "web"]);
        assert!((&mut both).now_or_never().is_none());
        let web = enter(&queues, &["web"]).now_or_never().unwrap();

        // Each program has its next change waiting, and they never end at the same time.
        let mut next = [enter(&queues, &["db"]), enter(&queues, &["web"])];
        assert!(next.iter_mut().all(|turn| turn.now_or_never().is_none()));
        drop(db);
        assert!(next.iter_mut().all(|turn| turn.now_or_never().is_none()));
        assert!(enter(&queues, &["mail"]).now_or_never().is_some());

        drop(web);
        drop(both.now_or_never().unwrap());
        assert!(next.iter_mut().all(|turn| turn.now_or_never().is_some()));
    }

    /// Each module asks again as soon as its turn has ended, and the turn that has run longest ends first.
    #[test]
    fn no_module_starves() {
        let programs: [&[&str]; 7] =
            [&["a"], &["b"], &["c"], &["a", "b"], &["b", "c"], &["a", "c"], &["a", "b", "c"]];
        let queues = Queues::default();
        let mut waiting = programs.map(|units| Some(enter(&queues, units)));
        let mut running = VecDeque::new();
        let mut turns = [0; 7];

        for _ in 0..200 {
            for (module, slot) in waiting.iter_mut().enumerate() {
                if let Some(turn) = slot.as_mut().and_then(FutureExt::now_or_never) {
                    *slot = None;
                    running.push_back((module, turn));
                }
            }

            let (module, turn) = running.pop_front().unwrap();
            drop(turn);
            turns[module] += 1;
            waiting[module] = Some(enter(&queues, programs[module]));
        }
        assert!(turns.iter().all(|count| *count >= 10), "{turns:?}");
    }
}
