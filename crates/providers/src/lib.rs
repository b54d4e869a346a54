//! Runs providers, which are long-running processes that execute actions such as creating a DNS record, and that
//! speak JSON Lines. The provisioner and `quartermaster steps` use this package.
//!
//! [`provider`] manages the processes, [`builtin`] has the providers that need no process, and [`steps`] calls
//! providers in order and undoes what they did.

#![warn(unreachable_pub)]

pub mod builtin;
pub mod provider;
pub mod steps;
