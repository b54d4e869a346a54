//! Checks the source tree against the project's rules. The rules themselves are tested on small made-up trees.

mod code;
mod dependencies;
mod layout;
mod made_up;
mod messages;
mod packages;
mod terms;
mod tree;

use tree::{Offence, Tree};

/// Fails if the repository breaks the rule, and lists all offences.
fn check(rule: impl Fn(&Tree) -> Vec<Offence>) {
    let offences = rule(Tree::of_this_repository());
    let lines: Vec<_> = offences.iter().map(ToString::to_string).collect();
    assert!(lines.is_empty(), "\n{}\n", lines.join("\n"));
}

#[test]
fn the_wire_package_is_pure() {
    check(dependencies::proto_is_pure);
}

#[test]
fn plans_decide_in_plain_code() {
    check(dependencies::plans_are_plain);
}

#[test]
fn tasks_can_be_simulated() {
    check(dependencies::tasks_can_be_simulated);
}

#[test]
fn actors_reach_one_another_through_handles_and_messages_only() {
    check(dependencies::actors_keep_to_themselves);
}

#[test]
fn each_part_of_the_outside_world_has_one_keeper() {
    check(dependencies::outside_world_has_keepers);
}

#[test]
fn programs_start_processes_through_child() {
    check(dependencies::programs_start_processes_through_child);
}

#[test]
fn the_configuration_starts_nothing() {
    check(dependencies::config_starts_nothing);
}

#[test]
fn the_web_pages_only_read() {
    check(dependencies::web_only_reads);
}

#[test]
fn imports_point_one_way() {
    check(dependencies::imports_point_one_way);
}

#[test]
fn actors_are_wired_in_one_place() {
    check(dependencies::one_place_wires);
}

#[test]
fn every_module_opens_with_its_purpose() {
    check(layout::modules_say_their_purpose);
}

#[test]
fn the_map_shows_every_actor() {
    check(layout::map_shows_every_actor);
}

#[test]
fn the_map_names_only_paths_that_exist() {
    check(layout::map_names_existing_paths);
}

#[test]
fn the_map_quotes_the_real_sequence() {
    check(layout::map_quotes_the_real_sequence);
}

#[test]
fn nothing_names_the_machine_it_was_written_on() {
    check(layout::no_machine_is_named);
}

#[test]
fn messages_are_plain_english() {
    messages::write_list(Tree::of_this_repository());
    check(messages::are_plain_english);
}

#[test]
fn messages_and_manual_use_standard_terms() {
    check(terms::are_standard);
}

#[test]
fn versions_stand_in_one_table() {
    check(packages::versions_stand_once);
}

#[test]
fn the_packages_depend_on_one_another_as_the_table_says() {
    let offences = packages::check(&packages::of_this_repository());
    assert!(offences.is_empty(), "{offences:#?}");
}

#[test]
fn tests_run_with_the_packaged_features() {
    let differences = packages::feature_differences(Tree::of_this_repository());
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn kit_is_small_and_has_no_c_code() {
    let tree = packages::tree_of_kit();
    assert!((2..=25).contains(&tree.len()), "{tree:?}");
    // linux-raw-sys has the kernel's definitions in Rust.
    let is_banned = |package: &String| {
        !package.starts_with("linux-raw-sys ")
            && ["cc ", "-sys ", "tls"].iter().any(|part| package.contains(part))
    };
    assert!(!tree.iter().any(is_banned), "{tree:?}");
}

#[test]
fn a_panic_unwinds_in_every_profile() {
    check(packages::panics_unwind);
}
