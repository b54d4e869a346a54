//! Decides which rules a file with `"engine":"jinja"` follows: those of version 0.2.0, or Ansible's.
//!
//! Version 0.2.0 gave other results for the same module, and no preview can prove that a switch is harmless,
//! because it doesn't have the secrets. So the stored plans are the truth: a file keeps their rules until its entry
//! names others, with the field `jinja` or `jinja2`. Only a new file gets Ansible's by default.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quartermaster_mesh_proto::plan::{FilePlan, JinjaRules, ModuleFile, Plan};
use serde::Serialize;

use crate::control::state::{DeclaredState, ModuleSetting, PLAN, read_plan};
use crate::error::MeshError;

/// Number of targets that a message names.
const MAX_NAMED: usize = 5;

/// The plans that a declaration has for one module.
pub(crate) struct StoredPlans<'a> {
    declared: &'a DeclaredState,
    setting: ModuleSetting,
    /// By their stored text, which thousands of targets may share.
    plans: BTreeMap<&'a str, Plan>,
    in_use: BTreeSet<JinjaRules>,
}

impl<'a> StoredPlans<'a> {
    pub(crate) fn of(declared: &'a DeclaredState, module: &str) -> Self {
        let setting = ModuleSetting::new(module, PLAN);
        let texts: BTreeSet<_> =
            declared.values.get(&setting).into_iter().flat_map(BTreeMap::values).collect();
        let plans: BTreeMap<_, _> =
            texts.into_iter().filter_map(|text| Some((text.as_str(), read_plan(text)?))).collect();

        let files = plans.values().flat_map(|plan| &plan.contents.files);
        let in_use = files.filter_map(FilePlan::jinja_rules).collect();
        Self { declared, setting, plans, in_use }
    }

    /// Whether any file of any plan follows these rules.
    pub(crate) fn uses(&self, rules: JinjaRules) -> bool {
        self.in_use.contains(&rules)
    }

    /// Returns the module with the rules that its files have on a target, which has these `machines`. Files
    /// that no plan has get the `default`.
    ///
    /// # Errors
    /// A new target joins machines that differ in a file's rules, so that one plan can't keep both.
    pub(crate) fn resolve(
        &self,
        module: &ModuleFile,
        target: &str,
        machines: &BTreeSet<String>,
        default: JinjaRules,
    ) -> Result<ModuleFile, MeshError> {
        let mut module = module.clone();
        let paths_without_rules = std::mem::take(&mut module.without_rules);
        let uses_other_rules = self.in_use.iter().any(|rules| *rules != default);
        let replaced_plans =
            if uses_other_rules { self.replaced_plans(target, machines) } else { Vec::new() };

        for file in module.contents.files.iter_mut().filter(|file| paths_without_rules.contains(&file.path)) {
            let mut found = rules_in(replaced_plans.iter().copied(), file);
            if found.len() > 1 {
                return Err(MeshError::refused(format!(
                    "{} is rendered with the Jinja rules of version 0.2.0 on only some machines of {target}: \
                     name its template with \"jinja\" to use those rules everywhere, or with \"jinja2\" to \
                     use Ansible's",
                    file.path
                )));
            }

            // A machine that is new to the module gets the rules of the other machines, if those agree.
            if found.is_empty() && uses_other_rules {
                found = rules_in(self.plans.values(), file);
            }
            let agreed = if found.len() == 1 { found.pop_first() } else { None };
            file.filters = agreed.unwrap_or(default) == JinjaRules::Ansible;
        }
        Ok(module)
    }

    /// A warning for each file that gets other rules than it has on a target with these `machines`.
    pub(crate) fn rule_change_warnings(
        &self,
        module: &ModuleFile,
        target: &str,
        machines: &BTreeSet<String>,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        for file in &module.contents.files {
            let (old_rules, name) = match file.jinja_rules() {
                Some(JinjaRules::Ansible) => (JinjaRules::Earlier, "Ansible"),
                Some(JinjaRules::Earlier) => (JinjaRules::Ansible, "version 0.2.0"),
                None => continue,
            };

            if self.uses(old_rules)
                && rules_in(self.replaced_plans(target, machines), file).contains(&old_rules)
            {
                warnings.push(format!(
                    "{} switches to the Jinja rules of {name}. The preview cannot show the effect on secrets \
                     and on values from providers, so check the filters that the template applies to them",
                    file.path
                ));
            }
        }
        warnings
    }

    /// The target's own plan, or else those that its machines have from other targets.
    fn replaced_plans(&self, target: &str, machines: &BTreeSet<String>) -> Vec<&Plan> {
        if let Some(own) = self.plan_of(target) {
            return vec![own];
        }

        let mut texts = BTreeSet::new();
        for node in machines {
            let targets = self.declared.targets(node);
            texts.extend(targets.iter().find_map(|target| self.declared.get(&self.setting, target)));
        }
        texts.into_iter().filter_map(|text| self.plans.get(text)).collect()
    }

    fn plan_of(&self, target: &str) -> Option<&Plan> {
        self.plans.get(self.declared.get(&self.setting, target)?)
    }
}

/// The rules that these plans have for a file. One that has moved is recognized by its template.
fn rules_in<'a>(plans: impl IntoIterator<Item = &'a Plan>, file: &FilePlan) -> BTreeSet<JinjaRules> {
    let mut found = BTreeSet::new();
    for plan in plans {
        let files = &plan.contents.files;
        let same_path = files.iter().find(|stored| stored.path == file.path);
        let stored = same_path.or_else(|| files.iter().find(|stored| stored.template == file.template));
        found.extend(stored.and_then(FilePlan::jinja_rules));
    }
    found
}

/// A file whose stored plans follow the rules of version 0.2.0.
#[derive(Debug, Serialize)]
pub(crate) struct EarlierJinjaFile {
    module: String,
    path: String,
    /// The machines and groups that have such a plan.
    targets: Vec<String>,
}

impl EarlierJinjaFile {
    pub(crate) fn all_in(declared: &DeclaredState) -> Vec<Self> {
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for (setting, by_target) in declared.values.iter().filter(|(setting, _)| setting.is_plan()) {
            let stored = StoredPlans::of(declared, &setting.module);
            for target in by_target.keys() {
                let files = stored.plan_of(target).into_iter().flat_map(|plan| &plan.contents.files);
                for file in files.filter(|file| file.jinja_rules() == Some(JinjaRules::Earlier)) {
                    found
                        .entry((setting.module.clone(), file.path.clone()))
                        .or_default()
                        .push(target.clone());
                }
            }
        }

        found.into_iter().map(|((module, path), targets)| Self { module, path, targets }).collect()
    }
}

impl fmt::Display for EarlierJinjaFile {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (named, unnamed) = self.targets.split_at(self.targets.len().min(MAX_NAMED));
        write!(out, "the stored plan of {} for {}", self.module, named.join(", "))?;
        if !unnamed.is_empty() {
            write!(out, " and {} more", unnamed.len())?;
        }
        write!(out, " renders {} with the earlier Jinja engine of version 0.2.0", self.path)
    }
}
