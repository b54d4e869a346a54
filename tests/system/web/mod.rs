//! Tests the web listener and its pages.

mod accessibility;
mod browser;
mod mesh;
mod metrics;
mod tls;
