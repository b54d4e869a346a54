//! What the Quartermaster packages share only with each other and with their tests. It is public for technical
//! reasons, and is not part of the API: any release may change or remove it.

mod date;
mod manual;
mod relay;
mod signal;

pub use date::clock_of_samples;
pub use manual::{ManualExample, assert_shown, code_blocks};
pub use relay::Relay;
pub use signal::send_signal;
