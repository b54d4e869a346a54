//! The forms that releases gave to types that have grown since. They convert and delegate, and are re-exported at
//! their old paths. Living code doesn't use them.

pub(crate) mod admission;
pub(crate) mod fleet;
pub(crate) mod reasons;
pub(crate) mod rollout;
pub(crate) mod roster;
pub(crate) mod vault;
