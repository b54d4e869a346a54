//! Tests `quartermaster-lab bench`: real measurements, the comparison, the chart, and that no process is left.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use quartermaster_test_support::files::write_program;
use quartermaster_test_support::require;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Processes whose command line contains `dir`, except the measurement itself.
fn mentions(dir: &Path) -> Vec<String> {
    let wanted = dir.to_str().unwrap();
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok())
        .map(|line| String::from_utf8_lossy(&line).replace('\0', " "))
        .filter(|line| line.contains(wanted) && !line.contains("quartermaster-lab bench"))
        .collect()
}

/// Starts a measurement with its files below `dir`.
fn started(dir: &Path, arguments: &[&str]) -> Child {
    let nats = require::nats_server();
    let mut command = Command::new(quartermaster_emulator::program("quartermaster-lab").unwrap());
    command.args(["bench", "--json", "--warm-up", "2", "--restart-delay", "100ms"]).args(arguments);
    if !arguments.iter().any(|word| ["--staging", "--soak"].contains(word)) {
        command.args(["--staging", "on"]);
    }
    command.env("QM_NATS_SERVER", nats).env("TMPDIR", dir).current_dir(dir);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn measured(arguments: &[&str], check: impl FnOnce(&Path, &Value)) {
    let dir = tempfile::tempdir().unwrap();
    let child = started(dir.path(), arguments);
    let output = child.wait_with_output().unwrap();
    let told = String::from_utf8(output.stderr).unwrap();
    let report = serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {told}"));
    assert_eq!(output.status.code(), Some(0), "{told}{report}");
    assert_eq!(mentions(dir.path()), Vec::<String>::new());
    check(dir.path(), &report);
    let left: Vec<_> =
        std::fs::read_dir(dir.path()).unwrap().flatten().map(|entry| entry.file_name()).collect();
    assert!(left.iter().all(|name| name == "quartermaster-bench.svg"), "{left:?}");
}

/// Checks that a run provisioned this many servers once each, and has its figures.
fn check_run(run: &Value, servers: u64) {
    for (figure, expected) in
        [("servers", servers), ("provisioned", servers), ("duplicate_configures", 0), ("failures", 0)]
    {
        assert_eq!(run[figure], expected, "{figure}: {run}");
    }
    for figure in ["elapsed_s", "per_minute"] {
        assert!(run[figure].as_f64().unwrap() > 0.0, "{figure}: {run}");
    }
    for process in ["provisioner", "broker", "fleet"] {
        assert!(run[process]["peak_rss_mib"].as_f64().unwrap() > 1.0, "{process}: {run}");
        assert!(run[process]["cpu_s"].is_f64(), "{process}: {run}");
    }
}

#[test]
fn a_run_has_every_figure() {
    measured(&["--servers", "6", "--runs", "2", "--lone", "--on-disk"], |_, report| {
        let runs = report["runs"].as_array().unwrap();
        assert_eq!(runs.len(), 2);
        for run in runs {
            check_run(run, 6);
            for step in ["jwt", "gen25519", "inventory", "helper", "configure", "restart"] {
                // Includes the server added by `--lone`.
                assert_eq!(run["steps"][step]["count"], 7, "{step}: {run}");
                for quantile in ["p50_ms", "p95_ms", "p99_ms"] {
                    assert!(run["steps"][step][quantile].is_f64(), "{step}: {run}");
                }
            }
            assert_eq!(run["helper_wait"]["count"], 7, "{run}");
            assert!(run["lone_s"].as_f64().unwrap() > 0.0, "{run}");
            assert!(run["control_answer"]["count"].as_u64().unwrap() > 0, "{run}");
        }
        for known in ["processor", "kernel"] {
            assert!(!report["machine"][known].as_str().unwrap().is_empty(), "{report}");
        }
        assert!(report["versions"]["broker"].as_str().unwrap().contains("nats-server"), "{report}");
        let first = &report["summary"][0];
        assert_eq!(first["figure"], "servers a minute");
        let [min, median, max] = ["min", "median", "max"].map(|which| first[which].as_f64().unwrap());
        assert!(min <= median && median <= max, "{first}");
    });
}

#[test]
fn the_speed_is_measured_with_and_without_canary() {
    measured(
        &["--servers", "8", "--runs", "1", "--network", "issuer", "--staging", "fleet,off"],
        |_, report| {
            assert_eq!([&report["setting"]["staging"], &report["staging"][0]["mode"]], ["fleet", "off"]);
            check_run(&report["runs"][0], 8);
            check_run(&report["staging"][0]["runs"][0], 8);
        },
    );
}

#[test]
fn instances_are_measured_together() {
    measured(
        &["--servers", "30", "--runs", "1", "--instances", "3", "--staging", "fleet", "--on-disk"],
        |_, report| {
            check_run(&report["runs"][0], 30);
            // At least five requests with their replies, and four writes that are acknowledged and watched by three.
            assert!(report["runs"][0]["deliveries_per_server"].as_f64() >= Some(26.0), "{report}");
            // The facts alone have about 9 kB.
            assert!(report["runs"][0]["delivered_kb_per_server"].as_f64() >= Some(8.0), "{report}");
            assert_eq!(
                [&report["setting"]["instances"], &report["runs"][0]["helper_runs"]],
                [3, 30],
                "{report}"
            );
        },
    );
}

#[test]
fn servers_that_are_there_already_are_found_and_measured() {
    measured(
        &["--servers", "5", "--runs", "1", "--announce", "discovery", "--connections", "5"],
        |_, report| {
            check_run(&report["runs"][0], 5);
        },
    );
}

#[test]
fn a_helper_that_lives_on_is_measured_in_every_network() {
    for network in ["plain", "x509"] {
        let wanted = ["--servers", "4", "--runs", "1", "--helper", "provider", "--network", network];
        measured(&wanted, |_, report| {
            check_run(&report["runs"][0], 4);
            assert_eq!(report["runs"][0]["steps"]["helper"]["count"], 4, "{report}");
        });
    }
}

#[test]
fn waves_of_servers_come_and_go() {
    measured(&["--servers", "20", "--soak", "12s"], |_, report| {
        assert_eq!((&report["unfinished"], &report["flat"]), (&0.into(), &true.into()), "{report}");
        assert_eq!(report["provisioned"], report["waves"].as_u64().unwrap() * 20, "{report}");
        for figure in ["memory_kib", "descriptors", "threads"] {
            assert!(report[figure]["late"].as_f64().unwrap() > 0.0, "{figure}: {report}");
        }
    });
}

#[test]
fn certificates_are_measured_too() {
    for network in ["issuer", "x509"] {
        measured(&["--servers", "3", "--runs", "1", "--network", network], |_, report| {
            check_run(&report["runs"][0], 3);
            let asked = report["runs"][0]["steps"]["gencsr"]["count"].as_u64();
            assert_eq!(asked, (network == "x509").then_some(3), "{report}");
        });
    }
}

#[test]
fn another_provisioner_is_compared_figure_by_figure() {
    let other = concat!("'", env!("CARGO_BIN_EXE_quartermaster"), "'");
    let other = other.to_owned() + " run --config {config} --choria-config={choria_config}";
    measured(&["--servers", "5", "--runs", "1", "--against", &other], |_, report| {
        check_run(&report["against"][0], 5);
        let ratio = &report["ratios"][0];
        assert_eq!(ratio["figure"], "servers a minute");
        let [ours, theirs] = ["ours", "theirs"].map(|who| ratio[who]["median"].as_f64().unwrap());
        let times = ratio["times_better"].as_f64().unwrap();
        assert!((times - ours / theirs).abs() < 1e-6, "{ratio}");
        assert_eq!(report["versions"]["against"], *other);
    });
}

#[test]
fn another_provisioner_needs_no_secret_files() {
    let dir = tempfile::tempdir().unwrap();
    let other = dir.path().join("other");
    // Like Choria Provisioner, it doesn't know the keys for secret files, `strict` or `listen`.
    let script = concat!(
        "#!/bin/sh\n",
        "sed -i -E '/^([a-z_]+_file|strict|listen):/d' \"$1\"\n",
        "grep -q '^broker_provisioning_password: \"[^\"]' \"$1\" || exit\n",
        "exec '",
        env!("CARGO_BIN_EXE_quartermaster"),
        "' run --config \"$1\" --choria-config \"$2\"\n"
    );
    write_program(&other, script);
    let other = format!("'{}' {{config}} {{choria_config}}", other.display());

    measured(&["--servers", "5", "--runs", "1", "--network", "init", "--against", &other], |_, report| {
        check_run(&report["against"][0], 5);
    });
}

#[test]
fn growing_fleets_are_drawn() {
    measured(&["--sweep", "6,3", "--runs", "1"], |dir, report| {
        let sizes: Vec<_> =
            report["sweep"].as_array().unwrap().iter().map(|one| &one["setting"]["servers"]).collect();
        assert_eq!(sizes, [3, 6]);
        let picture = std::fs::read_to_string(dir.join("quartermaster-bench.svg")).unwrap();
        assert!(picture.starts_with("<svg") && picture.contains("CPU time per server"), "{picture}");
    });
}

#[test]
fn an_interrupt_ends_every_process() {
    let dir = tempfile::tempdir().unwrap();
    let mut child = started(dir.path(), &["--servers", "5", "--helper-delay", "10m", "--runs", "1"]);
    let begin = Instant::now();
    while !mentions(dir.path()).iter().any(|line| line.contains("emulate")) {
        assert!(begin.elapsed() < Duration::from_mins(1), "the fleet was not started");
        std::thread::sleep(Duration::from_millis(20));
    }
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1));
    quartermaster_test_support::wait::eventually_blocking("no process is left", || {
        mentions(dir.path()).is_empty()
    });
}

#[test]
fn a_provisioner_that_cannot_know_its_files_is_refused() {
    let output = Command::new(quartermaster_emulator::program("quartermaster-lab").unwrap())
        .args(["bench", "--against", "true --config {config}"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2));
    let told = String::from_utf8(output.stderr).unwrap();
    assert!(told.contains("--against: {choria_config} is missing"), "{told}");
}

#[test]
fn the_settings_of_init_are_measured_with_a_proven_revision() {
    let line = "--network init --helper exec --staging fleet --proven --servers 6 --runs 1";
    measured(&line.split(' ').collect::<Vec<_>>(), |_, report| {
        let run = &report["runs"][0];
        // The servers that have proven the revision don't count.
        assert_eq!([&run["provisioned"], &run["duplicate_configures"]], [6, 0], "{report}");
        assert!(run["serving_s"].as_f64().unwrap() > run["elapsed_s"].as_f64().unwrap(), "{report}");
    });
}

#[test]
fn renewals_are_measured_slow() {
    let line =
        "--network init --helper exec --helper-delay 200ms --staging fleet --renew --servers 3 --runs 1";
    measured(&line.split(' ').collect::<Vec<_>>(), |_, report| {
        let run = &report["runs"][0];
        assert_eq!(
            [&run["provisioned"], &run["duplicate_configures"], &run["helper_runs"]],
            [3, 0, 3],
            "{report}"
        );

        // A renewal has two restarts of 100 ms. The server is out of service for the helper and the second.
        let seconds = |name: &str| run["renewal"][name].as_f64().unwrap();
        assert_eq!(run["renewal"]["own_delay_s"], 0.2, "{report}");
        assert!(seconds("median_outage_s") >= 0.3, "{report}");
        assert!(seconds("one_s") >= 0.4 && seconds("all_s") >= 0.4, "{report}");
    });
}

#[test]
fn two_networks_are_measured_with_a_restart() {
    let line = "--network init --helper rules --staging fleet --two-networks --restart --servers 6 --runs 1";
    measured(&line.split(' ').collect::<Vec<_>>(), |_, report| {
        let run = &report["runs"][0];
        assert_eq!([&run["confirmed"], &run["restart"]["checked"]], [6, 6], "{report}");
        assert!(run["restart"]["provisioner"]["peak_rss_mib"].as_f64() > Some(0.0), "{report}");
    });
}

#[test]
fn provisioners_take_turns() {
    let other = concat!("'", env!("CARGO_BIN_EXE_quartermaster"), "'");
    let other = other.to_owned() + " run --config {config} --choria-config={choria_config}";
    let dir = tempfile::tempdir().unwrap();

    let arguments = ["--servers", "1", "--runs", "2", "--against", &other];
    let output = started(dir.path(), &arguments).wait_with_output().unwrap();

    let told = String::from_utf8(output.stderr).unwrap();
    let turns: Vec<_> = told.lines().filter_map(|line| Some(line.split_once(", run ")?.0)).collect();
    assert_eq!(turns, ["quartermaster with canary rollout", "other provisioner"].repeat(2), "{told}");
}

#[test]
fn preloaded_helper_is_measured_with_its_processor_time() {
    require::programs(&["python3"]);
    let line = "--network init --helper preload --staging fleet --servers 6 --runs 1";
    measured(&line.split(' ').collect::<Vec<_>>(), |_, report| {
        let run = &report["runs"][0];
        check_run(run, 6);
        assert!(run["helpers_cpu_s"].as_f64() > Some(0.0), "{run}");
        assert!(run["journal_mib"].as_f64() > Some(0.0), "{run}");
    });
}

#[test]
#[ignore = "long: waits until the benchmark gives up"]
fn hopeless_helper_ends_the_run_with_the_reason() {
    let cases = [
        (r#"echo '{"configuration":{"plugin.choria.server.provision":"false"}}'"#, "servers do not start"),
        (r#"echo '{"shutdown":true}'"#, "shuts servers down"),
        ("echo no such rack >&2; exit 3", "no such rack"),
    ];
    // The first has a warm-up, and the second has none.
    for canary in ["on", "fleet"] {
        for (script, words) in cases {
            let dir = tempfile::tempdir().unwrap();
            write_program(dir.path().join("helper"), format!("#!/bin/sh\ncat > /dev/null; {script}\n"));
            let line = format!("--network issuer --servers 30 --runs 1 --helper ./helper --staging {canary}");

            let output =
                started(dir.path(), &line.split(' ').collect::<Vec<_>>()).wait_with_output().unwrap();

            let told = String::from_utf8(output.stderr).unwrap();
            assert!(output.status.code() == Some(1) && told.contains(words), "{canary}, {words}: {told}");
            assert!(!told.contains("within 120 s"), "{told}");
        }
    }
}

#[test]
fn figures_measure_an_older_build() {
    let dir = tempfile::tempdir().unwrap();
    let older = dir.path().join("older");
    write_program(&older, "#!/bin/sh\necho \"$1\" >> \"$0.calls\"\nexec \"$TODAY\" \"$@\"\n");

    let output = Command::new(quartermaster_emulator::program("quartermaster-lab").unwrap())
        .args(["figures", "--tables", "memory", "--servers", "1", "--runs", "1", "--older", "older"])
        .env("TODAY", quartermaster_emulator::program("quartermaster").unwrap())
        .env("QM_NATS_SERVER", require::nats_server())
        .current_dir(dir.path())
        .output()
        .unwrap();

    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    let rows: Vec<_> = printed.lines().filter_map(|line| line.split('|').nth(1)).map(str::trim).collect();
    assert_eq!(
        rows[2..],
        [
            "Quartermaster, two facts",
            "Quartermaster, 9 kB of facts",
            "older build, two facts",
            "older build, 9 kB of facts"
        ]
    );
    assert_eq!(std::fs::read_to_string(dir.path().join("older.calls")).unwrap(), "init\nrun\n".repeat(2));
}
