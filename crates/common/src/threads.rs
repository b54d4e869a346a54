//! Starts threads and tasks. The provisioner uses these functions instead of those of actix and tokio, because the
//! simulation tests can only order, freeze and kill what is started here.

use std::num::NonZero;

use actix::dev::channel::channel;
use actix::{Actor, Addr, Context};
use actix_rt::Arbiter;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_local};

use crate::simulator::{self, is_simulated};

/// The default of actix, until an actor sets its own capacity.
const MAILBOX: usize = 16;

enum ThreadCommand {
    Run(BoxFuture<'static, ()>),
    Stop,
}

/// A thread for actors. It runs until [`Self::stop`], even without a handle, and ignores commands after that.
#[derive(Debug, Clone)]
pub struct ActorThread {
    /// Like that of an `Arbiter`, this queue has no limit. Owners replace a thread that stops answering.
    commands: mpsc::UnboundedSender<ThreadCommand>,
}

impl ActorThread {
    /// Requires a running actix system.
    pub fn start() -> Self {
        let (commands, mut received) = mpsc::unbounded_channel();
        let main = async move {
            loop {
                match received.recv().await {
                    Some(ThreadCommand::Run(task)) => drop(spawn_local(task)),
                    Some(ThreadCommand::Stop) => return,
                    None => std::future::pending().await,
                }
            }
        };

        if let Some(simulator) = simulator::current() {
            simulator.start_thread(Box::pin(main));
        } else {
            Arbiter::new().spawn(async {
                main.await;
                Arbiter::current().stop();
            });
        }
        Self { commands }
    }

    /// Creates an actor on this thread, and starts it.
    pub fn start_actor<A: Actor<Context = Context<A>>>(
        &self,
        create: impl FnOnce() -> A + Send + 'static,
    ) -> Addr<A> {
        let (sender, mailbox) = channel(MAILBOX);
        self.spawn(async {
            spawn_local(Context::with_receiver(mailbox).into_future(create()));
        });
        Addr::new(sender)
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _ = self.commands.send(ThreadCommand::Run(Box::pin(task)));
    }

    /// Ends the thread with its actors and tasks. A blocked thread ends when it wakes up.
    pub fn stop(&self) {
        let _ = self.commands.send(ThreadCommand::Stop);
    }
}

/// Starts a task that ends with the current thread at the latest.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    if is_simulated() { spawn_local(task) } else { tokio::spawn(task) }
}

/// Runs work that would hold up the actors of the current thread.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    if is_simulated() { spawn_local(async { work() }) } else { tokio::task::spawn_blocking(work) }
}

/// How many threads can compute at once.
pub fn cores() -> usize {
    if is_simulated() { 1 } else { std::thread::available_parallelism().map_or(1, NonZero::get) }
}
