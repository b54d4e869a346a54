//! Records which requests the instances send to running servers, and into which network.

use async_nats::Message;
use quartermaster_common::clock::unix_ms;
use quartermaster_proto::choria::envelope::open_request;

use super::Client;
use crate::stage::{FleetRequest, TOKEN};

/// It is `None` until somebody asks for it, because decoding each request takes time.
#[derive(Default)]
pub struct RequestLog(Option<Vec<FleetRequest>>);

impl RequestLog {
    pub fn take(&mut self) -> Vec<FleetRequest> {
        self.0.replace(Vec::new()).unwrap_or_default()
    }

    pub(super) fn note(&mut self, from: &Client, message: &Message) {
        let Some(requests) = self.0.as_mut().filter(|_| from.instance.is_some()) else { return };
        let Some((collective, server)) = message.subject.split_once(".node.") else { return };
        if collective == "provisioning" {
            return;
        }

        let request = open_request(&message.payload).unwrap().request;
        if request.agent != "discovery" {
            requests.push(FleetRequest {
                by: from.name.to_string(),
                at_ms: unix_ms(),
                network: from.network(),
                server: server.to_owned(),
                has_token: String::from_utf8_lossy(&request.payload).contains(TOKEN),
                agent: request.agent,
            });
        }
    }
}
