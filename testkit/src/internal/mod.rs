//! What our packages share only with each other. Any release may change or remove it.

mod date;

pub use date::clock_of_samples;
