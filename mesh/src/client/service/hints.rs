//! Says where missing values were looked for, and which similar names exist.
//!
//! These hints appear in `quartermaster-mesh node status` for a module that waits, and help to find a typing
//! error. The place depends on the value's kind, as in `${kind:name}`. Placement values are in the module's
//! plan. For other kinds, the registry names a bucket or the vault.

use quartermaster_common::suggest::near;
use quartermaster_mesh_proto::plan::Plan;
use quartermaster_mesh_proto::registry::ValueSource;
use quartermaster_mesh_proto::report::MissingValue;
use quartermaster_mesh_proto::{Kind, key};
use quartermaster_mesh_render::check::{find_provision_and_key, secret_of};

use super::status::ModuleStatus;
use crate::client::Node;
use crate::client::lookup::ValueSources;

/// Adds where the missing values were looked for, and similar names that exist.
pub(super) fn explain(node: &Node, module: &str, status: &mut ModuleStatus) {
    let Some(assigned) = node.assigned(module) else { return };
    let Some(plan) = assigned.plan() else { return };

    let state = node.state();
    let context = HintContext {
        node: &node.name,
        module,
        plan,
        registry: &state.registry,
        config: state.config_names(module),
    };

    for missing in &mut status.waiting {
        missing.looked = context.place(&missing.waiting);
        missing.near = context.similar_name(&missing.waiting);
    }
}

/// The context of a module that waits for values.
struct HintContext<'a> {
    node: &'a str,
    module: &'a str,
    plan: &'a Plan,
    registry: &'a ValueSources,
    /// Names of the config values that the module has.
    config: Vec<String>,
}

impl HintContext<'_> {
    /// Returns where a missing value was looked for.
    fn place(&self, missing: &MissingValue) -> Option<String> {
        let name = missing.name.as_str();
        if missing.kind == "registry" {
            return Some(format!("{name} in the bucket {}", key::REGISTRY));
        }

        let kind = Kind::from_name(&missing.kind)?;
        if kind.is_placement() {
            return Some(format!("placement.{}.{name} in the module's plan", kind.name()));
        }

        let source = &self.registry.entries.get(&kind)?.source;
        match kind {
            Kind::Config => {
                let key = key::config_key(self.node, self.module, name).ok()?;
                Some(format!("{key} in the bucket {}", self.registry.bucket(kind, "")?))
            }
            Kind::Bound => {
                // `find_provision_and_key` needs `PROVISION:KEY`, but the name has no key if the whole entry is
                // missing.
                let name = if name.contains(':') { name.to_owned() } else { format!("{name}:") };
                let (entry, _) = find_provision_and_key(self.plan, &name).ok()?;
                let (provision, local) = (entry.provision.as_str(), entry.local.as_deref());
                let key = key::bound_key(self.node, self.module, provision, local).ok()?;
                Some(format!("{key} in the bucket {}", self.registry.bucket(kind, &entry.provider)?))
            }
            Kind::Collected => {
                // The wildcard stands for all contributors. Building the key escapes it, so that is undone.
                let keys = key::collect_key(self.node, name, "*").ok()?.replace("=2A", "*");
                Some(format!("{keys} in the bucket {}", self.registry.bucket(kind, "")?))
            }
            Kind::Secret => {
                let ValueSource::Vault(vault) = source else { return None };
                let name = secret_of(self.module, self.node, self.plan, name)?;
                Some(format!("{name} at {}", vault.request))
            }
            _ => None,
        }
    }

    /// Returns a similar name that exists.
    fn similar_name(&self, missing: &MissingValue) -> Option<String> {
        let kind = Kind::from_name(&missing.kind)?;
        let found = if kind == Kind::Config {
            near(&missing.name, self.config.iter().map(String::as_str))
        } else {
            near(&missing.name, self.plan.placement.get(&kind)?.keys().map(String::as_str))
        };
        found.map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {

    use std::collections::BTreeMap;
    use std::sync::Arc;

    use quartermaster_kit::time::WallClock;
    use quartermaster_mesh_proto::plan::read_assignment;
    use quartermaster_mesh_proto::registry::RegistryEntry;
    use quartermaster_mesh_proto::report::MissingReason;

    use super::*;

    const PLAN: &str = r#"{"node":"web1","module":"forge","provisioning":{
      "templates":{"reference":"file:/t","digest":"sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"},
      "placement":{"port":{"http":80}},"secrets":[{"name":"pw"}],
      "provisions":[{"provision":"sql","provider":"db","credential":"pair","local":"main"}]}}"#;

    /// Checks where a value was looked for and which similar name is suggested; `-` for neither.
    fn check(kind: &str, name: &str, looked: &str, near: &str) {
        let (assignment, _) = read_assignment("web1.forge", PLAN.as_bytes()).unwrap();
        let entries: BTreeMap<_, _> =
            RegistryEntry::defaults(None).into_iter().map(|entry| (entry.kind, entry)).collect();
        let registry = ValueSources { unknown: None, entries: Arc::new(entries) };
        let context = HintContext {
            node: "web1",
            module: "forge",
            plan: assignment.plan().unwrap(),
            registry: &registry,
            config: vec!["http.port".to_owned(), "title".to_owned()],
        };
        let missing = MissingValue {
            kind: kind.to_owned(),
            name: name.to_owned(),
            why: MissingReason::NoEntry,
            since: WallClock::from_seconds(0),
        };
        let shown = |found: Option<String>| found.unwrap_or_else(|| "-".to_owned());
        assert_eq!(
            (shown(context.place(&missing)), shown(context.similar_name(&missing))),
            (looked.to_owned(), near.to_owned())
        );
    }

    #[test]
    fn what_is_missing_is_named_with_its_place_and_what_is_like_it() {
        check("config", "Title", "web1.forge.Title in the bucket mesh-config_resolved", "title");
        check(
            "config",
            "http.prot",
            "web1.forge.http=2Eprot in the bucket mesh-config_resolved",
            "http.port",
        );
        check("config", "colour", "web1.forge.colour in the bucket mesh-config_resolved", "-");
        check("port", "htpp", "placement.port.htpp in the module's plan", "http");
        check("dir", "data", "placement.dir.data in the module's plan", "-");
        check("secret", "pw", "own/forge/pw at mesh-vault.get", "-");
        check("bound", "sql.main", "web1.forge.sql.main in the bucket db_bound", "-");
        check("bound", "sql.main:host", "web1.forge.sql.main in the bucket db_bound", "-");
        check("collected", "c:d", "web1.c=3Ad.* in the bucket mesh-provisioner_collect", "-");
        check("registry", "config", "config in the bucket mesh-provisioner_registry", "-");
        check("templates", "file:/t", "-", "-");
        check("engine", "", "-", "-");
    }
}
