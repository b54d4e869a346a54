//! Connects the lab's emulated servers to the model of the broker. Each has its own connection.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use quartermaster_actors::broker::Session as _;
use quartermaster_common::clock;
use quartermaster_emulator::emulate::{
    EmulatedHistory, EmulatedServer, EmulatorSettings, ReceivedReprovision, ServerAction,
};
use quartermaster_proto::choria::envelope::open_request;
use quartermaster_proto::choria::{Identity, subject};
use rand::seq::IndexedRandom as _;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep;

use super::broker::{Brokers, ModelSession};
use super::trace;
use crate::stage::{BrokerNetwork, Power, Servers};

/// Milliseconds between two attempts to connect.
const RECONNECT: std::ops::Range<u64> = 500..3000;

pub struct SimulatedServers(BTreeMap<String, Rc<Machine>>);

impl SimulatedServers {
    /// All are switched off.
    pub fn new(brokers: &Brokers, settings: EmulatorSettings) -> Self {
        let settings = Arc::new(settings);
        let names =
            (1..=settings.servers).map(|number| settings.identity_format.replace("{}", &number.to_string()));
        let machine = |name: String| Machine {
            server: EmulatedServer::new(Identity::parse(&name).unwrap(), Arc::clone(&settings)).into(),
            name,
            settings: Arc::clone(&settings),
            brokers: brokers.clone(),
            link: RefCell::default(),
        };
        Self(names.map(|name| (name.clone(), Rc::new(machine(name)))).collect())
    }
}

impl Servers for SimulatedServers {
    fn switch(&self, name: &str, power: Power) {
        let now = clock::now();
        self.0[name].run(|server| match power {
            Power::On => [vec![ServerAction::ComeBack], server.start(now)].concat(),
            Power::Cut(down) => server.cut_power(down, now),
            Power::Restore => server.restore_power(now),
            Power::Reset => server.reset(now),
        });
    }

    fn alter(&self, change: &dyn Fn(&mut EmulatorSettings)) {
        for machine in self.0.values() {
            machine.server.borrow_mut().alter(change);
        }
    }

    fn record(&self, name: &str) -> EmulatedHistory {
        self.0[name].server.borrow().record().clone()
    }

    fn reprovisions(&self, name: &str) -> Vec<ReceivedReprovision> {
        self.0[name].server.borrow().reprovisions().to_vec()
    }

    fn policy(&self, name: &str, file: &str) -> Option<String> {
        self.0[name].server.borrow().policy(file).cloned()
    }

    fn configuration(&self, name: &str) -> Option<BTreeMap<String, String>> {
        self.0[name].server.borrow().configuration().cloned()
    }
}

/// The connection of one process of a server.
#[derive(Default)]
struct Link {
    task: JoinSet<()>,
    session: Option<ModelSession>,
    /// What it has published before it was connected.
    unsent: Vec<(String, Vec<u8>)>,
}

struct Machine {
    name: String,
    server: RefCell<EmulatedServer>,
    settings: Arc<EmulatorSettings>,
    brokers: Brokers,
    link: RefCell<Link>,
}

impl Machine {
    fn run(self: &Rc<Self>, event: impl FnOnce(&mut EmulatedServer) -> Vec<ServerAction>) {
        let progress = || {
            let server = self.server.borrow();
            (server.record().phase, server.record().configures)
        };
        let before = progress();
        let actions = event(&mut self.server.borrow_mut());
        let (phase, configures) = progress();
        if (phase, configures) != before {
            trace::note(&self.name, format_args!("is {phase:?} with configuration {configures}"));
        }

        for action in actions {
            self.act(action);
        }
    }

    fn act(self: &Rc<Self>, action: ServerAction) {
        let machine = Rc::clone(self);
        match action {
            ServerAction::Publish { subject, payload, delay } if delay.is_zero() => {
                self.publish(subject, payload);
            }
            ServerAction::Publish { subject, payload, delay } => {
                spawn_local(sleep(delay).map(move |()| machine.publish(subject, payload)));
            }
            ServerAction::Wake(delay) => {
                spawn_local(sleep(delay).map(move |()| machine.run(|server| server.wake(clock::now()))));
            }
            ServerAction::Leave => drop(self.link.take()),
            ServerAction::ComeBack => {
                self.connect(&self.settings.network.claims.brokers, &self.name, &["provisioning".to_owned()]);
            }
            ServerAction::Serve(serving) => {
                let urls = match self.server.borrow().configuration().map(BrokerNetwork::of) {
                    None | Some(BrokerNetwork::Main) => self.settings.brokers.join(","),
                    Some(other) => other.url().to_owned(),
                };
                self.connect(&urls, &serving.identity, &serving.collectives);
            }
            ServerAction::Note(_) => {}
        }
    }

    fn publish(&self, subject: String, payload: Vec<u8>) {
        let link = &mut *self.link.borrow_mut();
        match &link.session {
            Some(session) => drop(session.publish(subject, payload.into()).now_or_never()),
            None => link.unsent.push((subject, payload)),
        }
    }

    fn connect(self: &Rc<Self>, urls: &str, identity: &str, collectives: &[String]) {
        let ports = urls.split(',').map(|url| url.rsplit(':').next().unwrap().parse().unwrap()).collect();
        let mut subjects = Vec::new();
        for collective in collectives {
            subjects.extend(["discovery", "rpcutil"].map(|agent| subject::broadcast(collective, agent)));
            subjects.push(format!("{collective}.node.{identity}"));
        }

        let mut link = Link::default();
        link.task.spawn_local(Rc::clone(self).stay_connected(ports, subjects));
        self.link.replace(link);
    }

    async fn stay_connected(self: Rc<Self>, ports: Vec<u16>, subjects: Vec<String>) {
        loop {
            let mut shuffled = ports.sample(&mut rand::rng(), ports.len());
            let session =
                shuffled.find_map(|port| self.brokers.dial(&self.name, *port, String::new(), Duration::ZERO));
            if let Some(session) = session {
                self.serve(session, &subjects).await;
            }
            sleep(Duration::from_millis(rand::random_range(RECONNECT))).await;
        }
    }

    /// Returns when the connection has ended.
    async fn serve(self: &Rc<Self>, session: ModelSession, subjects: &[String]) {
        let subscribers = subjects.iter().map(|subject| session.listen(subject.clone()).unwrap());
        let mut requests = futures::stream::select_all(subscribers);

        self.link.borrow_mut().session = Some(session);
        let unsent = std::mem::take(&mut self.link.borrow_mut().unsent);
        for (subject, payload) in unsent {
            self.publish(subject, payload);
        }

        while let Some(request) = requests.next().await {
            let request = open_request(&request.payload).unwrap();
            self.run(|server| server.receive(&request, clock::now()));
        }
    }
}
