//! Tests with responses of HashiCorp's key-value plugin and of the server in front of it.

use super::wire::{VersionOrder, done, metadata, names, read, write, written};
use super::*;
use crate::vault::{ExternalError, ExternalMetadata, ExternalValue, ExternalVersion, SecretValue};

fn envelope(data: &str) -> String {
    format!(
        r#"{{"request_id":"8f1c","lease_id":"","renewable":false,"lease_duration":0,"data":{data},"wrap_info":null,"warnings":null,"auth":null}}"#
    )
}

fn version(number: u64, deleted: &str) -> String {
    format!(
        r#"{{"created_time":"2026-11-29T18:00:0{number}.123Z","custom_metadata":null,"deletion_time":"{deleted}","destroyed":false,"version":{number}}}"#
    )
}

fn external(number: u64) -> ExternalVersion {
    ExternalVersion { number, created: format!("2026-11-29T18:00:0{number}.123Z") }
}

fn value(bytes: &[u8]) -> SecretValue {
    SecretValue::new(bytes.to_vec())
}

#[track_caller]
fn check_read(status: u16, body: &str, expected: Result<ExternalValue, &str>) {
    match (read(status, body.as_bytes()), expected) {
        (Ok(found), Ok(expected)) => assert_eq!(found, expected),
        (Err(error), Err(says)) => assert!(format!("{error:?}").contains(says), "{error:?}"),
        (found, expected) => panic!("{found:?}, not {expected:?}"),
    }
}

#[test]
fn a_value_is_text_or_bytes() {
    let with = |members: &str| envelope(&format!(r#"{{"data":{members},"metadata":{}}}"#, version(3, "")));
    let found = |bytes: &[u8]| Ok(ExternalValue::Found { value: value(bytes), version: external(3) });
    check_read(200, &with(r#"{"value":"a\nb","note":1}"#), found(b"a\nb"));
    check_read(200, &with(r#"{"value":""}"#), found(b""));
    check_read(200, &with(r#"{"value":"AP8=","encoding":"base64"}"#), found(b"\0\xff"));
    check_read(200, &with(r#"{"value":"?","encoding":"base64"}"#), Err("Refused"));
    check_read(200, &with(r#"{"value":"x","encoding":"rot13"}"#), Err("Refused"));
    check_read(200, &with(r#"{"password":"x"}"#), Err("no string field `value`"));
    check_read(200, &with(r#"{"value":7}"#), Err("no string field `value`"));
}

#[test]
fn only_a_name_that_is_not_there_is_absent() {
    let deleted = envelope(&format!(r#"{{"data":null,"metadata":{}}}"#, version(2, "2026-11-29T18:00:05Z")));
    check_read(404, &deleted, Ok(ExternalValue::Absent { last: 2 }));
    check_read(404, r#"{"errors":[]}"#, Ok(ExternalValue::Absent { last: 0 }));
    for (status, body, says) in [
        (
            404,
            r#"{"errors":["no handler for route \"other/data/x\". route entry not found."]}"#,
            "Unavailable",
        ),
        (404, "{}", "Unavailable"),
        (404, "<html>not found</html>", "Unavailable"),
        (503, r#"{"errors":["Vault is sealed"]}"#, "Vault is sealed"),
        (500, r#"{"errors":["internal error"]}"#, "Unavailable"),
        (502, "bad gateway", "Unavailable"),
        (429, r#"{"errors":["request path \"x\": rate limit quota exceeded"]}"#, "Unavailable"),
        (307, "", "Unavailable"),
        (400, r#"{"errors":["missing client token"]}"#, "Unavailable"),
        (403, r#"{"errors":["permission denied"]}"#, "Refused"),
        (200, "", "Unavailable"),
        (200, r#"{"data":{"value":"x"}}"#, "Unavailable"),
    ] {
        check_read(status, body, Err(says));
        if status != 200 {
            assert!(
                metadata(status, body.as_bytes()).is_err() && names(status, body.as_bytes()).is_err(),
                "{body}"
            );
        }
    }
}

#[test]
fn metadata_says_which_version_a_value_has() {
    let with = |second: &str| {
        let versions = format!(r#"{{"1":{},"2":{}}}"#, version(1, ""), version(2, second));
        envelope(&format!(
            r#"{{"cas_required":false,"current_version":2,"oldest_version":0,"versions":{versions}}}"#
        ))
    };
    let found = |body: &str| metadata(200, body.as_bytes()).unwrap();
    assert_eq!(found(&with("")), ExternalMetadata { last: 2, version: Some(external(2)) });
    assert_eq!(found(&with("2026-11-29T18:00:05Z")), ExternalMetadata { last: 2, version: None });
    assert_eq!(
        found(&envelope(r#"{"current_version":0,"versions":{}}"#)),
        ExternalMetadata { last: 0, version: None }
    );
    assert_eq!(metadata(404, br#"{"errors":[]}"#), Ok(ExternalMetadata { last: 0, version: None }));
    assert_eq!(names(200, envelope(r#"{"keys":["a/","b"]}"#).as_bytes()).unwrap(), ["a/", "b"]);
    assert_eq!(names(404, br#"{"errors":[]}"#), Ok(Vec::new()));
}

#[test]
fn a_value_is_written_over_the_version_that_is_named() {
    let text = |value: &SecretValue, last| String::from_utf8(write(value, last).to_vec()).unwrap();
    assert_eq!(text(&value(b"a\"b"), 4), r#"{"options":{"cas":4},"data":{"value":"a\"b"}}"#);
    assert_eq!(
        text(&value(b"\0\xff"), 0),
        r#"{"options":{"cas":0},"data":{"value":"AP8=","encoding":"base64"}}"#
    );
    assert_eq!(written(200, envelope(&version(5, "")).as_bytes()), Ok(external(5)));
    let raced = br#"{"errors":["check-and-set parameter did not match the current version"]}"#;
    assert_eq!(written(400, raced), Err(ExternalError::Conflict));
    assert_eq!(done(204, b""), Ok(()));
    assert!(matches!(done(403, b"{}"), Err(ExternalError::Refused(_))));
}

#[test]
fn a_version_is_older_only_by_its_number_and_its_time() {
    let at = |number, created: &str| ExternalVersion { number, created: created.to_owned() };
    let held = at(4, "2026-11-29T18:00:00.5Z");
    assert_eq!(held.compare(None), VersionOrder::Newer);
    assert_eq!(held.compare(Some(&held)), VersionOrder::Same);
    assert_eq!(at(5, "2026-11-29T17:00:00Z").compare(Some(&held)), VersionOrder::Newer);
    assert_eq!(at(3, "2026-11-29T18:00:00.25Z").compare(Some(&held)), VersionOrder::Older);
    // All versions were deleted, and the numbers start again.
    assert_eq!(at(1, "2026-11-29T18:00:01Z").compare(Some(&held)), VersionOrder::Newer);
}

#[test]
fn values_cross_no_network_in_the_clear() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    std::fs::write(&file, "t").unwrap();
    let made = |address: &str, mount: &str| {
        KvClient::new(KvSettings::new(
            address.to_owned(),
            mount.to_owned(),
            KvAuth::Token { file: file.clone() },
        ))
    };
    assert!(matches!(made("https://bao.example:8200", "secret"), Err(KvConfigError::TooOpen { .. })));
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(&file, private).unwrap();
    for good in [
        "https://bao.example:8200",
        "https://bao.example/prefix/",
        "http://127.0.0.1:8200",
        "http://[::1]:8200",
    ] {
        assert!(made(good, "team/secret").is_ok(), "{good}");
    }
    for bad in
        ["http://bao.example:8200", "ftp://bao.example", "bao.example:8200", "https://u:p@bao.example", ""]
    {
        assert!(matches!(made(bad, "secret"), Err(KvConfigError::Address(_))), "{bad}");
    }
    for bad in ["", "a//b", "../sys", "/secret"] {
        assert!(matches!(made("https://bao.example", bad), Err(KvConfigError::Mount(_))), "{bad}");
    }
}
