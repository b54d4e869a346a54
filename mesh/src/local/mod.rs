//! What the programs need of their own machine: private files, sockets and background tasks.

pub(crate) mod lines;
pub(crate) mod peers;
pub(crate) mod private;
pub(crate) mod tasks;
