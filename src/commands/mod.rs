//! The commands of `quartermaster` other than `run`, one directory each. `cli` dispatches to them. The daemon in
//! `app` imports none of them.

pub(crate) mod check;
pub(crate) mod control;
pub(crate) mod helper;
pub(crate) mod init;
pub(crate) mod provider;
pub(crate) mod rotate;
pub(crate) mod site;
pub(crate) mod steps;
