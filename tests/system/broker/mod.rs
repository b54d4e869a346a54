//! Tests the connection to real brokers.

mod connects;
mod election;
mod kv;
mod reconnects;
mod replies;
