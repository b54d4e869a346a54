//! The control service: its endpoints, and the handler of their requests.
//!
//! Commands such as `quartermaster status` reach an instance through this NATS service. Each endpoint stands for an
//! operation, which `crate::api` defines and carries out.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quartermaster_actors::service::{Endpoint, EndpointKind, EndpointReply, EndpointRequest, RequestHandler};

use crate::api::client::{ErrorBody, ErrorReply};
use crate::api::{
    ApiContext, ApiError, OPERATIONS, Operation, RequestFields, TypeSchema, Via, find_operation, read_fields,
};

/// The name of the NATS service.
pub(crate) const SERVICE: &str = "quartermaster";

/// The endpoints with their metadata: schemas and the subject that only reaches this instance.
pub(crate) fn endpoints(prefix: &str, instance: &str) -> Vec<Endpoint> {
    let error_schema = TypeSchema::of::<ErrorReply>().published().to_string();
    let endpoint = |operation: &Operation| {
        let kind = match operation.kind {
            EndpointKind::Command => "command",
            EndpointKind::Query => "query",
        };
        let metadata = [
            ("description", operation.about.to_owned()),
            ("format", "application/json".to_owned()),
            ("kind", kind.to_owned()),
            ("instance_subject", format!("{prefix}.{}.{instance}", operation.name)),
            ("request_schema", operation.request.published().to_string()),
            ("response_schema", operation.response.published().to_string()),
            ("error_schema", error_schema.clone()),
        ];
        let metadata = metadata.map(|(key, value)| (key.to_owned(), value));
        Endpoint { name: operation.name, kind: operation.kind, metadata: BTreeMap::from(metadata) }
    };

    OPERATIONS.iter().filter(|operation| operation.is_endpoint).map(endpoint).collect()
}

/// Handles requests for one instance. It is created before the [`ApiContext`], through which operations reach the
/// running actors. Until it has that context, it replies that the instance is busy.
#[derive(Clone)]
pub(crate) struct ControlResponder {
    instance: Arc<str>,
    api: Arc<OnceLock<Arc<ApiContext>>>,
}

impl ControlResponder {
    pub(crate) fn new(instance: &str) -> Self {
        Self { instance: instance.into(), api: Arc::new(OnceLock::new()) }
    }

    /// Starts to answer requests.
    pub(crate) fn open(&self, api: Arc<ApiContext>) {
        // This only fails if the context is already set, and an instance has only one.
        let _ = self.api.set(api);
    }

    /// The request handler for the service.
    pub(crate) fn handler(&self) -> RequestHandler {
        let responder = self.clone();
        Arc::new(move |request| {
            let responder = responder.clone();
            Box::pin(async move { responder.respond(request).await })
        })
    }

    /// Audits a command that was refused because it came from a reader.
    pub(super) async fn note_refusal(&self, operation: &'static str, fields: &RequestFields, reader: &str) {
        if let Some(api) = self.api.get() {
            api.note_refusal(operation, fields, reader, Via::Message).await;
        }
    }

    pub(super) async fn respond(&self, request: EndpointRequest) -> EndpointReply {
        match self.run_operation(&request).await {
            Ok(body) if body.len() > request.most => self.failed(ErrorBody {
                code: "too_large".to_owned(),
                status: 413,
                message: format!(
                    "the response has {} bytes, but the broker accepts at most {}: request fewer servers at once",
                    body.len(),
                    request.most
                ),
                at: None,
            }),
            Ok(body) => EndpointReply::Answer(body),
            Err(error) => self.failed((&error).into()),
        }
    }

    async fn run_operation(&self, request: &EndpointRequest) -> Result<Bytes, ApiError> {
        let api = self.api.get().ok_or(ApiError::Busy)?;
        let fields = read_fields(&request.payload)?;
        let operation = find_operation(request.endpoint).ok_or(ApiError::Busy)?;

        let via = if request.is_for_all { Via::Broadcast } else { Via::Message };
        operation.run(api, fields, via).await
    }

    /// The reply if too many requests are in progress.
    pub(crate) fn busy(&self) -> EndpointReply {
        self.failed((&ApiError::Busy).into())
    }

    pub(super) fn failed(&self, error: ErrorBody) -> EndpointReply {
        let status = error.status;
        let text = format!("{}: {}", error.code, error.message);
        let body = ErrorReply { instance: self.instance.to_string(), error };
        EndpointReply::Fault { status, text, body: serde_json::to_vec(&body).unwrap_or_default().into() }
    }
}

#[cfg(test)]
mod tests;
