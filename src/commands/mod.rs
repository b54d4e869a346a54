//! The commands of `quartermaster` other than `run`, one directory each. `cli` dispatches to them. The daemon in
//! `app` imports none of them.

pub mod check;
pub mod control;
pub mod helper;
pub mod init;
pub mod provider;
pub mod rotate;
pub mod site;
pub mod steps;
