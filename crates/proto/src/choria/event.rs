//! Lifecycle events in both encodings. Choria's processes publish them when they start, stop or change, and a startup
//! event tells the provisioner that a server waits for it.

use std::{borrow::Cow, fmt};

use quartermaster_kit::json::{self, JsonError, Limits, Object};
use quartermaster_kit::named_enum;
use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};

const EVENT_SOURCE: &str = "io.choria.lifecycle";
const PROTOCOL_PREFIX: &str = "io.choria.lifecycle.v1.";

named_enum! {
    pub enum EventKind {
        Startup = "startup",
        Shutdown = "shutdown",
        /// A host wrote the configuration that it received.
        Provisioned = "provisioned",
        /// A process is still running.
        Alive = "alive",
        /// A host replaced its own executable.
        Upgraded = "upgraded",
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EventFormat {
    /// Inside a CloudEvent 1.0. The default of servers.
    CloudEvent,
    /// Without an envelope. Used by the provisioner's own startup event, and by servers configured for the
    /// old format.
    Choria,
}

/// A lifecycle event. Received events are untrusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    /// A version 4 UUID.
    pub id: String,
    /// The identity of the process or host.
    pub identity: String,
    /// The type of process: `provision_mode_server`, `server`, `provisioner`, …
    pub component: String,
    /// Unix seconds.
    pub timestamp: i64,
    /// Software version (in startup, alive and upgraded events).
    pub version: Option<String>,
    /// Software version after an upgrade.
    pub new_version: Option<String>,
}

/// Why a lifecycle event was refused. Received text in messages is escaped and shortened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EventError {
    #[error("cannot decode the lifecycle event")]
    Json(#[source] JsonError),
    #[error("the message is neither a lifecycle event nor a CloudEvent that contains one")]
    Unsupported,
    #[error("unknown event protocol `{found}`")]
    Kind { found: String },
}

#[derive(Serialize, Deserialize)]
struct EventDocument<'a> {
    #[serde(borrow)]
    protocol: Cow<'a, str>,
    id: Cow<'a, str>,
    identity: Cow<'a, str>,
    component: Cow<'a, str>,
    timestamp: i64,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    version: Option<Cow<'a, str>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    new_version: Option<Cow<'a, str>>,
}

#[derive(Serialize)]
struct CloudEvent<'a> {
    specversion: &'static str,
    id: &'a str,
    source: &'static str,
    #[serde(rename = "type")]
    kind: &'a str,
    subject: &'a str,
    datacontenttype: &'static str,
    time: String,
    data: &'a EventDocument<'a>,
}

/// The fields that distinguish the encodings.
#[derive(Deserialize)]
struct EncodingMarkers<'a> {
    #[serde(default, borrow)]
    protocol: Cow<'a, str>,
    #[serde(default, borrow)]
    specversion: Cow<'a, str>,
    #[serde(default, borrow)]
    source: Cow<'a, str>,
}

#[derive(Deserialize)]
struct ReceivedCloudEvent<'a> {
    #[serde(borrow)]
    data: Object<EventDocument<'a>>,
}

pub fn encode(event: &Event, format: EventFormat) -> Vec<u8> {
    let protocol = format!("{PROTOCOL_PREFIX}{}", event.kind);
    let document = EventDocument {
        protocol: protocol.as_str().into(),
        id: event.id.as_str().into(),
        identity: event.identity.as_str().into(),
        component: event.component.as_str().into(),
        timestamp: event.timestamp,
        version: event.version.as_deref().map(Cow::Borrowed),
        new_version: event.new_version.as_deref().map(Cow::Borrowed),
    };

    let mut bytes = match format {
        EventFormat::Choria => json::to_secret_bytes(&document),
        EventFormat::CloudEvent => json::to_secret_bytes(&CloudEvent {
            specversion: "1.0",
            id: &event.id,
            source: EVENT_SOURCE,
            kind: &protocol,
            subject: &event.identity,
            datacontenttype: "application/json",
            time: rfc3339(event.timestamp),
            data: &document,
        }),
    };

    std::mem::take(&mut *bytes)
}

/// Decodes an event in either encoding, within [`Limits::EVENT`].
///
/// # Errors
/// [`EventError`]. Limits are checked before anything is allocated.
pub fn decode(bytes: &[u8]) -> Result<Event, EventError> {
    let markers: EncodingMarkers<'_> = json::object(bytes, &Limits::EVENT).map_err(EventError::Json)?;
    let document = if markers.protocol.starts_with(EVENT_SOURCE) {
        json::object::<EventDocument<'_>>(bytes, &Limits::EVENT).map_err(EventError::Json)?
    } else if markers.specversion == "1.0" && markers.source == EVENT_SOURCE {
        json::object::<ReceivedCloudEvent<'_>>(bytes, &Limits::EVENT).map_err(EventError::Json)?.data.0
    } else {
        return Err(EventError::Unsupported);
    };

    let kind = document
        .protocol
        .strip_prefix(PROTOCOL_PREFIX)
        .and_then(EventKind::from_name)
        .ok_or_else(|| EventError::Kind { found: escape_bounded(&document.protocol, 80) })?;

    Ok(Event {
        kind,
        id: document.id.into_owned(),
        identity: document.identity.into_owned(),
        component: document.component.into_owned(),
        timestamp: document.timestamp,
        version: document.version.map(Cow::into_owned),
        new_version: document.new_version.map(Cow::into_owned),
    })
}

/// Formats a time as RFC 3339 in UTC. Seconds outside the supported range become 1970-01-01.
fn rfc3339(seconds: i64) -> String {
    crate::date::try_rfc3339(seconds).unwrap_or_else(|| "1970-01-01T00:00:00Z".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(text: &str) -> String {
        let error = decode(text.as_bytes()).expect_err(text);
        match std::error::Error::source(&error) {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        }
    }

    fn document(protocol: &str) -> String {
        format!(r#"{{"protocol":"{protocol}","id":"i","identity":"n1","component":"server","timestamp":7}}"#)
    }

    #[test]
    fn every_kind_is_read_in_both_encodings() {
        for kind in EventKind::ALL {
            let plain = document(&format!("io.choria.lifecycle.v1.{kind}"));
            let cloud = format!(r#"{{"data":{plain},"specversion":"1.0","source":"io.choria.lifecycle"}}"#);

            for text in [plain, cloud] {
                let event = decode(text.as_bytes()).unwrap();
                assert_eq!((event.kind, event.identity.as_str(), event.timestamp), (kind, "n1", 7));
                assert_eq!((event.version, event.new_version), (None, None));
            }
        }
    }

    #[test]
    fn an_upgrade_carries_both_versions() {
        let text = r#"{"protocol":"io.choria.lifecycle.v1.upgraded","id":"i","identity":"n1","component":"c","timestamp":7,"version":"1","new_version":"2"}"#;
        let event = decode(text.as_bytes()).unwrap();
        assert_eq!((event.version.as_deref(), event.new_version.as_deref()), (Some("1"), Some("2")));
        assert_eq!(String::from_utf8(encode(&event, EventFormat::Choria)).unwrap(), text);
    }

    #[test]
    fn other_documents_are_told_from_events() {
        for text in [
            "{}",
            &document("choria:lifecycle:startup:1"),
            r#"{"specversion":"1.0","source":"elsewhere","data":{}}"#,
            r#"{"specversion":"0.3","source":"io.choria.lifecycle","data":{}}"#,
        ] {
            assert_eq!(
                fault(text),
                "the message is neither a lifecycle event nor a CloudEvent that contains one",
                "{text}"
            );
        }
    }

    #[test]
    fn unknown_kinds_are_refused_without_control_characters() {
        assert_eq!(
            fault(&document("io.choria.lifecycle.v1.x\\n\\u001b")),
            "unknown event protocol `io.choria.lifecycle.v1.x\\n\\u{1b}`"
        );
        assert_eq!(fault(&document("io.choria.lifecycle")), "unknown event protocol `io.choria.lifecycle`");
    }

    #[test]
    fn incomplete_events_are_refused() {
        let whole = document("io.choria.lifecycle.v1.startup");
        for field in ["id", "identity", "component", "timestamp"] {
            let text = whole.replace(&format!("\"{field}\":"), "\"x\":");
            assert!(
                fault(&text)
                    .starts_with(&format!("cannot decode the lifecycle event: missing field `{field}`")),
                "{text}"
            );
        }

        assert!(fault(&whole.replace('7', "7.5")).contains("invalid type floating"));
        assert!(fault(&whole.replace("\"n1\"", "null")).contains("invalid type null"));
        assert!(
            fault(r#"{"specversion":"1.0","source":"io.choria.lifecycle","data":[]}"#)
                .contains("expected an object")
        );
    }

    #[test]
    fn large_events_are_refused_unread() {
        let large = document(&"x".repeat(Limits::EVENT.max_bytes));
        assert!(fault(&large).contains("exceeds the limit of 65536"));
        assert!(fault(&"[".repeat(60_000)).contains("nested deeper than 16"));
        assert!(fault(&format!("[{}]", "0,".repeat(5_000))).contains("more than 2000 values"));
    }

    #[test]
    fn a_second_beyond_the_calendar_is_still_written() {
        for timestamp in [i64::MIN, i64::MAX] {
            assert_eq!(rfc3339(timestamp), "1970-01-01T00:00:00Z");
        }
        assert_eq!(rfc3339(1_795_976_737), "2026-11-29T18:25:37Z");
    }
}
