//! Resolves the placeholders of a plan: where the value of each comes from.
//!
//! The value of `${kind:name}` is either in the plan itself, as a placement value, or must be fetched (a
//! [`NeededValue`]).

use quartermaster_common::suggest::{find_misspelled, hint};
use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::{Plan, ProvisionPlan};
use quartermaster_mesh_proto::value::ValueError;
use quartermaster_mesh_proto::vault::{Binding, SecretName};

use crate::managed::ManagedError;
use crate::template::jinja::JinjaError;
use crate::template::{FilterError, Placeholder, TemplateError};

/// Why a plan can never be rendered with its templates.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    #[error("template `{}` is not in the archive", escape_bounded(template, 120))]
    Missing { template: String },
    #[error("template `{}`, {error}", escape_bounded(template, 120))]
    Filter { template: String, error: TemplateError },
    #[error("template `{}`, {error}", escape_bounded(template, 120))]
    Jinja { template: String, error: JinjaError },
    #[error("template `{}`: {error}", escape_bounded(template, 120))]
    Format { template: String, error: ManagedError },
    #[error(
        "template `{}`, line {line}: {kind} {}: {what}{}",
        escape_bounded(template, 120),
        escape_bounded(name, 120),
        hint(near.as_ref().map(|near| escape_bounded(near, 120)))
    )]
    Placeholder {
        template: String,
        /// Line number, starting at 1.
        line: usize,
        kind: String,
        name: String,
        what: Box<str>,
        /// A similar name that exists.
        near: Option<String>,
    },
    #[error("{}: {what}", escape_bounded(path, 160))]
    File { path: String, what: &'static str },
    #[error("{kind} {}: {error}", escape_bounded(name, 120))]
    Value { kind: String, name: String, error: ValueFault },
}

impl CheckError {
    pub(super) fn jinja(template: &str, mut error: JinjaError) -> Self {
        Self::Jinja { template: error.template.take().unwrap_or_else(|| template.to_owned()), error }
    }

    pub fn value(found: &Placeholder, error: ValueFault) -> Self {
        Self::Value { kind: found.kind.clone(), name: found.name.clone(), error }
    }
}

/// Why a value can't be inserted. It never contains the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValueFault {
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error(transparent)]
    Filter(#[from] FilterError),
    #[error("the value is not UTF-8, but a collection item must be text")]
    NotText,
}

/// A value that is not in the module's plan.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NeededValue {
    Config(String),
    /// A secret or a credential from the vault.
    Vault(SecretName),
    /// The values that a provider serves to the module.
    Bound {
        provider: String,
        provision: String,
        /// Distinguishes several bindings to the same provision.
        local: Option<String>,
    },
    /// The texts that the modules of this node contribute under this name, joined.
    Collection(String),
    /// All consumers that are bound to a provision of this module.
    Consumers(String),
}

impl NeededValue {
    /// The kind of placeholder that reads this value.
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Config(_) => Kind::Config,
            Self::Vault(_) => Kind::Secret,
            Self::Bound { .. } => Kind::Bound,
            Self::Collection(_) => Kind::Collected,
            Self::Consumers(_) => Kind::Consumers,
        }
    }

    /// The name as it is written in a template, apart from secrets that a plan names differently.
    pub fn name(&self) -> String {
        match self {
            Self::Config(name)
            | Self::Consumers(name)
            | Self::Collection(name)
            | Self::Vault(SecretName::Own { name, .. }) => name.clone(),
            Self::Vault(SecretName::Provision(binding)) => binding.provision.clone(),
            Self::Vault(name @ SecretName::Pair(_)) => name.to_string(),
            Self::Bound { provision, local: Some(local), .. } => format!("{provision}.{local}"),
            Self::Bound { provision, local: None, .. } => provision.clone(),
        }
    }
}

/// The source of a placeholder's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlaceholderOrigin {
    /// A placement value in the plan.
    Placement(Kind, String),
    /// A value from elsewhere.
    Needed(NeededValue),
    /// The value that a provider serves under this key.
    Bound(NeededValue, String),
}

impl PlaceholderOrigin {
    /// Returns the kind of the value. The older kinds of collections count as collections.
    pub(super) const fn kind(&self) -> Kind {
        match self {
            Self::Placement(kind, _) => *kind,
            Self::Needed(want) | Self::Bound(want, _) => want.kind(),
        }
    }
}

/// Resolves a placeholder. The error says what is wrong with it.
pub(super) fn resolve_placeholder(
    module: &str,
    node: &str,
    plan: &Plan,
    found: &Placeholder,
) -> Result<PlaceholderOrigin, &'static str> {
    let Some(kind) = Kind::from_name(&found.kind) else { return Err("unknown kind of placeholder") };
    let name = found.name.clone();

    Ok(match kind {
        Kind::Dir | Kind::Access | Kind::Port | Kind::Seat | Kind::Machine => {
            PlaceholderOrigin::Placement(kind, name)
        }
        Kind::Config => PlaceholderOrigin::Needed(NeededValue::Config(name)),
        Kind::Secret => PlaceholderOrigin::Needed(NeededValue::Vault(
            secret_of(module, node, plan, &name).ok_or("the module's plan does not list this secret")?,
        )),
        // The last three are older spellings for collections.
        Kind::Collected | Kind::Shell | Kind::Environment | Kind::Contribution => {
            let collection = kind.collection(&name).unwrap_or_default();
            if !plan.contents.collections.iter().any(|entry| entry.collection == collection) {
                return Err("the module's plan does not list this collection");
            }
            PlaceholderOrigin::Needed(NeededValue::Collection(collection))
        }
        Kind::Consumers if plan.contents.provides.contains(&name) => {
            PlaceholderOrigin::Needed(NeededValue::Consumers(name))
        }
        Kind::Consumers => return Err("the module's plan does not list this service in `provides`"),
        Kind::Bound => {
            let (entry, key) = find_provision_and_key(plan, &name)?;
            let want = NeededValue::Bound {
                provider: entry.provider.clone(),
                provision: entry.provision.clone(),
                local: entry.local.clone(),
            };
            PlaceholderOrigin::Bound(want, key.to_owned())
        }
    })
}

/// Suggests a similar name that exists, for a placeholder that can't be resolved.
pub(super) fn similar_name(plan: &Plan, found: &Placeholder) -> Option<String> {
    let contents = &plan.contents;
    let mut name = found.name.clone();
    let known: Vec<String> = match Kind::from_name(&found.kind) {
        None => {
            name.clone_from(&found.kind);
            Kind::ALL.iter().map(|kind| kind.name().to_owned()).collect()
        }
        Some(Kind::Secret) => {
            let secrets = contents.secrets.iter().map(|secret| &secret.name);
            let credentials = contents.provisions.iter().filter_map(|entry| entry.name.as_ref());
            secrets.chain(credentials).cloned().collect()
        }
        Some(kind @ (Kind::Collected | Kind::Shell | Kind::Environment | Kind::Contribution)) => {
            name = kind.collection(&name)?;
            contents.collections.iter().map(|entry| entry.collection.clone()).collect()
        }
        Some(Kind::Consumers) => contents.provides.clone(),
        Some(Kind::Bound) => {
            name = name.rsplit_once(':')?.0.to_owned();
            let shown = |entry: &ProvisionPlan| match &entry.local {
                Some(local) => format!("{}.{local}", entry.provision),
                None => entry.provision.clone(),
            };
            contents.provisions.iter().map(shown).collect()
        }
        Some(_) => return None,
    };

    find_misspelled(&name, known.iter().map(String::as_str)).map(str::to_owned)
}

/// Returns the vault's name of a secret or a credential in the plan.
pub fn secret_of(module: &str, node: &str, plan: &Plan, name: &str) -> Option<SecretName> {
    if plan.contents.secrets.iter().any(|secret| secret.name == name) {
        return Some(SecretName::Own { module: module.to_owned(), name: name.to_owned(), node: None });
    }

    let entry = plan.contents.provisions.iter().find(|entry| entry.name.as_deref() == Some(name))?;
    Some(SecretName::Provision(binding(entry, node, module)))
}

/// Returns the binding for an entry in the plan of this module. It names their credential in the vault.
pub fn binding(entry: &ProvisionPlan, node: &str, module: &str) -> Binding {
    Binding {
        provider: entry.provider.clone(),
        provision: entry.provision.clone(),
        node: node.to_owned(),
        module: module.to_owned(),
        local: entry.local.clone(),
    }
}

/// Returns the entry and the key for `provision[.local]:key`.
pub fn find_provision_and_key<'p, 'n>(
    plan: &'p Plan,
    name: &'n str,
) -> Result<(&'p ProvisionPlan, &'n str), &'static str> {
    let (provision, key) = name.rsplit_once(':').ok_or("the name must have the form <provision>:<key>")?;
    let entries = &plan.contents.provisions;

    let mut named = entries.iter().filter(|entry| entry.provision == provision);
    if let Some(first) = named.next() {
        if named.next().is_none() {
            return Ok((first, key));
        }
        // There is no other way to refer to the entry without a `local` name.
        let bare = entries.iter().find(|entry| entry.provision == provision && entry.local.is_none());
        return bare
            .map(|entry| (entry, key))
            .ok_or("the module's plan lists this provision more than once: add its `local` name");
    }

    let with_local = entries.iter().find(|entry| {
        entry.local.as_ref().is_some_and(|local| {
            provision.strip_prefix(&entry.provision).and_then(|rest| rest.strip_prefix('.')) == Some(local)
        })
    });
    with_local.map(|entry| (entry, key)).ok_or("the module's plan does not list this provision")
}
