//! Finds declared values that nothing uses, which are mostly misspelled.
//!
//! A value is used if a template in any of its module's assignments has a placeholder for it. If the
//! templates can't be read, there is no warning.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::suggest::{hint, near};
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_render::archive::{self, Templates};
use quartermaster_mesh_render::check;

use crate::broker::BrokerConnection;
use crate::broker::fetch::Fetcher;
use crate::control::state::{DeclaredState, ModuleSetting, PLAN, read_plan};
use crate::logged::OrLog as _;

/// Returns a warning for each of these settings that no plan needs. Templates that are not `known` are
/// fetched.
pub(crate) async fn unused_values<'a>(
    connection: Option<&BrokerConnection>,
    declared: &DeclaredState,
    settings: impl IntoIterator<Item = &'a ModuleSetting>,
    known: &BTreeMap<Digest, Templates>,
) -> BTreeSet<String> {
    let mut used = BTreeMap::new();
    let mut warnings = BTreeSet::new();
    let assigned =
        || declared.values.keys().filter(|setting| setting.is_plan()).map(|setting| setting.module.as_str());

    for ModuleSetting { module, config } in settings {
        let Some(name) = config else { continue };
        let Some(plans) = declared.values.get(&ModuleSetting::new(module, PLAN)) else {
            warnings.insert(format!(
                "the module {module} has values, but is not assigned to any machine{}",
                hint(near(module, assigned()))
            ));
            continue;
        };

        if !used.contains_key(module) {
            used.insert(module, config_names(connection, plans.values().collect(), known).await);
        }
        if let Some(Some(names)) = used.get(module)
            && !names.contains(name)
        {
            warnings.insert(format!(
                "no template of {module} uses the value {name}{}",
                hint(near(name, names.iter().map(String::as_str)))
            ));
        }
    }
    warnings
}

/// The config values in the templates of these assignments; `None` if that isn't known for one of them.
async fn config_names(
    connection: Option<&BrokerConnection>,
    assignments: BTreeSet<&String>,
    known: &BTreeMap<Digest, Templates>,
) -> Option<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let mut fetched = known.clone();

    for text in assignments {
        let plan = read_plan(text)?;
        if let Entry::Vacant(entry) = fetched.entry(plan.templates.digest) {
            let bytes = Fetcher::new(connection.cloned())
                .fetch(&plan.templates.reference)
                .await
                .or_log("fetch an archive")?;
            entry.insert(archive::read(&bytes).or_log("read an archive")?);
        }

        let sources = check::read(&plan.contents, fetched.get(&plan.templates.digest)?).ok()?;
        let placeholders =
            sources.files.iter().chain(&sources.items).flat_map(|source| source.template.placeholders());
        names.extend(placeholders.filter(|one| one.kind == Kind::Config.name()).map(|one| one.name.clone()));
    }
    Some(names)
}
