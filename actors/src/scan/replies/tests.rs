//! Tests that a fleet scan bounds its backlog, and verifies tokens and signatures through a real broker.

use std::num::NonZeroUsize;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use quartermaster_common::supervise::{RestartPolicy, Supervisor, SupervisorSettings};
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Generation;
use quartermaster_proto::choria::chain::{ServerTokenOrder, TokenIssuer, issue_server_token};
use quartermaster_proto::choria::envelope::{OpenRequest, Proof, Reply, open_request, seal_signed_reply};
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_test_support::broker::BrokerOptions;
use secrecy::ExposeSecret as _;
use zeroize::Zeroizing;

use super::*;
use crate::broker::fake::{FakeCredentials, plain_attempt};
use crate::broker::{
    Broker as _, BrokerCredentials, BrokerCredentialsError, LinkParts, LinkSettings, Login, NatsBroker,
    ServerAddress, Servers,
};
use crate::servers::time::UnixSeconds;
use crate::vault::VaultEnvironment;
use crate::vault::settings::VaultSettings;

const ISSUED: i64 = 1_795_976_602;
const VALIDITY: i64 = 86_400;

fn key(seed: u8) -> SigningKey {
    SigningKey::from_seed(&[seed; 32])
}

fn public(seed: u8) -> String {
    hex::encode(key(seed).ed25519_public().unwrap())
}

/// A server's name and its token, which the key 1 has issued for the key 2.
fn server(number: usize) -> (String, String) {
    let order = ServerTokenOrder {
        identity: format!("n{number}.example.net"),
        public_key: public(2),
        collectives: vec!["choria".to_owned()],
        // With this, a reply has the size of a real one.
        ou: "x".repeat(350),
        permissions: None,
        pub_subjects: Vec::new(),
        exp: None,
    };
    let issuer = TokenIssuer::new(Arc::new(key(1)), None).unwrap();
    let token = issue_server_token(&order, &issuer, VALIDITY, WallClock::from_seconds(ISSUED), [0; 16]);
    (order.identity, token.unwrap().jwt.expose_secret().to_owned())
}

#[test]
fn full_backlog_keeps_names_and_has_room_again() {
    let host = Identity::parse("a.example.net").unwrap();
    let mut backlog = Backlog { token_bytes: MAX_BACKLOG_BYTES - 3, ..Backlog::default() };
    let shown = |token: &str| Some(token.to_owned());

    backlog.push(host.clone(), shown("abc"));
    assert!(!backlog.has_overflowed);
    backlog.push(host.clone(), shown("d"));
    assert!(backlog.has_overflowed);
    assert_eq!(*backlog.next_batch().unwrap(), [(host.clone(), shown("abc")), (host.clone(), None)]);

    backlog.push(host.clone(), shown("efg"));
    backlog.is_scan_over = true;
    assert_eq!(*backlog.next_batch().unwrap(), [(host, shown("efg"))]);
    assert!(backlog.next_batch().is_none());
}

/// Protocol 2 requires a signature, which these servers don't check.
struct SignedCredentials(FakeCredentials);

type Loaded<T> = BoxFuture<'static, Result<T, BrokerCredentialsError>>;

impl BrokerCredentials for SignedCredentials {
    fn caller(&self) -> Loaded<String> {
        self.0.caller()
    }

    fn tls_config(&self) -> Loaded<Option<Arc<rustls::ClientConfig>>> {
        self.0.tls_config()
    }

    fn login(&self, nonce: Option<Vec<u8>>) -> Loaded<Login> {
        self.0.login(nonce)
    }

    fn sign_request(&self, _: Zeroizing<Vec<u8>>) -> Loaded<Proof> {
        Box::pin(async { Ok(Proof::V2 { signature: vec![0; 64], caller_jwt: "a.b.c".to_owned() }) })
    }
}

/// Lets this many servers answer each scan. They sign their replies with the key that `signer` names.
async fn answer_scans(address: ServerAddress, servers: usize, signer: Arc<Mutex<u8>>) {
    let servers: Vec<_> = (0..servers).map(server).collect();
    let session = NatsBroker.connect(plain_attempt(address)).await.unwrap();
    let mut requests = session.subscribe("provisioning.broadcast.>".to_owned()).await.unwrap();

    // The broker has the subscription once this message has come back.
    session.publish("provisioning.broadcast.test".to_owned(), Vec::new().into()).await.unwrap();
    requests.next().await.unwrap();

    actix::spawn(async move {
        while let Some(message) = requests.next().await {
            let OpenRequest { request, reply_to, .. } = open_request(&message.payload).unwrap();
            let key = key(*signer.lock());
            for (name, token) in &servers {
                let reply = Reply {
                    request: request.id.clone(),
                    sender: name.clone(),
                    agent: request.agent.clone(),
                    time: request.time,
                    payload: b"pong".to_vec(),
                };
                let bytes = seal_signed_reply(&reply, &key, token, None);
                session.publish(reply_to.clone(), bytes.into()).await.unwrap();
                tokio::task::yield_now().await;
            }
        }
    });
}

/// Scans through a real broker, while the servers' signatures and the trusted key change.
async fn scan_fleet(servers: usize) {
    let broker = BrokerOptions::new().start();
    let address = ServerAddress::new("127.0.0.1", broker.port());
    let signer = Arc::new(Mutex::new(2));
    answer_scans(address.clone(), servers, Arc::clone(&signer)).await;

    let trusted = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(trusted.path(), public(1)).unwrap();
    let jwt_verify_cert = Some(trusted.path().display().to_string());
    let vault = VaultSettings { jwt_verify_cert, queue: NonZeroUsize::MIN, ..VaultSettings::default() }
        .start_alone(VaultEnvironment::system());

    let mut settings = LinkSettings::new(Servers::List(vec![address]), "test", Generation::V2);
    settings.require_tls = false;
    let clock = Arc::new(|| WallClock::from_seconds(ISSUED));
    let credentials = Arc::new(SignedCredentials(FakeCredentials::new("choria=test")));
    let link = LinkHandle::new(settings, LinkParts::real(credentials, clock, Arc::new(|_| {})));
    let child = Box::new(link.child(RestartPolicy::standard()));
    let _supervisor = Supervisor::launch(SupervisorSettings::default(), vec![child], Arc::new(|_| {}));
    assert!(link.ready(Duration::from_mins(1)).await);

    // Returns the number of running servers, that of those with a known expiry, and the loss.
    let scan = async || {
        let mut found = ScanReplies::default();
        scan_collective(&link, &vault, &mut found).await.unwrap();

        let expiry = Some(UnixSeconds(ISSUED + VALIDITY));
        let dated =
            found.running.iter().filter(|(_, token)| token.is_some_and(|token| token.expires == expiry));
        (found.running.len(), dated.count(), found.loss)
    };
    assert_eq!(scan().await, (servers, servers, None));

    *signer.lock() = 3;
    assert_eq!(scan().await, (servers, 0, None), "a known token does not replace the reply's signature");

    *signer.lock() = 2;
    std::fs::write(trusted.path(), "damaged").unwrap();
    let (running, dated, loss) = scan().await;
    assert_eq!((running, dated), (servers, 0));
    assert!(loss.is_some() && matches!(link.scan_loss(), Some(ScanLoss::Unverified(_))), "{loss:?}");
}

#[actix::test]
async fn scan_verifies_tokens_and_signatures() {
    scan_fleet(BATCH + 2).await;
}

#[actix::test]
#[ignore = "long: signs and verifies 50,000 replies three times"]
async fn scan_of_a_full_broker_is_complete() {
    scan_fleet(50_000).await;
}
