//! A test bench: one server, and the requests of a provisioner.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::envelope::{
    Proof, Request, open_reply, open_request, request_body, seal_request, v1_id,
};
use quartermaster_proto::choria::filter::Filter;
use quartermaster_proto::choria::{Generation, Identity, ksuid::Ksuid, rpc};
use serde_json::{Value, json};

use crate::emulate::fault::FaultPlan;
use crate::emulate::fleet::EmulatorSettings;
use crate::emulate::network::{KeyPool, Network};
use crate::emulate::record::FleetEvent;
use crate::emulate::server::{EmulatedServer, ServerAction};

pub(crate) const NAME: &str = "web1.example.net";
pub(crate) const NOW: i64 = 1_795_976_740;

/// One RSA key for all servers, because generating it is slow.
static KEYS: LazyLock<Arc<KeyPool>> = LazyLock::new(|| Arc::new(KeyPool::new(1)));

/// Sends requests to one emulated server, without a broker.
pub(super) struct ServerDriver {
    pub server: EmulatedServer,
    pub generation: Generation,
    pub now: WallClock,
    asked: u8,
    pub caller: &'static str,
    pub collective: &'static str,
    /// All actions that the last request returned.
    pub actions: Vec<ServerAction>,
}

impl ServerDriver {
    pub(super) fn new(generation: Generation, upgradable: bool, faults: &str) -> Self {
        Self::seeded(1, generation, upgradable, faults)
    }

    pub(super) fn seeded(seed: u64, generation: Generation, upgradable: bool, faults: &str) -> Self {
        let network = Network::generate(1, "s3cret", generation, upgradable).unwrap();
        let mut settings = EmulatorSettings::new(network, "nats://localhost:4222", 1);
        settings.seed = seed;
        settings.keys = Arc::clone(&KEYS);
        settings.faults = FaultPlan::parse(faults).unwrap();
        let mut server = EmulatedServer::new(Identity::parse(NAME).unwrap(), Arc::new(settings));
        let now = WallClock::from_seconds(NOW);
        let actions = server.start(now);
        Self {
            server,
            generation,
            now,
            asked: 0,
            caller: "choria=provisioner",
            collective: "provisioning",
            actions,
        }
    }

    pub(super) fn v1() -> Self {
        Self::new(Generation::V1, true, "")
    }

    pub(super) fn faulty(faults: &str) -> Self {
        Self::new(Generation::V1, true, faults)
    }

    pub(super) fn request(&mut self, agent: &str, payload: &[u8]) -> Request {
        self.asked += 1;
        let id = match self.generation {
            Generation::V1 => v1_id([self.asked; 16]),
            Generation::V2 => Ksuid::new(NOW, [self.asked; 16]).to_string(),
        };
        Request {
            id,
            sender: "provisioner.example.net".to_owned(),
            caller: self.caller.to_owned(),
            collective: self.collective.to_owned(),
            agent: agent.to_owned(),
            ttl: 60,
            time: self.now,
            filter: Filter::for_agent(agent),
            payload: payload.to_vec().into(),
        }
    }

    /// Sends a request and returns the reply frames.
    pub(super) fn send(&mut self, request: &Request) -> Vec<Vec<u8>> {
        let body = request_body(self.generation, request).unwrap();
        let proof = match self.generation {
            Generation::V1 => Proof::Insecure,
            Generation::V2 => Proof::V2 { signature: vec![7; 64], caller_jwt: "a.b.c".to_owned() },
        };
        let frame =
            seal_request(self.generation, &body, &proof, "provisioning.reply.x.y", "p", None).unwrap();
        self.actions = self.server.receive(&open_request(&frame).unwrap(), self.now);
        let replies = self.actions.iter().filter_map(|action| match action {
            ServerAction::Publish { subject, payload, .. } if subject == "provisioning.reply.x.y" => {
                Some(payload.clone())
            }
            _ => None,
        });
        replies.collect()
    }

    /// Calls an action. Returns status, text and outputs, or `None` without a reply.
    pub(super) fn call(&mut self, agent: &str, action: &str, data: &Value) -> Option<(u64, String, Value)> {
        let payload = rpc::encode_request(agent, action, &data.to_string()).unwrap();
        let request = self.request(agent, &payload);
        let frames = self.send(&request);
        let reply = open_reply(frames.first()?).unwrap();
        assert_eq!(reply.reply.request, request.id);
        assert_eq!(reply.reply.sender, NAME);
        assert_eq!(reply.transport_sender, NAME);
        assert_eq!(reply.reply.agent, agent);
        let reply: Value = serde_json::from_slice(&reply.reply.payload).unwrap();
        assert_eq!(reply["action"], action);
        Some((
            reply["statuscode"].as_u64().unwrap(),
            reply["statusmsg"].as_str().unwrap().to_owned(),
            reply["data"].clone(),
        ))
    }

    pub(super) fn provision(&mut self, action: &str, data: Value) -> Option<(u64, String, Value)> {
        let mut data = data;
        if data.get("token").is_none() {
            data["token"] = json!("s3cret");
        }
        self.call("choria_provision", action, &data)
    }

    pub(super) fn done(&mut self, action: &str, data: Value) -> Value {
        let (code, text, outputs) = self.provision(action, data).expect("no reply");
        assert_eq!((code, text.as_str()), (0, "OK"), "{action}");
        outputs
    }

    pub(super) fn refused(&mut self, action: &str, data: Value, expected: &str) {
        let (code, text, outputs) = self.provision(action, data).expect("no reply");
        assert_eq!((code, text.as_str(), outputs), (1, expected, json!({})), "{action}");
    }

    pub(super) fn configure(&mut self, config: &Value) -> Value {
        self.done("configure", json!({"config": config.to_string()}))
    }

    pub(super) fn wake(&mut self, seconds: i64) {
        self.now = self.now.plus_seconds(seconds);
        self.actions = self.server.wake(self.now);
    }

    pub(super) fn delay(&self) -> Option<Duration> {
        self.actions
            .iter()
            .find_map(|action| if let ServerAction::Wake(delay) = action { Some(*delay) } else { None })
    }

    /// Subjects of all published messages, in order.
    pub(super) fn published(&self) -> Vec<&str> {
        let subjects = self.actions.iter().filter_map(|action| match action {
            ServerAction::Publish { subject, .. } => {
                Some(subject.strip_prefix("choria.lifecycle.event.").unwrap_or("reply"))
            }
            _ => None,
        });
        subjects.collect()
    }

    pub(super) fn noted(&self, note: FleetEvent) -> bool {
        self.actions.contains(&ServerAction::Note(note))
    }
}

/// A configuration that ends provisioning mode.
pub(crate) fn plain_config() -> Value {
    json!({"plugin.choria.server.provision": "false", "plugin.security.provider": "file", "collectives": "mcollective,eu"})
}
