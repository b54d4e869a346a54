//! Tests `quartermaster steps` with a simulated provider.
mod applied;
mod builtin;
mod confined;
mod folder;
mod interrupted;
mod observed;
mod planned;
mod sample;
mod secret;
mod setup;
mod undone;
mod unknown;

#[path = "."]
mod slow {
    pub mod killed;

    use super::{folder, observed, setup};
}
