//! The commands other than `run`, one folder each. The daemon in `app` imports none of them.

pub mod check;
pub mod control;
pub mod helper;
pub mod init;
pub mod provider;
pub mod rotate;
pub mod site;
pub mod steps;
