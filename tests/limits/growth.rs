//! Counts what readers allocate, for random inputs and at ten times the usual size.

use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Generation;
use quartermaster_proto::choria::agents::{InventoryReply, decode_output};
use quartermaster_proto::choria::envelope::{Reply, open_reply, seal_reply};
use quartermaster_proto::choria::rpc::decode_reply;
use quartermaster_test_support::{fuzzing, sized};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::readers::{READERS, stay_within_bounds};

/// Inputs with their repeated parts between zero bytes.
const SHAPES: [&str; 12] = [
    "[\x001e4000,\x001]",
    "[\0\"1e4000\",\x001]",
    "{\"id\":1,\"result\":{\"a\":[\0{\"\":1e-4000},\x001]}}",
    "{\"configuration\":{\0\"a\":\"b\",\0\"c\":\"d\"}}",
    "a: &a \"\0xxxxxxxxxx\0\"\nz: [\0*a,\0]",
    "a: &a {\0xxxxxxxxxx\0: 1}\nz:\n\0- <<: *a\n\0",
    "a: &a [1,1,1,1,1,1,1,1,1]\n\0b: &b [*a,*a]\na: &a [*b,*b]\n\0",
    "\0k:\tv\n\0",
    "\0[\0\0]\0",
    "\0-----BEGIN CERTIFICATE-----\nAAAA\n\0",
    "\0-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n\0",
    "{\"files\":[\0{\"path\":\"/a\"},\0{}]}",
];

#[test]
fn fuzz_targets_survive_their_seeds() {
    let seeds = SHAPES.map(|shape| shape.as_bytes().to_vec());
    fuzzing::survives("memory", stay_within_bounds, &seeds);
}

#[test]
fn memory_is_bounded_for_random_inputs() {
    let mut random = StdRng::seed_from_u64(1);
    let pieces: Vec<&str> = SHAPES.iter().flat_map(|shape| shape.split('\0')).collect();
    for _ in 0..sized(100, 5_000) {
        let mut parts: Vec<&str> = SHAPES.choose(&mut random).unwrap().split('\0').collect();
        for _ in 0..random.random_range(1..3) {
            let at = random.random_range(0..parts.len());
            parts[at] = pieces.choose(&mut random).unwrap();
        }
        stay_within_bounds(parts.join("\0").as_bytes());
    }
}

/// All allocations together, which also grow with work that is done again and again.
#[test]
fn ten_times_the_input_allocates_at_most_twenty_times_as_much() {
    for (shape, (name, read)) in SHAPES.iter().flat_map(|shape| READERS.map(|reader| (shape, reader))) {
        let [usual, large] = [200, 2_000].map(|times| {
            let text: String = shape
                .split('\0')
                .zip([1, times, 1, times, 1])
                .map(|(part, times)| part.repeat(times))
                .collect();
            allocation_counter::measure(|| read(&text)).bytes_total
        });
        // Copies are limited to a fixed size instead.
        let copies = if shape.contains("*a") { 8 << 20 } else { 0 };
        assert!(large <= 20 * usual + copies, "{name} with {shape:?}: {usual} and {large} bytes");
    }
}

#[test]
fn reading_an_inventory_allocates_nothing_for_each_fact() {
    let allocations = |count: usize| {
        let facts: Value =
            (0..count).map(|n| (format!("fact{n}"), json!({"size": n, "name": "sda"}))).collect();
        let data = json!({"version": "0.29.4", "facts": facts});
        let payload = json!({"action": "inventory", "statuscode": 0, "statusmsg": "OK", "data": data});
        let reply = Reply {
            request: "1".to_owned(),
            sender: "web1".to_owned(),
            agent: "rpcutil".to_owned(),
            time: WallClock::from_nanos(0),
            payload: payload.to_string().into_bytes(),
        };
        let bytes = seal_reply(Generation::V2, &reply, None).unwrap();

        let read = || {
            let reply = decode_reply(&open_reply(&bytes).unwrap().reply.payload).unwrap();
            assert_eq!(decode_output::<InventoryReply>(&reply).unwrap().version, "0.29.4");
        };
        allocation_counter::measure(read).count_total
    };

    let (few, many) = (allocations(1), allocations(1_000));
    assert!(many <= few + 20, "{few} and {many} allocations");
}
