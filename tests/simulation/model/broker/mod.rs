//! A model of one NATS broker, or a cluster. It has no Raft, only its effects: late delivery, a write without
//! a reply, no quorum, a stale watch and a lost bucket. `contract.rs` compares it with nats-server.
//!
//! Two more brokers stand for other networks. They have no JetStream, and no message leaves its network.

mod addresses;
mod contract;
mod requests;
mod session;
mod streams;
mod subjects;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_nats::jetstream::kv;
use async_nats::{HeaderMap, Message, StatusCode};
use bytes::Bytes;
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, timeout_at};

use self::addresses::network_of;
use self::requests::RequestLog;
pub use self::session::ModelSession;
use self::streams::Streams;
use self::subjects::{Subscriptions, matches};
use super::trace;
use crate::stage::{BrokerNetwork, Fault, identity};

/// After a partition, older data doesn't arrive: its connection has been given up by then.
const HELD_FOR: Duration = Duration::from_secs(90);
/// How long JetStream is silent after a broker has come or gone.
pub const ELECTION: Duration = Duration::from_secs(5);
/// A watch fails after two missing heartbeats.
const STALE_FOR: Duration = Duration::from_secs(10);

type Step = Box<dyn FnOnce(&mut Network) + Send>;

#[derive(Clone)]
pub struct Brokers(Arc<Mutex<Network>>);

impl Brokers {
    /// Requires a tokio runtime.
    pub fn start(count: usize) -> Self {
        let brokers = Self(Arc::new(Mutex::new(Network {
            count,
            faults: BTreeSet::new(),
            renamed: 0,
            has_jetstream: true,
            requests: RequestLog::default(),
            visited: BTreeSet::new(),
            connections: BTreeMap::new(),
            subscriptions: Subscriptions::default(),
            streams: Streams::new(),
            backup: Streams::new(),
            watches: Vec::new(),
            elects_until: Instant::now(),
            held: Vec::new(),
            steps: BTreeMap::new(),
            has_new_step: Arc::default(),
            last_id: 0,
            random: rand::make_rng(),
        })));
        tokio::spawn(brokers.clone().take_steps());
        brokers
    }

    pub fn lock(&self) -> MutexGuard<'_, Network> {
        self.0.lock().unwrap()
    }

    async fn take_steps(self) {
        let has_new_step = Arc::clone(&self.lock().has_new_step);
        loop {
            let next = self.lock().take_due_steps();
            match next {
                Some(next) => drop(timeout_at(next, has_new_step.notified()).await),
                None => has_new_step.notified().await,
            }
        }
    }
}

/// One end of a connection.
#[derive(Clone)]
struct Client {
    id: u64,
    name: Arc<str>,
    /// Only instances are cut off, or lose replies.
    instance: Option<usize>,
    broker: usize,
}

impl Client {
    const fn network(&self) -> BrokerNetwork {
        network_of(self.broker)
    }

    /// The partitions that would separate it from its broker.
    fn partitions(&self) -> [Option<Fault>; 2] {
        [self.instance.map(Fault::CutOff), self.instance.map(|_| Fault::NetworkCutOff(self.network()))]
    }
}

struct Connection {
    client: Client,
    /// The client hangs up after so long without an answer to its pings.
    patience: Duration,
    /// When its latest message arrives. Later ones don't overtake it.
    busy_until: Instant,
}

struct Watch {
    client: Client,
    subjects: String,
    entries: UnboundedSender<Result<kv::Entry, String>>,
}

pub struct Network {
    count: usize,
    faults: BTreeSet<Fault>,
    /// How often the addresses for instances have changed.
    pub renamed: usize,
    /// Without it, nobody answers for the streams, but they keep their contents.
    pub has_jetstream: bool,
    pub requests: RequestLog,
    /// The networks to which an instance or a command has tried to connect, even if only to read a greeting.
    pub visited: BTreeSet<BrokerNetwork>,
    connections: BTreeMap<u64, Connection>,
    subscriptions: Subscriptions,
    streams: Streams,
    backup: Streams,
    watches: Vec<Watch>,
    elects_until: Instant,
    /// What a partition holds back, and since when.
    held: Vec<(Instant, Fault, Step)>,
    steps: BTreeMap<(Instant, u64), Step>,
    has_new_step: Arc<Notify>,
    last_id: u64,
    random: Xoshiro256PlusPlus,
}

fn message(subject: String, reply: Option<String>, headers: Option<HeaderMap>, payload: Bytes) -> Message {
    let (subject, reply) = (subject.into(), reply.map(Into::into));
    Message { subject, reply, length: payload.len(), payload, headers, status: None, description: None }
}

impl Network {
    pub const fn count(&self) -> usize {
        self.count
    }

    pub fn clients_of(&self, broker: usize) -> BTreeSet<String> {
        let clients = self.connections.values().map(|connection| &connection.client);
        clients.filter(|client| client.broker == broker).map(|client| client.name.to_string()).collect()
    }

    pub fn set(&mut self, fault: Fault, is_present: bool) {
        if is_present {
            self.faults.insert(fault);
            self.begin(fault);
        } else {
            self.faults.remove(&fault);
            let held: Vec<_> = self.held.extract_if(.., |(_, cause, _)| *cause == fault).collect();
            for (_, _, step) in held.into_iter().filter(|(since, ..)| since.elapsed() < HELD_FOR) {
                step(self);
            }
        }

        if self.count > 1 && matches!(fault, Fault::BrokerDown(_) | Fault::BrokerCutOff(_)) {
            self.elects_until = Instant::now() + ELECTION;
            // A consumer lives on any one of the brokers.
            self.break_watches(|network, client| {
                !network.has_quorum(client.broker) || network.random.random_ratio(1, 3)
            });
        }
    }

    fn begin(&mut self, fault: Fault) {
        match fault {
            Fault::BrokerDown(broker) => self.close(|client| client.broker == broker),
            Fault::NetworkDown(network) => self.close(|client| client.network() == network),
            Fault::CutOff(_) | Fault::NetworkCutOff(_) => {
                let own = self
                    .connections
                    .values()
                    .filter(|connection| connection.client.partitions().contains(&Some(fault)));
                let deadlines: Vec<_> =
                    own.map(|connection| (connection.client.id, connection.patience)).collect();
                for (id, patience) in deadlines {
                    self.schedule(Instant::now() + patience, move |network| {
                        if network.faults.contains(&fault) {
                            network.close(|client| client.id == id);
                        }
                    });
                }
            }
            _ => {}
        }
    }

    pub fn hang_up(&mut self, name: &str) {
        self.close(|client| *client.name == *name);
    }

    pub fn lose_buckets(&mut self) {
        self.streams = Streams::new();
        self.break_watches(|_, _| true);
    }

    pub fn back_up_buckets(&mut self) {
        self.backup = self.streams.clone();
    }

    pub fn restore_buckets(&mut self) {
        self.lose_buckets();
        self.streams = self.backup.clone();
    }

    const fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn schedule(&mut self, at: Instant, step: impl FnOnce(&mut Self) + Send + 'static) {
        let id = self.new_id();
        self.steps.insert((at, id), Box::new(step));
        self.has_new_step.notify_one();
    }

    /// Returns the time of the next one.
    fn take_due_steps(&mut self) -> Option<Instant> {
        loop {
            let step = self.steps.first_entry()?;
            if step.key().0 > Instant::now() {
                return Some(step.key().0);
            }
            step.remove()(self);
        }
    }

    /// Takes the step now, or when this partition has ended.
    fn pass(&mut self, partition: Option<Fault>, step: impl FnOnce(&mut Self) + Send + 'static) {
        match partition.filter(|fault| self.faults.contains(fault)) {
            Some(fault) => self.held.push((Instant::now(), fault, Box::new(step))),
            None => step(self),
        }
    }

    /// Takes the step once nothing separates this client from its broker.
    fn pass_link(&mut self, client: &Client, step: impl FnOnce(&mut Self) + Send + 'static) {
        let [of_instance, of_network] = client.partitions();
        self.pass(of_instance, move |network| network.pass(of_network, step));
    }

    fn connect(&mut self, name: &str, broker: usize, patience: Duration) -> Client {
        let client = Client { id: self.new_id(), name: name.into(), instance: instance_of(name), broker };
        let connection = Connection { client: client.clone(), patience, busy_until: Instant::now() };
        self.connections.insert(client.id, connection);
        client
    }

    /// What these clients have sent still arrives.
    fn close(&mut self, is_closed: impl Fn(&Client) -> bool) {
        self.connections.retain(|_, connection| !is_closed(&connection.client));
        self.watches.retain(|watch| !is_closed(&watch.client));
        self.subscriptions.remove_clients(is_closed);
    }

    /// Returns false if the connection is closed.
    fn send(&mut self, from: &Client, message: Message) -> bool {
        let Some(connection) = self.connections.get_mut(&from.id) else { return false };
        let latency = Duration::from_millis(self.random.random_range(1..=4));
        let at = connection.busy_until.max(Instant::now() + latency);
        connection.busy_until = at;
        self.requests.note(from, &message);

        let from = from.clone();
        self.schedule(at, move |network| {
            network.pass_link(&from.clone(), move |network| network.receive(&from, &message));
        });
        true
    }

    fn receive(&mut self, from: &Client, request: &Message) {
        if self.faults.contains(&Fault::BrokerDown(from.broker)) {
            return;
        }
        trace::note_message(&from.name, &request.subject);

        let has_subscribers = self.route(from.broker, request);
        let Some(inbox) = &request.reply else { return };
        let reply = message(inbox.to_string(), None, None, Bytes::new());

        // A stream's leader takes a while to notice that it has lost its quorum.
        let has_leaders = self.has_quorum(from.broker) || Instant::now() < self.elects_until;
        let has_jetstream = self.has_jetstream && from.network() == BrokerNetwork::Main;
        if has_jetstream && self.streams.listens_on(&request.subject, has_leaders) {
            if let Some(answer) = self.ask_jetstream(from.broker, request) {
                self.route(from.broker, &Message { payload: answer.to_string().into(), ..reply });
            }
        } else if !has_subscribers {
            self.route(from.broker, &Message { status: Some(StatusCode::NO_RESPONDERS), ..reply });
        }
    }

    /// Returns false if nobody has subscribed.
    fn route(&mut self, broker: usize, message: &Message) -> bool {
        let mut subscribers = self.subscriptions.matching(&message.subject);
        subscribers.retain(|(_, to)| to.network() == network_of(broker));
        let has_subscribers = !subscribers.is_empty();

        for (subscription, to) in subscribers {
            if self.loses(&to, &message.subject) {
                continue;
            }

            let ends = [broker, to.broker].map(Fault::BrokerCutOff);
            let split = ends.into_iter().find(|end| broker != to.broker && self.faults.contains(end));
            let message = message.clone();
            self.pass(split, move |network| {
                let deliver = move |network: &mut Self| network.subscriptions.deliver(subscription, message);
                network.pass_link(&to, deliver);
            });
        }
        has_subscribers
    }

    fn loses(&mut self, to: &Client, subject: &str) -> bool {
        let is_lossy =
            to.instance.is_some_and(|instance| self.faults.contains(&Fault::LosesReplies(instance)));
        is_lossy
            && (subject.contains(".reply.") || subject.starts_with("_INBOX"))
            && self.random.random_ratio(1, 3)
    }

    fn has_quorum(&self, broker: usize) -> bool {
        let is_member = |broker: usize| {
            !self.faults.contains(&Fault::BrokerDown(broker))
                && !self.faults.contains(&Fault::BrokerCutOff(broker))
        };
        is_member(broker) && 2 * (0..self.count).filter(|other| is_member(*other)).count() > self.count
    }

    /// `None` if no reply comes.
    fn ask_jetstream(&mut self, broker: usize, request: &Message) -> Option<Value> {
        let is_electing = Instant::now() < self.elects_until;
        if !self.has_quorum(broker) {
            return Streams::refuse(&request.subject).filter(|_| !is_electing);
        }
        // A request that meets an election gets no reply, but may still be carried out.
        if is_electing && self.random.random() {
            return None;
        }

        let (answer, written) = self.streams.handle(request, self.count);
        if let Some(entry) = written {
            self.tell_watches(&request.subject, &entry);
        }
        (!is_electing).then_some(answer)
    }

    fn tell_watches(&mut self, subject: &str, entry: &kv::Entry) {
        self.watches.retain(|watch| !watch.entries.is_closed());
        let watches = self.watches.iter().filter(|watch| matches(&watch.subjects, subject));
        let receivers: Vec<_> = watches.map(|watch| (watch.client.instance, watch.entries.clone())).collect();

        for (instance, entries) in receivers {
            let entry = entry.clone();
            self.pass(instance.map(Fault::CutOff), move |_| drop(entries.send(Ok(entry))));
        }
    }

    /// These watches get no more entries, and notice that later.
    fn break_watches(&mut self, is_broken: impl Fn(&mut Self, &Client) -> bool) {
        for watch in std::mem::take(&mut self.watches) {
            if is_broken(self, &watch.client) {
                let error = Err("missed idle heartbeat".to_owned());
                self.schedule(Instant::now() + STALE_FOR, move |_| drop(watch.entries.send(error)));
            } else {
                self.watches.push(watch);
            }
        }
    }
}

fn instance_of(name: &str) -> Option<usize> {
    (0..super::MAX_INSTANCES).find(|instance| identity(*instance) == name)
}
