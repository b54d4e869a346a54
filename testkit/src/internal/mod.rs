//! What our packages share only with each other. Any release may change or remove it.

mod date;
mod signal;

pub use date::clock_of_samples;
pub use signal::send_signal;
