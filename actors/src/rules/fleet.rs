//! The value `fleet`, with which rules refer to names that differ between deployments, so that one rules file can be
//! used in all of them. `evaluate.rs` adds it to the scope of expressions.
//!
//! `fleet.collective` and `fleet.callers` are those of the network to which a rule sends the server. `fleet.admins`
//! and `fleet.readers` are read together with the rules, so a change of them is handled like a change of the rules.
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
pub(super) const FIELDS: [&str; 4] = ["collective", "admins", "readers", "callers"];
/// `fleet.readers` of a deployment without readers, because a policy has no empty fields. `site` refuses this name.
const NOBODY: &str = "choria=nobody";

type ReadCallers = dyn Fn(&Path) -> Result<OperatorCallers, String> + Send + Sync;

/// The caller IDs of a deployment's operators, sorted.
#[derive(Debug, Clone, Default)]
pub struct OperatorCallers {
    pub admins: Vec<String>,
    pub readers: Vec<String>,
}

/// The file that lists the deployment's admins and readers.
pub struct OperatorList {
    pub path: PathBuf,
    pub read: Box<ReadCallers>,
}

/// The values of `fleet.admins` and `fleet.readers`: caller IDs, separated by spaces. Each is empty if no rule reads it.
#[derive(Default)]
pub(super) struct OperatorFields {
    pub admins: String,
    pub readers: String,
}

/// Whether a template refers to this field of `fleet`, or to all of `fleet`.
fn refers_to_field(template: &StepTemplate, name: &str) -> bool {
    let references = template.references();
    let mut paths = references.iter().filter_map(|reference| reference.below(ROOT));
    // Each path is what follows `fleet` in a reference. Only one that starts with another field's name can't reach
    // this field.
    paths.any(|path| !matches!(path.first(), Some(Segment::Key(field)) if field != name))
}

/// Reads the operators if a rule needs them. A field for which this adds an error to `faults` stays empty.
pub(super) fn read_operators(
    rules: &[Rule],
    list: Option<&OperatorList>,
    faults: &mut Faults,
    tracked_files: &mut TrackedFiles,
) -> OperatorFields {
    // Where in the rules file an error about this field is reported. `None` if no rule reads it.
    let place_of = |field: &str| {
        let rule =
            rules.iter().find(|rule| rule.templates().any(|template| refers_to_field(template, field)))?;
        Some(if refers_to_field(&rule.inherited_keys, field) { "all" } else { rule.key.as_str() })
    };
    let (admins_at, readers_at) = (place_of("admins"), place_of("readers"));
    let (field, key) = match (admins_at, readers_at) {
        (Some(key), _) => ("admins", key),
        (None, Some(key)) => ("readers", key),
        (None, None) => return OperatorFields::default(),
    };

    let Some(list) = list else {
        faults.error(
            key,
            format!("`fleet.{field}` has no value, because provisioner.yaml doesn't set `operators`"),
            &format!("write the caller IDs of your {field} instead, such as `choria=ann choria=bob`"),
        );
        return OperatorFields::default();
    };

    tracked_files.add(&list.path);
    let problem = match (list.read)(&list.path) {
        Ok(callers) if admins_at.is_some() && callers.admins.is_empty() => {
            format!("{} lists no admin", list.path.display())
        }
        Ok(OperatorCallers { admins, readers }) => {
            let readers = if readers.is_empty() { NOBODY.to_owned() } else { readers.join(" ") };
            return OperatorFields {
                admins: admins_at.map_or_default(|_| admins.join(" ")),
                readers: readers_at.map_or_default(|_| readers),
            };
        }
        Err(error) => error,
    };
    let help = "copy operators.json from the site directory again";
    faults.error(key, format!("`fleet.{field}` has no value: {problem}"), help);
    OperatorFields::default()
}

/// The value of `fleet` for a server that is sent to this network.
pub(super) fn value(network: &KnownNetwork, operators: &OperatorFields) -> Value {
    let current = network.current();
    // Without the section `fleet` of the configuration, no collective is known. Choria's own default then applies,
    // which depends on whether the network uses tokens from an issuer.
    let default = if matches!(current.trust, NetworkTrust::Issuer { .. }) { "choria" } else { "mcollective" };
    let collective = current.collectives.first().map_or(default, String::as_str);

    value_with_fields(collective, operators, &network.callers().join(" "))
}

pub(super) fn value_with_fields(collective: &str, operators: &OperatorFields, callers: &str) -> Value {
    Value::object([
        ("collective", collective.into()),
        ("admins", operators.admins.as_str().into()),
        ("readers", operators.readers.as_str().into()),
        ("callers", callers.into()),
    ])
}
