//! The forms that releases gave to types that have grown since. They convert and delegate, and are re-exported at
//! their old paths. Living code doesn't use them.

pub(crate) mod provider;
pub(crate) mod sections;
pub(crate) mod steps;
