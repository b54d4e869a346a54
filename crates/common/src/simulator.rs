//! Lets the simulation tests replace the operating system, so that whole instances run in one thread and in
//! simulated time.
//!
//! `clock.rs`, `threads.rs` and `child::execute` use the current thread's [`Simulator`] if there is one, and
//! otherwise the real system. Only tests set a simulator.

use std::cell::RefCell;
use std::ffi::{OsStr, OsString};
use std::io;
use std::process::Output;
use std::rc::Rc;

use futures::future::BoxFuture;
use quartermaster_kit::time::WallClock;

thread_local! {
    static CURRENT: RefCell<Option<Rc<dyn Simulator>>> = const { RefCell::new(None) };
}

/// What one simulated process gets in place of the system's services.
pub trait Simulator {
    fn now(&self) -> WallClock;

    /// Runs `main` in a `LocalSet` of its own, whose tasks end with it.
    fn start_thread(self: Rc<Self>, main: BoxFuture<'static, ()>);

    /// Runs a program to its end.
    fn execute(
        &self,
        program: &OsStr,
        arguments: &[OsString],
        input: &[u8],
    ) -> BoxFuture<'static, io::Result<Output>>;
}

/// Sets the process to which the code on this thread belongs from now on, and returns the previous one.
pub fn replace_simulator(simulator: Option<Rc<dyn Simulator>>) -> Option<Rc<dyn Simulator>> {
    CURRENT.replace(simulator)
}

pub fn is_simulated() -> bool {
    current().is_some()
}

pub(crate) fn current() -> Option<Rc<dyn Simulator>> {
    // A destructor may read the clock while its thread ends.
    CURRENT.try_with(|current| current.borrow().clone()).ok()?
}
