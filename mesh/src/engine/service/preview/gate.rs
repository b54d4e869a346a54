//! Decides which requests for a live preview the engine answers, and makes the result unreadable for its client.
//!
//! The client is not trusted with the answer, but it chooses the contents that are compared. So each request is
//! answered only once while the engine runs, and the result is padded: otherwise a client could try many contents, and
//! learn from the length of the replies which one a file has.

use std::collections::BTreeMap;

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::live_preview::{
    Blob, ContentChange, MAX_RESULT, PreviewRequest, PreviewResult, RequestRefusal, VALID_SECONDS,
    reply_purpose,
};
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::rollout::SignedText;

use crate::sealed::seal;
use crate::signer::SigningNkey;

/// Maximum number of requests that are answered while they are valid.
const MAX_RECENT: usize = 4_096;
/// The length of a result is a multiple of this, in bytes.
const PADDING: usize = 4_096;

#[derive(Debug, thiserror::Error)]
pub(super) enum GateError {
    #[error(transparent)]
    Request(#[from] RequestRefusal),
    #[error("the request was replayed")]
    Repeated,
    #[error(
        "the request is older than the start of the engine: try again, and check that the clocks of the operator \
         and the machine agree"
    )]
    BeforeStart,
    #[error("the engine has answered too many previews: try again in {VALID_SECONDS} s")]
    TooMany,
    #[error("the result is larger than {MAX_RESULT} bytes even without contents: preview fewer modules")]
    TooLarge,
    #[error("the result cannot be encrypted for the key in the request")]
    Key,
}

/// The requests that were answered and are still valid.
pub(in crate::engine::service) struct AnsweredRequests {
    /// In Unix seconds. An earlier run of the engine may have answered an older request.
    started: i64,
    /// The time of each, by its `reply_purpose`.
    recent: BTreeMap<String, i64>,
}

impl AnsweredRequests {
    pub(in crate::engine::service) fn new(now: WallClock) -> Self {
        Self { started: now.seconds(), recent: BTreeMap::new() }
    }

    /// Verifies a request, and notes that it is answered.
    pub(super) fn admit(
        &mut self,
        signed: &SignedText,
        pins: &[PublicNkey],
        node: &str,
        now: WallClock,
    ) -> Result<PreviewRequest, GateError> {
        let request = PreviewRequest::open(signed, pins, node, now)?;
        if request.issued < self.started {
            return Err(GateError::BeforeStart);
        }

        self.recent.retain(|_, issued| issued.saturating_add_unsigned(VALID_SECONDS) >= now.seconds());
        if self.recent.len() >= MAX_RECENT {
            return Err(GateError::TooMany);
        }
        match self.recent.insert(reply_purpose(signed), request.issued) {
            Some(_) => Err(GateError::Repeated),
            None => Ok(request),
        }
    }
}

/// Signs, pads and encrypts the result of a request. If it is too large, the longest diffs are left out.
pub(super) fn seal_result(
    mut result: PreviewResult,
    signed: &SignedText,
    reply_key: &[u8; 32],
    key: &SigningNkey,
) -> Result<Blob, GateError> {
    let mut max_diff = MAX_RESULT;
    loop {
        for change in &mut result.paths {
            if change.diff.take_if(|diff| diff.len() >= max_diff).is_some() {
                change.content = ContentChange::TooLarge;
            }
        }

        let mut text = encode(&key.sign_record(&reply_purpose(signed), &result));
        if text.len() <= MAX_RESULT {
            text.resize(text.len().next_multiple_of(PADDING), b' ');
            return seal(reply_key, &text).map(Blob).map_err(|_| GateError::Key);
        }
        if max_diff == 0 {
            return Err(GateError::TooLarge);
        }
        max_diff /= 2;
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_mesh_proto::live_preview::{PathAction, PathChange, PathKind, REQUEST_PURPOSE};
    use quartermaster_mesh_proto::message::decode;
    use quartermaster_mesh_proto::signature::verify;

    use super::*;
    use crate::sealed::BoxKey;

    const START: i64 = 1_800_000_000;

    fn request(issued: i64) -> PreviewRequest {
        PreviewRequest {
            node: "web1".to_owned(),
            issued,
            reply_key: [1; 32],
            inputs_sha256: String::new(),
            modules: BTreeMap::new(),
        }
    }

    #[test]
    fn only_a_fresh_request_of_the_controller_is_answered_once() {
        let controller = SigningNkey::generate();
        let pins = [controller.public()];
        let sign = |issued| controller.sign_record(REQUEST_PURPOSE, &request(issued));
        let mut answered = AnsweredRequests::new(WallClock::from_seconds(START));
        let mut admit = |signed: &SignedText, pins: &[PublicNkey], node, after| {
            let admitted = answered.admit(signed, pins, node, WallClock::from_seconds(START + after));
            admitted.map_or_else(|error| error.to_string(), |_| "admitted".to_owned())
        };

        let good = sign(START);
        let other_reply_key = SignedText { text: good.text.replace("[1,", "[2,"), ..good.clone() };
        let untrusted = SigningNkey::generate().sign_record(REQUEST_PURPOSE, &request(START));
        let subject = "$KV.mesh-controller_assignments.web1.app";
        let assignment = controller.sign_record(subject, &request(START));

        for (signed, pins, node, after, says) in [
            (&untrusted, pins.as_slice(), "web1", 0, "not trusted"),
            (&good, &[], "web1", 0, "not trusted"),
            (&other_reply_key, &pins, "web1", 0, "signature is not valid"),
            (&assignment, &pins, "web1", 0, "signature is not valid"),
            (&good, &pins, "web2", 0, "another machine"),
            (&good, &pins, "web1", 301, "expired"),
            (&sign(START + 301), &pins, "web1", 0, "clocks"),
            (&sign(START - 1), &pins, "web1", 0, "older than the start"),
            (&good, &pins, "web1", 1, "admitted"),
            (&good, &pins, "web1", 300, "replayed"),
            (&sign(START + 1), &pins, "web1", 300, "admitted"),
        ] {
            let said = admit(signed, pins, node, after);
            assert!(said.contains(says), "`{says}` is not in: {said}");
        }
        assert!(verify(Some(&good.signature), &pins, subject, good.text.as_bytes()).is_err());
    }

    #[test]
    fn a_result_is_signed_padded_encrypted_and_limited() {
        let (engine, operator) = (SigningNkey::generate(), BoxKey::generate());
        let signed = engine.sign_record(REQUEST_PURPOSE, &request(START));
        let sealed = |diffs: &[usize]| {
            let change = |length: &usize| PathChange {
                path: "/etc/motd".to_owned(),
                module: "app".to_owned(),
                kind: PathKind::File,
                action: PathAction::Change,
                before: None,
                after: None,
                content: ContentChange::Shown,
                diff: Some("x".repeat(*length)),
                note: None,
                held_back: false,
            };
            let result =
                PreviewResult { paths: diffs.iter().map(change).collect(), ..PreviewResult::default() };
            seal_result(result, &signed, &operator.public(), &engine).map(|sealed| sealed.0)
        };

        let small = sealed(&[40]).unwrap();
        assert_eq!(small.len(), sealed(&[]).unwrap().len());
        assert!(!String::from_utf8_lossy(&small).contains("/etc/motd"));

        let large = sealed(&[400_000, 40, 200_000]).unwrap();
        assert!(large.len() < 525_000);
        let text: SignedText = decode(&operator.open(&large).unwrap()).unwrap();
        let result: PreviewResult = text.open(&[engine.public()], &reply_purpose(&signed)).unwrap();
        let contents: Vec<_> = result.paths.iter().map(|change| change.content).collect();
        assert_eq!(contents, [ContentChange::TooLarge, ContentChange::Shown, ContentChange::Shown]);

        assert!(matches!(sealed(&vec![0; 4_000]), Err(GateError::TooLarge)));
    }
}
