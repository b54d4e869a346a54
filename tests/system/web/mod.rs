//! Tests the web listener and its pages.

mod accessibility;
mod browser;
mod metrics;
mod tls;
