//! Answers an operator's `diff --live`: has the proposed files rendered, and passes on the engine's encrypted result.
//!
//! The engine decides whether a request is answered. The client verifies it too, because it would otherwise render
//! anybody's templates with this machine's secrets.

use std::time::Duration;

use quartermaster_mesh_proto::live_preview::{
    PreviewEnvelope, PreviewInputs, PreviewReply, PreviewRequest, RenderedPreview, reply_purpose,
};
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::rollout::SignedText;

use super::Settings;
use crate::client::engine::ask_for_preview;
use crate::client::{Node, preview};
use crate::signer::SigningNkey;

/// How long a request waits for a client that has just started.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn reply(
    node: &Node,
    settings: &Settings,
    pins: &[PublicNkey],
    key: &SigningNkey,
    envelope: PreviewEnvelope,
) -> SignedText {
    let purpose = reply_purpose(&envelope.request);
    let reply = ask_engine(node, settings, pins, key, envelope).await;
    key.sign_record(&purpose, &reply.unwrap_or_else(PreviewReply::Refused))
}

/// The error is a reason for the operator, which the broker can read.
async fn ask_engine(
    node: &Node,
    settings: &Settings,
    pins: &[PublicNkey],
    key: &SigningNkey,
    PreviewEnvelope { request: signed, inputs }: PreviewEnvelope,
) -> Result<PreviewReply, String> {
    let request = PreviewRequest::open(&signed, pins, &node.name, node.timers.now().wall)
        .map_err(|refusal| refusal.to_string())?;
    if Digest::of(&inputs.0).hex() != request.inputs_sha256 {
        return Err("the templates and values do not belong to the request".to_owned());
    }
    let inputs = key.box_key().open(&inputs.0).ok().and_then(|text| decode::<PreviewInputs>(&text).ok());
    let inputs = inputs.ok_or("the client cannot decrypt or read the templates and values")?;

    let ready = async {
        let _ = node.has_assignments.subscribe().wait_for(|is_loaded| *is_loaded).await;
        let _ = node.has_config.subscribe().wait_for(|is_loaded| *is_loaded).await;
    };
    let loaded = tokio::time::timeout(READY_TIMEOUT, ready).await;
    loaded.map_err(|_| "the client has not loaded the machine's assignments and values yet: try again")?;

    let modules = preview::render(node, &request, &inputs).await;
    let reply =
        ask_for_preview(&settings.socket, &node.name, RenderedPreview { request: signed, modules }).await;
    reply.ok_or_else(|| {
        "the client gets no reply from the machine's engine: check that it is running".to_owned()
    })
}
