//! Tests provider steps under a running provisioner.

mod builtin;
mod explained;
mod facts;
mod secret;
pub mod site;
mod undecided;
mod waiting;

#[path = "."]
mod slow {
    pub mod undo;

    use super::site;
}
