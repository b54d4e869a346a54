//! Re-exports items that have moved or were renamed, under the paths that earlier releases had.
//!
//! `lib.rs` exposes these paths without documentation, so that programs written against a release still compile. No
//! path may be removed, which `tests/upgrades` checks. New code uses the current paths.

pub use quartermaster_providers::builtin;
pub use quartermaster_runtime::{forced_endings, supervise, supervised, text};

pub mod child {
    pub use quartermaster_runtime::child::*;
    pub use quartermaster_runtime::child::{GroupLeader as Leader, RunEnding as Ending};
}

pub mod provider {
    pub use quartermaster_providers::provider::*;
    pub use quartermaster_providers::provider::{
        CallOutcome as Outcome, JsonAction as Relayed, LogLine as Said, ProgramDigest as Digest,
        ProviderReply as Answer,
    };
}

pub mod steps {
    pub use quartermaster_providers::steps::*;
    pub use quartermaster_providers::steps::{
        StepEntry as Entry, StepsOutcome as Ended, UndoResult as Taken, UnresolvedReason as LeftWhy,
        UnresolvedStep as Left,
    };
}
