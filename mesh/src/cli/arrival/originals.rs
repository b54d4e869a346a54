//! Names the commands that undo a first assignment. Without a rollout, no rollback follows if it fails.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::quote::{command_line, quoted};
use quartermaster_mesh_proto::join::NamePattern;

use crate::control::state::{ALL, DeclaredState, ModuleSetting, PLAN};

/// Takes machines with the modules that have failed on them. Returns a line for each module that the change
/// has added to some of them, and for each target through which it did.
pub(super) fn restore_hints<'a>(
    before: &DeclaredState,
    after: &DeclaredState,
    failed: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Vec<String> {
    let mut added = BTreeMap::<_, BTreeSet<_>>::new();
    for (node, module) in failed {
        if source(before, node, module).is_none()
            && let Some(target) = source(after, node, module)
        {
            added.entry((module, target)).or_default().insert(node.to_owned());
        }
    }

    let hint = |((module, target), nodes): ((&str, String), BTreeSet<String>)| {
        let was_assigned = before.get(&ModuleSetting::new(module, PLAN), &target).is_some();
        let patterns = NamePattern::covering(&nodes);
        let machines = command_line(&patterns);

        // If the machines are only new to the target, its other machines must keep the module.
        let how = if !was_assigned {
            format!("run `quartermaster-mesh unassign {} {} --restore`", quoted(&target), quoted(module))
        } else if target == ALL {
            format!(
                "remove {machines} from mesh.yaml, and run `quartermaster-mesh apply DIR --prune --restore`"
            )
        } else {
            format!("run `quartermaster-mesh group remove {} {machines}`", quoted(&target))
        };
        format!("the assignment was not rolled back: to restore the files that {module} replaced, {how}")
    };
    added.into_iter().map(hint).collect()
}

/// The machine or group from which a machine has a module.
fn source(declared: &DeclaredState, node: &str, module: &str) -> Option<String> {
    let targets = declared.targets(node);
    let (target, _) = declared.sources(&targets, &ModuleSetting::new(module, PLAN)).next()?;
    Some(target.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::MachineGroup;

    /// The members of `@web`, and the target that has `app`.
    fn declared((members, target): (&str, &str)) -> DeclaredState {
        let group = MachineGroup { priority: 0, machines: members.split(' ').map(str::to_owned).collect() };
        let mut declared =
            DeclaredState { groups: [("@web".to_owned(), group)].into(), ..Default::default() };
        declared.set(&ModuleSetting::new("app", PLAN), target, Some("{}"));
        declared
    }

    #[test]
    fn hint_undoes_only_what_was_added() {
        for (before, after, command) in [
            (("w1 w2", "db1"), ("w1 w2", "@web"), Some("unassign @web app --restore`")),
            (("w1 w2", "db1"), ("w1 w2", "w2"), Some("unassign w2 app --restore`")),
            (("w1", "@web"), ("w1 w2", "@web"), Some("group remove @web w2`")),
            (("w1", "@all"), ("w1 w2", "@all"), Some("apply DIR --prune --restore`")),
            (("w1 w2", "@web"), ("w1 w2", "w2"), None),
        ] {
            let hints = restore_hints(&declared(before), &declared(after), [("w2", "app")]);
            let named = hints.first().map(|hint| hint.split_once("`quartermaster-mesh ").unwrap().1);
            assert_eq!(named, command, "{before:?} {after:?}");
        }
    }
}
