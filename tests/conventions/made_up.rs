//! Tests the rules themselves on small made-up trees.

use crate::conventions::code::{paths, shipped};
use crate::conventions::tree::{Offence, Tree};
use crate::conventions::{dependencies, layout, messages, packages};

/// `expected` contains the offences as `file:line found`.
fn check(rule: impl Fn(&Tree) -> Vec<Offence>, files: &[(&str, &str)], expected: &[&str]) {
    let offences = rule(&Tree::made_up(files));
    let found: Vec<_> = offences.iter().map(|o| format!("{}:{} {}", o.file, o.line, o.found)).collect();
    assert_eq!(found, expected);
}

#[track_caller]
fn check_paths(code: &str, expected: &[&str]) {
    let found: Vec<_> = paths(&shipped(code)).into_iter().map(|(_, path)| path).collect();
    assert_eq!(found, expected);
}

#[test]
fn a_use_list_is_written_out() {
    check_paths("use a::{b, c::{self, d as e}, f::*};", &["a::b", "a::c", "a::c::d", "a::f::*"]);
}

#[test]
fn a_path_in_the_middle_of_code_is_seen() {
    check_paths("fn f() { let x = tokio::fs::read(y)?; z::<a::B>() }", &["tokio::fs::read", "a::B"]);
}

#[test]
fn comments_and_strings_name_nothing() {
    check_paths(
        "// a::b\n/* c::d */ /// e::f\nconst X: &str = \"g::h\"; r#\"i::j \" k::l\"#; '\"'; m::n",
        &["m::n"],
    );
}

#[test]
fn an_escaped_quote_does_not_end_a_string() {
    check_paths(r#"f("a\"b::c"); d::e"#, &["d::e"]);
}

#[test]
fn a_lifetime_is_no_character() {
    check_paths("fn f<'a>(x: &'a b::C) -> &'a d::E {}", &["b::C", "d::E"]);
}

#[test]
fn test_modules_are_not_shipped() {
    check_paths(
        "use a::b;\n#[cfg(test)]\nmod tests { use c::d; fn f() { e::g() } }\nh::i!();",
        &["a::b", "h::i"],
    );
}

#[test]
fn items_of_the_feature_testing_are_not_shipped() {
    check_paths("#[cfg(feature = \"testing\")]\npub use a::b;\nuse c::d;", &["c::d"]);
}

#[test]
fn a_runtime_in_proto_offends() {
    check(
        dependencies::proto_is_pure,
        &[
            ("crates/proto/src/a.rs", "use std::fmt;\nuse std::{fs, time::Duration};"),
            ("crates/proto/src/b.rs", "fn f() { tokio::spawn(g()); }"),
            ("kit/src/c.rs", "use std::env;"),
            ("crates/proto/tests/d.rs", "use std::fs;"),
        ],
        &[
            "crates/proto/src/a.rs:2 std::fs",
            "crates/proto/src/b.rs:1 tokio::spawn",
            "kit/src/c.rs:1 std::env",
        ],
    );
}

#[test]
fn a_plan_that_reads_the_clock_or_acts_offends() {
    check(
        dependencies::plans_are_plain,
        &[
            ("actors/src/host/plan.rs", "use std::time::Instant;\nfn f() { Instant::now(); }"),
            (
                "actors/src/scheduler/roster/mod.rs",
                "use actix::Addr;\nuse rand::random;\nuse crate::broker::{LinkHandle, Fault};",
            ),
            ("actors/src/scheduler/actor.rs", "use actix::Addr;"),
        ],
        &[
            "actors/src/host/plan.rs:2 Instant::now",
            "actors/src/scheduler/roster/mod.rs:1 actix::Addr",
            "actors/src/scheduler/roster/mod.rs:2 rand::random",
            "actors/src/scheduler/roster/mod.rs:3 crate::broker::LinkHandle",
        ],
    );
}

#[test]
fn a_task_outside_of_the_simulation_offends() {
    check(
        dependencies::tasks_can_be_simulated,
        &[
            ("actors/src/host/attempt.rs", "use tokio::spawn;"),
            ("actors/src/broker/nats.rs", "use tokio::spawn;"),
        ],
        &["actors/src/host/attempt.rs:1 tokio::spawn"],
    );
}

#[test]
fn a_public_module_of_an_actor_and_a_foreign_actor_offend() {
    check(
        dependencies::actors_keep_to_themselves,
        &[
            ("actors/src/host/mod.rs", "mod plan;\npub mod actor;\n#[cfg(test)]\nmod tests;"),
            (
                "actors/src/scheduler/actor.rs",
                "use crate::host::HostProvisioner;\nuse crate::vault::VaultKeeper;",
            ),
            ("actors/src/vault/handle.rs", "use crate::vault::VaultKeeper;"),
            ("actors/src/discovery/actor.rs", "use crate::broker::LinkHandle;"),
        ],
        &[
            "actors/src/host/mod.rs:2 pub mod actor;",
            "actors/src/scheduler/actor.rs:2 crate::vault::VaultKeeper",
        ],
    );
}

#[test]
fn the_outside_world_in_the_wrong_folder_offends() {
    check(
        dependencies::outside_world_has_keepers,
        &[
            ("actors/src/host/actor.rs", "use async_nats::Client;"),
            ("actors/src/broker/nats.rs", "use async_nats::Client;"),
            (
                "actors/src/scheduler/actor.rs",
                "fn f() { std::fs::read(x); tokio::process::Command::new(y); }",
            ),
            ("actors/src/vault/files.rs", "use std::fs;"),
        ],
        &[
            "actors/src/host/actor.rs:1 async_nats::Client",
            "actors/src/scheduler/actor.rs:1 tokio::process::Command::new",
            "actors/src/scheduler/actor.rs:1 std::fs::read",
        ],
    );
}

#[test]
fn a_configuration_that_sends_messages_offends() {
    check(
        dependencies::config_starts_nothing,
        &[(
            "src/config/raw.rs",
            "use quartermaster_actors::vault::VaultSettings;\nuse quartermaster_actors::vault::VaultHandle;",
        )],
        &["src/config/raw.rs:2 quartermaster_actors::vault::VaultHandle"],
    );
}

#[test]
fn a_page_that_acts_offends() {
    check(
        dependencies::web_only_reads,
        &[("src/web/pages.rs", "use actix_web::web;\nfn f() { std::fs::write(a, b); }")],
        &["src/web/pages.rs:2 std::fs::write"],
    );
}

#[test]
fn wiring_outside_the_app_offends() {
    check(
        dependencies::one_place_wires,
        &[
            ("src/daemon/mod.rs", "use quartermaster_common::supervise::Supervisor;"),
            ("src/web/state.rs", "use quartermaster_common::supervise::{Supervisor, SupervisorHandle};"),
        ],
        &["src/web/state.rs:1 quartermaster_common::supervise::Supervisor"],
    );
}

#[test]
fn a_module_without_a_purpose_offends() {
    check(
        layout::modules_say_their_purpose,
        &[("a.rs", "//! A.\n"), ("b.rs", "use c;\n"), ("d.rs", "\n//! D.\n")],
        &["b.rs:1 use c;"],
    );
}

#[test]
fn an_actor_that_is_not_on_the_map_offends() {
    check(
        layout::map_shows_every_actor,
        &[
            ("actors/README.md", "| VaultKeeper | 64 |"),
            ("actors/src/vault/actor.rs", "impl Actor for VaultKeeper {"),
            ("actors/src/broker/actor.rs", "\nimpl actix::Actor for BrokerLink {"),
        ],
        &["actors/src/broker/actor.rs:2 BrokerLink"],
    );
}

#[test]
fn a_missing_path_on_the_map_offends() {
    check(
        layout::map_names_existing_paths,
        &[
            ("ARCHITECTURE.md", "`src/page`, `page/`, `mod.rs`, `Page` and/or\n`src/page.rs`, `age/mod.rs`"),
            ("crates/common/src/page/mod.rs", ""),
        ],
        &["ARCHITECTURE.md:2 src/page.rs", "ARCHITECTURE.md:2 age/mod.rs"],
    );
}

#[test]
fn a_path_of_somebodys_machine_offends() {
    let path = format!("let x = \"/{}/me/thing\";\n/homework/ /home/me", "root");
    let expected = format!("a.rs:1 /{}/", "root");
    check(layout::no_machine_is_named, &[("a.rs", &path)], &[&expected]);
}

#[test]
fn a_version_in_a_package_offends() {
    check(
        packages::versions_stand_once,
        &[
            ("Cargo.toml", "[workspace.dependencies]\na = \"1\"\n[dependencies]\na.workspace = true"),
            (
                "crates/proto/Cargo.toml",
                "[package]\nversion = \"1\"\n[dev-dependencies]\na = \"1\"\nb = { workspace = true }",
            ),
        ],
        &["crates/proto/Cargo.toml:4 a = \"1\""],
    );
}

#[test]
fn a_profile_that_aborts_offends() {
    check(
        packages::panics_unwind,
        &[("Cargo.toml", "[profile.release]\npanic = \"abort\"")],
        &["Cargo.toml:2 panic = \"abort\"", "Cargo.toml:0 no profile says unwind"],
    );
}

#[test]
fn a_package_that_depends_upwards_offends() {
    let proto = vec!["serde".to_owned(), "quartermaster-actors".to_owned(), "tokio-util".to_owned()];
    let packages = [
        ("quartermaster-proto".to_owned(), proto),
        ("quartermaster-actors".to_owned(), vec!["quartermaster-proto".to_owned(), "tokio".to_owned()]),
        ("quartermaster-extra".to_owned(), vec![]),
    ];
    assert_eq!(
        packages::check(&packages.into()),
        [
            "quartermaster-extra: unknown package; only add one for code that must be compiled separately",
            "quartermaster-proto depends on quartermaster-actors: packages depend downwards only",
            "quartermaster-proto depends on tokio-util: it must have no runtime, socket, clock or file",
        ]
    );
}

#[test]
fn a_message_that_is_not_plain_english_offends() {
    let text = r#"
        #[error("an address that is none")]
        #[error("The file is missing.")]
        #[error("there is no file, and it is no longer needed")]
        warn!("no answer within {limit:?}; it \
            is no \"name\"");
        #[expect(dead_code, reason = "nobody uses it")]
        /// Tell whoever asks
        /// for it
        #[arg(long)]
        /// Nobody reads this.
        let word = "nobody";
        #[cfg(test)]
        mod tests { const TEXT: &str = "the the"; }
        say("the the end")
#[derive(Subcommand)]
enum Verb {
    /// Look anew
    Look,
}
    "#;
    check(
        messages::are_plain_english,
        &[("src/a.rs", text), ("tests/a.rs", "f(\"the the\")")],
        &[
            "src/a.rs:2 an address that is none",
            "src/a.rs:3 The file is missing.",
            "src/a.rs:3 The file is missing.",
            "src/a.rs:5 no answer within {limit:?}; it is no \"name\"",
            "src/a.rs:5 no answer within {limit:?}; it is no \"name\"",
            "src/a.rs:8 Tell whoever asks for it",
            "src/a.rs:15 the the end",
            "src/a.rs:18 Look anew",
        ],
    );
    let tree = Tree::made_up(&[("src/a.rs", "say(\"two words\");\nsay(\"one\")")]);
    assert_eq!(messages::list(&messages::messages(&tree)), "src/a.rs:1: two words\n");
}

#[test]
fn retired_words_offend_outside_of_names() {
    let code = "say(\"it was called back\");\nsay(\"set staging.shared or `staging` in {folder}\")";
    let page = "The Census runs.\n```\nverdict: ok\n```\nSee [this](staging.md) and `--unfit`.\nA rehearsal.";
    let log = "log_event!(\"Calling it back failed\");\nsay(\"servers that were called back\")";
    check(
        crate::conventions::terms::are_standard,
        &[
            ("src/a.rs", code),
            ("docs/a.md", page),
            ("actors/src/metrics/a.rs", log),
            ("docs/reference/log.md", "Calling it back failed"),
        ],
        &[
            "actors/src/metrics/a.rs:2 called back",
            "src/a.rs:1 called back",
            "docs/a.md:1 Census",
            "docs/a.md:6 rehearsal",
        ],
    );
}

#[test]
fn circle_of_imports_offends() {
    let files = [
        ("src/daemon/mod.rs", "use crate::cli::check;"),
        ("src/cli/check.rs", "use crate::web::page;\nuse crate::config::Config;"),
        ("src/web.rs", "use crate::daemon::run;"),
        ("mesh/src/config.rs", "use crate::commands::run;"),
    ];
    let circle = [
        "src/cli/check.rs:1 crate::web::page",
        "src/daemon/mod.rs:1 crate::cli::check",
        "src/web.rs:1 crate::daemon::run",
    ];
    check(dependencies::imports_point_one_way, &files, &circle);
}

#[test]
fn features_around_the_lock_are_one_part() {
    let files = [
        ("actors/src/canary/mod.rs", "use crate::servers::Rollout;\nuse crate::host::Attempt;"),
        ("actors/src/host/mod.rs", "use crate::renewal::Renewal;"),
        ("actors/src/servers/mod.rs", "use crate::canary::Limit;\nuse crate::snapshot::Keys;"),
        ("actors/src/snapshot/store/facts.rs", "use crate::servers::Rollout;"),
    ];
    let circle = [
        "actors/src/canary/mod.rs:2 crate::host::Attempt",
        "actors/src/host/mod.rs:1 crate::renewal::Renewal",
    ];
    check(dependencies::imports_point_one_way, &files, &circle);
}

#[test]
fn circle_inside_a_group_offends() {
    let files = [
        ("mesh/src/control/kept.rs", "use super::state::Store;\nuse super::setup::prepare;"),
        ("mesh/src/control/state/store.rs", "use crate::control::kept::restore;\nuse super::Head;"),
    ];
    let circle = [
        "mesh/src/control/kept.rs:1 super::state::Store",
        "mesh/src/control/state/store.rs:1 crate::control::kept::restore",
    ];
    check(dependencies::imports_point_one_way, &files, &circle);
}
