//! Tests the state machine against the texts and rules of real Choria servers, without a socket.

mod bench;
mod faults;
mod rules;
