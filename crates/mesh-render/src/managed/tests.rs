mod ini;
mod random;
mod slow;

use quartermaster_mesh_proto::plan::{Format, Managed, MarkerPlace, MergeMode};

use super::*;

fn block() -> Managed {
    Managed { comment: Some("#".to_owned()), ..Format::Block.into() }
}

fn block_at_start() -> Managed {
    Managed { place: MarkerPlace::Start, ..block() }
}

fn text(content: &[u8]) -> String {
    String::from_utf8(content.to_vec()).unwrap()
}

#[track_caller]
fn check(format: impl Into<Managed>, target: &str, fragment: &str, expected: &str) {
    let format: &Managed = &format.into();
    let target = (!target.is_empty()).then_some(target.as_bytes());
    let merged = merge(format, "forge", target, fragment.as_bytes(), &FileClaims::default()).unwrap();
    assert_eq!(text(&merged.content), expected);
    let again = merge(format, "forge", Some(&merged.content), fragment.as_bytes(), &merged.ours).unwrap();
    assert_eq!(text(&again.content), expected, "the second round changes nothing");
    assert_eq!(again.ours, merged.ours);
}

#[track_caller]
fn check_steps(format: impl Into<Managed>, target: &str, fragments: &[&str], expected: &str) {
    let format: &Managed = &format.into();
    let mut ours = FileClaims::default();
    let mut content = target.as_bytes().to_vec();
    for fragment in fragments {
        let merged = merge(format, "forge", Some(&content), fragment.as_bytes(), &ours).unwrap();
        ours = merged.ours;
        content = merged.content;
    }
    assert_eq!(text(&content), expected);
    let left = withdraw(format, "forge", &content, &ours).unwrap();
    assert_eq!(text(&left), target, "what is withdrawn leaves what was there");
}

#[track_caller]
fn check_damaged(format: impl Into<Managed>, target: &str, fragment: &str, says: &str) {
    let error =
        merge(&format.into(), "forge", Some(target.as_bytes()), fragment.as_bytes(), &FileClaims::default())
            .unwrap_err();
    assert!(error.to_string().contains(says), "{error}");
}

/// A program's file, two versions of our part, and the file after each of them.
type MergeSteps = (&'static str, [&'static str; 2], [&'static str; 2]);

/// Two for each format, and one for a block at the start of the file.
const MERGES: [MergeSteps; 11] = [
    (
        "# theirs\nx = 1\n",
        ["a\nb\n", "c\n"],
        [
            "# theirs\nx = 1\n# quartermaster begin forge\na\nb\n# quartermaster end forge\n",
            "# theirs\nx = 1\n# quartermaster begin forge\nc\n# quartermaster end forge\n",
        ],
    ),
    (
        "x\r\ny",
        ["a\n", ""],
        [
            "x\r\ny\r\n# quartermaster begin forge\r\na\r\n# quartermaster end forge\r\n",
            "x\r\ny\r\n# quartermaster begin forge\r\n# quartermaster end forge\r\n",
        ],
    ),
    (
        "<p>\n",
        ["<a>\n", "<b>\n"],
        [
            "<!-- quartermaster begin forge -->\n<a>\n<!-- quartermaster end forge -->\n<p>\n",
            "<!-- quartermaster begin forge -->\n<b>\n<!-- quartermaster end forge -->\n<p>\n",
        ],
    ),
    (
        "; theirs\n[Db]\nHost=old;why\nother = 1\n\n[z]\nk = v\n",
        ["[Db]\nHost = new\n[mine]\nx = 1\n", "[Db]\nHost = newer\n"],
        [
            "; theirs\n[Db]\nHost=new\nother = 1\n\n[z]\nk = v\n\n[mine]\nx = 1\n",
            "; theirs\n[Db]\nHost=newer\nother = 1\n\n[z]\nk = v\n",
        ],
    ),
    (
        "[a]\r\nx = 1",
        ["[a]\ny = 2\n", "[a]\ny = 3\n"],
        ["[a]\r\nx = 1\r\ny = 2\r\n", "[a]\r\nx = 1\r\ny = 3\r\n"],
    ),
    (
        "# theirs\nx = 0x10 # sixteen\n\n[t]\nlist = [1,\n  2]\n",
        ["[t]\nport = 3000\nlist = [3]\n", "[t]\nport = 3001\n"],
        [
            "# theirs\nx = 0x10 # sixteen\n\n[t]\nlist = [3]\nport = 3000\n",
            "# theirs\nx = 0x10 # sixteen\n\n[t]\nlist = [1,\n  2]\nport = 3001\n",
        ],
    ),
    ("x = 1\r\n", ["y = 2\n", "y = 3\n"], ["x = 1\r\ny = 2\r\n", "x = 1\r\ny = 3\r\n"]),
    (
        "{\n    \"z\": 9007199254740993,\n    \"a\": {\"keep\": 1e400}\n}",
        [r#"{"a":{"port":3000},"list":[1,2]}"#, r#"{"a":{"port":3001}}"#],
        [
            "{\n    \"z\": 9007199254740993,\n    \"a\": {\"keep\": 1e400, \"port\": 3000},\n    \"list\": [1,2]\n}",
            "{\n    \"z\": 9007199254740993,\n    \"a\": {\"keep\": 1e400, \"port\": 3001}\n}",
        ],
    ),
    (
        "{\r\n  \"a\": 1\r\n}\r\n",
        [r#"{"b":"x"}"#, r#"{"b":"y"}"#],
        ["{\r\n  \"a\": 1,\r\n  \"b\": \"x\"\r\n}\r\n", "{\r\n  \"a\": 1,\r\n  \"b\": \"y\"\r\n}\r\n"],
    ),
    (
        "# theirs\nz: &anchor 1 # one\nport: 80\nlist:\n  - *anchor\n",
        ["port: 3000\nmine:\n  x: 1\n", "port: 3001\n"],
        [
            "# theirs\nz: &anchor 1 # one\nport: 3000\nlist:\n  - *anchor\nmine:\n  x: 1\n",
            "# theirs\nz: &anchor 1 # one\nport: 3001\nlist:\n  - *anchor\n",
        ],
    ),
    ("a: 1\r\nb: 2", ["c: 3\n", "c: 4\n"], ["a: 1\r\nb: 2\r\nc: 3\r\n", "a: 1\r\nb: 2\r\nc: 4\r\n"]),
];

#[test]
fn merge_and_removal_preserve_other_bytes() {
    let html =
        Managed { comment: Some("<!--".to_owned()), comment_end: Some("-->".to_owned()), ..block_at_start() };
    let mut formats = vec![block(), block(), html];
    for format in [Format::Ini, Format::Toml, Format::Json, Format::Yaml] {
        formats.extend([Managed::from(format), Managed::from(format)]);
    }
    for (format, (theirs, ours, [first, second])) in formats.iter().zip(MERGES) {
        let (mut content, mut keys) = (theirs.as_bytes().to_vec(), FileClaims::default());
        for (fragment, expected) in ours.into_iter().zip([first, second]) {
            // The second time, nothing changes.
            for _ in 0..2 {
                let merged = merge(format, "forge", Some(&content), fragment.as_bytes(), &keys).unwrap();
                assert_eq!(text(&merged.content), expected);
                (content, keys) = (merged.content, merged.ours);
            }
        }
        assert_eq!(text(&withdraw(format, "forge", &content, &keys).unwrap()), theirs);
    }
}

const BLOCK: &str = "# quartermaster begin forge\nx=1\n# quartermaster end forge\n";

#[test]
fn a_block_goes_to_the_end_or_the_start() {
    check(block(), "", "x=1\n", BLOCK);
    check(block(), "own\n", "x=1", &format!("own\n{BLOCK}"));
    check(block(), "no end", "x=1", &format!("no end\n{BLOCK}"));
    check(block_at_start(), "own\n", "x=1\n", &format!("{BLOCK}own\n"));
}

#[test]
fn a_block_that_an_editor_has_indented_is_found() {
    let indented = "own\n  # quartermaster begin forge\n  x=0\n\t# quartermaster end forge \nmore\n";
    check(block(), indented, "x=1\n", &format!("own\n{BLOCK}more\n"));
    check_damaged(block(), "  # quartermaster begin forge\n", "x\n", "end marker is missing");
    check_damaged(block(), "", "  # quartermaster end hub\n", "contains a marker line");
    assert_eq!(
        text(&withdraw(&block(), "forge", indented.as_bytes(), &FileClaims::default()).unwrap()),
        "own\nmore\n"
    );
}

#[test]
fn a_block_at_the_start_leaves_first_what_has_to_be_first() {
    for (head, rest) in [
        ("#!/bin/sh\n", "exit\n"),
        ("\u{feff}", "own\n"),
        ("\u{feff}#!/bin/sh\n", "exit\n"),
        ("<?php\n", "exit;\n"),
        ("<?xml version=\"1.0\"?>\n", "<a/>\n"),
        ("<?xml version=\"1.0\"\n encoding=\"utf-8\"?>", "\n<a/>\n"),
    ] {
        let line = if head.ends_with('>') { "\n" } else { "" };
        check(block_at_start(), &format!("{head}{rest}"), "x=1\n", &format!("{head}{line}{BLOCK}{rest}"));
    }
    check(
        block_at_start(),
        "<?xml version=\"1.0\"?><a/>",
        "x=1\n",
        &format!("<?xml version=\"1.0\"?>\n{BLOCK}<a/>"),
    );
    check(block_at_start(), "#!/bin/sh", "x=1\n", &format!("#!/bin/sh\n{BLOCK}"));
}

#[test]
fn a_byte_order_mark_stays_first_in_every_format() {
    check(Format::Ini, "\u{feff}[a]\nx=1\n", "[a]\nx=2\n", "\u{feff}[a]\nx=2\n");
    check(Format::Toml, "\u{feff}x = 1\n", "x = 2\n", "\u{feff}x = 2\n");
    check(Format::Json, "\u{feff}{\n  \"x\": 1\n}\n", "{\"x\":2}", "\u{feff}{\n  \"x\": 2\n}\n");
    check(Format::Yaml, "\u{feff}x: 1\n", "x: 2\n", "\u{feff}x: 2\n");
}

#[test]
fn a_merge_that_would_break_the_file_is_refused() {
    check_damaged(Format::Yaml, "a: 1\n", "title: ours: the forge\n", "the new content is not yaml");
    check_damaged(Format::Yaml, "a: [1,\nb: 2\n", "b: 3\n", "the file is not yaml");
    // A further line would add a line break to the value.
    check_damaged(Format::Yaml, "a: |\n  x", "b: 3\n", "its other keys would change");
    check_damaged(
        Format::Ini,
        "[a]\nx = 1\ry = 2\n",
        "[a]\nx = 3\n",
        "carriage return but no line feed (line 2)",
    );
    check_damaged(Format::Systemd, "[a]\nx = 1 \\", "[a]\ny = 3\n", "its other keys would change");
    check_damaged(Format::Ini, "[a]\n[b\nx = 1\n", "[a]\nx = 3\n", "not a section header (line 2)");
}

#[test]
fn damaged_markers_are_refused() {
    let (begin, end) = ("# quartermaster begin forge\n", "# quartermaster end forge\n");
    for (target, says) in [
        (begin.to_owned(), "end marker is missing"),
        (end.to_owned(), "begin marker is missing"),
        (format!("{end}{begin}"), "end marker is before"),
        (format!("{begin}{begin}{end}"), "two begin markers"),
        (format!("{begin}{end}{end}"), "two end markers"),
        (format!("{begin}# quartermaster begin hub\n{end}"), "the marker of another module"),
    ] {
        check_damaged(block(), &target, "x\n", says);
    }
    check_damaged(block(), "", "# quartermaster end hub\n", "contains a marker line");
}

#[test]
fn other_encodings_stay() {
    let utf16 = |text: &str| -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    for (target, expected) in [
        (
            b"; caf\xe9 \xf4\x8f\xbf\x80\n[a]\nx = \xff\n".to_vec(),
            b"; caf\xe9 \xf4\x8f\xbf\x80\n[a]\nx = 2\n".to_vec(),
        ),
        (utf16("[a]\r\né = 1\r\nx = 1\r\n"), utf16("[a]\r\né = 1\r\nx = 2\r\n")),
    ] {
        let merged =
            merge(&Format::Ini.into(), "m", Some(&target), b"[a]\nx = 2", &FileClaims::default()).unwrap();
        assert_eq!(*merged.content, expected);
        assert_eq!(*withdraw(&Format::Ini.into(), "m", &merged.content, &merged.ours).unwrap(), target);
    }
}

#[test]
fn values_are_compared_by_meaning() {
    for (format, target, fragment) in [
        (
            Format::Json,
            "{\"a\": [\n  \"\\u0061\",\n  {\"y\": 1.0, \"x\": 2}\n]}",
            r#"{"a":["a",{"x":2,"y":1}]}"#,
        ),
        (Format::Toml, "s = [{ x = 0x10 }]\n[t]\nb = 'b'\n", "t = { b = \"b\" }\n[[s]]\nx = 16\n"),
        (Format::Yaml, "a: a\nb:\n- true\n- 10.0.0.1\n", "a: \"a\"\nb: [yes, '10.0.0.1']\n"),
        (Format::Mysql, "[A]\nmax_x = \"1\"\n", "[a]\nmax-x=1\n"),
        (Format::Env, "export A='a b'\n", "A=\"a b\"\n"),
    ] {
        check(format, target, fragment, target);
    }
    check(Format::Yaml, "a: 1\n", "a: '1'\n", "a: '1'\n");
}

fn by_path() -> Managed {
    Managed { merge: Some(MergeMode::Path), ..Format::Yaml.into() }
}

#[test]
fn yaml_merges_by_path_unless_it_replaces() {
    let (target, fragment) =
        ("net:\n    version: 2\n    links: {}\n", "net:\n  links:\n    a: 1\n  mode: x\n");
    check_steps(
        by_path(),
        target,
        &[fragment],
        "net:\n    version: 2\n    links:\n      a: 1\n    mode: x\n",
    );
    check_steps(Format::Yaml, target, &[fragment], fragment);
    check_damaged(by_path(), target, "net: off\n", "a table in the file but not in the new content");
    check_damaged(by_path(), "a: &x\n  k: 1\nb: *x\n", "a:\n  k: 2\n", "anchor");
    check_damaged(by_path(), "a: &x\n  k: 1\nb: *x\n", "b:\n  k: 2\n", "anchor");
    check_damaged(by_path(), "a: &x\n  d: {k: 1}\nb:\n  <<: *x\n", "b:\n  d:\n    j: 2\n", "anchor");
}

#[test]
fn old_values_return_after_the_program_has_saved_the_file() {
    for (format, target, fragment, saved, expected) in [
        (
            by_path(),
            "a:\n  b:\n  - 1\n",
            "a:\n  b: 2\n  c: 3\n",
            "{a: {b: 2, c: 3, d: 4}}\n",
            "{a: {b: [1], d: 4}}\n",
        ),
        (by_path(), "a:\n  b:\n  - 1\n", "a:\n  b: 2\n", "a:\n    b: 2\n", "a:\n    b:\n    - 1\n"),
        (
            Format::Json.into(),
            "{\"a\": 1}",
            r#"{"a":2,"b":{"c":3}}"#,
            r#"{"b":{"c":3,"d":4},"a":2}"#,
            r#"{"b":{"d":4},"a":1}"#,
        ),
        (
            Format::Toml.into(),
            "s = [{ x = 1 }]\n",
            "s = [{ x = 2 }]\n",
            "z = 1\n\n[[s]]\nx = 2\n",
            "z = 1\ns = [{ x = 1 }]\n",
        ),
        (Format::Toml.into(), "z = 1\n", "db = { pw = 2 }\n", "z = 1\n\n[db]\npw = 2\n", "z = 1\n"),
        (Format::Python.into(), "[a]\nX = 1\n", "[a]\nX = 2\n", "[a]\ny = 5\nx = 2\n", "[a]\ny = 5\nX = 1\n"),
    ] {
        let merged =
            merge(&format, "m", Some(target.as_bytes()), fragment.as_bytes(), &FileClaims::default())
                .unwrap();
        assert_eq!(text(&withdraw(&format, "m", saved.as_bytes(), &merged.ours).unwrap()), expected);
    }
}

#[test]
fn toml_keeps_comments_and_layout() {
    check(
        Format::Toml,
        "# top\nname = 'x'   # why\n\n[db]\nport=1 # one\nlist = [ 1,\n 2 ]\n",
        "name = \"y\"\n[db]\nport = 2\n[web.tls]\non = true\n",
        "# top\nname = \"y\"   # why\n\n[db]\nport=2 # one\nlist = [ 1,\n 2 ]\n\n[web.tls]\non = true\n",
    );
    check(Format::Toml, "", "a.b = 1\n", "[a]\nb = 1\n");
    check(Format::Toml, "a = 1", "a = 1", "a = 1");
    check(Format::Toml, "a = 1\r\n", "b = 2", "a = 1\r\nb = 2\r\n");
    check(Format::Toml, "x = 1\n", "[[s]]\na = 1\n[[s]]\na = 2\n", "x = 1\n\n[[s]]\na = 1\n[[s]]\na = 2\n");
    check(
        Format::Toml,
        "a.x = 1\nb.x = 1\r\na.y = 1\n",
        "a.z = 1\n",
        "a.x = 1\nb.x = 1\r\na.y = 1\na.z = 1\n",
    );
}

#[test]
fn toml_keys_that_left_go() {
    check_steps(
        Format::Toml,
        "[a]\nx = 1\n",
        &["[a]\ny = 1\n[b.c]\nk = 1\n", "[a]\nz = 1\n"],
        "[a]\nx = 1\nz = 1\n",
    );
    check_steps(Format::Toml, "k = 1\n", &["b = 1\n", "b.c = 1\n", "b = 2\n"], "k = 1\nb = 2\n");
}

#[test]
fn toml_that_does_not_parse_is_refused_without_its_text() {
    check_damaged(Format::Toml, "a = 1\nsecret = = 2\n", "b = 1", "it is not valid TOML (line 2)");
    check_damaged(Format::Toml, "", "b = ", "the new content is not toml");
    check_damaged(Format::Toml, "b = 1\n", "[b]\nc = 1", "a table in the file but not in the new content");
}

#[test]
fn json_keeps_digits_order_and_indentation() {
    check(
        Format::Json,
        "{\n    \"z\": 9007199254740993,\n    \"a\": {\"x\": [1,  2], \"big\": 1e400}\n}\n",
        "{\"a\":{\"y\":1.50}}",
        "{\n    \"z\": 9007199254740993,\n    \"a\": {\"x\": [1,  2], \"big\": 1e400, \"y\": 1.50}\n}\n",
    );
    check(Format::Json, "{\"a\":1}", "{\"b\":2}", "{\"a\":1,\"b\":2}");
    check(Format::Json, "{ \"a\" : 1 }", "{\"a\":1}", "{ \"a\" : 1 }");
    check(Format::Json, "", "{\"b\":2}", "{\n  \"b\": 2\n}\n");
}

#[test]
fn json_members_that_left_go() {
    check_steps(
        Format::Json,
        "{\n  \"a\": {\n    \"x\": 1\n  }\n}\n",
        &["{\"a\":{\"y\":1},\"b\":{\"c\":1}}", "{\"a\":{\"y\":2}}"],
        "{\n  \"a\": {\n    \"x\": 1,\n    \"y\": 2\n  }\n}\n",
    );
}

#[test]
fn json_doubts_are_refused() {
    check_damaged(Format::Json, "{\"a\":1,\"a\":2}", "{\"a\":3}", "has a duplicate of a key");
    check_damaged(Format::Json, "[1]", "{}", "the file is not json: its root");
    check_damaged(Format::Json, "{}", "{", "the new content is not json");
    check_damaged(
        Format::Json,
        "{\"a\":1}",
        "{\"a\":{\"b\":1}}",
        "a table in the file but not in the new content",
    );
}

#[test]
fn yaml_keys_are_replaced_as_whole_lines() {
    check(
        Format::Yaml,
        "# top\na: 1\n\n# about b\nb:\n  - 1\n  # in\n\n# tail\nc: |\n  text: x\n",
        "b:\n- 2\nd: 4",
        "# top\na: 1\n\n# about b\nb:\n- 2\n  # in\n\n# tail\nc: |\n  text: x\nd: 4\n",
    );
    check(Format::Yaml, "a: 1", "a: 1", "a: 1");
    check(Format::Yaml, "a: 1", "b: 1", "a: 1\nb: 1\n");
    check(Format::Yaml, "---\na: 1\r\n", "a: 2", "---\na: 2\r\n");
    check(Format::Yaml, "\"a b\": 1\n", "a b: 2", "\"a b\": 2\n");
}

#[test]
fn yaml_doubts_are_refused() {
    for (target, says) in [
        ("a: 1\n---\nb: 2\n", "several documents"),
        ("- a\n", "root is not a mapping"),
        ("ours: &x 1\na: *x\n", "anchor"),
        ("ours: 1\nours: 2\n", "has a duplicate of a key"),
    ] {
        check_damaged(Format::Yaml, target, "ours: 2\n", says);
    }
    check(Format::Yaml, "a: &x 1\nb: *x\n", "ours: 2\n", "a: &x 1\nb: *x\nours: 2\n");
    for (target, expected) in [
        ("{a: 1}\n", "{a: 1, ours: 2}\n"),
        ("  a: 1\n", "  a: 1\n  ours: 2\n"),
        ("a: 1\n...\n", "a: 1\nours: 2\n...\n"),
        ("a: &x 1\nours: *x\n", "a: &x 1\nours: 2\n"),
        ("# none\n---\n", "# none\n---\nours: 2\n"),
    ] {
        check_steps(Format::Yaml, target, &["ours: 2\n"], expected);
    }
}

#[test]
fn nothing_but_blanks_is_left_over_of_a_file_that_held_our_part_alone() {
    for (format, fragment) in [
        (block(), "x\n"),
        (Format::Ini.into(), "[a]\nx=1\n"),
        (Format::Toml.into(), "[a.b]\nx = 1\n"),
        (Format::Json.into(), "{\"a\":{\"b\":1}}"),
        (Format::Yaml.into(), "a:\n  b: 1\n"),
    ] {
        let merged = merge(&format, "forge", None, fragment.as_bytes(), &FileClaims::default()).unwrap();
        let left = withdraw(&format, "forge", &merged.content, &merged.ours).unwrap();
        assert!(is_blank(format.format, &left), "{format:?} {:?}", text(&left));
    }
}

#[test]
fn yaml_map_replaces_a_value() {
    let fragment = "tls:\n  cert: a\n";
    for target in ["tls: false\nz: 1\n", "tls: []\nz: 1\n", "tls:\n- a\n- b\nz: 1\n"] {
        check(by_path(), target, fragment, "tls:\n  cert: a\nz: 1\n");
        check_steps(by_path(), target, &[fragment], "tls:\n  cert: a\nz: 1\n");
        check_steps(by_path(), target, &["tls: 1\n", fragment, "tls: 2\n"], "tls: 2\nz: 1\n");
    }
    check_damaged(by_path(), fragment, "tls: false\n", "\"merge\":\"replace\"");
}
