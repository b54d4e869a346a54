//! The NATS service protocol (ADR-32): `PING`, `INFO` and `STATS`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quartermaster_proto::named_enum;
use serde::Serialize;

use super::messages::ServiceSettings;

/// The header with the description of an error.
pub(super) const ERROR: &str = "Nats-Service-Error";
/// The header with the code of an error.
pub(super) const ERROR_CODE: &str = "Nats-Service-Error-Code";

named_enum! {
    /// The requests that every service answers.
    pub(super) enum ServiceVerb {
        Ping = "PING",
        Info = "INFO",
        Stats = "STATS",
    }
}

impl ServiceVerb {
    /// The subjects of the request: for all services, for those with this name, and for this instance.
    pub(super) fn subjects(self, name: &str, id: &str) -> [String; 3] {
        let verb = self.name();
        [format!("$SRV.{verb}"), format!("$SRV.{verb}.{name}"), format!("$SRV.{verb}.{name}.{id}")]
    }
}

/// The description of the service, which every response contains.
#[derive(Debug, Serialize)]
struct Service {
    name: &'static str,
    /// Identifies this process. Stays the same on new connections.
    id: String,
    version: &'static str,
    metadata: BTreeMap<String, String>,
}

#[derive(Debug, Serialize)]
struct EndpointInfo {
    name: &'static str,
    subject: String,
    /// Always empty, so that every instance answers.
    queue_group: &'static str,
    metadata: BTreeMap<String, String>,
}

#[derive(Debug, Serialize)]
struct EndpointStats {
    name: &'static str,
    subject: String,
    queue_group: &'static str,
    num_requests: u64,
    num_errors: u64,
    last_error: String,
    /// In nanoseconds, like the average.
    processing_time: u64,
    average_processing_time: u64,
}

/// A response of the protocol.
#[derive(Serialize)]
#[serde(tag = "type")]
enum Response<'a> {
    #[serde(rename = "io.nats.micro.v1.ping_response")]
    Ping {
        #[serde(flatten)]
        service: &'a Service,
    },
    #[serde(rename = "io.nats.micro.v1.info_response")]
    Info {
        #[serde(flatten)]
        service: &'a Service,
        description: &'static str,
        endpoints: &'a [EndpointInfo],
    },
    #[serde(rename = "io.nats.micro.v1.stats_response")]
    Stats {
        #[serde(flatten)]
        service: &'a Service,
        started: &'a str,
        endpoints: &'a [EndpointStats],
    },
}

/// The description and the statistics of the service.
#[derive(Debug)]
pub(super) struct ServiceRecord {
    service: Service,
    description: &'static str,
    started: String,
    endpoints: Vec<EndpointInfo>,
    stats: Vec<EndpointStats>,
}

impl ServiceRecord {
    /// The record of a new service with a random id.
    pub(super) fn new(settings: &ServiceSettings) -> Self {
        let subject = |name| format!("{}.{name}", settings.prefix);
        let endpoints = settings.endpoints.iter().map(|endpoint| EndpointInfo {
            name: endpoint.name,
            subject: subject(endpoint.name),
            queue_group: "",
            metadata: endpoint.metadata.clone(),
        });
        let stats = settings.endpoints.iter().map(|endpoint| EndpointStats {
            name: endpoint.name,
            subject: subject(endpoint.name),
            queue_group: "",
            num_requests: 0,
            num_errors: 0,
            last_error: String::new(),
            processing_time: 0,
            average_processing_time: 0,
        });
        Self {
            service: Service {
                name: settings.name,
                id: uuid::Uuid::new_v4().simple().to_string(),
                version: settings.version,
                metadata: settings.metadata.clone(),
            },
            description: settings.description,
            started: settings.started.clone(),
            endpoints: endpoints.collect(),
            stats: stats.collect(),
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.service.id
    }

    /// Records that a request to the endpoint with this index was answered.
    pub(super) fn note(&mut self, endpoint: usize, took: Duration, error: Option<String>) {
        let Some(stats) = self.stats.get_mut(endpoint) else { return };
        let took = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        stats.num_requests = stats.num_requests.saturating_add(1);
        stats.processing_time = stats.processing_time.saturating_add(took);
        stats.average_processing_time = stats.processing_time.checked_div(stats.num_requests).unwrap_or(0);
        if let Some(error) = error {
            stats.num_errors = stats.num_errors.saturating_add(1);
            stats.last_error = error;
        }
    }

    /// The response to a request of the protocol.
    pub(super) fn response(&self, verb: ServiceVerb) -> Bytes {
        let service = &self.service;
        let response = match verb {
            ServiceVerb::Ping => Response::Ping { service },
            ServiceVerb::Info => {
                Response::Info { service, description: self.description, endpoints: &self.endpoints }
            }
            ServiceVerb::Stats => Response::Stats { service, started: &self.started, endpoints: &self.stats },
        };
        // Can't fail: all map keys are strings.
        serde_json::to_vec(&response).unwrap_or_default().into()
    }
}
