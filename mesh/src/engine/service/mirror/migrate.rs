//! Reads the saved assignments of an earlier release. Neither wrote a version, and the entries have the same shape.
//!
//! In format 1, the engine saved serial numbers only as the member `serial` of each assignment.

use std::collections::BTreeMap;

use super::SavedAssignment;
use crate::bus::seen::Seen;
use crate::wire::key;
use crate::wire::signature::serial_in_assignment;

/// Records the serial numbers of the saved assignments, so that older assignments are refused.
pub(super) fn remember_serials(node: &str, saved: &BTreeMap<String, SavedAssignment>, seen: &Seen) {
    for (module, assignment) in saved {
        if let (Ok(key), Some(serial)) =
            (key::module_key(node, module), serial_in_assignment(assignment.value.as_bytes()))
            && !seen.has_serial(&key)
        {
            seen.note_serial(&key, serial);
        }
    }
    seen.save();
}
