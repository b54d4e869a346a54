//! Tests servers and clients that send bad input.

pub mod field;
mod policies;
mod requests;

#[path = "."]
mod slow {
    pub mod servers;

    use super::field;
}
