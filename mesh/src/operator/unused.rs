//! Finds declared values and secrets that nothing uses, which are mostly misspelled.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use quartermaster_runtime::suggest::{hint, near};

use crate::archive::{self, Templates};
use crate::bus::Bus;
use crate::check;
use crate::fetch::Fetcher;
use crate::state::{DeclaredState, ModuleSetting, PLAN, read_plan};
use crate::wire::Kind;
use crate::wire::plan::Digest;

/// Returns a warning for each of these settings that no plan needs. Templates that are not `known` are fetched.
pub(crate) async fn unused_values<'a>(
    bus: &Bus,
    declared: &DeclaredState,
    settings: impl IntoIterator<Item = &'a ModuleSetting>,
    known: &BTreeMap<Digest, Templates>,
) -> BTreeSet<String> {
    let (mut used, mut warnings) = (BTreeMap::new(), BTreeSet::new());
    let assigned = || {
        declared
            .values
            .keys()
            .filter(|setting| setting.config.is_none())
            .map(|setting| setting.module.as_str())
    };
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
            used.insert(module, config_names(bus, plans.values().collect(), known).await);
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

/// Returns a warning for each of these names that begins with `own/` and is in no plan.
pub(crate) fn unused_secrets<'a>(
    declared: &DeclaredState,
    names: impl IntoIterator<Item = &'a String>,
) -> Vec<String> {
    let mut used = BTreeSet::new();
    for (setting, plans) in declared.values.iter().filter(|(setting, _)| setting.config.is_none()) {
        let secrets =
            plans.values().filter_map(|text| read_plan(text)).flat_map(|plan| plan.contents.secrets);
        used.extend(secrets.map(|secret| format!("own/{}/{}", setting.module, secret.name)));
    }
    let is_for_one_machine = |name: &str| name.rsplit_once('/').is_some_and(|(name, _)| used.contains(name));
    names
        .into_iter()
        .filter(|name| name.starts_with("own/") && !used.contains(*name) && !is_for_one_machine(name))
        .map(|name| {
            let similar = near(name, used.iter().map(String::as_str));
            format!("no assigned module uses the secret {name}{}", hint(similar))
        })
        .collect()
}

/// The config values in the templates of these assignments; `None` if that isn't known for one of them.
async fn config_names(
    bus: &Bus,
    assignments: BTreeSet<&String>,
    known: &BTreeMap<Digest, Templates>,
) -> Option<BTreeSet<String>> {
    let (mut names, mut fetched) = (BTreeSet::new(), known.clone());
    for text in assignments {
        let plan = read_plan(text)?;
        if let Entry::Vacant(place) = fetched.entry(plan.templates.digest) {
            let bytes = Fetcher::new(Some(bus.clone())).fetch(&plan.templates.reference).await.ok()?;
            place.insert(archive::read(&bytes).ok()?);
        }
        let sources = check::read(&plan.contents, fetched.get(&plan.templates.digest)?).ok()?;
        let placeholders =
            sources.files.iter().chain(&sources.items).flat_map(|source| source.template.placeholders());
        names.extend(placeholders.filter(|one| one.kind == Kind::Config.name()).map(|one| one.name.clone()));
    }
    Some(names)
}
