//! Labels and label values of the first release.

/// The label `stage` of dropped servers also has this name. Both are on the same series, so that sums count nothing twice.
pub(super) const STAGE_LABEL: &str = "lane";

/// Values of `stage` whose series stay at 0.
pub(super) const STAGES: [&str; 1] = ["other"];

/// Causes of ended cycles whose series stay at 0. What was `take_back` is counted as `undo`, and only there.
pub(super) const CAUSES: [&str; 2] = ["take_back", "other"];
