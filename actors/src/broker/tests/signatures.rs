//! Tests that identical requests share a signature, and that no server can use this to answer for another.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Generation;
use quartermaster_proto::choria::envelope::{OpenRequest, Proof, open_request, request_body};
use zeroize::Zeroizing;

use super::support::{Rig, call_to};
use crate::broker::fake::reply_to;
use crate::broker::transport::CredentialsFuture;
use crate::broker::{AgentCall, BrokerCredentials, ConflictFlag, LinkError, Login};

/// Credentials whose signature is a copy of the body.
#[derive(Default)]
struct Signer {
    signatures: AtomicUsize,
    hangs: AtomicBool,
    seconds: AtomicI64,
}

impl BrokerCredentials for Signer {
    fn caller(&self) -> CredentialsFuture<String> {
        async { Ok("choria=test".to_owned()) }.boxed()
    }

    fn tls_config(&self) -> CredentialsFuture<Option<Arc<rustls::ClientConfig>>> {
        async { Ok(None) }.boxed()
    }

    fn login(&self, _: Option<Vec<u8>>) -> CredentialsFuture<Login> {
        async { Ok(Login::default()) }.boxed()
    }

    fn sign_request(&self, body: Zeroizing<Vec<u8>>) -> CredentialsFuture<Proof> {
        if self.hangs.load(Ordering::SeqCst) {
            return std::future::pending().boxed();
        }

        self.signatures.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(1)).map(move |()| Ok(proof_of(&body))).boxed()
    }
}

fn proof_of(body: &[u8]) -> Proof {
    Proof::V1 { signature: body.to_vec(), certificate_pem: "certificate".to_owned() }
}

fn start() -> (Rig, Arc<Signer>) {
    tokio::time::pause();
    let signer = Arc::new(Signer::default());
    let time = Arc::clone(&signer);
    let clock =
        Arc::new(move || WallClock::from_seconds(1_795_976_869 + time.seconds.load(Ordering::SeqCst)));

    let rig = Rig::with_clock(signer.clone(), clock, |_| {});
    rig.broker.respond(|subject, request| {
        let host = subject.strip_prefix("provisioning.node.").unwrap();
        reply_to(request, host, b"pong").into_iter().collect()
    });
    (rig, signer)
}

fn call(number: usize) -> AgentCall {
    call_to(&format!("n{number}"), &ConflictFlag::new())
}

/// The requests so far. Each must have the signature of its own body.
fn sent(rig: &Rig) -> Vec<OpenRequest> {
    let published = rig.broker.published();
    let requests: Vec<_> = published.iter().map(|message| open_request(&message.payload).unwrap()).collect();
    for open in &requests {
        assert_eq!(open.proof, proof_of(&request_body(Generation::V1, &open.request).unwrap()));
    }
    requests
}

#[actix::test]
async fn equal_requests_are_signed_once() {
    let (rig, signer) = start();

    let replies = join_all((0..50).map(|number| rig.link.call(call(number)))).await;

    assert!(replies.iter().all(Result::is_ok));
    assert_eq!(signer.signatures.load(Ordering::SeqCst), 1);
    let subjects: HashSet<_> = sent(&rig).into_iter().map(|open| open.reply_to).collect();
    assert_eq!(subjects.len(), 50);
}

#[actix::test]
async fn retry_time_and_input_get_new_ids() {
    let (rig, signer) = start();

    rig.link.call(call(1)).await.unwrap();
    rig.link.call(call(1)).await.unwrap();
    signer.seconds.store(1, Ordering::SeqCst);
    rig.link.call(call(2)).await.unwrap();
    rig.link.call(AgentCall { data: r#"{"token":"other"}"#.to_owned().into(), ..call(3) }).await.unwrap();

    let ids: HashSet<_> = sent(&rig).into_iter().map(|open| open.request.id).collect();
    assert_eq!(ids.len(), 4);
}

#[actix::test]
async fn shared_id_cannot_answer_for_another_server() {
    let (rig, _) = start();
    rig.broker.respond(|subject, request| {
        if subject != "provisioning.node.n2" {
            return Vec::new();
        }

        let on_own_subject = reply_to(request, "n1", b"forged").unwrap();
        let (prefix, _) = on_own_subject.subject.rsplit_once('.').unwrap();
        let mut on_bare_id = on_own_subject.clone();
        on_bare_id.subject = format!("{prefix}.{}", open_request(request).unwrap().request.id);
        vec![on_own_subject, on_bare_id]
    });

    let (first, second) = tokio::join!(rig.link.call(call(1)), rig.link.call(call(2)));

    let requests = sent(&rig);
    assert_eq!(requests[0].request.id, requests[1].request.id);
    assert!(matches!(first, Err(LinkError::TimedOut { .. })), "{first:?}");
    assert!(matches!(second, Err(LinkError::Malformed { .. })), "{second:?}");
}

#[actix::test]
async fn failed_signature_is_not_shared() {
    let (rig, signer) = start();

    signer.hangs.store(true, Ordering::SeqCst);
    assert!(matches!(rig.link.call(call(1)).await, Err(LinkError::Sign { .. })));
    signer.hangs.store(false, Ordering::SeqCst);
    rig.link.call(call(2)).await.unwrap();

    assert_eq!(sent(&rig).len(), 1);
}
