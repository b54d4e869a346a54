//! Tests the sample helpers, `quartermaster helper test`, and the provisioner as PID 1.
#![cfg(test)]

mod init;
mod provided;
mod rules;
mod samples;
mod support;
mod verb;
