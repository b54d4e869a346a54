//! Writes config values and the values of providers for an operator, with the accounts of the programs that
//! would otherwise write them.
//!
//! These functions write directly to the buckets from which machines render their templates, and return the entry's
//! revision.

use quartermaster_mesh_proto::records::Bound;
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_proto::vault::Binding;
use quartermaster_mesh_proto::{FieldError, is_bucket_name, is_name, key};

use super::assign::check_names;
use crate::broker::BrokerConnection;
use crate::broker::entries::{delete, put};
use crate::error::MeshError;

/// Writes a config value, with the account `mesh-config`.
pub async fn set_config(
    connection: &BrokerConnection,
    node: &str,
    module: &str,
    name: &str,
    value: &Json,
) -> Result<u64, MeshError> {
    check_names(node, module)?;
    let key = key::config_key(node, module, name)?;
    Ok(put(connection, key::CONFIG, &key, value.get().as_bytes().to_vec(), None, None).await?)
}

/// Deletes a config value, with the account `mesh-config`.
pub(crate) async fn unset_config(
    connection: &BrokerConnection,
    node: &str,
    module: &str,
    name: &str,
) -> Result<u64, MeshError> {
    check_names(node, module)?;
    Ok(delete(connection, key::CONFIG, &key::config_key(node, module, name)?, None).await?)
}

fn binding_key(binding: &Binding) -> Result<String, FieldError> {
    let Binding { provider, provision, node, module, local } = binding;
    check_names(node, module)?;
    if !is_bucket_name(provider) {
        return Err(FieldError::new("the provider", "must consist of letters, digits, `_` and `-`"));
    }
    if !is_name(provision) || local.as_ref().is_some_and(|local| !is_name(local)) {
        return Err(FieldError::new("the provision", "is not a valid name"));
    }
    key::bound_key(node, module, provision, local.as_deref())
}

/// Writes the values that a provider serves, or its refusal, with the provider's account.
pub(crate) async fn bind(
    connection: &BrokerConnection,
    binding: &Binding,
    entry: &Bound,
) -> Result<u64, MeshError> {
    let key = binding_key(binding)?;
    Ok(put(connection, &key::bound_bucket(&binding.provider), &key, entry.encode(), None, None).await?)
}

/// Deletes the values that a provider serves.
pub(crate) async fn unbind(connection: &BrokerConnection, binding: &Binding) -> Result<u64, MeshError> {
    Ok(delete(connection, &key::bound_bucket(&binding.provider), &binding_key(binding)?, None).await?)
}
