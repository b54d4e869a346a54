//! Benchmarks of the roster with 50,000 hosts, and of starting helpers, compared with a bare `posix_spawn` of the same program:
//! `cargo bench --bench work`. Use the results to compare two versions of the code on one machine; nothing asserts them.

#![expect(
    clippy::unwrap_used,
    reason = "made-up work that does not go as it should is the end of the benchmark"
)]

use std::hint::black_box;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use quartermaster_actors::model::AttemptOutcome;
use quartermaster_actors::scheduler::{Confirmation, RetryPolicy, Roster, RosterSettings, Sighting};
use quartermaster_common::child::{Launch, Orphans, RunLimits, execute};
use quartermaster_proto::choria::identity::Identity;

const HOSTS: usize = 50_000;

fn settings() -> RosterSettings {
    let minute = Duration::from_mins(1);
    RosterSettings {
        max_pending: 1000,
        confirm_within: Duration::from_mins(2),
        queue: HOSTS,
        in_flight: 128,
        silent: 4096,
        interval: minute,
        busy: 2 * minute,
        retry: RetryPolicy { first: minute, cap: 15 * minute, give_up_after: None },
    }
}

fn full(identities: &[Identity], now: Instant) -> Roster {
    let mut roster = Roster::new(settings());
    for identity in identities {
        roster.notice(identity, Sighting::Answered, Confirmation::default(), now, 0.5);
    }
    roster
}

fn roster(criterion: &mut Criterion) {
    let identities: Vec<Identity> =
        (0..HOSTS).map(|n| Identity::parse(&format!("node{n}.example.net")).unwrap()).collect();
    let now = Instant::now();
    let mut group = criterion.benchmark_group("roster of 50,000");
    group.sample_size(10);
    group.throughput(Throughput::Elements(HOSTS as u64));
    group.bench_function("every host is noticed", |bench| bench.iter(|| full(black_box(&identities), now)));
    group.bench_function("every host is noticed again", |bench| {
        bench.iter_batched_ref(
            || full(&identities, now),
            |roster| {
                for identity in &identities {
                    roster.notice(identity, Sighting::Answered, Confirmation::default(), now, 0.5);
                }
            },
            BatchSize::LargeInput,
        );
    });
    group.bench_function("every host is admitted and provisioned", |bench| {
        bench.iter_batched_ref(
            || full(&identities, now),
            |roster| {
                while let Some(admission) = roster.start_next(now) {
                    roster.finish(admission.attempt_id, AttemptOutcome::Provisioned, now, 0.5);
                }
            },
            BatchSize::LargeInput,
        );
    });
    group.finish();
}

fn spawns(criterion: &mut Criterion) {
    let script = "cat >/dev/null; echo '{\"defer\":true,\"msg\":\"not yet\"}'";
    let mut group = criterion.benchmark_group("helper process");
    group.sample_size(20);
    // The standard library starts processes with `posix_spawn`.
    group.bench_function("bare posix_spawn", |bench| {
        bench.iter(|| {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", script]).stdin(Stdio::null()).stderr(Stdio::null());
            black_box(command.output().unwrap())
        });
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let launch = Launch {
        program: "/bin/sh".into(),
        arguments: vec!["-c".into(), script.into()],
        environment: std::env::vars_os().filter(|(name, _)| name == "PATH").collect(),
        directory: None,
        user: None,
    };
    let mask = quartermaster_kit::provider::Mask::default();
    let limits = RunLimits {
        timeout: Duration::from_secs(10),
        grace: Duration::from_secs(1),
        pipe_grace: Duration::from_millis(200),
        max_stdout: 1 << 20,
    };
    let orphans = Orphans::unadopted();
    for at_once in [1, 4_usize] {
        group.throughput(Throughput::Elements(at_once as u64));
        group.bench_with_input(BenchmarkId::new("ours, at once", at_once), &at_once, |bench, at_once| {
            bench.iter(|| {
                runtime.block_on(async {
                    let run = || {
                        execute(&launch, &limits, &orphans, b"{\"identity\":\"x\"}", |_| true, &mask, |_| {})
                    };
                    let ran = futures::future::join_all((0..*at_once).map(|_| run())).await;
                    for run in ran {
                        assert!(run.unwrap().status.is_some_and(|status| status.success()));
                    }
                });
            });
        });
    }
    group.finish();
}

criterion_group!(work, roster, spawns);
criterion_main!(work);
