//! Tests the provisioner as a process: signals, supervision, logs and load.

mod bounces;
mod log;
mod signals;

#[path = "."]
mod slow {
    pub mod flood;
    pub mod supervision;
}
