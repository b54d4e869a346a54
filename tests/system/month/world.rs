//! The site of a month: its brokers, instances and files, and what people and service managers do to them.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ed25519_dalek::{Signer as _, SigningKey};
use rcgen::{CertificateParams, KeyPair};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use time::OffsetDateTime;

use super::events::has_old_ca;
use super::machines::{Group, Machines};
use crate::cluster::election::{ACCOUNTS, make_bucket};
use crate::cluster::site::{Member, members};
use crate::support::proxy::now_ms;
use crate::support::site::{Process, Site};
use crate::support::{Broker, BrokerOptions, eventually, free_port};

/// Lives in seconds. Servers are renewed after 20 to 30 % of theirs, so no sequence of events makes them expire by itself.
pub const LIFE: i64 = 270;
pub const SHORT_LIFE: i64 = 220;
pub const YEAR: i64 = 365 * 86_400;
pub const OVERDUE_AT: i64 = 30;
pub const CANARY: usize = 5;
pub const DEAD_BROKER: &str = "broker=nats://dead.invalid:4222";
const ELECTION_TTL: Duration = Duration::from_secs(8);

const HELPER: &str = r#"IFS= read -r request
identity=${request#*\"identity\":\"}
identity=${identity%%\"*}
case $identity in old*) identity=ams-$identity ;; esac
broker=nats://broker.example.net:4222
. "${0%/*}/mood"
CHANGE
IFS= read -r certificates < "${0%/*}/certificates"
printf '{%s, "configuration": {"identity": "%s", "plugin.choria.middleware_hosts": "%s", "plugin.choria.server.provision": "false"}}\n' \
  "$certificates" "$identity" "$broker"
"#;

#[derive(Debug, Clone, Copy)]
pub struct Layout {
    pub mode: &'static str,
    pub brokers: usize,
}

impl Layout {
    pub fn of(seed: u64) -> Self {
        let (mode, brokers) =
            [("off", 1), ("election", 3), ("shared", 3), ("off", 3), ("election", 1), ("shared", 1)]
                [usize::try_from(seed % 6).unwrap()];
        Self { mode, brokers }
    }
}

pub struct World {
    pub layout: Layout,
    pub began: Instant,
    pub members: Vec<Member>,
    pub machines: Machines,
    /// The instance that the service manager doesn't start.
    pub held_down: Option<usize>,
    pub frozen: Option<usize>,
    pub wants_pause: bool,
    /// Since when the instances have confirmed a pause, in Unix milliseconds.
    pub paused: Option<i64>,
    /// The operator's last command may have reached some instances only.
    is_pause_unsure: bool,
    /// A single instance has lost what it knew, or could not store it.
    pub has_lost_state: bool,
    draining: Option<usize>,
    site: Site,
    other_brokers: Vec<Broker>,
    routes: [u16; 3],
    dir: TempDir,
}

fn broker_options(layout: Layout, port: u16, routes: &[u16]) -> BrokerOptions {
    let options = BrokerOptions::new().jetstream();
    let options = options.extra(&ACCOUNTS.replace("provisioning {", "provisioning {\n jetstream: enabled"));
    if layout.brokers == 1 { options } else { options.cluster(port, routes) }
}

impl World {
    pub async fn start(seed: u64, layout: Layout) -> Self {
        let routes = [(); 3].map(|()| free_port());
        let start = |port: &u16| broker_options(layout, *port, &routes).start();
        let mut other_brokers: Vec<_> = routes[..layout.brokers].iter().map(start).collect();
        let urls: Vec<_> = other_brokers.iter().map(Broker::url).collect();
        let (site, dir) = (Site::at(other_brokers.remove(0)), tempfile::tempdir().unwrap());
        make_bucket(&site.broker, ELECTION_TTL, layout.brokers).await;
        let (files, mode) = (site.path(""), layout.mode);
        let files = files.display();
        let yaml = format!(
            "helper: /bin/sh {files}helper\nstate_dir: OWN.state\nfleet: {{collectives: [mcollective]}}\nduplicates: wait\n\
             jwt_verify_cert: {files}verify.public\njwt_signing_key: {files}issuer/signer.seed\n\
             jwt_signing_token: {files}signer.jwt\nserver_jwt_validity: {LIFE}s\n\
             renewal: {{enabled: true, between: [20%, {OVERDUE_AT}%], rate: 1200}}\nstaging: {{confirm_within: 6s}}\n\
             retry: {{first: 3s, cap: 12s}}\ncluster: {{mode: '{mode}', ttl: 6s}}"
        );
        let members = members(&site, &dir, if mode == "off" { 1 } else { 3 }, &yaml);
        let machines = Machines::start(&site, &urls, seed).await;
        let mut world = Self {
            layout,
            began: Instant::now(),
            members,
            machines,
            held_down: None,
            frozen: None,
            wants_pause: false,
            paused: None,
            is_pause_unsure: false,
            has_lost_state: false,
            draining: None,
            site,
            other_brokers,
            routes,
            dir,
        };
        world.write("mood", "");
        world.write_helper("");
        world.write("verify.public", &world.read("plain/signer.public"));
        world.write_signer(YEAR);
        // Every server of these months ends with the CA, until that is replaced.
        world.write_ca(if has_old_ca(seed) { LIFE - 10 } else { YEAR });
        world.members.iter().for_each(|member| member.connect_to(&urls));
        world.look_after().await;
        for member in &mut world.members {
            member.process().ready().await;
        }
        eventually("an instance works", || world.leader()).await;
        for (group, count) in [(Group::Web, 30), (Group::Original, 3), (Group::Renamed, 2)] {
            world.machines.power_on(group, count);
        }
        world.began = Instant::now();
        world
    }

    pub fn tell(&self, what: &str) {
        eprintln!("{:>4} s  {}  {what}", self.began.elapsed().as_secs(), OffsetDateTime::now_utc().time());
    }

    pub fn keep_files(mut self) -> PathBuf {
        for number in 0..self.layout.brokers {
            fs::write(self.dir.path().join(format!("broker{number}.log")), self.broker(number).log())
                .unwrap();
        }
        self.dir.keep()
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.site.path(name)).unwrap()
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.site.path("new"), text).unwrap();
        fs::rename(self.site.path("new"), self.site.path(name)).unwrap();
    }

    pub fn write_helper(&self, change: &str) {
        self.write("helper", &HELPER.replace("CHANGE", change));
    }

    /// Replaces `jwt_signing_token` with one that ends after this many seconds.
    pub fn write_signer(&self, life: i64) {
        let token = self.read("issuer/signer.jwt");
        let parts: Vec<_> = token.split('.').collect();
        let mut claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[1]).unwrap()).unwrap();
        claims["exp"] = json!(now_ms() / 1000 + life);
        let text = format!("{}.{}", parts[0], URL_SAFE_NO_PAD.encode(claims.to_string()));
        let issuer = SigningKey::from_bytes(
            &hex::decode(self.read("issuer/issuer.seed")).unwrap().try_into().unwrap(),
        );
        self.write(
            "signer.jwt",
            &format!("{text}.{}", URL_SAFE_NO_PAD.encode(issuer.sign(text.as_bytes()).to_bytes())),
        );
    }

    /// Gives the helper a CA that ends after this many seconds.
    pub fn write_ca(&self, life: i64) {
        let certificate = |life| {
            let mut params = CertificateParams::default();
            params.not_after = OffsetDateTime::now_utc() + time::Duration::seconds(life);
            json!(params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem())
        };
        let members = format!(
            r#""ssldir": "/etc/choria/ssl", "certificate": {}, "ca": {}"#,
            certificate(YEAR),
            certificate(life)
        );
        self.write("certificates", &(members + "\n"));
    }

    /// The instances that should answer.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Member)> {
        let all = self.members.iter().enumerate();
        all.filter(|(number, member)| member.process.is_some() && self.frozen != Some(*number))
    }

    pub fn leader(&self) -> Option<usize> {
        let works = |member: &Member| !["", "standby"].contains(&member.role().as_str());
        self.running().find(|(_, member)| works(member)).map(|(number, _)| number)
    }

    /// What the service manager and the operator do again and again, until it has worked.
    pub async fn look_after(&mut self) {
        for (number, member) in self.members.iter_mut().enumerate() {
            if let Some(status) = member.process.as_mut().and_then(Process::exited) {
                let is_drained = self.draining.take() == Some(number);
                assert!(
                    is_drained && status.success(),
                    "{} has ended with {status}:\n{}",
                    member.identity,
                    member.log()
                );
                member.kill();
            }
            if member.process.is_none() && self.held_down != Some(number) {
                // Otherwise, a limit on the size of its files would kill it.
                member.start_after("trap '' XFSZ");
            }
        }
        if self.wants_pause != self.paused.is_some() || self.is_pause_unsure {
            self.paused = None;
            self.is_pause_unsure = !self.order(&[if self.wants_pause { "pause" } else { "resume" }]).await;
            self.paused = (self.wants_pause && !self.is_pause_unsure).then(now_ms);
        }
    }

    /// Runs an operator's command, and returns whether it has succeeded.
    pub async fn order(&self, command: &[&str]) -> bool {
        let ran = self.members[0].command(&[command, &["--why", "the month"]].concat()).await;
        self.tell(&format!("`{}`: {:?} {:?}", command.join(" "), ran.out, ran.err));
        ran.code == Some(0)
    }

    pub fn stop(&mut self, instance: usize, loses_disk: bool) {
        self.members[instance].kill();
        self.held_down = Some(instance);
        self.draining.take_if(|draining| *draining == instance);
        if loses_disk {
            fs::remove_dir_all(self.dir.path().join(format!("p{}.own.state", instance + 1))).unwrap();
            self.forget_if_alone();
        }
    }

    fn forget_if_alone(&mut self) {
        if self.members.len() == 1 {
            (self.has_lost_state, self.is_pause_unsure) = (true, self.wants_pause);
        }
    }

    pub fn freeze(&mut self, instance: usize, signal: Signal) {
        self.members[instance].process().signal(signal);
        self.frozen = (signal == Signal::STOP).then_some(instance);
    }

    pub async fn drain(&mut self, instance: usize) {
        (self.held_down, self.draining) = (Some(instance), Some(instance));
        self.order(&["drain", "--instance", &self.members[instance].identity]).await;
    }

    pub fn limit_files(&mut self, instance: usize, bytes: Option<u64>) {
        self.members[instance].process().limit_files(bytes);
        self.forget_if_alone();
    }

    pub fn broker(&mut self, number: usize) -> &mut Broker {
        number.checked_sub(1).map_or(&mut self.site.broker, |other| &mut self.other_brokers[other])
    }

    /// A broker that is cut off still accepts clients.
    pub fn restart_broker(&mut self, number: usize, is_cut_off: bool) {
        let options = broker_options(self.layout, self.routes[number], &self.routes);
        self.broker(number).restart_with(if is_cut_off { options.cut_off() } else { options });
    }

    pub async fn replace_broker(&mut self, number: usize) {
        fs::remove_dir_all(self.broker(number).store()).unwrap();
        self.restart_broker(number, false);
        if self.layout.brokers == 1 {
            make_bucket(&self.site.broker, ELECTION_TTL, 1).await;
        }
    }
}
