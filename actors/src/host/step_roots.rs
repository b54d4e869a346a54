//! The top-level values (*roots*) that a server's provider steps can refer to, and their types.
//!
//! Provisioning uses the real values. `quartermaster check` and the preflight check validate steps against the types,
//! where the values are not known yet. Both forms of `helper` are defined here, and must have the same fields.

use std::collections::BTreeMap;

use quartermaster_kit::provider::{Field, Limits, Members, Type, Value};
use quartermaster_proto::helper::{Features, HelperInput, HelperReply};
use quartermaster_providers::steps::PartialValue;
use secrecy::ExposeSecret as _;

use crate::rules::EMPTY_PAGE;

/// The types of the values that steps can refer to, which depend on the enabled features.
///
/// `server` is what the server reports, `machine` has its verified host key and labels, `helper` is the helper's
/// response, and `row` is from the inventory of the rules.
pub fn root_types(features: Features) -> BTreeMap<String, PartialValue> {
    let input = HelperInput::example(features).members(&Limits::PROVIDER);
    let mut server: BTreeMap<_, _> = input.keys().map(|name| (name.as_str(), Type::Any)).collect();
    server.extend([("identity", Type::String), ("version", Type::String), ("facts", Type::Any)]);

    let texts = || Type::Map(Box::new(Type::String));
    let helper = BTreeMap::from([
        ("defer", Type::Bool),
        ("shutdown", Type::Bool),
        ("msg", Type::String),
        ("key", Type::String),
        ("certificate", Type::String),
        ("ca", Type::String),
        ("ssldir", Type::String),
        ("upgrade", Type::String),
        ("configuration", texts()),
        ("action_policies", texts()),
        ("opa_policies", texts()),
    ]);

    // Steps refer to `machine` directly, and not as a field of `server`.
    server.remove("machine");
    let machine = BTreeMap::from([("key", Type::Any), ("evidence", Type::Any), ("labels", texts())]);

    let roots = [("server", server), ("machine", machine), ("helper", helper)];
    let mut roots = BTreeMap::from(roots.map(|(name, fields)| (name.to_owned(), object(fields))));
    roots.insert("row".to_owned(), PartialValue::Unknown(Type::Any));
    // A hidden root that is true if `row` is the whole response of an HTTP inventory that lists no match. It makes
    // `row == null` true in that case, while `row.count` can still be read.
    roots.insert(EMPTY_PAGE.to_owned(), PartialValue::Unknown(Type::Bool));
    roots
}

/// An object whose fields have known types and unknown values.
fn object(fields: BTreeMap<&str, Type>) -> PartialValue {
    let fields = fields.into_iter().map(|(name, ty)| (name.to_owned(), Field { ty, optional: false }));
    PartialValue::Unknown(Type::Object(fields.collect()))
}

/// The root `row` and its hidden companion `EMPTY_PAGE`, for a sample server whose row is given instead of looked up.
pub fn variables_of_row(row: Value) -> Members {
    Members::from([("row".to_owned(), row), (EMPTY_PAGE.to_owned(), false.into())])
}

/// The root `helper`: the response of the rules or the helper for this server.
pub fn helper_variable(reply: &HelperReply) -> Value {
    let map = |map: &BTreeMap<String, String>| -> Value {
        map.iter().map(|(name, text)| (name.clone(), Value::from(text.as_str()))).collect()
    };

    [
        ("defer", reply.defer.into()),
        ("shutdown", reply.shutdown.into()),
        ("msg", reply.msg.as_str().into()),
        ("key", reply.key.as_ref().map_or("", |key| key.expose_secret()).into()),
        ("certificate", reply.certificate.as_str().into()),
        ("ca", reply.ca.as_str().into()),
        ("ssldir", reply.ssldir.as_str().into()),
        ("configuration", map(&reply.configuration)),
        ("action_policies", map(&reply.action_policies)),
        ("opa_policies", map(&reply.opa_policies)),
        ("upgrade", reply.upgrade.as_str().into()),
    ]
    .into_iter()
    .collect()
}
