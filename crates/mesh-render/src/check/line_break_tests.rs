//! Values that end with a line break. `managed::tests::slow` has other programs read the results.

use super::tests::{render_secret, rendered};

#[test]
fn only_harmful_line_breaks_go() {
    for (format, template, secret, expected) in [
        ("ini", "[db]\npw = ${secret:v}\nport = 1\n", "abc\n", "[db]\npw = abc\n\nport = 1\n"),
        ("yaml", "pw: ${secret:v}", "abc\n", "pw: abc\n"),
        ("yaml", "pw: |\n  ${secret:v}\n", "abc\n", "pw: |\n  abc\n\n"),
        ("yaml", "pw: '${secret:v}'\n", "abc\n", "pw: 'abc'\n"),
        ("json", "{\"pin\": ${secret:v}}", "12\n", "{\"pin\": 12}"),
        ("ini", "PW=${secret:v}\n", "abc\r\n", "PW=abc\n"),
        ("ini", "[db]\r\npw = ${secret:v}\r\n", "abc\r\n", "[db]\r\npw = abc\r\n"),
        ("lines", "requirepass ${secret:v}\nport 1\n", "abc\n", "requirepass abc\nport 1\n"),
        ("env", "A=${secret:v}:${secret:v}\n", "abc\r\n", "A=abc:abc\n"),
        ("env", "A='${secret:v}'\nB=${secret:v}x\n", "abc\n", "A='abc\n'\nB=abcx\n"),
        ("toml", "key = '''\n${secret:v}'''\n", "a\nb\n", "key = '''\na\nb\n'''\n"),
        ("yaml", "url: u:${secret:v|chomp|urlencode}@db\n", "a b\n", "url: u:a%20b@db\n"),
    ] {
        let text =
            render_secret(format, template, secret.as_bytes()).map(|text| String::from_utf8(text).unwrap());
        assert_eq!(text.as_deref(), Ok(expected), "{template}");
    }
}

#[test]
fn lone_newline_is_no_empty_password() {
    assert!(render_secret("json", r#"{"pw": "${secret:v}"}"#, b"\n").is_err());
}

#[test]
fn many_secrets_lose_their_line_breaks() {
    let text = render_secret("lines", &"pw ${secret:v};\n".repeat(40), b"abc\n");
    assert_eq!(text, Ok("pw abc;\n".repeat(40).into_bytes()));
}

#[test]
fn final_newline_hides_no_injection() {
    for (format, template, secret) in [
        ("ini", "[db]\npw = ${secret:v}\n", "a\ncheck = off\n"),
        ("ini", "[db]\npw = ${secret:v}\n", "a\rcheck = off\r\n"),
        ("ini", "[db]\npw = ${secret:v}\nport = 1\n", "a\\\n"),
        ("env", "PW=${secret:v}\n", "$(id)\n"),
        ("lines", "pw ${secret:v}\n", "a\ncheck off\n"),
        ("yaml", "pw: ${secret:v}\n", "a\ncheck: off\n"),
        ("yaml", "pw: ${secret:v}\n", "a #b\n"),
        ("yaml", "pw: ${secret:v|chomp}\n", "a #b\n"),
        ("yaml", "pw: {{ secret.v | chomp }}\n", "a #b\n"),
    ] {
        let error = render_secret(format, template, secret.as_bytes()).unwrap_err();
        assert!(error.contains("filter"), "{secret:?}: {error}");
    }
}

#[test]
fn config_value_may_end_its_line() {
    let text = rendered("ini", "[db]\nhost = ${config:a}\nport = 1\n", &[("a", r#""db1\n""#)]);
    assert_eq!(text.as_deref(), Ok("[db]\nhost = db1\n\nport = 1\n"));
}

#[test]
fn other_white_space_is_pointed_out() {
    for secret in ["abc \n", "abc\n  \n", "abc\r"] {
        let error = render_secret("yaml", "pw: ${secret:v}\n", secret.as_bytes()).unwrap_err();
        assert!(error.contains("`vault set --trim`"), "{secret:?}: {error}");
    }
}
