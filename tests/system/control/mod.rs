//! Tests what operators can ask and change.

mod cli;
pub mod creds;
mod flood;
mod forget;
mod late;
mod listeners;
mod mistakes;
mod names;
mod operations;
mod pause;
pub mod permissions;
mod replies;
mod schema;
mod screen;
mod service;
pub mod site;
