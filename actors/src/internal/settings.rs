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
    }
}
