//! Runs the fuzz target that the environment variable `FUZZ_BODY` names.
#![no_main]

#[path = "../../tests/limits/readers.rs"]
mod readers;

use std::sync::LazyLock;

/// libyaml-safer panics on some tags. Our reader catches that, but libFuzzer aborts first.
fn memory(bytes: &[u8]) {
    if !bytes.contains(&b'!') {
        readers::stay_within_bounds(bytes);
    }
}

static BODY: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_BODY").unwrap_or_default();
    let bodies = [&quartermaster_proto::fuzzing::BODIES[..], &quartermaster_mesh::wire::fuzzing::BODIES, &[("memory", memory)]].concat();
    let names = bodies.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(" ");
    let found = bodies.into_iter().find(|(known, _)| *known == name);
    found.unwrap_or_else(|| panic!("set FUZZ_BODY to one of: {names}")).1
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| BODY(bytes));
