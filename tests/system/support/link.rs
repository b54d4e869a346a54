//! A broker link with its supervisor, and a host that replies to its requests.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use quartermaster_actors::broker::fake::{FakeResolver, reply_to};
use quartermaster_actors::broker::{
    AgentCall, BrokerCredentials, BrokerCredentialsError, ConflictFlag, LinkHandle, LinkParts, LinkSettings,
    Login, NatsBroker, ServerAddress, Servers,
};
use quartermaster_actors::model::LinkEvent;
use quartermaster_common::supervise::{RestartPolicy, Supervisor, SupervisorHandle, SupervisorSettings};
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::envelope::Proof;
use quartermaster_proto::choria::{Generation, Identity};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use secrecy::SecretString;
use zeroize::Zeroizing;

use super::{Authority, Broker, Issued};

/// Credentials that a test can change while the link runs.
#[derive(Clone, Default)]
pub struct TestCredentials(Arc<Mutex<Kept>>);

#[derive(Default)]
struct Kept {
    login: Login,
    tls: Option<Arc<rustls::ClientConfig>>,
    nonces: Vec<Option<Vec<u8>>>,
}

impl TestCredentials {
    /// Uses this user and password from now on.
    pub fn set_password(&self, user: &str, password: &str) {
        let mut kept = self.0.lock().unwrap();
        kept.login.user = Some(user.to_owned());
        kept.login.password = Some(SecretString::from(password.to_owned()));
    }

    /// Uses TLS from now on, trusting this authority, optionally with a client certificate.
    pub fn set_tls(&self, authority: &Authority, own: Option<&Issued>) {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
        let provider = rustls::crypto::aws_lc_rs::default_provider().into();
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match own {
            None => builder.with_no_client_auth(),
            Some(own) => {
                let certificate = CertificateDer::from_pem_slice(own.certificate.as_bytes()).unwrap();
                let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap();
                builder.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        };
        self.0.lock().unwrap().tls = Some(Arc::new(config));
    }

    /// The nonces that the broker sent to be signed, one per login.
    pub fn nonces(&self) -> Vec<Option<Vec<u8>>> {
        self.0.lock().unwrap().nonces.clone()
    }
}

impl BrokerCredentials for TestCredentials {
    fn caller(&self) -> BoxFuture<'static, Result<String, BrokerCredentialsError>> {
        async { Ok("choria=test".to_owned()) }.boxed()
    }

    fn tls_config(
        &self,
    ) -> BoxFuture<'static, Result<Option<Arc<rustls::ClientConfig>>, BrokerCredentialsError>> {
        let tls = self.0.lock().unwrap().tls.clone();
        async move { Ok(tls) }.boxed()
    }

    fn login(&self, nonce: Option<Vec<u8>>) -> BoxFuture<'static, Result<Login, BrokerCredentialsError>> {
        let mut kept = self.0.lock().unwrap();
        kept.nonces.push(nonce);
        let login = kept.login.clone();
        async move { Ok(login) }.boxed()
    }

    fn sign_request(
        &self,
        _: Zeroizing<Vec<u8>>,
    ) -> BoxFuture<'static, Result<Proof, BrokerCredentialsError>> {
        async { Ok(Proof::Insecure) }.boxed()
    }
}

pub struct Link {
    pub handle: LinkHandle,
    pub credentials: TestCredentials,
    pub resolver: FakeResolver,
    events: Arc<Mutex<Vec<LinkEvent>>>,
    supervisor: SupervisorHandle,
}

impl Link {
    /// Starts a link with short time limits. `change` sets the brokers and other settings.
    pub fn start(credentials: TestCredentials, change: impl FnOnce(&mut LinkSettings)) -> Self {
        Self::watched(credentials, SupervisorSettings::default(), change)
    }

    /// Like [`Link::start`], with these supervisor settings.
    pub fn watched(
        credentials: TestCredentials,
        watching: SupervisorSettings,
        change: impl FnOnce(&mut LinkSettings),
    ) -> Self {
        let mut settings =
            LinkSettings::new(Servers::List(Vec::new()), "provisioner.example.net", Generation::V1);
        settings.require_tls = false;
        settings.backoff_scale = 0.05;
        settings.connect_timeout = Duration::from_secs(10);
        change(&mut settings);
        let resolver = FakeResolver::default();
        let events = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&events);
        let parts = LinkParts {
            credentials: Arc::new(credentials.clone()),
            broker: Arc::new(NatsBroker),
            resolver: Arc::new(resolver.clone()),
            clock: Arc::new(|| WallClock::from_seconds(1_795_976_869)),
            random_u32: Arc::new(rand::random),
            observer: Arc::new(move |event| heard.lock().unwrap().push(event)),
        };
        let handle = LinkHandle::new(settings, parts);
        let (first, cap) = (Duration::from_millis(10), Duration::from_secs(1));
        let owned = handle.child(RestartPolicy { first, cap, at_once: false });
        let supervisor = Supervisor::launch(watching, vec![Box::new(owned)], Arc::new(|_| {}));
        Self { handle, credentials, resolver, events, supervisor }
    }

    /// Starts a link to this broker.
    pub fn to(broker: &Broker) -> Self {
        Self::start(TestCredentials::default(), |settings| settings.servers = at(&[broker]))
    }

    pub async fn ready(&self) {
        let connected = self.handle.ready(Duration::from_secs(30)).await;
        assert!(connected, "the link did not connect: {:?}", self.handle.snapshot());
    }

    /// Sends a request to a [`Host`] and returns the payload of its reply.
    pub async fn call(&self, host: &str) -> String {
        let answer = self.handle.call(call(host, &ConflictFlag::new())).await;
        String::from_utf8(answer.expect("the call is answered").payload).unwrap()
    }

    /// The events reported so far.
    pub fn events(&self) -> Vec<LinkEvent> {
        self.events.lock().unwrap().clone()
    }

    /// The reported connection changes so far.
    pub fn said(&self) -> Vec<String> {
        let said = |event| match event {
            LinkEvent::ConnectionChanged { detail, .. } => Some(detail),
            _ => None,
        };
        self.events().into_iter().filter_map(said).collect()
    }

    /// Stops the link and closes its connection.
    pub async fn stop(self) {
        self.supervisor.stop(Duration::from_secs(5)).await;
    }
}

/// The addresses of these brokers.
pub fn at(brokers: &[&Broker]) -> Servers {
    Servers::List(brokers.iter().map(|broker| ServerAddress::new("127.0.0.1", broker.port())).collect())
}

/// A request of action `jwt`.
pub fn call(host: &str, conflict: &ConflictFlag) -> AgentCall {
    AgentCall {
        identity: Identity::parse(host).unwrap(),
        agent: "choria_provision",
        action: "jwt",
        data: Zeroizing::new(r#"{"token":"t0ken"}"#.to_owned()),
        conflict: conflict.clone(),
    }
}

/// Waits until the broker has processed everything this client sent, especially subscriptions. A flush only ensures that it was
/// written.
pub async fn settle(client: &async_nats::Client) {
    let inbox = client.new_inbox();
    let mut echo = client.subscribe(inbox.clone()).await.unwrap();
    client.publish(inbox, "".into()).await.unwrap();
    next(&mut echo).await;
}

/// The next message of a subscription; panics after a time limit.
pub async fn next(messages: &mut async_nats::Subscriber) -> async_nats::Message {
    let limit = Duration::from_secs(30);
    tokio::time::timeout(limit, messages.next())
        .await
        .expect("a message comes")
        .expect("the connection stands")
}

/// A host that replies to requests and discoveries with the given payloads.
pub struct Host {
    pub client: async_nats::Client,
    task: tokio::task::JoinHandle<()>,
}

impl Host {
    /// Connects a host with this name and waits until its subscriptions are active.
    pub async fn connect(url: &str, name: &str, payloads: &[&str]) -> Self {
        Self::with(async_nats::connect(url).await.unwrap(), name, payloads).await
    }

    /// Like [`Host::connect`], with an existing connection.
    pub async fn with(client: async_nats::Client, name: &str, payloads: &[&str]) -> Self {
        let requests = client.subscribe(format!("provisioning.node.{name}")).await.unwrap();
        let discoveries = client.subscribe("provisioning.broadcast.agent.discovery").await.unwrap();
        settle(&client).await;
        let mut arriving = futures::stream::select(requests, discoveries);
        let payloads: Vec<String> = payloads.iter().map(|&payload| payload.to_owned()).collect();
        let (publisher, name) = (client.clone(), name.to_owned());
        let task = tokio::spawn(async move {
            while let Some(request) = arriving.next().await {
                for payload in &payloads {
                    let reply = reply_to(&request.payload, &name, payload.as_bytes()).unwrap();
                    publisher.publish(reply.subject, reply.payload).await.unwrap();
                }
            }
        });
        Self { client, task }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.task.abort();
    }
}
