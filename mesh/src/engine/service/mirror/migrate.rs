//! Reads the saved assignments of an earlier release. The entries have the same shape in all formats.
//!
//! In format 1, the engine saved serial numbers only as the field `serial` of each assignment. Formats 1 and 2 have
//! no arrivals: the serial number and the cause of each module's last change. The engine needs them to know when a
//! handover is over.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::signature::serial_in_assignment;
use quartermaster_mesh_proto::transition::Arrival;

use super::SavedAssignment;
use crate::broker::seen::SeenVersions;

/// Earlier releases knew only ordinary changes. The serial number 0 ends no handover, so files stay until the
/// broker has sent the real one.
pub(super) fn arrivals(saved: &BTreeMap<String, SavedAssignment>) -> BTreeMap<String, Arrival> {
    saved.keys().map(|module| (module.clone(), Arrival::default())).collect()
}

/// Records the serial numbers of the saved assignments, so that older assignments are refused.
pub(super) fn remember_serials(
    node: &str,
    saved: &BTreeMap<String, SavedAssignment>,
    seen_versions: &SeenVersions,
) {
    for (module, assignment) in saved {
        let Ok(key) = key::module_key(node, module) else { continue };
        let Some(serial) = serial_in_assignment(assignment.value.as_bytes()) else { continue };
        if !seen_versions.has_serial(&key) {
            seen_versions.note_serial(&key, serial);
        }
    }

    seen_versions.save();
}
