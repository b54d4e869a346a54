//! What our packages share only with each other. Any release may change or remove it.

mod date;
mod manual;
mod relay;
mod signal;

pub use date::clock_of_samples;
pub use manual::{ManualExample, assert_shown, code_blocks};
pub use relay::Relay;
pub use signal::send_signal;
