//! What the broker has refused. Errors of the NATS protocol have no codes, so they are classified here, once.

use async_nats::{ClientError, ConnectErrorKind, Event, ServerError};
use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::relay::{NOTICE, PROBE, READ};

/// Maximum length of the text, in characters.
const MAX_TEXT: usize = 300;

#[derive(Debug, Clone)]
pub(super) struct Refusal {
    pub kind: RefusalKind,
    /// For people.
    pub text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefusalKind {
    /// The JWT is invalid or has expired. A machine then asks for a new one.
    Credentials,
    /// A reply to JetStream's flow control. The connection then reads without flow control.
    FlowControl,
    /// One of the subjects with which a machine reads streams through `quartermaster-mesh serve`. It then
    /// reads with a consumer instead.
    Relay,
    Other,
}

impl Refusal {
    pub(super) fn of(event: &Event) -> Option<Self> {
        let (kind, text) = match event {
            Event::ServerError(error) => (kind_of_server_error(error), error.to_string()),
            Event::ClientError(error) => (kind_of_connect_error(error), error.to_string()),
            _ => return None,
        };
        Some(Self { kind, text: escape_bounded(text.trim_start_matches("nats: "), MAX_TEXT) })
    }
}

fn kind_of_server_error(error: &ServerError) -> RefusalKind {
    let line = match error {
        ServerError::AuthorizationViolation => return RefusalKind::Credentials,
        ServerError::SlowConsumer(_) => return RefusalKind::Other,
        ServerError::Other(line) => line.to_lowercase(),
    };

    // A subject follows in quotes, and may contain any word.
    match line.split_once('"') {
        Some((_, subject)) if subject.starts_with("$js.fc.") => RefusalKind::FlowControl,
        Some((_, subject)) if [READ, NOTICE, PROBE].iter().any(|start| subject.starts_with(start)) => {
            RefusalKind::Relay
        }
        // The broker was too busy to check the JWT. Renewing it would only add to that.
        None if line.contains("authentication timeout") => RefusalKind::Other,
        None if line.contains("authentication") => RefusalKind::Credentials,
        _ => RefusalKind::Other,
    }
}

/// The library passes the kind of a failed connection attempt as its text.
fn kind_of_connect_error(error: &ClientError) -> RefusalKind {
    let login = ClientError::Other(ConnectErrorKind::AuthorizationViolation.to_string());
    if *error == login { RefusalKind::Credentials } else { RefusalKind::Other }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_are_not_taken_for_errors() {
        for (line, kind) in [
            ("User Authentication Expired", RefusalKind::Credentials),
            ("Authentication Timeout", RefusalKind::Other),
            (r#"Permissions Violation for Publish to "mesh-service.read.engine.a""#, RefusalKind::Relay),
            (r#"Permissions Violation for Publish to "$JS.FC.KV_a.b.c""#, RefusalKind::FlowControl),
            (
                r#"Permissions Violation for Publish to "prov.applied.web1.authentication""#,
                RefusalKind::Other,
            ),
        ] {
            assert_eq!(kind_of_server_error(&ServerError::Other(line.to_owned())), kind, "{line}");
        }
    }
}
