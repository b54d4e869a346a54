//! The home of new configuration keys. Callers can build the released structs, such as `RenewalSettings`, so
//! those can't get more fields.
//!
//! These structs have the shape of the file: a field of [`AddedRenewal`] is a key of `renewal`. For a key of
//! another released section, repeat that section here, with `Vec` for a list and `BTreeMap` for named entries.
//! Reading, the view without secrets, the default file and the reference follow from the field. The daemon
//! gets the values from `Config::added`.

use quartermaster_runtime::section;

pub use crate::rollout::settings::AddedRenewal;

section! {
    #[derive(Debug)]
    pub struct AddedSettings {
        /// More keys of this released section.
        renewal: AddedRenewal = AddedRenewal::default();
        /// (+) Rehearsals may run the helper: it has no side effects, or none if its input has `"dry_run": true`. See
        /// docs/helpers.md#dry-runs.
        helper_dry_run: bool = false;
        /// More keys of this released section.
        steps: AddedSteps = AddedSteps::default();
    }
}

section! {
    #[derive(Debug)]
    pub struct AddedSteps {
        /// More keys of each step in this released list.
        before: Vec<AddedStep> = Vec::new();
        /// The same.
        after: Vec<AddedStep> = Vec::new();
    }
}

section! {
    #[derive(Debug)]
    pub struct AddedStep {
        /// `true`: skip the step for a server that has been in service, as at a renewal. `false`: run it each time.
        once: bool = false;
    }
}
