//! Runs the fuzz target that the environment variable `FUZZ_BODY` names.
#![no_main]

#[path = "../../tests/limits/readers.rs"]
mod readers;

use std::panic;
use std::sync::LazyLock;

use quartermaster_proto::fuzzing::Body;

const READERS: [Body; 4] = [
    ("memory", readers::stay_within_bounds),
    ("jinja", quartermaster_mesh_render::fuzz_jinja),
    ("inventory", quartermaster_actors::rules::fuzz_inventory),
    ("site", quartermaster::fuzz_site),
];

/// These libraries panic on some inputs, and our readers turn that into an error.
const CAUGHT: [&str; 2] = ["/libyaml-safer-", "/minijinja-"];

/// libFuzzer's hook aborts before a panic can be caught. Without it, a panic that leaves the target is
/// still a finding.
fn allow_caught_panics() {
    let abort = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let file = info.location().map_or("", panic::Location::file);
        if CAUGHT.iter().any(|library| file.contains(library)) {
            eprintln!("{info}");
        } else {
            abort(info);
        }
    }));
}

static BODY: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    allow_caught_panics();

    let name = std::env::var("FUZZ_BODY").unwrap_or_default();
    let bodies =
        [&quartermaster_proto::fuzzing::BODIES[..], &quartermaster_mesh_proto::fuzzing::BODIES, &READERS]
            .concat();
    let names = bodies.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(" ");
    let found = bodies.into_iter().find(|(known, _)| *known == name);
    found.unwrap_or_else(|| panic!("set FUZZ_BODY to one of: {names}")).1
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| BODY(bytes));
