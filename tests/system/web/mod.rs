//! Tests the web listener and its pages.

mod access;
mod metrics;
mod tls;

#[path = "."]
mod slow {
    pub mod accessibility;
    pub mod browser;
    pub mod cluster;
    pub mod input;
    pub mod mesh;
    pub mod reprovision;
}

pub use slow::browser;
