//! The request for hosts.

use quartermaster_actors::fleet::HostQuery;
use quartermaster_runtime::internal::ReleasedForm as _;
use serde::Deserialize;
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use crate::operate::RequestFields;

/// A request for hosts, with today's state or an old one.
#[derive(Debug, Deserialize)]
#[serde(try_from = "RequestFields")]
pub struct HostsRequest(pub HostQuery);

impl TryFrom<RequestFields> for HostsRequest {
    type Error = serde_json::Error;

    fn try_from(fields: RequestFields) -> Result<Self, Self::Error> {
        let living = serde_json::from_value(fields.into())?;
        let query = HostQuery::of(&living);

        // Dropping a later filter would select too many servers.
        if query.living() != living {
            return Err(serde::de::Error::custom("the request has a filter that `HostQuery` lacks"));
        }
        Ok(Self(query))
    }
}

impl PartialSchema for HostsRequest {
    fn schema() -> RefOr<Schema> {
        HostQuery::schema()
    }
}

impl ToSchema for HostsRequest {
    fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
        HostQuery::schemas(schemas);
    }
}
