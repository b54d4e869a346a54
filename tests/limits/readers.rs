//! The readers of untrusted text, and the bound on their memory. The fuzz target `memory` includes this file.

use quartermaster_common::config::yaml;
use quartermaster_kit::json::{self, Limits};
use quartermaster_kit::provider::{self, Schema, Type, Value};
use quartermaster_mesh_proto::plan::read_module_file;
use quartermaster_proto::choria::{certificate, envelope, pem};
use quartermaster_proto::helper::decode_reply;

/// A reader may take this many bytes for each byte of its input, and `FIXED` more.
const MULTIPLE: u64 = 400;
const FIXED: u64 = 8 << 20;

pub type Reader = (&'static str, fn(&str));

pub const READERS: [Reader; 10] = [
    ("YAML", |text| drop(yaml::parse(text))),
    ("value", |text| drop(Value::from_json(text, &Limits::PROVIDER))),
    ("numbers in strings", |text| {
        let numbers = Type::List(Box::new(Type::Number));
        drop(Value::from_json(text, &Limits::PROVIDER).map(|value| provider::validate(&numbers, &value)));
    }),
    ("provider's line", |text| drop(provider::decode(text.as_bytes(), &Limits::PROVIDER))),
    ("schema", |text| drop(Schema::from_probe(text.as_bytes()))),
    ("facts", |text| drop(json::sorted(text))),
    ("helper's reply", |text| drop(decode_reply(text.as_bytes()))),
    ("server's reply", |text| drop(envelope::open_reply(text.as_bytes()))),
    ("PEM", |text| drop((certificate::certificates(text), pem::private_key(text)))),
    ("module", |text| drop(read_module_file(text.as_bytes()))),
];

/// Runs every reader. Zero bytes split the input into parts, of which the second and the fourth are repeated, so that a short
/// input describes a long one.
pub fn stay_within_bounds(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let parts = text.splitn(5, '\0').zip([1, 5_000, 1, 5_000, 1]);
    let text: String =
        parts.map(|(part, times)| part.repeat(times.min(100_000 / part.len().max(1)).max(1))).collect();
    for (name, read) in READERS {
        let peak = allocation_counter::measure(|| read(&text)).bytes_max;
        assert!(
            peak <= FIXED + MULTIPLE * text.len() as u64,
            "{name}: {peak} bytes for {} of input",
            text.len()
        );
    }
}
