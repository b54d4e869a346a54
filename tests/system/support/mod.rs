//! Shared by system tests: brokers, certificates, browsers and processes.
pub mod browser;
mod daemon;
pub mod link;
mod processes;
pub mod proxy;
pub mod site;
mod tests;

pub use daemon::{Daemon, append, replace};
pub use processes::mentions;
pub use quartermaster_test_support::authority::{Authority, Issued};
pub use quartermaster_test_support::broker::{Broker, BrokerOptions, free_port};
pub use quartermaster_test_support::sized;
pub use quartermaster_test_support::wait::{eventually, eventually_within};
