//! Shared by system tests: brokers, certificates, browsers and processes.
mod authority;
mod broker;
pub mod browser;
mod daemon;
pub mod link;
mod processes;
pub mod proxy;
pub mod site;
mod tests;
mod wait;

pub use authority::{Authority, Issued};
pub use broker::{Broker, BrokerOptions, free_port};
pub use daemon::{Daemon, append, replace};
pub use processes::mentions;
pub use quartermaster_testkit::sized;
pub use wait::{eventually, eventually_within};
