//! What our packages share only with each other. Any release may change or remove it.

mod settings;

pub use settings::*;

pub use crate::link::seams::*;

use std::sync::Arc;

use crate::link::Servers;
use crate::rehearsal::{RehearsalSite, Rehearser};

/// Like [`Rehearser::new`], with any resolver.
pub fn rehearser(site: RehearsalSite, brokers: Servers, resolver: Arc<dyn SrvResolver>) -> Rehearser {
    Rehearser::with_resolver(site, brokers, resolver)
}
