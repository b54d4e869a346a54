//! Reports that a `validate` command has objected to the loss of a whole module, which it can't prevent.
//!
//! The module has no report of its own any more, so its removal counts as failed for a while. The command is
//! asked again first, because modules that depend on each other often leave together, and one must be first.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::commands::Objection;
use super::queues::QueueName;
use super::{Engine, RETRY_INTERVAL};

/// Time for the other modules of the same change to leave.
const FIRST_WAIT: Duration = Duration::from_secs(1);
/// How long an objection is shown. After that, the program's configuration is no longer the module's concern.
const SHOWN_FOR: Duration = Duration::from_mins(10);

/// By module.
pub(super) type Objections = BTreeMap<String, OpenObjection>;

pub(super) struct OpenObjection {
    /// When the files were removed. It tells the objection from a later one.
    since: Instant,
    /// `None` until the command has confirmed it.
    pub reason: Option<String>,
}

impl Engine {
    /// Replaces the objection to a module's removal.
    pub(super) fn set_objection(self: &Arc<Self>, module: &str, objection: Option<Objection>) {
        let mut objections = self.objections.lock();
        objections.remove(module);
        let Some(objection) = objection else { return };

        let since = Instant::now();
        objections.insert(module.to_owned(), OpenObjection { since, reason: None });
        tokio::spawn(follow(Arc::downgrade(self), module.to_owned(), objection, since));
    }
}

/// Asks the command until it agrees, or the objection is replaced or too old. It doesn't keep a stopping engine
/// alive.
async fn follow(engine: Weak<Engine>, module: String, objection: Objection, since: Instant) {
    sleep(FIRST_WAIT).await;

    while let Some(engine) = engine.upgrade() {
        let validator = QueueName::of_validator(&objection.validation.words);
        let turn = engine.queues.enter(validator.into_iter().collect()).await;
        let stands = since.elapsed() < SHOWN_FOR && engine.still_objects(&objection).await;
        drop(turn);

        {
            let mut objections = engine.objections.lock();
            let Some(open) = objections.get_mut(&module).filter(|open| open.since == since) else { return };
            if !stands {
                objections.remove(&module);
                return;
            }
            open.reason = Some(format!("the module's files were removed, although {}", objection.reason));
        }

        drop(engine);
        sleep(RETRY_INTERVAL).await;
    }
}
