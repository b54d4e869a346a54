//! Resolves the server names in a request, in whatever case they were typed.
//!
//! The rule is in [`Spellings::resolve`]: an exact match wins, a single other spelling is used, several are an
//! error, and an unknown name stays as it is. Commands and the web listener apply the rule before they send the
//! request.
//!
//! An instance can't apply the rule to a request that it receives over NATS, because it would change its `WEB1` for
//! a request that names the `web1` of another instance. So instances only report their spellings, in the response
//! to `hosts`, which every client that may list servers can request.

use std::collections::BTreeSet;

use quartermaster_actors::service::EndpointKind;
use quartermaster_proto::choria::Identity;
use serde_json::Value;

use super::client::InstanceReply;
use super::operations::MAX_NAMES;
use super::{ApiContext, ApiError, Operation, RequestFields};

/// In these operations, names are patterns, which ignore case anyway and may be for servers that don't exist yet.
const WITH_PATTERNS: [&str; 4] = ["hosts", super::ADMIN_HOSTS, "invite", "removed"];
/// The field of `forget` that makes its name exact.
pub(crate) const MATCH_CASE: &str = "match_case";
/// An instance reports at most this many other spellings of a name, because any machine can add one.
const MAX_OTHER_SPELLINGS: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the name `{name}` is ambiguous, because it matches several servers whose names differ only in case. Use \
     one of these: {}",
    candidates.join(", ")
)]
pub(crate) struct AmbiguousName {
    name: String,
    candidates: Vec<String>,
    /// The field of the request.
    field: &'static str,
}

impl From<AmbiguousName> for ApiError {
    fn from(error: AmbiguousName) -> Self {
        Self::BadInput { at: format!("/{}", error.field), what: error.to_string() }
    }
}

/// The server names that the instances know, and that differ from the requested ones at most in case.
#[derive(Debug, Default)]
pub(crate) struct Spellings {
    known: BTreeSet<String>,
    /// An instance has not reported its names, and may have the exact one.
    pub is_incomplete: bool,
}

impl Spellings {
    /// The requests for `hosts` whose responses have the spellings of these names.
    pub(crate) fn requests(names: &[String]) -> Vec<RequestFields> {
        // No name contains a space, so no server is listed.
        let request = |names: &[String]| {
            RequestFields::from_iter([("names".to_owned(), names.into()), ("text".to_owned(), " ".into())])
        };
        names.chunks(MAX_NAMES).map(request).collect()
    }

    /// Adds a reply to `hosts`. An error has no spellings.
    pub(crate) fn add_reply(&mut self, reply: &InstanceReply) {
        self.add_response(reply.body.as_ref().unwrap_or(&Value::Null));
    }

    fn add_response(&mut self, response: &Value) {
        let Some(names) = response.get("spellings").and_then(Value::as_array) else {
            self.is_incomplete = true;
            return;
        };

        let valid = names.iter().filter_map(Value::as_str).filter(|name| Identity::parse(name).is_ok());
        self.known.extend(valid.map(str::to_owned));
    }

    /// Whether every name has an exact match, so that further responses would change nothing.
    pub(crate) fn has_all(&self, names: &[String]) -> bool {
        names.iter().all(|name| self.known.contains(name))
    }

    /// Replaces the names in a request by those of the servers that they stand for.
    pub(crate) fn apply(&self, operation: &str, fields: &mut RequestFields) -> Result<(), AmbiguousName> {
        for field in ["name", "names"] {
            let values = match fields.get_mut(field) {
                Some(Value::Array(values)) => values.as_mut_slice(),
                Some(value) => std::slice::from_mut(value),
                None => continue,
            };

            for value in values {
                let Value::String(name) = value else { continue };
                *name = self.resolve(name).map_err(|candidates| AmbiguousName {
                    name: name.clone(),
                    candidates,
                    field,
                })?;
            }
        }

        if selects_all_spellings(operation, fields) && self.known.len() > 1 {
            fields.insert(MATCH_CASE.to_owned(), true.into());
        }
        Ok(())
    }

    /// The name to use for `typed`, or the candidates if it is ambiguous.
    fn resolve(&self, typed: &str) -> Result<String, Vec<String>> {
        if self.known.contains(typed) {
            return Ok(typed.to_owned());
        }

        let candidates: Vec<_> =
            self.known.iter().filter(|name| name.eq_ignore_ascii_case(typed)).cloned().collect();
        match candidates.as_slice() {
            [only] if !self.is_incomplete => Ok(only.clone()),
            [] | [_] => Ok(typed.to_owned()),
            _ => Err(candidates),
        }
    }
}

/// Whether instances take the name in this request as a pattern, which ignores case. Then an exact match is not
/// enough, and all spellings must be known.
pub(crate) fn selects_all_spellings(operation: &str, fields: &RequestFields) -> bool {
    operation == "forget" && (fields.contains_key("state") || fields.contains_key("cause"))
}

/// The names of single servers in a request.
pub(crate) fn named_servers(operation: &str, fields: &RequestFields) -> Vec<String> {
    if WITH_PATTERNS.contains(&operation) {
        return Vec::new();
    }

    let list = fields.get("names").and_then(Value::as_array).into_iter().flatten();
    let names = list.chain(fields.get("name")).filter_map(Value::as_str);
    names.filter(|name| Identity::parse(name).is_ok()).map(str::to_owned).collect()
}

impl ApiContext {
    /// The spellings of these names that this instance knows. `None` if all of them are patterns.
    pub(super) async fn spellings(&self, names: &[String]) -> Result<Option<Vec<String>>, ApiError> {
        let names: Vec<_> = names.iter().filter(|name| !name.contains('*')).cloned().collect();
        if names.is_empty() {
            return Ok(None);
        }

        let known = self.scheduler.spellings(names.clone()).await?;
        let mut reported = BTreeSet::new();
        for name in &names {
            let others = known.iter().filter(|host| host.as_str().eq_ignore_ascii_case(name));
            reported.extend(others.take(MAX_OTHER_SPELLINGS).chain(known.get(name.as_str())));
        }
        Ok(Some(reported.into_iter().map(Identity::to_string).collect()))
    }

    /// Resolves the names in a request of the web listener, among the servers of the whole cluster.
    pub(super) async fn resolve_names(
        &self,
        operation: &Operation,
        fields: &mut RequestFields,
    ) -> Result<(), AmbiguousName> {
        let names = named_servers(operation.name, fields);
        let needs_all = selects_all_spellings(operation.name, fields);
        // A server's page is refreshed all the time, and this saves a search through all servers.
        let has_record =
            |name: &String| Identity::parse(name).is_ok_and(|name| self.tracker.store.state(&name).is_some());
        if !needs_all && names.iter().all(has_record) {
            return Ok(());
        }

        // If the scheduler doesn't respond, the operation itself reports that.
        let Ok(Some(own)) = self.spellings(&names).await else { return Ok(()) };
        let mut spellings = Spellings { known: own.into_iter().collect(), is_incomplete: false };

        if let Some(peers) = self.peers.as_ref().filter(|_| needs_all || !spellings.has_all(&names)) {
            // A peer that misses this lookup is not sent the actual request, so the lookup gets the same timeout as
            // that request.
            let is_change = operation.kind == EndpointKind::Command;
            for request in Spellings::requests(&names) {
                for reply in peers.ask_all("hosts", &request, is_change).await {
                    spellings.add_reply(&reply);
                }
            }
            spellings.is_incomplete |= peers.silence_problem().is_some();
        }
        spellings.apply(operation.name, fields)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn resolved(responses: &[Value], request: &Value) -> Result<Value, ApiError> {
        let mut spellings = Spellings::default();
        for response in responses {
            spellings.add_response(response);
        }

        let mut fields = request.as_object().unwrap().clone();
        spellings.apply("diff", &mut fields)?;
        Ok(fields.into())
    }

    #[test]
    fn exact_match_wins_across_instances() {
        let responses = [json!({"spellings": ["WEB1", "Db1"]}), json!({"spellings": ["web1", "Db1"]})];

        assert_eq!(
            resolved(&responses, &json!({"names": ["web1", "WEB1", "db1", "New1", "DB*"]})).unwrap(),
            json!({"names": ["web1", "WEB1", "Db1", "New1", "DB*"]})
        );

        let error = resolved(&responses, &json!({"name": "Web1"})).unwrap_err();
        assert_eq!((error.code(), error.at()), ("bad_input", Some("/name")));
        assert!(error.to_string().ends_with(": WEB1, web1"), "{error}");
    }

    #[test]
    fn name_stays_if_an_instance_may_have_it() {
        let responses = [json!({"spellings": ["WEB1"]}), json!({"error": {"code": "busy"}})];

        assert_eq!(resolved(&responses, &json!({"name": "web1"})).unwrap(), json!({"name": "web1"}));
    }

    #[test]
    fn invitation_keeps_its_name() {
        let fields = RequestFields::from_iter([("name".to_owned(), "Web1".into())]);

        assert_eq!(named_servers("invite", &fields), [""; 0]);
        assert_eq!(named_servers("accept", &fields), ["Web1"]);
    }
}
