//! Tests the provisioner as a process: signals, supervision, logs and load.

mod bounces;
mod flood;
mod log;
mod signals;
mod supervision;
