//! Converts what earlier releases have stored on the broker, so that the operator's other modules know only
//! the present formats.

mod signatures;
mod state;

pub(crate) use signatures::{SignedAgain, sign_again};
