//! YAML files as people write and mistype them. What the Choria Provisioner's library reads must have the same values here, or
//! be one of the documented errors.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quartermaster_common::config::yaml::{self, YamlValue};
use quartermaster_common::file::decode;
use quartermaster_test_support::sized;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::{ask_go, assert_none};

/// Each is valid for Go.
const ENTRIES: &[&str] = &[
    "list: [\n  'a',\n  'b'\n]\n",
    "list: ['a',\n'b',]\n",
    "map: {\n  pki: true,\njwt: no\n}\n",
    "site: \"a\nb\"\n",
    "site: 'a''s\n\n  b'\n",
    "site: \"a\" #comment\n",
    "list: [a, b] #comment\n",
    "token:\ts3cret\t# comment\n",
    "helper: /usr/bin/helper --url http://a/b?c=d#e\n",
    "helper: a\n  b\n",
    "text: |\n  one\n\n   two\n",
    "text: >-\n  one\n  two\n\n  three\n",
    "text: |+2\n    one\n\n",
    "list:\n- a\n-   - b\n    - c: d\n      e: f\n",
    "features:\n    pki: On\n    # comment\n    jwt: ~\n",
    "numbers: [010, 0x1f, 1_000, 1.5e3, +1, .5, 0b11, 089, 1:30, 2001-01-01]\n",
    "escapes: \"\\t\\u00e4\\x41\\\\ \\\n  b\"\n",
    "base: &base {a: 1, b: 2}\nmore: &more {b: 3, c: 4}\nall:\n  a: 0\n  <<: [*base, *more]\n  c: 5\n",
    "tagged: [!!str 1, !!int '2', !own 3]\n",
    "\"json\": {\"a\":1,\"b\":[true,null]}\n",
    "? long\n: München\n",
    "'<<': text\n",
];
const INSERTIONS: &[&str] = &[
    " ",
    "  ",
    "\t",
    "\n",
    "\n\n",
    "\r\n",
    " # note\n",
    "#",
    ",",
    "'",
    "\"",
    "- ",
    ": ",
    "]",
    "}",
    "é",
    "\u{a0}",
    "---\n",
];

/// Where the libraries differ, as docs/reference/differences.md lists: inside of brackets, a colon directly before `,`, `]` or `}` and
/// punctuation directly after a tag or anchor; a key that looks like a number or a boolean; and a block's `|` or `>` in the first column.
const DIFFERENCES: &str = r"(?m):[,\]}]|[!&*][\w!]*[^\w\s!,\]]|![\w!]*[,\]]|(^|[\s,\[{])([-+.\d][\w.+-]*|(?i:y|n|no|on))\s*:(\s|$)|,no\s*\}|^[|>]";

/// Parts of the errors for the spellings that the section "YAML" of the same page lists.
const REJECTIONS: &[&str] = &[
    "comments must be separated",
    "unknown escape character",
    "indented with a tab",
    "cannot start with '-'",
    "placement of ':'",
    "wrongly indented line in block scalar",
];

fn mistyped(random: &mut StdRng) -> String {
    let mut text: String = (0..random.random_range(1..4)).map(|_| *ENTRIES.choose(random).unwrap()).collect();
    for _ in 0..random.random_range(0..3) {
        let at = text.floor_char_boundary(random.random_range(0..text.len()));
        match random.random_range(0..8) {
            0 => text = text.replace('\n', "\r\n"),
            1 => text.truncate(text.trim_end().len()),
            2 | 3 => drop(text.remove(at)),
            _ => text.insert_str(at, INSERTIONS.choose(random).unwrap()),
        }
    }
    text
}

fn as_json(value: YamlValue) -> Value {
    match value {
        YamlValue::Null => Value::Null,
        YamlValue::Bool(flag) => flag.into(),
        YamlValue::Integer(number) => number.into(),
        YamlValue::Float(number) => serde_json::from_str(&number.to_string()).unwrap(),
        YamlValue::Text(text) => text.into(),
        YamlValue::List(items) => items.into_iter().map(|item| as_json(item.value)).collect(),
        YamlValue::Map(entries) => {
            entries.into_iter().map(|(key, item)| (key.text, as_json(item.value))).collect()
        }
    }
}

fn read(bytes: &[u8]) -> Result<Value, String> {
    let document =
        yaml::parse(&decode(bytes).map_err(|error| error.to_string())?).map_err(|error| error.what)?;
    Ok(document.root.map_or(Value::Null, |root| as_json(root.value)))
}

/// Compares the files that Go reads, and returns their number.
fn compare(files: &[Vec<u8>], may_reject: bool) -> usize {
    let answers = ask_go("yaml", &files.iter().map(|file| json!(STANDARD.encode(file))).collect());
    let read_by_go: Vec<_> =
        files.iter().zip(&answers).filter_map(|(file, answer)| Some((file, answer.get("value")?))).collect();
    let differing = read_by_go.iter().filter_map(|(file, go)| {
        let ours = read(file);
        // Go ignores what follows a scalar at the top. Neither takes that for a configuration.
        let is_scalar = !go.is_object() && !go.is_array() && ours.is_err();
        let is_rejected =
            ours.as_ref().is_err_and(|error| REJECTIONS.iter().any(|part| error.contains(part)));
        (ours.as_ref() != Ok(*go) && !is_scalar && !(may_reject && is_rejected)).then(|| {
            format!("{}\n  Go: {go}\n  ours: {}", file.escape_ascii(), ours.unwrap_or_else(Value::from))
        })
    });
    assert_none(&differing.collect::<Vec<_>>());
    read_by_go.len()
}

#[test]
fn encodings_are_read_as_in_go() {
    let forms = |text: &&str| {
        let marked = format!("\u{feff}{text}");
        let wide = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        [
            text.as_bytes().to_vec(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
            marked.clone().into_bytes(),
        ]
    };
    let apostrophes = r#"{a: "it's \\'ä'", b: 'c\', d: e\'f}"#;
    let files: Vec<Vec<u8>> = ENTRIES.iter().chain([&apostrophes]).flat_map(forms).collect();
    assert_eq!(compare(&files, false), files.len());
}

#[test]
fn mistyped_files_are_read_as_in_go() {
    let mut random = StdRng::seed_from_u64(1);
    let differences = regex::Regex::new(DIFFERENCES).unwrap();
    let texts = (0..sized(10_000, 200_000)).map(|_| mistyped(&mut random));
    let files: Vec<Vec<u8>> =
        texts.filter(|text| !differences.is_match(text)).map(String::into_bytes).collect();
    assert!(compare(&files, true) > sized(5_000, 100_000));
}
