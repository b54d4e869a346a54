//! Encodes the replies of servers, with their malformations.

use quartermaster_proto::choria::Generation;
use quartermaster_proto::choria::envelope::{OpenRequest, Reply, seal_reply, seal_signed_reply};
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::time::WallClock;
use serde_json::{Value, json};

use super::agents::Refusal;
use super::malformation::{Malformation, ReplyChange, outputs};
use super::server::EmulatedServer;

/// The RPC payload of a reply; `None` for no reply. The outputs are JSON text, so that numbers keep their digits.
pub(super) fn payload(action: &str, result: &Result<String, Refusal>) -> Option<Vec<u8>> {
    let (code, text, data) = match result {
        Ok(outputs) => (0, "OK", outputs.as_str()),
        Err(Refusal::Error(code, text)) => (*code, text.as_str(), "{}"),
        Err(Refusal::Silent) => return None,
    };
    let (action, text) = (json!(action), json!(text));
    let payload =
        format!("{{\"action\":{action},\"statuscode\":{code},\"statusmsg\":{text},\"data\":{data}}}");
    Some(payload.into_bytes())
}

/// A different but valid payload, as if another sender replied too.
pub(super) fn other_payload(payload: &[u8]) -> Option<Vec<u8>> {
    let mut value: Value = serde_json::from_slice(payload).ok()?;
    value.get_mut("data")?.as_object_mut()?.insert("answered_by".to_owned(), json!("another"));
    serde_json::to_vec(&value).ok()
}

/// Encodes `payload` as the reply to `open`.
pub(super) fn seal(
    server: &EmulatedServer,
    open: &OpenRequest,
    payload: Vec<u8>,
    malformation: Option<Malformation>,
    now: WallClock,
) -> Vec<u8> {
    let mut reply = Reply {
        request: open.request.id.clone(),
        sender: server.current_identity().to_owned(),
        agent: open.request.agent.clone(),
        time: now,
        payload,
    };
    let settings = server.settings();
    let change = malformation.map(Malformation::change);
    match &change {
        Some(ReplyChange::Reply(change)) => change(&mut reply),
        Some(ReplyChange::Outputs(_, change)) => outputs(&mut reply, change),
        Some(ReplyChange::Output(_, name, value)) => set_output(&mut reply, name, value),
        Some(ReplyChange::Token(token)) => {
            if let Some(token) = token(&settings.network) {
                set_output(&mut reply, "jwt", &token);
            }
        }
        Some(ReplyChange::Request(_) | ReplyChange::Frame(_)) | None => {}
    }
    let hop = settings.brokers.first().map_or("", String::as_str);
    let hop = Some([hop, &reply.sender, hop]);
    let frame = match server.memory.serving.as_ref().and_then(|serving| serving.login.as_ref()) {
        Some((token, seed)) if open.generation == Generation::V2 => {
            seal_signed_reply(&reply, &SigningKey::from_seed(seed), token, hop)
        }
        // Protocol 1 can't carry a payload that isn't text. Such a reply is sent empty, which is malformed too.
        _ => seal_reply(open.generation, &reply, hop).unwrap_or_default(),
    };
    if let Some(ReplyChange::Frame(change)) = change { change(frame) } else { frame }
}

fn set_output(reply: &mut Reply, name: &str, value: &str) {
    outputs(reply, |outputs| {
        outputs.insert(name.to_owned(), value.into());
    });
}
