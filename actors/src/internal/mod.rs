//! What our packages share only with each other. Any release may change or remove it.

mod settings;

pub use settings::*;
