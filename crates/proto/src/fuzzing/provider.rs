//! Fuzz targets for the provider protocol: the JSON Lines that we exchange with programs that run actions for
//! us. Each function takes arbitrary bytes, and panics if the property in its comment doesn't hold.

use quartermaster_kit::provider::{
    Decoded, Frame, Incoming, Limits, Lines, LogReader, Mask, NumberError, Overlong, Reply, Schema,
    SyntaxError, Type, Value, decode, decode_incoming, encode, encode_reply, excerpt, validate,
};
use serde::de::IgnoredAny;

use super::assert_printable;

/// Replies stay the same when encoded and decoded again. Interpreting one as the reply to any method returns
/// a result or a printable error.
pub(crate) fn provider_reply(bytes: &[u8]) {
    let decoded = match decode(bytes, &Limits::PROVIDER) {
        Ok(decoded) => decoded,
        Err(error) => {
            assert_printable(&error);
            let shown = excerpt(bytes, &Mask::default());
            assert!(!shown.contains(char::is_control) && shown.len() <= 10_000, "{shown:?}");
            return;
        }
    };
    decoded.warnings.iter().for_each(|warning| assert_printable(warning));

    let Frame::Reply(reply) = decoded.value else { return };
    let body = &reply.body;
    let endings = [
        body.clone().describe().map(drop),
        body.clone().configure(),
        body.clone().execute().map(drop),
        body.clone().ping(),
        body.clone().lookup().map(drop),
        body.clone().validate().map(drop),
    ];
    for error in endings.into_iter().filter_map(Result::err) {
        assert_printable(&error);
    }

    let Ok(line) = encode_reply(&reply, &Limits::PROVIDER) else { return };
    assert_eq!(line.split(|byte| *byte == b'\n').count(), 2, "one line");
    match decode(&line, &Limits::PROVIDER) {
        Ok(Decoded { value: Frame::Reply(Reply { id, body }), warnings }) => {
            assert!(warnings.is_empty() && id == reply.id && body == reply.body);
        }
        other => unreachable!("what we write is an answer: {other:?}"),
    }
}

/// Requests stay the same when encoded and decoded again.
pub(crate) fn provider_request(bytes: &[u8]) {
    match decode_incoming(bytes, &Limits::PROVIDER) {
        Ok(Incoming::Request(request)) => {
            if let Ok(line) = encode(&request, &Limits::PROVIDER) {
                assert_eq!(decode_incoming(&line, &Limits::PROVIDER), Ok(Incoming::Request(request)));
            }
        }
        Ok(_) => {}
        Err(error) => assert_printable(&error),
    }
}

/// Schemas stay the same when encoded and decoded again, and their text form contains no control characters.
pub(crate) fn provider_schema(bytes: &[u8]) {
    match Schema::from_probe(bytes) {
        Ok(read) => {
            let schema = read.value;

            let again = Schema::from_value(&schema.to_value());
            assert!(again.is_ok_and(|again| again.value == schema
                && again.value.to_value().to_canonical() == schema.to_value().to_canonical()));

            assert_eq!(schema.differences(&schema), [""; 0]);
            assert!(
                !schema.to_text().contains(|character: char| character.is_control() && character != '\n')
            );
            read.warnings.iter().for_each(|warning| assert_printable(warning));
        }
        Err(error) => assert_printable(&error),
    }
}

/// Types stay the same when printed and parsed again.
pub(crate) fn provider_type(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    match text.parse::<Type>() {
        Ok(ty) => {
            assert_eq!(ty.to_string().parse::<Type>().as_ref(), Ok(&ty));
            if let Err(complaints) = validate(&ty, &Value::from("text")) {
                for complaint in &complaints {
                    assert_printable(complaint);
                }
            }
        }
        Err(error) => assert_printable(&error),
    }
}

/// Accepts the same JSON as serde_json, except for our own limits. Values stay the same when encoded and
/// decoded again, and conversion to a type is idempotent.
pub(crate) fn provider_value(bytes: &[u8]) {
    const TYPES: [&str; 6] = [
        "string",
        "set(any)",
        "list(list(number))",
        "map(set(string))",
        "tuple([bool,any])",
        "object({a=optional(object({b=any})),b=optional(number)})",
    ];

    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let value = match Value::from_json(text, &Limits::PROVIDER) {
        Ok(value) => value,
        Err(error) => {
            assert_printable(&error);
            let exceeds_our_limits = matches!(
                error,
                SyntaxError::Limit(_) | SyntaxError::Number { source: NumberError::Exponent, .. }
            );
            assert!(
                exceeds_our_limits || serde_json::from_str::<IgnoredAny>(text).is_err(),
                "refused by us alone: {text:?}"
            );
            return;
        }
    };

    assert!(serde_json::from_str::<IgnoredAny>(text).is_ok(), "read by us alone: {text:?}");
    for json in [value.to_json(), value.to_canonical().to_string()] {
        assert_eq!(
            Value::from_json(&json, &Limits { max_bytes: usize::MAX, ..Limits::PROVIDER }),
            Ok(value.clone())
        );
    }

    for ty in TYPES.iter().filter_map(|ty| ty.parse::<Type>().ok()) {
        match validate(&ty, &value) {
            Ok(converted) => assert_eq!(validate(&ty, &converted), Ok(converted)),
            Err(complaints) => complaints.iter().for_each(|complaint| assert_printable(complaint)),
        }
    }
}

/// The size of the received chunks doesn't affect the resulting lines. No line exceeds the limit, and only
/// line ends are removed.
pub(crate) fn provider_lines(bytes: &[u8]) {
    // A small limit produces many lines from few bytes. Longer inputs would not test anything new.
    let bytes = bytes.get(..4_096).unwrap_or(bytes);
    let limit = bytes.first().map_or(1, |byte| usize::from(byte % 40) + 1);
    for overlong in [Overlong::Refuse, Overlong::Split] {
        let cut = |size: usize| {
            let mut lines = Lines::new(limit, overlong);
            let mut found = Vec::new();
            for chunk in bytes.chunks(size) {
                lines.push(chunk);
                found.extend(std::iter::from_fn(|| lines.next_line()));
                assert!(lines.held() <= limit + 1);
            }
            found.extend(std::iter::from_fn(|| lines.finish()));
            found
        };

        let whole = cut(bytes.len().max(1));
        assert!([1, 2, 5].iter().all(|size| cut(*size) == whole), "{bytes:?}");
        let lengths = whole.iter().flatten().map(bytes::Bytes::len);
        assert!(lengths.clone().all(|length| length <= limit));

        let is_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
        let kept: usize =
            whole.iter().flatten().map(|line| line.iter().filter(|byte| !is_end(byte)).count()).sum();
        let sent = bytes.iter().filter(|byte| !is_end(byte)).count();
        assert!(kept == sent || whole.iter().any(Result::is_err), "{kept} of {sent}");
    }
}

/// Every line of stderr can be read, and masked text doesn't contain secrets.
pub(crate) fn provider_log(bytes: &[u8]) {
    let mut log = LogReader::default();
    let secret: String = String::from_utf8_lossy(bytes).chars().take(3).collect();
    let mask = Mask::new([&Value::from(secret.as_str())]);
    for line in bytes.split(|byte| *byte == b'\n') {
        let shown = mask.text(&log.read(line).message);
        // Secrets are replaced by `***`, which may itself match one that has a star.
        assert!(secret.is_empty() || secret.contains('*') || !shown.contains(&secret), "{shown:?}");
        let shown = excerpt(line, &mask);
        assert!(!shown.contains(char::is_control), "{shown:?}");
    }
}
