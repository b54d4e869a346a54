//! Tests what is shipped: the Debian package, its units under systemd, notifications to the service manager, and the container's
//! files.
//!
//! Needs Debian's tools and, for the service, root.
mod accounts;
mod artifacts;
mod content;
mod documented;
pub mod machine;
mod monitored;
mod node_notified;
mod node_service;
mod notified;
mod production;
mod service;
pub mod shipped;

#[path = "."]
mod slow {
    mod from_ansible;
    pub mod recipes;

    use super::machine;
}
