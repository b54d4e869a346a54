//! Refuses a change that is certain to fail on a machine.
//!
//! Before a change is stored, a [`Preview`] renders the machines' files with it. Certain failures are its faults;
//! everything else, such as a value that is still missing, is a warning.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::esc;
use quartermaster_mesh_proto::key::{self, ASSIGNMENTS, CONFIG, ConfigKey};

use super::problems::PreviewFindings;
use super::view::MeshView;
use super::{Archives, Preview, plan_for_empty_mesh};
use crate::broker::BrokerConnection;
use crate::broker::entries::read_entries;
use crate::control::state::{DeclaredState, ModuleSetting, PLAN, Snapshot};
use crate::error::MeshError;
use crate::operator::{ModuleChange, check_names};

/// Checks a change of the declaration, and returns its warnings.
pub(crate) async fn check_rendered_files(
    connection: &BrokerConnection,
    snapshot: &Snapshot,
    modules: &BTreeMap<String, ModuleChange>,
) -> Result<Vec<String>, MeshError> {
    preview_findings(connection, MeshView::of(snapshot), modules).await.warnings_unless_faulty()
}

/// Like [`check_rendered_files`], for a setting in a mesh with a fixed list of users, where commands write each
/// assignment or value directly into its bucket. A change of several steps remains possible there, because a
/// missing value is no fault.
pub(crate) async fn check_direct_write(
    connection: &BrokerConnection,
    node: &str,
    setting: &ModuleSetting,
    value: Option<&str>,
) -> Result<Vec<String>, MeshError> {
    check_names(node, &setting.module)?;
    let mut declared = match read_settings(connection, node).await {
        Ok(declared) => declared,
        Err(error @ MeshError::Newer(_)) => return Ok(vec![format!("the change was not checked: {error}")]),
        Err(error) => return Err(error),
    };

    // Such a mesh stores no declaration, so both sides are worked out as if applied to an empty mesh.
    let before = plan_for_empty_mesh(declared.clone());
    declared.set(setting, node, value);
    let mut after = plan_for_empty_mesh(declared);
    after.retain(|module, _| *module == setting.module);

    preview_findings(connection, MeshView::default().with(&before), &after).await.warnings_unless_faulty()
}

/// Reads a machine's assignments and values from the buckets, as if they were a declaration.
async fn read_settings(connection: &BrokerConnection, node: &str) -> Result<DeclaredState, MeshError> {
    let keys = format!("{}.>", esc(node));
    let mut declared = DeclaredState::default();

    for row in read_entries(connection, ASSIGNMENTS, &keys).await? {
        if let (Some([_, module]), Some(text)) = (key::parts(&row.key), row.value) {
            declared.set(&ModuleSetting::new(&module, PLAN), node, Some(&String::from_utf8_lossy(&text)));
        }
    }

    for row in read_entries(connection, CONFIG, &keys).await? {
        if let (Some(ConfigKey { module, name, .. }), Some(text)) = (ConfigKey::read(&row.key), row.value) {
            declared.set(&ModuleSetting::new(&module, &name), node, Some(&String::from_utf8_lossy(&text)));
        }
    }
    Ok(declared)
}

async fn preview_findings<'a>(
    connection: &BrokerConnection,
    before: MeshView<'a>,
    modules: &'a BTreeMap<String, ModuleChange>,
) -> PreviewFindings {
    let archives = Archives { connection: Some(connection), known: &BTreeMap::new() };
    let preview = Preview::between(before, modules, archives).await;
    // The closure says where a problem is declared. There is no file and line here, so it names the module.
    preview.findings(&|_, module, _| module.to_owned())
}
