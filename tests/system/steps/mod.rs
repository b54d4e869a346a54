//! Tests provider steps under a running provisioner.

mod builtin;
mod facts;
mod secret;
mod site;
mod undecided;
mod undo;
mod waiting;
