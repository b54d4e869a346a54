//! Fuzz targets for the mesh, like those of [`quartermaster_proto::fuzzing`].
//!
//! Each target gives arbitrary bytes to a group of parsers. What a parser accepts must survive a round trip,
//! and its errors must be safe to print. A target reports a finding by panicking.

use quartermaster_proto::fuzzing::{Body, assert_printable};

use crate::accounts::Account;
use crate::ask::{ConfigChanged, ConfigRequest};
use crate::engine_socket::{Reply, Request};
use crate::join::{JoinRequest, RenewRequest};
use crate::key::{self, ConfigKey};
use crate::message::{decode, encode};
use crate::nkey::PublicNkey;
use crate::plan::{Planned, read_assignment, read_module_file};
use crate::records::{Bound, CollectionItem, Need};
use crate::registry::RegistryEntry;
use crate::report::Report;
use crate::revision::{AssignmentScope, BatchRequest, Manifest, SecretContext};
use crate::rollout::ModuleHealth;
use crate::transition::Transition;
use crate::value::Json;
use crate::vault::{GetReply, GetRequest, PutReply, PutRequest, SecretChanged, SecretName};
use crate::{esc, signature, unesc};

/// All fuzz targets of the mesh.
pub const BODIES: [Body; 5] = [
    ("mesh_keys", mesh_keys),
    ("mesh_plan", mesh_plan),
    ("mesh_values", mesh_values),
    ("mesh_messages", mesh_messages),
    ("mesh_fill", mesh_fill),
];

/// Names, keys and accounts stay the same when parsed and written again.
pub(crate) fn mesh_keys(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };

    let token = esc(text);
    assert_eq!(unesc(&token).as_deref(), Some(text).filter(|text| !text.is_empty()));
    if let Some(back) = unesc(text) {
        assert_eq!(esc(&back), text);
    }

    if let Some([node, module]) = key::parts::<2>(text) {
        assert_eq!(key::module_key(&node, &module).as_deref(), Ok(text));
    }

    // A name with plain dots is accepted, but written with escapes, so it has no exact round trip.
    if let Some(ConfigKey { node, module, name, dotted: false }) = ConfigKey::read(text) {
        assert_eq!(key::config_key(&node, &module, &name).as_deref(), Ok(text));
    }

    match text.parse::<SecretName>() {
        Ok(name) => assert_eq!(name.to_string(), text),
        Err(fault) => assert_printable(&fault),
    }
    match Account::parse(text) {
        Ok(account) => assert_eq!(account.name(), text),
        Err(fault) => assert_printable(&fault),
    }
    match text.parse::<PublicNkey>() {
        Ok(key) => assert_eq!(key.to_string(), text),
        Err(error) => assert_printable(&error),
    }

    if let Some(transition) = Transition::read(text) {
        assert_eq!(decode(&encode(&transition)), Ok(transition));
    }
    if let Err(error) = signature::verify(Some(text), &[], "a", b"") {
        assert_printable(&error);
    }
}

/// Plans stay the same when encoded and decoded again. Errors and unknown fields are printable.
pub(crate) fn mesh_plan(bytes: &[u8]) {
    match read_assignment("web1.forge", bytes) {
        Ok((assignment, unknown)) => {
            assert!(unknown.iter().all(|place| !place.contains(char::is_control)), "{unknown:?}");
            if let Planned::Unreadable(fault) = &assignment.planned {
                // An invalid plan is left out when its assignment is encoded, so it can't come back.
                assert_printable(fault);
                return;
            }
            let again = read_assignment("web1.forge", &assignment.encode());
            assert_eq!(again, Ok((assignment, vec![])));
        }
        Err(fault) => assert_printable(&fault),
    }

    if let Err(fault) = read_module_file(bytes) {
        assert_printable(&fault);
    }
}

/// Values and bucket entries stay the same when encoded and decoded again.
pub(crate) fn mesh_values(bytes: &[u8]) {
    match Json::from_bucket(bytes) {
        Ok(value) => {
            assert_eq!(Json::from_bucket(value.get().as_bytes()), Ok(value.clone()));
            if let Err(error) = value.text() {
                assert_printable(&error);
            }
        }
        Err(error) => assert_printable(&error),
    }

    match Bound::read(bytes) {
        Ok(bound) => assert_eq!(Bound::read(&bound.encode()), Ok(bound)),
        Err(fault) => assert_printable(&fault),
    }
    match CollectionItem::read("web1.c.forge", bytes) {
        Ok(item) => assert_eq!(CollectionItem::read("web1.c.forge", &item.encode()), Ok(item)),
        Err(fault) => assert_printable(&fault),
    }
    match Need::read(bytes) {
        Ok(need) => assert_eq!(Need::read(&need.encode()), Ok(need)),
        Err(fault) => assert_printable(&fault),
    }

    for kind in ["config", "secret", "dir"] {
        match RegistryEntry::read(kind, bytes) {
            Ok(entry) => assert_eq!(RegistryEntry::read(kind, &entry.encode()), Ok(entry)),
            Err(fault) => assert_printable(&fault),
        }
    }

    // Any result is fine, as long as it doesn't panic.
    let _ = super::misdirected::is_broker_answer(bytes);
}

/// Messages between the mesh's programs stay the same when encoded and decoded again.
pub(crate) fn mesh_messages(bytes: &[u8]) {
    fn check_round_trip<T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug>(
        bytes: &[u8],
    ) {
        match decode::<T>(bytes) {
            Ok(message) => assert_eq!(decode(&encode(&message)), Ok(message)),
            Err(fault) => assert_printable(&fault),
        }
    }

    check_round_trip::<JoinRequest>(bytes);
    check_round_trip::<RenewRequest>(bytes);
    check_round_trip::<super::relay::ReadRequest>(bytes);
    check_round_trip::<ModuleHealth>(bytes);
    check_round_trip::<Manifest>(bytes);
    check_round_trip::<super::version::MachineVersions>(bytes);
    check_round_trip::<AssignmentScope>(bytes);
    check_round_trip::<SecretContext>(bytes);
    check_round_trip::<BatchRequest>(bytes);
    check_round_trip::<super::rollout::HealthRequest>(bytes);
    check_round_trip::<super::status_poll::StatusPollReply>(bytes);
    check_round_trip::<super::status_poll::RecheckReply>(bytes);
    check_round_trip::<super::live_preview::PreviewRequest>(bytes);
    check_round_trip::<super::live_preview::PreviewInputs>(bytes);
    check_round_trip::<super::live_preview::RenderedPreview>(bytes);
    check_round_trip::<super::live_preview::PreviewReply>(bytes);
    check_round_trip::<super::live_preview::PreviewResult>(bytes);

    vault_messages(bytes);
    client_messages(bytes);
}

fn vault_messages(bytes: &[u8]) {
    match GetRequest::read(bytes) {
        Ok(request) => assert_eq!(GetRequest::read(&request.encode()), Ok(request)),
        Err(fault) => assert_printable(&fault),
    }
    match GetReply::read(bytes) {
        Ok(reply) => assert_eq!(GetReply::read(&reply.encode()), Ok(reply)),
        Err(fault) => assert_printable(&fault),
    }

    match PutRequest::read(bytes) {
        Ok(request) => assert_eq!(PutRequest::read(&request.encode()), Ok(request)),
        Err(fault) => assert_printable(&fault),
    }
    match PutReply::read(bytes) {
        Ok(reply) => assert_eq!(PutReply::read(&reply.encode()), Ok(reply)),
        Err(fault) => assert_printable(&fault),
    }

    match SecretChanged::read(bytes) {
        // Times are written in milliseconds, so only the second round trip is exact.
        Ok(changed) => {
            let Ok(once) = SecretChanged::read(&changed.encode()) else {
                unreachable!("what we write is read")
            };
            assert_eq!(SecretChanged::read(&once.encode()), Ok(once));
        }
        Err(fault) => assert_printable(&fault),
    }
}

fn client_messages(bytes: &[u8]) {
    match ConfigRequest::read(bytes) {
        Ok(ask) => assert_eq!(ConfigRequest::read(&ask.encode()), Ok(ask)),
        Err(error) => assert_printable(&error),
    }
    match ConfigChanged::read(bytes) {
        Ok(changed) => assert_eq!(ConfigChanged::read(&changed.encode()), Ok(changed)),
        Err(fault) => assert_printable(&fault),
    }

    match Report::read(bytes) {
        Ok(report) => {
            let Ok(once) = Report::read(&report.encode()) else { unreachable!("what we write is read") };
            assert_eq!(Report::read(&once.encode()), Ok(once));
        }
        Err(fault) => assert_printable(&fault),
    }
}

/// Requests and replies on the engine's socket.
pub(crate) fn mesh_fill(bytes: &[u8]) {
    match Request::read(bytes) {
        Ok(request) => {
            let line = request.encode();
            assert_eq!(line.split(|byte| *byte == b'\n').count(), 2, "one line");
            assert_eq!(Request::read(&line), Ok(request));
        }
        Err((_, fault)) => assert_printable(&fault),
    }

    match Reply::read(bytes) {
        Ok(reply) => drop(reply.encode()),
        Err(fault) => assert_printable(&fault),
    }
}
