//! Exports each attempt to provision a server as an OpenTelemetry trace with a span per step, using OTLP over
//! HTTP.
//!
//! It is configured with the standard `OTEL_…` environment variables; without an endpoint nothing is sent.

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::{Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::registry::LookupSpan;

use super::TelemetryError;

const ENDPOINT_VARIABLES: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// The exporter. Close it at the end of the process to send the remaining spans.
#[derive(Debug, Clone)]
pub(super) struct Traces(SdkTracerProvider);

impl Traces {
    /// Sends the remaining spans. Waits for a few seconds at most.
    pub(super) fn close(&self) {
        if let Err(error) = self.0.shutdown() {
            tracing::warn!(component = "log", %error, "The remaining traces could not be exported at shutdown");
        }
    }
}

/// Creates the layer that exports spans. `None` if no endpoint is configured.
///
/// # Errors
/// The endpoint is invalid.
pub(crate) fn layer<S>() -> Result<Option<(impl Layer<S>, Traces)>, TelemetryError>
where
    S: Subscriber + for<'s> LookupSpan<'s>,
{
    if !ENDPOINT_VARIABLES.iter().any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty())) {
        return Ok(None);
    }

    let exporter = SpanExporter::builder().with_http().build().map_err(TelemetryError::Traces)?;
    let mut resource =
        Resource::builder().with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
    if std::env::var_os("OTEL_SERVICE_NAME").is_none() {
        resource = resource.with_service_name("quartermaster");
    }

    let provider =
        SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource.build()).build();
    let layer = tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("quartermaster"))
        .with_location(false)
        .with_threads(false)
        .with_target(false)
        // Only export our own spans and events. Those of libraries would include the exporter's own.
        .with_filter(filter_fn(|metadata| {
            metadata.target().starts_with("quartermaster") && *metadata.level() <= Level::INFO
        }));

    Ok(Some((layer, Traces(provider))))
}
