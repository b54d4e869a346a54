//! The emulated servers that share one connection: delivers requests to them and executes their actions.
//!
//! The lock on `servers` is held while a server decides, and released before its actions are executed in
//! their order. A server subscribes before it publishes its startup event, because the provisioner may reply
//! at once.
//!
//! In provisioning mode, a server's subjects begin with `COLLECTIVE`, and `index` finds it by its original
//! name. In normal mode, it has the collectives and the name from its configuration, and
//! `position_by_serving_name` finds it.
//! Broadcasts have a subject for each agent.
//!
//! Servers that dial the brokers in their configuration share one further connection for each list of brokers.
//! A server only hears and answers requests on the connection that it is on.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{Client, Message, Subscriber};
use futures::StreamExt as _;
use futures::stream::{Repeat, SelectAll, Zip, repeat};
use parking_lot::Mutex;
use quartermaster_common::clock;
use quartermaster_proto::choria::envelope::{OpenRequest, open_request};
use quartermaster_proto::choria::subject;
use tokio::sync::{Barrier, mpsc};
use tokio::time::Instant;

use super::connection::{BrokerCredentials, Connector, FleetConnectError};
use super::record::{FleetEvent, Totals};
use super::server::{AGENTS, COLLECTIVE, EmulatedServer, ServerAction, Serving};

/// Number of servers handled before the task yields and releases the lock.
const BATCH_SIZE: usize = 256;
/// No further request is read while this many broadcasts are being delivered.
const MAX_BROADCASTS: usize = 8;

/// The position of a connection in [`GroupConnection::clients`].
type ClientIndex = usize;
/// The connection to the fleet's own brokers, or the only one of a single server.
const FLEET_CLIENT: ClientIndex = 0;

pub(super) struct Group {
    servers: Mutex<Vec<EmulatedServer>>,
    /// Positions by name.
    index: HashMap<String, usize>,
    commands: mpsc::Sender<(usize, PowerCommand)>,
}

/// An event from outside the network.
#[derive(Debug, Clone, Copy)]
pub(super) enum PowerCommand {
    /// Cuts the power and restores it after this time, or never if `None`.
    CutPower(Option<Duration>),
    RestorePower,
    Start,
    Reset,
}

impl Group {
    pub(super) fn new(servers: Vec<EmulatedServer>, commands: mpsc::Sender<(usize, PowerCommand)>) -> Self {
        let names = servers.iter().map(|server| server.identity().to_string());
        let index = names.enumerate().map(|(position, name)| (name, position)).collect();
        Self { servers: Mutex::new(servers), index, commands }
    }

    /// Queues a command for the group's task. Returns false if the server isn't in this group or the queue is
    /// full.
    pub(super) fn command(&self, identity: &str, command: PowerCommand) -> bool {
        self.index.get(identity).is_some_and(|position| self.commands.try_send((*position, command)).is_ok())
    }

    pub(super) fn for_each_server(&self, visit: impl FnMut(&EmulatedServer)) {
        self.servers.lock().iter().for_each(visit);
    }

    pub(super) fn for_each_server_mut(&self, visit: impl FnMut(&mut EmulatedServer)) {
        self.servers.lock().iter_mut().for_each(visit);
    }

    pub(super) fn with_server<T>(
        &self,
        identity: &str,
        visit: impl FnOnce(&EmulatedServer) -> T,
    ) -> Option<T> {
        let position = *self.index.get(identity)?;
        self.servers.lock().get(position).map(visit)
    }
}

pub(super) struct GroupTask {
    pub(super) group: Arc<Group>,
    pub(super) totals: Arc<Totals>,
    pub(super) connector: Connector,
    /// One subscription receives the requests of all servers, for a fleet on a single connection.
    pub(super) uses_wildcard: bool,
    /// The connection belongs to a single server and closes when it stops.
    pub(super) is_single_server: bool,
    /// Delay before the first server of this group starts.
    pub(super) delay: Duration,
    /// Spreads the start of the servers over this time. `None` starts servers only on command.
    pub(super) ramp: Option<Duration>,
    /// Start servers only after all groups that share this barrier are connected.
    pub(super) together: Option<Arc<Barrier>>,
    pub(super) commands: mpsc::Receiver<(usize, PowerCommand)>,
}

/// What a timer does: publish a delayed message, or start or wake the server at this position.
enum TimerAction {
    Publish(ClientIndex, String, Vec<u8>),
    Start(usize),
    Wake(usize),
}

/// A broadcast that has not reached all servers yet.
struct Broadcast {
    client: ClientIndex,
    request: OpenRequest,
    /// The position of the next server.
    next: usize,
}

/// The open connections and what is scheduled.
#[derive(Default)]
struct GroupConnection {
    clients: Vec<Client>,
    /// The connections to brokers other than the fleet's own.
    clients_by_brokers: HashMap<Vec<String>, ClientIndex>,
    /// Only has the servers that don't use `FLEET_CLIENT`.
    client_by_position: HashMap<usize, ClientIndex>,
    inbox: SelectAll<Zip<Repeat<ClientIndex>, Subscriber>>,
    /// They take turns, because the servers of a real network don't wait for those of another.
    broadcasts: VecDeque<Broadcast>,
    /// The subjects that provisioned servers have added to a shared connection.
    subscribed_subjects: HashSet<(ClientIndex, String)>,
    position_by_serving_name: HashMap<String, usize>,
    /// By time and a number that keeps the order.
    timers: BTreeMap<(Instant, u64), TimerAction>,
    next_timer: u64,
}

impl GroupTask {
    /// Runs until it is dropped.
    pub(super) async fn run(mut self) -> Result<(), FleetConnectError> {
        let mut session = GroupConnection::default();
        if let Some(all) = self.together.take() {
            self.connect(&mut session).await?;
            all.wait().await;
            tokio::time::sleep(self.delay).await;
        } else {
            tokio::time::sleep(self.delay).await;
            self.connect(&mut session).await?;
        }
        if let Some(ramp) = self.ramp {
            self.start(&mut session, ramp).await?;
        }
        loop {
            let due = session.timers.first_key_value().map(|((at, _), _)| *at);
            let can_read = !session.inbox.is_empty() && session.broadcasts.len() < MAX_BROADCASTS;
            tokio::select! {
                Some((client, message)) = session.inbox.next(), if can_read => {
                    self.handle_message(&mut session, client, message).await?;
                }
                () = tokio::task::yield_now(), if !session.broadcasts.is_empty() => {
                    if let Some(broadcast) = session.broadcasts.pop_front() {
                        self.deliver_batch(&mut session, broadcast).await?;
                    }
                }
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.fire_timers(&mut session).await?;
                }
                Some((position, command)) = self.commands.recv() => {
                    let run = |server: &mut EmulatedServer| match command {
                        PowerCommand::CutPower(down) => server.cut_power(down, clock::now()),
                        PowerCommand::RestorePower => server.restore_power(clock::now()),
                        PowerCommand::Reset => server.reset(clock::now()),
                        PowerCommand::Start => server.start(clock::now()),
                    };
                    self.run_server(&mut session, position, run).await?;
                }
                else => std::future::pending().await,
            }
        }
    }

    /// Drops the connection, as when a process ends.
    fn hang_up(&self, session: &mut GroupConnection) {
        session.inbox = SelectAll::new();
        // A dropped client emits no event.
        if session.clients.pop().is_some_and(|client| client.connection_state() == State::Connected) {
            self.totals.add(FleetEvent::Disconnected);
        }
    }

    async fn reconnect(
        &self,
        session: &mut GroupConnection,
        name: Option<String>,
        credentials: BrokerCredentials,
        brokers: Option<Vec<String>>,
        subjects: Vec<String>,
    ) -> Result<(), FleetConnectError> {
        self.hang_up(session);
        let (client, subscribers) = self.connector.connect(name, credentials, brokers, subjects).await?;
        session.clients.push(client);
        for subscriber in subscribers {
            session.listen(FLEET_CLIENT, subscriber);
        }
        Ok(())
    }

    /// Connects and subscribes in provisioning mode. Startup events must come after that, because the
    /// provisioner may reply at once.
    async fn connect(&self, session: &mut GroupConnection) -> Result<(), FleetConnectError> {
        let mut subjects: Vec<String> =
            AGENTS.iter().map(|agent| subject::broadcast(COLLECTIVE, agent)).collect();
        if self.uses_wildcard {
            subjects.push(format!("{COLLECTIVE}.node.>"));
        } else {
            subjects.extend(self.group.index.keys().map(|name| format!("{COLLECTIVE}.node.{name}")));
        }
        let name = self.group.index.keys().next().filter(|_| self.is_single_server).cloned();
        self.reconnect(session, name, BrokerCredentials::Provisioning, None, subjects).await
    }

    /// Subscribes in the collectives of a provisioned server. With a connection of its own, it logs in again.
    async fn serve(
        &self,
        session: &mut GroupConnection,
        position: usize,
        serving: Serving,
    ) -> Result<(), FleetConnectError> {
        let brokers = self.group.servers.lock().get(position).and_then(EmulatedServer::brokers_to_dial);
        let credentials = serving
            .credentials
            .map_or(BrokerCredentials::None, |(jwt, seed)| BrokerCredentials::Server { jwt, seed });
        let node = if self.uses_wildcard { ">" } else { &serving.identity };
        let mut subjects = Vec::new();
        for collective in &serving.collectives {
            subjects.extend(AGENTS.map(|agent| subject::broadcast(collective, agent)));
            subjects.push(format!("{collective}.node.{node}"));
        }
        if self.is_single_server {
            return self.reconnect(session, Some(serving.identity), credentials, brokers, subjects).await;
        }

        if let Some(brokers) = brokers {
            let index = self.dial(session, brokers).await?;
            session.client_by_position.insert(position, index);
        }
        let index = session.client_of(position);
        for subject in subjects {
            if let Some(client) = session.clients.get(index)
                && session.subscribed_subjects.insert((index, subject.clone()))
            {
                let subscriber = client.subscribe(subject).await.map_err(FleetConnectError::Subscribe)?;
                session.listen(index, subscriber);
            }
        }
        Ok(())
    }

    /// The shared connection to these brokers, which is opened for the first server that needs it.
    async fn dial(
        &self,
        session: &mut GroupConnection,
        brokers: Vec<String>,
    ) -> Result<ClientIndex, FleetConnectError> {
        if let Some(&index) = session.clients_by_brokers.get(&brokers) {
            return Ok(index);
        }

        let (client, _) =
            self.connector.connect(None, BrokerCredentials::None, Some(brokers.clone()), Vec::new()).await?;
        let index = session.clients.len();
        session.clients.push(client);
        session.clients_by_brokers.insert(brokers, index);
        Ok(index)
    }

    async fn start(&self, session: &mut GroupConnection, ramp: Duration) -> Result<(), FleetConnectError> {
        let servers = self.group.index.len();
        let count = u32::try_from(servers).unwrap_or(u32::MAX).max(1);
        let begin = Instant::now();
        for position in 0..servers {
            let wait = ramp * u32::try_from(position).unwrap_or(u32::MAX) / count;
            if wait.is_zero() {
                self.run_server(session, position, |server| server.start(clock::now())).await?;
            } else {
                session.schedule(begin + wait, TimerAction::Start(position));
            }
            yield_after_batch(position).await;
        }
        Ok(())
    }

    async fn handle_message(
        &self,
        session: &mut GroupConnection,
        client: ClientIndex,
        message: Message,
    ) -> Result<(), FleetConnectError> {
        let Ok(open) = open_request(&message.payload) else {
            self.totals.add(FleetEvent::Unreadable);
            return Ok(());
        };
        if let Some((collective, identity)) = message.subject.as_str().split_once(".node.") {
            let index =
                if collective == COLLECTIVE { &self.group.index } else { &session.position_by_serving_name };
            // The wildcard also receives requests for other fleets on this broker.
            let Some(&position) = index.get(identity) else { return Ok(()) };
            return self.deliver(session, client, position, &open).await;
        }
        self.deliver_batch(session, Broadcast { client, request: open, next: 0 }).await
    }

    /// A broadcast goes to all servers, and each checks whether the filter matches it.
    async fn deliver_batch(
        &self,
        session: &mut GroupConnection,
        broadcast: Broadcast,
    ) -> Result<(), FleetConnectError> {
        let servers = self.group.index.len();
        let end = servers.min(broadcast.next + BATCH_SIZE);
        for position in broadcast.next..end {
            self.deliver(session, broadcast.client, position, &broadcast.request).await?;
        }

        if end < servers {
            session.broadcasts.push_back(Broadcast { next: end, ..broadcast });
        }
        Ok(())
    }

    async fn deliver(
        &self,
        session: &mut GroupConnection,
        client: ClientIndex,
        position: usize,
        open: &OpenRequest,
    ) -> Result<(), FleetConnectError> {
        if session.client_of(position) != client {
            return Ok(());
        }
        self.run_server(session, position, |server| server.receive(open, clock::now())).await
    }

    async fn fire_timers(&self, session: &mut GroupConnection) -> Result<(), FleetConnectError> {
        let now = Instant::now();
        while let Some(entry) = session.timers.first_entry().filter(|entry| entry.key().0 <= now) {
            match entry.remove() {
                TimerAction::Publish(client, subject, payload) => {
                    self.publish(session, client, subject, payload).await;
                }
                TimerAction::Start(position) => {
                    self.run_server(session, position, |server| server.start(clock::now())).await?;
                }
                TimerAction::Wake(position) => {
                    self.run_server(session, position, |server| server.wake(clock::now())).await?;
                }
            }
        }
        Ok(())
    }

    /// Lets one server decide, and executes its actions.
    async fn run_server(
        &self,
        session: &mut GroupConnection,
        position: usize,
        run: impl FnOnce(&mut EmulatedServer) -> Vec<ServerAction>,
    ) -> Result<(), FleetConnectError> {
        let actions = {
            let mut servers = self.group.servers.lock();
            servers.get_mut(position).map_or_default(run)
        };
        for action in actions {
            match action {
                ServerAction::Note(note) => self.totals.add(note),
                ServerAction::Publish { subject, payload, delay } if delay.is_zero() => {
                    self.publish(session, session.client_of(position), subject, payload).await;
                }
                ServerAction::Publish { subject, payload, delay } => {
                    let publish = TimerAction::Publish(session.client_of(position), subject, payload);
                    session.schedule(Instant::now() + delay, publish);
                }
                ServerAction::Wake(delay) => {
                    session.schedule(Instant::now() + delay, TimerAction::Wake(position));
                }
                // On a shared connection the other servers stay connected. A stopped server ignores all
                // requests.
                ServerAction::Leave | ServerAction::ComeBack if !self.is_single_server => {
                    session.client_by_position.remove(&position);
                }
                ServerAction::Leave => {
                    // Send what was just published first.
                    if let Some(client) = session.clients.first() {
                        let _ = client.flush().await;
                    }
                    self.hang_up(session);
                }
                // The server has started in provisioning mode again.
                ServerAction::ComeBack => self.connect(session).await?,
                ServerAction::Serve(serving) => {
                    session.position_by_serving_name.insert(serving.identity.clone(), position);
                    self.serve(session, position, serving).await?;
                }
            }
        }
        Ok(())
    }

    async fn publish(
        &self,
        session: &GroupConnection,
        client: ClientIndex,
        subject: String,
        payload: Vec<u8>,
    ) {
        // A request without a reply subject gets no reply.
        let Some(client) = session.clients.get(client).filter(|_| !subject.is_empty()) else { return };
        if client.publish(subject, payload.into()).await.is_err() {
            self.totals.add(FleetEvent::Unsendable);
        }
    }
}

impl GroupConnection {
    fn client_of(&self, position: usize) -> ClientIndex {
        self.client_by_position.get(&position).copied().unwrap_or(FLEET_CLIENT)
    }

    fn listen(&mut self, client: ClientIndex, subscriber: Subscriber) {
        self.inbox.push(repeat(client).zip(subscriber));
    }

    fn schedule(&mut self, at: Instant, due: TimerAction) {
        self.next_timer += 1;
        self.timers.insert((at, self.next_timer), due);
    }
}

async fn yield_after_batch(position: usize) {
    if position % BATCH_SIZE == BATCH_SIZE - 1 {
        tokio::task::yield_now().await;
    }
}
