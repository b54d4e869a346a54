//! Tests of the table of open requests: which replies are accepted, and when requests expire.

use std::time::{Duration, Instant};

use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::envelope::{Reply, seal_reply};
use quartermaster_proto::choria::{Generation, Identity};

use super::support::HOST;
use crate::broker::pending::{ExpectedReply, MAX_DECODED_REPLIES, PendingRequests, ReplyOutcome};
use crate::broker::{ConflictFlag, LinkError};

const ID: &str = "51255f1a19cb456fb666b4e55870a94b";
const OTHER_ID: &str = "61255f1a19cb456fb666b4e55870a94b";
const DEADLINE: Duration = Duration::from_secs(22);
const GRACE: Duration = Duration::from_secs(2);

/// A table of pending requests in which the request `ID` waits for its reply.
struct TableWithRequest {
    table: PendingRequests<u8>,
    flag: ConflictFlag,
    start: Instant,
}

impl TableWithRequest {
    fn new() -> Self {
        let mut bench = Self {
            table: PendingRequests::new(Generation::V1, 100, GRACE, Duration::from_mins(1)),
            flag: ConflictFlag::new(),
            start: Instant::now(),
        };
        assert!(bench.register(ID));
        bench
    }

    fn register(&mut self, id: &str) -> bool {
        let expected = ExpectedReply {
            identity: Identity::parse(HOST).unwrap(),
            agent: "choria_provision",
            action: "jwt",
            conflict: self.flag.clone(),
            waiter: 7,
        };
        self.table.register(id, expected, self.start, DEADLINE).is_ok()
    }

    fn hear(&mut self, bytes: &[u8], seconds: u64) -> ReplyOutcome<u8> {
        self.table.handle(ID, bytes, self.start + Duration::from_secs(seconds))
    }

    /// Expires the table at `seconds` after the start. Returns the callers that ended, with their errors.
    fn expire(&mut self, seconds: u64) -> Vec<(u8, LinkError)> {
        self.table.expire(self.start + Duration::from_secs(seconds))
    }
}

fn reply() -> Reply {
    Reply {
        request: ID.to_owned(),
        sender: HOST.to_owned(),
        agent: "choria_provision".to_owned(),
        time: WallClock::from_seconds(1_795_976_869),
        payload: b"one".to_vec(),
    }
}

fn bytes(change: impl FnOnce(&mut Reply)) -> Vec<u8> {
    let mut reply = reply();
    change(&mut reply);
    seal_reply(Generation::V1, &reply, None).unwrap()
}

/// Checks that the reply is rejected with a reason that contains `why`, and that a valid one is still
/// accepted afterwards.
fn check_rejected(bytes_of_it: &[u8], why: &str) {
    let mut bench = TableWithRequest::new();
    match bench.hear(bytes_of_it, 1) {
        ReplyOutcome::Rejected { reason, .. } => {
            assert!(reason.contains(why), "`{reason}` should say `{why}`");
        }
        other => panic!("it counted: {other:?}"),
    }
    assert!(
        matches!(bench.hear(&bytes(|_| {}), 2), ReplyOutcome::Answered { .. }),
        "the true reply still counts"
    );
    assert!(!bench.flag.is_raised(), "rubbish raises no flag");
}

#[test]
fn a_valid_reply_is_accepted() {
    let mut bench = TableWithRequest::new();
    match bench.hear(&bytes(|_| {}), 3) {
        ReplyOutcome::Answered { waiter, answer } => {
            assert_eq!((waiter, answer.payload.as_slice()), (7, b"one".as_slice()));
            assert_eq!(answer.took, Duration::from_secs(3));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(bench.table.waiting(), 0);
    assert_eq!(bench.expire(1000), []);
}

#[test]
fn a_reply_from_another_host_is_rejected() {
    check_rejected(
        &bytes(|reply| reply.sender = "evil.example.net".to_owned()),
        "sender is `evil.example.net`",
    );
}

#[test]
fn a_reply_with_different_senders_in_its_layers_is_rejected() {
    let text = String::from_utf8(bytes(|_| {})).unwrap();
    let forged = text.replacen(&format!(r#""mc_sender":"{HOST}""#), r#""mc_sender":"evil.example.net""#, 1);
    assert_ne!(text, forged);
    check_rejected(forged.as_bytes(), "sender is `evil.example.net`");
}

#[test]
fn a_reply_from_another_agent_is_rejected() {
    check_rejected(&bytes(|reply| reply.agent = "rpcutil".to_owned()), "agent `rpcutil`");
}

#[test]
fn a_reply_to_another_request_is_rejected() {
    check_rejected(&bytes(|reply| reply.request = OTHER_ID.to_owned()), "another request");
}

#[test]
fn a_reply_in_the_wrong_protocol_version_is_rejected() {
    check_rejected(&seal_reply(Generation::V2, &reply(), None).unwrap(), "wrong protocol version");
}

#[test]
fn a_reply_with_a_wrong_hash_is_rejected() {
    // A valid reply, with one character of its payload changed inside the secure layer.
    use base64::Engine as _;
    let engine = base64::engine::general_purpose::STANDARD;
    let mut transport: serde_json::Value = serde_json::from_slice(&bytes(|_| {})).unwrap();
    let secure = engine.decode(transport["data"].as_str().unwrap()).unwrap();
    let forged = String::from_utf8(secure).unwrap().replacen("one", "two", 1);
    assert!(forged.contains("two"));
    transport["data"] = engine.encode(forged).into();
    check_rejected(transport.to_string().as_bytes(), "hash");
}

#[test]
fn an_undecodable_reply_is_rejected() {
    check_rejected(b"", "");
    check_rejected(b"\xff\xfe", "");
    check_rejected(br#"{"protocol":"choria:transport:1","data":"e30=","headers":null}"#, "");
}

#[test]
fn a_call_with_only_invalid_replies_ends_soon_and_says_why() {
    let mut bench = TableWithRequest::new();
    bench.hear(b"rubbish", 1);
    bench.hear(&bytes(|reply| reply.agent = "rpcutil".to_owned()), 2);
    assert_eq!(bench.expire(2), [], "two seconds of grace from the first");
    match bench.expire(3).as_slice() {
        [(7, LinkError::Malformed { reason })] => {
            assert!(reason.contains("rpcutil"), "the last reason: {reason}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_invalid_reply_never_extends_the_deadline() {
    let mut bench = TableWithRequest::new();
    bench.hear(b"rubbish", 21);
    assert_eq!(bench.expire(22).len(), 1);
}

#[test]
fn a_request_without_reply_expires_at_its_deadline() {
    let mut bench = TableWithRequest::new();
    assert_eq!(bench.expire(21), []);
    assert_eq!(bench.expire(22), [(7, LinkError::TimedOut { after: DEADLINE })]);
    assert!(matches!(bench.hear(&bytes(|_| {}), 23), ReplyOutcome::Late));
}

#[test]
fn the_same_reply_twice_is_no_conflict() {
    let mut bench = TableWithRequest::new();
    bench.hear(&bytes(|_| {}), 1);
    assert_eq!(bench.hear(&bytes(|_| {}), 2), ReplyOutcome::Repeated);
    assert!(!bench.flag.is_raised());
}

#[test]
fn a_second_different_reply_is_a_conflict() {
    let mut bench = TableWithRequest::new();
    bench.hear(&bytes(|_| {}), 1);
    let heard = bench.hear(&bytes(|reply| reply.payload = b"two".to_vec()), 2);
    assert!(matches!(heard, ReplyOutcome::Conflict { action: "jwt", .. }), "{heard:?}");
    assert!(bench.flag.is_raised());
}

#[test]
fn answered_requests_are_removed_after_their_attempt() {
    let mut bench = TableWithRequest::new();
    bench.hear(&bytes(|_| {}), 1);
    assert_eq!(bench.table.remembered(), 1);
    bench.flag = ConflictFlag::new();
    assert_eq!(bench.hear(&bytes(|reply| reply.payload = b"two".to_vec()), 2), ReplyOutcome::Late);
    bench.expire(3);
    assert_eq!(bench.table.remembered(), 0);
}

#[test]
fn requests_of_ended_attempts_are_removed() {
    let mut bench = TableWithRequest::new();
    bench.hear(&bytes(|_| {}), 1);
    bench.flag = ConflictFlag::new();
    bench.expire(3);
    assert_eq!(bench.table.remembered(), 0);
}

#[test]
fn answered_requests_are_removed_after_a_while() {
    let mut bench = TableWithRequest::new();
    bench.hear(&bytes(|_| {}), 1);
    bench.expire(60);
    assert_eq!(bench.table.remembered(), 1);
    bench.expire(61);
    assert_eq!(bench.table.remembered(), 0);
}

#[test]
fn a_late_reply_is_recorded_once() {
    let mut bench = TableWithRequest::new();
    assert_eq!(bench.expire(22).len(), 1);
    assert_eq!(bench.flag.late("jwt"), 0);
    assert!(matches!(bench.hear(b"rubbish", 23), ReplyOutcome::Rejected { .. }));
    assert_eq!(bench.hear(&bytes(|_| {}), 30), ReplyOutcome::Late);
    assert_eq!((bench.flag.late("jwt"), bench.flag.late("gen25519")), (1, 0));
    assert_eq!(bench.hear(&bytes(|_| {}), 31), ReplyOutcome::Late);
    assert_eq!(bench.flag.late("jwt"), 1, "the same one again");
    assert!(!bench.flag.is_raised());
    bench.flag = ConflictFlag::new();
    bench.expire(100);
    assert_eq!(bench.table.remembered(), 0);
}

#[test]
fn the_number_of_decoded_replies_is_limited() {
    let mut bench = TableWithRequest::new();
    for _ in 0..MAX_DECODED_REPLIES {
        assert!(matches!(bench.hear(b"rubbish", 1), ReplyOutcome::Rejected { .. }));
    }
    assert_eq!(bench.hear(b"rubbish", 1), ReplyOutcome::Excess);
}

#[test]
fn a_full_table_rejects_the_request() {
    let mut bench = TableWithRequest::new();
    bench.table = PendingRequests::new(Generation::V1, 1, GRACE, DEADLINE);
    assert!(bench.register(ID));
    assert!(!bench.register(OTHER_ID));
    bench.table.withdraw(ID);
    assert!(bench.register(OTHER_ID));
}

#[test]
fn a_lost_connection_shortens_deadlines_but_replies_are_accepted() {
    let mut bench = TableWithRequest::new();
    assert!(bench.register(OTHER_ID));
    bench.table.shorten_deadlines(Duration::from_secs(8), bench.start + Duration::from_secs(1));
    assert!(matches!(bench.hear(&bytes(|_| {}), 5), ReplyOutcome::Answered { .. }));
    assert_eq!(bench.expire(8), []);
    assert_eq!(bench.expire(9).len(), 1);
}
