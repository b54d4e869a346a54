//! Checks a directory with `mesh.yaml` as a whole, and names the place of each finding.
//!
//! The [`Preview`] finds what would go wrong in the machines' files. This adds secrets that are unused or
//! missing, and names of machines that look misspelled. A fault refuses the change; a warning doesn't.
//!
//! Secrets are only named in the directory; their values are in the vault.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::revision::module_of;
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_render::offline::{MODULE, read_document};

use super::{ConfigDir, FILE, MODULES};
use crate::control::state::{ALL, DeclaredState};
use crate::operator::preview::{Preview, PreviewFindings, SecretReaders, machine_name_warnings};

/// What a directory is checked against. It is empty without a broker.
#[derive(Debug, Default)]
pub(crate) struct MeshFacts {
    pub declared: DeclaredState,
    pub joined: BTreeSet<String>,
    pub vault: VaultNames,
    /// The secrets that the command sets.
    pub given: BTreeSet<String>,
    /// The secrets for groups that the directory lists for the first time.
    pub newly_listed: BTreeSet<String>,
    /// The secrets that are being rolled out, if any is newly listed. The vault only lists a first value afterwards.
    pub staged: BTreeSet<String>,
}

/// The names of the secrets in the vault, as far as they are known.
#[derive(Debug, Default)]
pub(crate) enum VaultNames {
    #[default]
    NotAsked,
    NoReply,
    Known(BTreeSet<String>),
}

impl ConfigDir {
    /// `after` is the declaration with this directory applied.
    pub(crate) fn review(
        &self,
        preview: &Preview<'_>,
        after: &DeclaredState,
        facts: &MeshFacts,
    ) -> PreviewFindings {
        let mut found = preview.findings(&|node, module, path| self.locate(after, node, module, path));
        self.review_secrets(after, facts, &mut found);

        let mut named = self.declared.machines(ALL);
        named.extend(self.assignments.iter().map(|one| one.target.clone()));
        found.warnings.extend(machine_name_warnings(after, &facts.joined, |node| named.contains(node)));
        found
    }

    /// The directory of a machine's module, or the line that declares one of its paths.
    fn locate(&self, after: &DeclaredState, node: &str, module: &str, path: Option<&str>) -> String {
        let assignment = after.targets(node).into_iter().find_map(|target| {
            self.assignments.iter().find(|one| one.module == module && one.target == target)
        });
        let Some(from) = assignment.and_then(|one| one.from.as_ref()) else {
            return format!("{module} (not in the directory, but stays assigned without --prune)");
        };
        let Some(path) = path else { return format!("{MODULES}/{from}") };

        let file = format!("{MODULES}/{from}/{MODULE}");
        let quoted = Json::string(path);
        let text = read_document(&self.dir.join(&file)).unwrap_or_default();
        match String::from_utf8_lossy(&text).lines().position(|line| line.contains(quoted.get())) {
            Some(index) => format!("{file}:{}", index + 1),
            None => file,
        }
    }

    fn review_secrets(&self, after: &DeclaredState, facts: &MeshFacts, found: &mut PreviewFindings) {
        let readers = SecretReaders::new(after);
        let names: BTreeSet<&String> = self.secrets.keys().chain(&facts.given).collect();
        // The secrets that machines use and this command doesn't set.
        let mut must_be_stored = Vec::new();

        for name in names {
            let is_given = facts.given.contains(name);
            // A secret has a fault if no machine could get it.
            let Some(fault) = readers.why_unused(name) else {
                if !is_given {
                    must_be_stored.push(name);
                }
                continue;
            };
            let text = match self.secrets.get(name) {
                Some(line) => format!("{}:{line}: {fault}", self.dir.join(FILE).display()),
                None => format!("--secret: {fault}"),
            };

            // A secret outlives its module, and must not keep that from being removed. So an unused one only
            // causes a warning if the vault has it, or may have it.
            let may_be_stored = match &facts.vault {
                VaultNames::NotAsked => false,
                VaultNames::NoReply => !is_given,
                VaultNames::Known(stored) => stored.contains(name),
            };
            if may_be_stored { found.warnings.push(text) } else { found.faults.push(text) }
        }

        let stored = match &facts.vault {
            VaultNames::Known(stored) => stored | &facts.given,
            VaultNames::NoReply if !must_be_stored.is_empty() || !readers.is_empty() => {
                found.warnings.push("the vault does not respond, so the secrets were not checked".to_owned());
                for name in must_be_stored.into_iter().filter(|name| facts.newly_listed.contains(*name)) {
                    found.faults.push(format!(
                        "{}: the vault does not respond, so it is unknown whether it has the newly listed secret \
                         {name}: start the vault",
                        self.line_of_secret(name)
                    ));
                }
                return;
            }
            VaultNames::NoReply | VaultNames::NotAsked => return,
        };

        // The first loop reports the missing secrets that no machine would wait for, such as a group's value
        // whose machines get the shared one instead.
        let before = SecretReaders::new(&facts.declared);
        let awaited = readers.awaited_secrets(&stored);
        for name in
            must_be_stored.into_iter().filter(|name| !stored.contains(*name) && !awaited.contains_key(name))
        {
            let fallback = readers.new_fallback(name, &before, &stored);
            match self.missing_secret_fault(name, fallback, facts) {
                Some(fault) => found.faults.push(fault),
                None if facts.staged.contains(name) => {}
                None => found.warnings.push(format!(
                    "the vault has no secret {name}: run `quartermaster-mesh vault set {name}`"
                )),
            }
        }
        for (name, machines) in awaited {
            found.warnings.push(format!(
                "the vault has no secret {name} for {machines}: run `quartermaster-mesh vault set {name}`"
            ));
        }
        // Machines that change groups may get another group's value of a secret.
        found.warnings.extend(readers.source_change_warnings(&before, &stored));
    }

    /// Returns the fault, if any, for a listed secret that the vault lacks. `fallback` is the secret that
    /// machines would newly get in its place, with the names of those machines.
    fn missing_secret_fault(
        &self,
        name: &str,
        fallback: Option<(String, String)>,
        facts: &MeshFacts,
    ) -> Option<String> {
        let is_staged = facts.staged.contains(name);
        let effect = match fallback {
            Some((other, machines)) => format!("{machines} would get {other} instead"),
            None if facts.newly_listed.contains(name) && !is_staged => {
                "the group would use any value that is set for other machines".to_owned()
            }
            None => return None,
        };

        let fix = if is_staged {
            format!(
                "wait for its rollout with `quartermaster-mesh rollout status {} --watch`",
                module_of(name)
            )
        } else {
            format!("add `--secret {name}=FILE`, or first run `quartermaster-mesh vault set {name}`")
        };
        Some(format!("{}: the vault has no secret {name}, so {effect}: {fix}", self.line_of_secret(name)))
    }

    fn line_of_secret(&self, name: &str) -> String {
        format!("{}:{}", self.dir.join(FILE).display(), self.secrets.get(name).copied().unwrap_or(1))
    }
}
