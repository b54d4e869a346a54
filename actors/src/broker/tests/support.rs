//! The test rig for the link: the real actor with a fake broker and resolver.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::{Actor, Context, Handler};
use quartermaster_common::clock::Clock;
use quartermaster_common::supervise::{ChildExited, ChildId, ExitNotice};
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::{Generation, Identity};
use zeroize::Zeroizing;

use crate::broker::fake::{FakeBroker, FakeCredentials, FakeResolver};
use crate::broker::{
    AgentCall, BrokerCredentials, BrokerLink, ConflictFlag, LinkHandle, LinkParts, LinkSettings,
    ServerAddress, Servers,
};
use crate::model::LinkEvent;

pub(crate) const HOST: &str = "n1.example.net";

/// A supervisor that only receives exit notices.
struct Owner;

impl Actor for Owner {
    type Context = Context<Self>;
}

impl Handler<ChildExited> for Owner {
    type Result = ();

    fn handle(&mut self, _: ChildExited, _: &mut Self::Context) {}
}

/// A link with a fake broker.
pub(super) struct Rig {
    pub broker: FakeBroker,
    pub resolver: FakeResolver,
    pub link: LinkHandle,
    events: Arc<Mutex<Vec<LinkEvent>>>,
    owner: actix::Addr<Owner>,
}

impl Rig {
    pub(super) fn start(change: impl FnOnce(&mut LinkSettings)) -> Self {
        Self::with_credentials(FakeCredentials::new("choria=test"), change)
    }

    pub(crate) fn with_credentials(
        credentials: FakeCredentials,
        change: impl FnOnce(&mut LinkSettings),
    ) -> Self {
        Self::with_clock(Arc::new(credentials), Arc::new(|| WallClock::from_seconds(1_795_976_869)), change)
    }

    pub(crate) fn with_clock(
        credentials: Arc<dyn BrokerCredentials>,
        clock: Clock,
        change: impl FnOnce(&mut LinkSettings),
    ) -> Self {
        let mut settings = LinkSettings::new(
            Servers::List(vec![ServerAddress::new("broker.example.net", 4222)]),
            "provisioner.example.net",
            Generation::V1,
        );
        change(&mut settings);
        let broker = FakeBroker::new();
        let resolver = FakeResolver::default();
        let events = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&events);
        let parts = LinkParts {
            credentials,
            broker: Arc::new(broker.clone()),
            resolver: Arc::new(resolver.clone()),
            clock,
            random_u32: Arc::new(|| u32::MAX / 2),
            observer: Arc::new(move |event| heard.lock().unwrap().push(event)),
        };
        let rig =
            Self { broker, resolver, link: LinkHandle::new(settings, parts), events, owner: Owner.start() };
        rig.live();
        rig
    }

    /// Starts an incarnation of the actor, as its supervisor would.
    pub(super) fn live(&self) -> actix::Addr<BrokerLink> {
        let child = ChildId { name: "link", generation: 1 };
        let notice = ExitNotice::new(child, self.owner.clone().recipient());
        let addr = self.link.actor(notice).start();
        self.link.slot().set(addr.clone());
        addr
    }

    pub(super) async fn ready(&self) {
        assert!(self.link.ready(Duration::from_mins(10)).await, "the link connects");
    }

    pub(super) fn events(&self) -> Vec<LinkEvent> {
        self.events.lock().unwrap().clone()
    }

    /// Details of all connection changes reported so far.
    pub(super) fn said(&self) -> Vec<String> {
        let said = |event| match event {
            LinkEvent::ConnectionChanged { detail, .. } => Some(detail),
            _ => None,
        };
        self.events().into_iter().filter_map(said).collect()
    }
}

pub(crate) fn jwt_call(conflict: &ConflictFlag) -> AgentCall {
    call_to(HOST, conflict)
}

pub(crate) fn call_to(host: &str, conflict: &ConflictFlag) -> AgentCall {
    AgentCall {
        identity: Identity::parse(host).unwrap(),
        agent: "choria_provision",
        action: "jwt",
        data: Zeroizing::new(r#"{"token":"t0ken"}"#.to_owned()),
        conflict: conflict.clone(),
    }
}
