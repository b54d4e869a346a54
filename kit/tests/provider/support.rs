//! Short functions to create values.

use quartermaster_kit::provider::{Decoded, Frame, Limits, Members, Reply, Type, Value, decode};

/// Parses JSON like the result of a provider.
pub fn json(text: &str) -> Value {
    let line = format!("{{\"id\":1,\"result\":{text}}}");
    match decode(line.as_bytes(), &Limits::PROVIDER) {
        Ok(Decoded {
            value: Frame::Reply(Reply { body: quartermaster_kit::provider::Body::Result(value), .. }),
            ..
        }) => value,
        other => panic!("{text}: {other:?}"),
    }
}

/// A minimal schema as JSON, with these members added.
pub fn schema_text(more: &str) -> String {
    let comma = if more.is_empty() { "" } else { "," };
    format!(r#"{{"name":"a","version":"1","protocol":"1","actions":{{"do":{{}}}}{comma}{more}}}"#)
}

/// Parses a JSON object.
pub fn members(text: &str) -> Members {
    json(text).as_object().unwrap().clone()
}

pub fn ty(text: &str) -> Type {
    text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// Parses a provider's line, which must be a reply.
pub fn reply(line: &str) -> Reply {
    match decode(line.as_bytes(), &Limits::PROVIDER).unwrap_or_else(|error| panic!("{line}: {error}")).value {
        Frame::Reply(reply) => reply,
        other => panic!("{line}: {other:?}"),
    }
}
