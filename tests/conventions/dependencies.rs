//! Rules about which folders may use which modules and libraries.

use std::collections::BTreeSet;

use crate::conventions::code::{shipped, within};
use crate::conventions::tree::{Offence, Tree, is_test_file};

/// Finds the paths for which `banned` is true in files below `prefix`, except tests.
fn names(tree: &Tree, prefix: &str, rule: &'static str, banned: impl Fn(&str, &str) -> bool) -> Vec<Offence> {
    let mut offences = Vec::new();
    for (file, named) in tree.named(prefix) {
        for (line, path) in named.iter().filter(|(_, path)| banned(file, path)) {
            offences.push(Offence { file: file.to_owned(), line: *line, found: path.clone(), rule });
        }
    }
    offences
}

fn any(path: &str, banned: &[&str]) -> bool {
    banned.iter().any(|banned| within(path, banned))
}

/// Runtimes, sockets, clocks, files, processes and random numbers.
const IMPURE: [&str; 17] = [
    "tokio",
    "tokio_util",
    "actix",
    "actix_rt",
    "actix_web",
    "async_nats",
    "std::fs",
    "std::net::TcpStream",
    "std::net::TcpListener",
    "std::net::UdpSocket",
    "std::net::ToSocketAddrs",
    "std::process",
    "std::thread",
    "std::env",
    "std::time::SystemTime",
    "std::time::Instant",
    "rand",
];

pub fn proto_is_pure(tree: &Tree) -> Vec<Offence> {
    let rule = "proto, kit and the mesh's wire formats hold wire shapes and pure encoders: no runtime, socket, clock or file";
    // These two run a provider.
    let impure = |file: &str, path: &str| {
        !["kit/src/provider/kit.rs", "kit/src/provider/pipes.rs"].contains(&file)
            && (any(path, &IMPURE) || path.ends_with("Instant::now") || path.ends_with("SystemTime::now"))
    };
    let folders = ["crates/proto/src/", "kit/src/", "crates/mesh-proto/src/"];
    folders.into_iter().flat_map(|folder| names(tree, folder, rule, impure)).collect()
}

pub fn plans_are_plain(tree: &Tree) -> Vec<Offence> {
    let rule = "plan.rs, policy.rs, the roster and journal.rs decide in plain code: proto and std; time arrives as an argument, \
                randomness as a value";
    let plan = ["plan.rs", "journal.rs", "policy.rs"];
    let impure = |path: &str| any(path, &IMPURE) && !within(path, "std::time::Instant");
    // Data types of other folders are allowed, but not their handles, logging or metrics.
    names(tree, "", rule, |file, path| {
        (plan.iter().any(|name| file.ends_with(&format!("/{name}"))) || file.contains("/scheduler/roster/"))
            && (impure(path)
                || any(path, &["tracing", "crate::metrics"])
                || (within(path, "crate") && path.ends_with("Handle"))
                || path.ends_with("Instant::now"))
    })
}

pub fn tasks_can_be_simulated(tree: &Tree) -> Vec<Offence> {
    let rule = "a simulation must be able to freeze and kill each task, and to set its clock: use `spawn`, \
                `spawn_blocking` and `ActorThread` of quartermaster_common::threads, and its `clock`";
    let escapes = [
        "tokio::spawn",
        "tokio::task::spawn",
        "tokio::task::spawn_blocking",
        "actix_rt::Arbiter",
        "actix::Arbiter",
    ];
    // A simulation has models instead of these.
    let replaced = ["actors/src/broker/nats.rs", "actors/src/broker/resolver.rs"];
    let banned = |file: &str, path: &str| {
        !replaced.contains(&file) && (any(path, &escapes) || path.ends_with("SystemTime::now"))
    };
    ["actors/src/", "src/api/"].into_iter().flat_map(|folder| names(tree, folder, rule, banned)).collect()
}

/// The folder of an actor file, `host` for `actors/src/host/plan.rs`.
fn folder(file: &str) -> Option<&str> {
    file.strip_prefix("actors/src/")?.split_once('/').map(|(folder, _)| folder)
}

pub fn actors_keep_to_themselves(tree: &Tree) -> Vec<Offence> {
    let rule = "an actor's folder shows handles and messages only: its modules are private, and mod.rs re-exports what \
                others may name";
    let mut offences = Vec::new();
    for (file, text) in tree.rust("actors/src/").filter(|(file, _)| file.ends_with("/mod.rs")) {
        let only_groups = file == "actors/src/cluster/mod.rs";
        if only_groups || folder(file).is_none_or(|folder| folder == "testing") || is_test_file(file) {
            continue;
        }
        for (number, line) in shipped(text).lines().enumerate() {
            if line.trim_start().starts_with("pub mod ") {
                let found = line.trim().to_owned();
                offences.push(Offence { file: file.to_owned(), line: number + 1, found, rule });
            }
        }
    }
    // Only the owner of an actor may use its struct. All others use its handle.
    let agents = ["Keeper", "Scheduler", "Runner", "Provisioner", "Discoverer", "BrokerLink"];
    offences.extend(names(tree, "actors/src/", rule, |file, path| {
        let last = path.rsplit("::").next().unwrap_or(path);
        let Some(other) = path.strip_prefix("crate::").and_then(|rest| rest.split("::").next()) else {
            return false;
        };
        let own = folder(file) == Some(other);
        let owner = folder(file) == Some("scheduler") && other == "host";
        agents.iter().any(|agent| last.ends_with(agent)) && !own && !owner
    }));
    offences
}

/// The folders of `actors` that may use sockets, files and processes.
const KEEPERS: [(&str, &[&str], &str); 7] = [
    ("async_nats", &["actors/src/broker/"], "only the module `broker` speaks to NATS"),
    ("tokio::net", &["actors/src/broker/"], "sockets belong to `broker`"),
    ("std::net::TcpStream", &["actors/src/broker/"], "sockets belong to `broker`"),
    ("tokio::process", &[], "processes belong to `quartermaster_common::child`"),
    ("std::process", &["actors/src/helper/"], "processes belong to `quartermaster_common::child`"),
    ("tokio::fs", &["actors/src/vault/"], "files belong to the vault"),
    (
        "std::fs",
        // `metrics` reads `/proc`.
        &["actors/src/vault/", "actors/src/journal/", "actors/src/rules/", "actors/src/metrics/process.rs"],
        "files belong to the vault and the rules, the state folder to the journal",
    ),
];

pub fn outside_world_has_keepers(tree: &Tree) -> Vec<Offence> {
    let mut offences = Vec::new();
    for (what, places, rule) in KEEPERS {
        offences.extend(names(tree, "actors/src/", rule, |file, path| {
            within(path, what)
                && !places.iter().any(|place| file.starts_with(place))
                && !file.starts_with("actors/src/testing/")
        }));
    }
    offences
}

pub fn programs_start_processes_through_child(tree: &Tree) -> Vec<Offence> {
    let rule = "start a process through `child`, which withholds our credentials";
    // The first two replace this process; the engine's commands get an empty environment.
    let exceptions = ["src/cli/provider/confined.rs", "src/cli/moved.rs", "mesh/src/engine/program.rs"];
    let starts = |file: &str, path: &str| {
        any(path, &["std::process::Command", "tokio::process::Command"]) && !exceptions.contains(&file)
    };
    ["src/", "crates/providers/src/", "mesh/src/"]
        .into_iter()
        .flat_map(|prefix| names(tree, prefix, rule, starts))
        .collect()
}

pub fn config_starts_nothing(tree: &Tree) -> Vec<Offence> {
    let rule =
        "src/config may use the plain settings types of actors, but it starts nothing and sends no messages";
    names(tree, "src/config/", rule, |_, path| {
        any(path, &["actix", "actix_rt", "actix_web", "async_nats", "tokio"])
            || (path.starts_with("quartermaster_") && path.ends_with("Handle"))
    })
}

pub fn web_only_reads(tree: &Tree) -> Vec<Offence> {
    let rule = "src/web uses actix-web, handles and snapshots; it decides nothing and touches nothing";
    names(tree, "src/web/", rule, |_, path| {
        any(path, &["async_nats", "actix::Addr", "std::fs", "std::process", "tokio::process", "tokio::fs"])
            || within(path, "quartermaster_proto::choria")
    })
}

pub fn one_place_wires(tree: &Tree) -> Vec<Offence> {
    let rule = "src/daemon is the one place that wires actors";
    // `helper test` needs only the helper runner, without the other actors.
    let wiring = ["src/daemon/", "src/cli/helper/"];
    let agents = ["Supervisor", "ChildSpec", "Keeper", "Scheduler", "Runner", "Discoverer", "BrokerLink"];
    names(tree, "src/", rule, |file, path| {
        let last = path.rsplit("::").next().unwrap_or(path);
        any(path, &["quartermaster_actors", "quartermaster_providers", "quartermaster_common"])
            && agents.iter().any(|agent| last.ends_with(agent))
            && !wiring.iter().any(|place| file.starts_with(place))
    })
}

/// The folders that only group parts, with their packages. Between these parts, imports point one way too.
const GROUPS: [(&str, &str); 1] = [("mesh/", "control")];

/// The part of its package to which a module belongs. That is its top-level directory, with these exceptions.
fn part<'a>(package: &str, module: &[&'a str]) -> Option<&'a str> {
    Some(match (package, module) {
        // These features keep their state behind one lock, so each uses `servers`, and `servers` uses each.
        (
            "actors/",
            ["canary" | "renewal" | "scan", ..] | ["preflight", "forecast", ..] | ["snapshot", "store", ..],
        ) => "servers",
        // The parts of `cluster` are at different levels: `servers` uses the mirror, and claims use `servers`.
        ("actors/", ["cluster", part, ..]) => part,
        // `cli` dispatches to the commands in `site`, which use its checks and its client.
        ("", ["site", ..]) => "cli",
        // The formats embed each other, such as a plan and its rollout policy.
        ("crates/mesh-proto/", _) => "formats",
        _ => module.first()?,
    })
}

/// The modules from the root of the package down to what `path` names in the module `own`.
fn resolve<'a>(own: &[&'a str], path: &'a str) -> Vec<&'a str> {
    if let Some(rest) = path.strip_prefix("crate::") {
        return rest.split("::").collect();
    }
    let up = path.split("::").take_while(|name| *name == "super").count();
    if up == 0 {
        return Vec::new();
    }
    let parents = own.iter().copied().take(own.len().saturating_sub(up));
    parents.chain(path.split("::").skip(up)).collect()
}

pub fn imports_point_one_way(tree: &Tree) -> Vec<Offence> {
    let rule = "the folders of a package import each other in a circle; move what both need below them";
    let mut imports = Vec::new();
    for (file, named) in tree.named("") {
        let Some((package, inside)) = file.split_once("src/") else { continue };
        let own: Vec<_> = inside.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();

        for (line, path) in named {
            let target = resolve(&own, path);
            let (Some(from), Some(to)) = (part(package, &own), part(package, &target)) else { continue };
            let (group, from, to) = match (own.as_slice(), target.as_slice()) {
                _ if from != to => ("", from, to),
                ([group, from, ..], [_, to, ..]) if GROUPS.contains(&(package, *group)) && from != to => {
                    (*group, *from, *to)
                }
                _ => continue,
            };
            imports.push(((package, group, from), (package, group, to), file, *line, path));
        }
    }

    let edges: BTreeSet<_> = imports.iter().map(|(from, to, ..)| (*from, *to)).collect();
    let reaches = |start, goal| {
        let (mut seen, mut open) = (BTreeSet::new(), vec![start]);
        while let Some(next) = open.pop() {
            open.extend(
                edges.iter().filter(|(from, to)| *from == next && seen.insert(*to)).map(|(_, to)| *to),
            );
        }
        seen.contains(&goal)
    };
    let circular: BTreeSet<_> = edges.iter().filter(|(from, to)| reaches(*to, *from)).collect();
    let offences = imports.iter().filter(|(from, to, ..)| circular.contains(&(*from, *to)));
    offences
        .map(|(.., file, line, path)| Offence {
            file: (*file).to_owned(),
            line: *line,
            found: (*path).clone(),
            rule,
        })
        .collect()
}
