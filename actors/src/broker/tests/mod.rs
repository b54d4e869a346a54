//! Tests of the pure functions, and of the link with a fake broker and paused time.
mod calls;
mod connecting;
mod discoveries;
mod pending;
mod scans;
mod servers;
mod signatures;
mod srv;
mod support;
