//! Tests `quartermaster steps` with a simulated provider.
mod applied;
mod builtin;
mod confined;
mod folder;
mod interrupted;
mod killed;
mod planned;
mod sample;
mod secret;
mod setup;
mod undone;
mod unknown;
