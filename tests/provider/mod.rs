//! Tests `quartermaster provider` with the sample providers, a broken one and killed hosts, and `quartermaster steps`.
mod builtins;
mod kits;
mod steps;
mod strict;
mod support;
mod verbs;

#[path = "."]
mod slow {
    pub mod killed;

    use super::support;
}

use slow::killed;
