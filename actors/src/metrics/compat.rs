//! Labels and label values of the first release. `instance.rs` and `servers.rs` still export them, so that dashboards
//! and alerts written for that release find their series. Nothing here may be removed.

/// The earlier name of the label `stage`, which says which full queue has dropped a discovered server. Both
/// are on the same series, so that sums count nothing twice.
pub(super) const STAGE_LABEL: &str = "lane";

/// Values of `stage` whose series stay at 0.
pub(super) const STAGES: [&str; 1] = ["other"];

/// Values of `cause`, which says how an attempt to provision a server ended, whose series stay at 0. What was
/// `take_back` is counted as `undo`, and only there.
pub(super) const CAUSES: [&str; 2] = ["take_back", "other"];
