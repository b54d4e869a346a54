//! The value `fleet`, with which rules refer to names that differ between deployments, so that one rules file can be
//! used in all of them. `evaluate.rs` adds it to the scope of expressions.
//!
//! `fleet.collective` and `fleet.callers` are those of the network to which a rule sends the server. `fleet.admins`
//! is read together with the rules, so a change of the admins is handled like a change of the rules.
//!
//! `fleet.callers` has the caller IDs with which Quartermaster's instances send requests to servers, for use in action
//! policies. They are this instance's own and those of the setting `fleet.callers`, sorted and separated by spaces.

use std::path::{Path, PathBuf};

use quartermaster_common::config::Faults;
use quartermaster_kit::provider::{Segment, Value};
use quartermaster_proto::helper::NetworkTrust;
use quartermaster_providers::steps::StepTemplate;

use super::TrackedFiles;
use super::file::Rule;
use crate::vault::KnownNetwork;

pub(super) const ROOT: &str = "fleet";
pub(super) const FIELDS: [&str; 3] = ["collective", "admins", "callers"];

type ReadAdmins = dyn Fn(&Path) -> Result<Vec<String>, String> + Send + Sync;

/// The file that lists the deployment's admins.
pub struct AdminList {
    pub path: PathBuf,
    /// Returns the caller ID of each admin in the file.
    pub read: Box<ReadAdmins>,
}

/// Whether a template refers to `fleet.admins`, or to all of `fleet`.
fn refers_to_admins(template: &StepTemplate) -> bool {
    let references = template.references();
    let mut paths = references.iter().filter_map(|reference| reference.below(ROOT));
    // Each path is what follows `fleet` in a reference. Only one that starts with another field's name can't reach
    // the admins.
    paths.any(|path| !matches!(path.first(), Some(Segment::Key(field)) if field != "admins"))
}

/// The value of `fleet.admins`: the admins' caller IDs, separated by spaces. Returns `None` if no rule needs it, or
/// after adding an error to `faults`.
pub(super) fn read_admins(
    rules: &[Rule],
    list: Option<&AdminList>,
    faults: &mut Faults,
    tracked_files: &mut TrackedFiles,
) -> Option<String> {
    let rule = rules.iter().find(|rule| rule.templates().any(refers_to_admins))?;
    // Where in the rules file an error is reported.
    let key = if refers_to_admins(&rule.inherited_keys) { "all" } else { &rule.key };

    let Some(list) = list else {
        return faults.reject(
            key,
            "`fleet.admins` has no value, because provisioner.yaml doesn't set `operators`",
            "write the caller IDs of your admins instead, such as `choria=ann choria=bob`",
        );
    };

    tracked_files.add(&list.path);
    let problem = match (list.read)(&list.path) {
        Ok(admins) if admins.is_empty() => format!("{} lists no admin", list.path.display()),
        Ok(admins) => return Some(admins.join(" ")),
        Err(error) => error,
    };
    let help = "copy operators.json from the site directory again";
    faults.reject(key, format!("`fleet.admins` has no value: {problem}"), help)
}

/// The value of `fleet` for a server that is sent to this network.
pub(super) fn value(network: &KnownNetwork, admins: Option<&str>) -> Value {
    let current = network.current();
    // Without the section `fleet` of the configuration, no collective is known. Choria's own default then applies,
    // which depends on whether the network uses tokens from an issuer.
    let default = if matches!(current.trust, NetworkTrust::Issuer { .. }) { "choria" } else { "mcollective" };
    let collective = current.collectives.first().map_or(default, String::as_str);

    value_with_fields(collective, admins.unwrap_or_default(), &network.callers().join(" "))
}

pub(super) fn value_with_fields(collective: &str, admins: &str, callers: &str) -> Value {
    Value::object([("collective", collective.into()), ("admins", admins.into()), ("callers", callers.into())])
}
