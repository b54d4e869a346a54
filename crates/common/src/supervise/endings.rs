//! Fail points for tests: make any supervised actor end in a given way. Only with the feature `testing`.

use std::collections::BTreeMap;

use actix::{Actor, ActorContext, AsyncContext, Context, Message, System, WrapFuture};
use parking_lot::{Condvar, Mutex, MutexGuard};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Stop,
    Panic,
    /// Panic in a future that the actor spawned.
    PanicInFuture,
    /// Stop handling messages forever without ending. The thread keeps running.
    Hang,
    /// Block the whole thread until [`release_blocked_threads`] is called.
    BlockThread,
}

impl Ending {
    pub const ALL: [Self; 5] = [Self::Stop, Self::Panic, Self::PanicInFuture, Self::Hang, Self::BlockThread];
}

/// Makes a supervised actor end in the given way.
#[derive(Debug, Clone, Copy, Message)]
#[rtype(result = "()")]
pub struct Force(pub Ending);

/// How often the blocked threads of each actix system were released. Each test has its own system and must
/// not release the threads of others.
static RELEASES: Mutex<BTreeMap<usize, u64>> = Mutex::new(BTreeMap::new());
static RELEASED: Condvar = Condvar::new();

fn releases() -> MutexGuard<'static, BTreeMap<usize, u64>> {
    RELEASES.lock()
}

/// Ends the actor in the given way. Called by the handler that [`crate::supervised!`] generates.
pub fn force<A: Actor<Context = Context<A>>>(me: &A, ending: Ending, ctx: &mut Context<A>) {
    match ending {
        Ending::Stop => ctx.stop(),
        Ending::Panic => forced_panic(),
        Ending::PanicInFuture => {
            ctx.spawn(async { forced_panic() }.into_actor(me));
        }
        Ending::Hang => {
            ctx.wait(std::future::pending::<()>().into_actor(me));
        }
        Ending::BlockThread => {
            let system = System::current().id();
            let mut guard = releases();
            let releases_before = guard.get(&system).copied();
            RELEASED.wait_while(&mut guard, |now| now.get(&system).copied() == releases_before);
        }
    }
}

pub fn release_blocked_threads() {
    *releases().entry(System::current().id()).or_default() += 1;
    RELEASED.notify_all();
}

#[expect(
    clippy::panic,
    reason = "a fail point whose purpose is to panic; absent without the feature testing"
)]
fn forced_panic() {
    panic!("forced by a fail point")
}
