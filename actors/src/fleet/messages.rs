//! The messages that the [`FleetKeeper`] handles.

use actix::{Context, Handler, Message, MessageResult};

use super::actor::FleetKeeper;
use super::types::Counts;

/// The fleet's counters, as last published.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FleetSnapshot {
    /// Number of servers per state.
    pub counts: Counts,
    /// Cycles since the start of the process that configured and restarted their server.
    pub provisioned: u64,
    /// Failed cycles.
    pub failed: u64,
    /// Sightings dropped because the queue was full.
    pub turned_away: u64,
    /// True if any server was seen after its restart. Otherwise an unconfirmed server may well be running.
    pub sees_restarts: bool,
}

type Call<R> = dyn FnOnce(&mut FleetKeeper, &mut Context<FleetKeeper>) -> R + Send;

/// Calls a method of the keeper: all queries, operator commands and notifications.
pub(super) struct CallKeeper<R>(pub(super) Box<Call<R>>);

impl<R: 'static> Message for CallKeeper<R> {
    type Result = R;
}

impl<R: Send + 'static> Handler<CallKeeper<R>> for FleetKeeper {
    type Result = MessageResult<CallKeeper<R>>;

    fn handle(&mut self, CallKeeper(call): CallKeeper<R>, ctx: &mut Self::Context) -> Self::Result {
        MessageResult(call(self, ctx))
    }
}

/// Makes the actors of up to `most` cycles end abnormally. Returns their number.
#[cfg(feature = "testing")]
#[derive(Debug, Message)]
#[rtype(result = "usize")]
pub struct ForceHosts {
    pub ending: crate::supervise::Ending,
    pub most: usize,
}
