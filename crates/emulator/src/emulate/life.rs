//! The life cycle of an emulated server: start, restart, shutdown and power cuts.
//!
//! A restart or a power cut clears `memory` and keeps `disk`. `boot` then chooses the mode from what is on
//! the disk, unless a fault makes the server *relapse*: start in provisioning mode although it has a
//! configuration. The public methods return the actions that the caller has to carry out on the network.

use std::time::Duration;

use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::agents::CsrReply;
use quartermaster_proto::choria::chain::ServerClaimsOrder;
use quartermaster_proto::choria::event::EventKind;
use quartermaster_proto::choria::token::parse_server;
use quartermaster_proto::helper::{
    HelperReply, NetworkTrust, ReplyTarget, ServerNetwork, check_reply_for_server,
};

use super::agents::{Arguments, CONFIG_DIR};
use super::fault::ServerFault;
use super::record::{FleetEvent, ServerPhase};
use super::server::{EmulatedServer, ServerAction, ServerMemory, Serving, after, between};

impl EmulatedServer {
    /// Starts the machine, which sends its startup event after it has subscribed. Has no effect if it was
    /// started before.
    pub fn start(&mut self, now: WallClock) -> Vec<ServerAction> {
        if self.record.phase == ServerPhase::Down {
            let now = self.skewed_time(now);
            self.enter_phase(ServerPhase::Provisioning);
            if let Some(time) = self
                .find_fault("", |fault| if let ServerFault::Lock(time) = fault { Some(*time) } else { None })
            {
                // The server acts as if another provisioner had already reserved it.
                let other_provisioner = "stranger.example.net.choria=stranger".to_owned();
                self.memory.lock = Some((other_provisioner, after(now, time)));
            }
            self.announce(EventKind::Startup, None, now);
            self.apply_vanish_fault("", now);
        }
        std::mem::take(&mut self.actions)
    }

    /// Called when the delay of an [`ServerAction::Wake`] has passed.
    pub fn wake(&mut self, now: WallClock) -> Vec<ServerAction> {
        let now = self.skewed_time(now);
        match self.record.phase {
            ServerPhase::Restarting => self.restart(now),
            ServerPhase::Stopping => {
                self.enter_phase(ServerPhase::Stopped);
                self.queue_action(ServerAction::Leave);
            }
            // This may be the delay of an [`ServerAction::Wake`] from before the power cut.
            ServerPhase::Off if self.power_returns_at.is_some_and(|at| at <= now) => self.boot(false, now),
            _ => {}
        }
        std::mem::take(&mut self.actions)
    }

    /// Cuts the machine's power and restores it after `down`, or never if `None`. The disk keeps its contents
    /// and no event is sent. Has no effect on a machine that is gone; one without power may lose it
    /// permanently.
    pub fn cut_power(&mut self, down: Option<Duration>, now: WallClock) -> Vec<ServerAction> {
        match self.record.phase {
            ServerPhase::Down | ServerPhase::Vanished | ServerPhase::Stopped => {}
            ServerPhase::Off if down.is_some() => {}
            _ => self.vanish(down, self.skewed_time(now)),
        }
        std::mem::take(&mut self.actions)
    }

    /// Ends a power cut early. Has no effect on a machine that has power, or is gone.
    pub fn restore_power(&mut self, now: WallClock) -> Vec<ServerAction> {
        if self.record.phase == ServerPhase::Off {
            self.boot(false, self.skewed_time(now));
        }
        std::mem::take(&mut self.actions)
    }

    /// Deletes the configuration and starts the server in provisioning mode, as configuration management
    /// would. Has no effect on a server without a configuration.
    pub fn reset(&mut self, now: WallClock) -> Vec<ServerAction> {
        if self.disk.config.take().is_some() {
            self.record.resets += 1;
            self.memory = ServerMemory::default();
            self.boot(false, self.skewed_time(now));
        }
        std::mem::take(&mut self.actions)
    }

    /// Cuts the power if a fault says so for this action; an empty action stands for the start. Returns true if it
    /// did. A fault that restores the power occurs only once, or the server would never get past this action.
    pub(super) fn apply_vanish_fault(&mut self, action: &str, now: WallClock) -> bool {
        let mut affecting =
            self.faults.iter_mut().filter(|drawn| drawn.action.is_none_or(|only| only == action));
        let down_time = affecting.find_map(|drawn| match drawn.fault {
            ServerFault::Vanish(down_time) if down_time.is_none() || drawn.occurred == 0 => {
                drawn.occurred += 1;
                Some(down_time)
            }
            _ => None,
        });
        if let Some(down_time) = down_time {
            self.vanish(down_time, now);
        }
        down_time.is_some()
    }

    /// Takes the machine off the network for the time `down_time`, or for good if that is `None`.
    fn vanish(&mut self, down_time: Option<Duration>, now: WallClock) {
        self.memory = ServerMemory::default();
        self.power_returns_at = down_time.map(|down| after(now, down));
        if let Some(down) = down_time {
            self.record.power_cuts += 1;
            self.enter_phase(ServerPhase::Off);
            self.record_event(FleetEvent::PowerCut);
            self.queue_action(ServerAction::Wake(down));
        } else {
            self.enter_phase(ServerPhase::Vanished);
        }
        self.queue_action(ServerAction::Leave);
    }

    fn restart(&mut self, now: WallClock) {
        if self.memory.serving.is_some() {
            self.out_of_service_since = Some(now);
        }
        self.memory = ServerMemory::default();
        self.record.restarts += 1;
        self.record_event(FleetEvent::Restarted);
        if self.has_fault("", &ServerFault::NoReturn) {
            self.vanish(None, now);
        } else {
            let relapses =
                self.consume_fault(
                    |fault| if let ServerFault::Relapse(times) = fault { Some(*times) } else { None },
                );
            self.boot(relapses, now);
        }
    }

    /// Starts the new process with what is on the disk. With `relapses`, it ignores its configuration.
    fn boot(&mut self, relapses: bool, now: WallClock) {
        self.power_returns_at = None;
        if let Some(serving) = self.serving().filter(|_| !relapses) {
            // A server that can't connect with its configuration is never heard of again.
            let dead_brokers_error =
                self.has_dead_brokers().then(|| "none of the configured brokers exists".to_owned());
            if let Some(error) = dead_brokers_error.or_else(|| self.disk.defect.clone()) {
                self.record.last_error = Some(error);
                return self.vanish(None, now);
            }
            self.memory.serving = Some(serving.clone());
            if let Some(since) = self.out_of_service_since.take() {
                self.record_event(FleetEvent::Outage(between(since, now)));
            }
            self.enter_phase(ServerPhase::Provisioned);
            self.queue_action(ServerAction::Serve(serving));
            self.announce(EventKind::Startup, None, now);
            return;
        }
        // Only a configured server counts as relapsed. An upgraded one is expected to restart in provisioning
        // mode.
        if self.disk.config.is_some() {
            self.record.relapses += 1;
            self.record_event(FleetEvent::Relapsed);
        }
        self.record.first_request = None;
        self.queue_action(ServerAction::ComeBack);
        self.enter_phase(ServerPhase::Provisioning);
        self.announce(EventKind::Startup, None, now);
    }

    /// In a network with TLS: why a real server would not come into service after this `configure`.
    pub(super) fn configuration_defect(&self, sent: &Arguments, skewed_now: WallClock) -> Option<String> {
        let network = &self.settings.network;
        if network.trust == NetworkTrust::Unknown {
            return None;
        }
        // The provisioner has a check for this, which takes a configuration in the form in which its helper
        // program returns one. So the request is converted to that form.
        let reply = HelperReply {
            configuration: self.disk.config.clone()?,
            key: (!sent.key.is_empty()).then(Default::default),
            certificate: sent.certificate.clone(),
            ca: sent.ca.clone(),
            ssldir: sent.ssldir.clone(),
            server_claims: parse_server(&sent.server_jwt).ok().map(|token| ServerClaimsOrder {
                collectives: token.collectives,
                ou: Some(token.ou),
                ..ServerClaimsOrder::default()
            }),
            ..HelperReply::default()
        };
        // The emulator has no real files. So it takes its directories from the configuration, and the check accepts
        // whichever directories a site's real servers have.
        let folder = |key: &str| Some(reply.configuration.get(key)?.rsplit_once('/')?.0);
        let ssldir = folder("plugin.security.file.certificate");
        let csr = self
            .disk
            .csr
            .as_deref()
            .map(|csr| CsrReply { ssldir: ssldir.unwrap_or(&csr.ssldir).to_owned(), ..csr.clone() });
        let token_folder = folder("plugin.security.choria.token_file").unwrap_or(CONFIG_DIR);
        let server = ReplyTarget {
            identity: &self.identity,
            token_folder: (!sent.server_jwt.is_empty()).then_some(token_folder),
            csr: csr.as_ref(),
            organisation: Some(&network.claims.ou),
            will_be_certified: false,
        };
        // It is the broker's clock that counts, so the offset of this server's clock is taken out.
        let now = skewed_now.seconds() - self.skewed_time(WallClock::from_seconds(0)).seconds();
        let network =
            ServerNetwork { trust: network.trust.clone(), lists_brokers: true, collectives: Vec::new() };
        check_reply_for_server(&reply, &server, &network, now).errors.into_iter().next()
    }

    /// Whether all configured brokers are in the reserved domain `invalid`, or are addressed as websockets, which the
    /// emulator's broker doesn't offer. Any other address stands for that broker.
    fn has_dead_brokers(&self) -> bool {
        let is_dead = |url: &str| {
            url.trim().starts_with("ws://") || url.trim().split(':').any(|part| part.ends_with(".invalid"))
        };
        self.configured_brokers().is_some_and(|urls| urls.split(',').all(is_dead))
    }

    fn configured_brokers(&self) -> Option<&String> {
        self.disk.config.as_ref()?.get("plugin.choria.middleware_hosts")
    }

    /// The brokers that the provisioned server connects to, if they are not those of its fleet.
    pub(super) fn brokers_to_dial(&self) -> Option<Vec<String>> {
        let urls = self.configured_brokers().filter(|_| self.has_fault("", &ServerFault::DialsBrokers))?;
        Some(urls.split(',').map(|url| url.trim().to_owned()).collect())
    }

    /// Whether its configuration enables provisioning mode; `None` if it doesn't say. Parsed like Choria
    /// parses booleans.
    pub(super) fn provisioning_mode_setting(&self) -> Option<bool> {
        let value = self.disk.config.as_ref()?.get("plugin.choria.server.provision")?.to_ascii_lowercase();
        Some(matches!(value.as_str(), "1" | "yes" | "true" | "y" | "t"))
    }

    /// How the server connects with its new configuration; `None` if it stays in provisioning mode.
    fn serving(&self) -> Option<Serving> {
        let config = self.disk.config.as_ref().filter(|_| self.provisioning_mode_setting() == Some(false))?;
        let (credentials, default) =
            if config.get("plugin.security.provider").is_some_and(|name| name == "choria") {
                // Without usable credentials, such a server falls back to provisioning mode regardless of its
                // configuration.
                (Some(self.disk.server_jwt.clone().zip(self.disk.seed)?), "choria")
            } else {
                (None, "mcollective")
            };
        let collectives = config.get("collectives").map_or(default, String::as_str).split(',').map(str::trim);
        let collectives = collectives.filter(|name| !name.is_empty()).map(str::to_owned).collect();
        let identity = config.get("identity").cloned().unwrap_or_else(|| self.identity.to_string());
        Some(Serving { identity, collectives, credentials })
    }
}
