//! Tests the `schema` subcommand, and the checks of a program before it is started.

use std::fs;
use std::time::Duration;

use quartermaster_common::child::Orphans;
use quartermaster_providers::provider::{
    CallError, CallOutcome, PinMode, Probed, ProgramDigest, ProviderSource, digest, probe,
};
use quartermaster_test_support::files::write_program;

use super::support::{PythonProvider, limited, provider};

async fn probed(site: &PythonProvider) -> Result<Probed, CallError> {
    limited(probe(&site.settings, &Orphans::unadopted())).await
}

#[actix::test]
async fn valid_and_invalid_output_of_the_schema_subcommand() {
    let print = "print(json.dumps(LOOSE, indent=4))";
    for (text, expected) in [
        (print, Ok(())),
        ("print(json.dumps({'schema': LOOSE}))", Err(("host.bad_schema", "the schema itself"))),
        ("print(json.dumps({'result': LOOSE}))", Err(("host.unsupported_protocol", "not specified"))),
        ("assert sys.stdin.read() == ''\nprint(json.dumps(LOOSE))", Ok(())),
        ("pass", Err(("host.bad_schema", "invalid schema"))),
        ("sys.stderr.write('no licence\\n'); sys.exit(3)", Err(("host.exited", "exit status: 3"))),
        ("print('[]')", Err(("host.bad_schema", ""))),
        ("print('{')", Err(("host.bad_schema", ""))),
        ("sys.stdout.write(' ' * (4 << 20) + '1')", Err(("host.frame_too_large", "4194304"))),
    ] {
        let site = provider(&format!("assert sys.argv[1:] == ['schema']\n{text}"));
        let site = site.with(|settings| settings.timeouts.schema = Duration::from_secs(30));

        match (probed(&site).await, expected) {
            (Ok(probed), Ok(())) => assert_eq!(probed.schema.name, "loose"),
            (Err(error), Err((code, part))) => {
                assert_eq!(
                    (error.code().as_str(), error.outcome),
                    (code, CallOutcome::NotSent),
                    "{text}: {error}"
                );
                assert!(error.message().contains(part), "{error}");
                assert_eq!(error.stderr.is_empty(), !text.contains("licence"));
            }
            (found, _) => panic!("{text}: {found:?}"),
        }
    }
}

#[actix::test]
async fn a_hanging_schema_subcommand_is_killed() {
    let site = provider("note('pid', str(os.getpid())); time.sleep(600)");
    let site = site.with(|settings| settings.timeouts.schema = Duration::from_secs(10));

    let error = probed(&site).await.unwrap_err();
    assert_eq!(error.code().as_str(), "host.timeout");

    let pid = fs::read_to_string(site.dir.path().join("pid")).unwrap();
    super::support::eventually("killed", || !super::support::alive(&pid)).await;
}

const GOOD: &str = "if sys.argv[1:]: print(json.dumps(LOOSE))\nelse: serve(LOOSE, lambda id, params: ok(id))";

/// The error code of both a start and a probe; `None` if both succeed.
async fn refusal(site: PythonProvider) -> Option<String> {
    let site = site.with(|settings| settings.timeouts.schema = Duration::from_secs(30));
    let first = probed(&site).await.err().map(|error| error.code().to_string());

    let bench = site.run();
    let second = limited(bench.handle.start()).await.err().map(|error| error.code().to_string());
    bench.close().await;

    assert_eq!(first, second, "asked for its schema and started alike");
    second
}

#[actix::test]
async fn a_program_with_a_wrong_checksum_is_not_started() {
    let site = provider(GOOD);
    let right = digest(site.settings.program()).unwrap();
    assert_eq!(ProgramDigest::parse(&right.to_string().to_uppercase()), Some(right));
    assert_eq!(refusal(site.with(|settings| settings.sha256 = Some(right))).await, None);

    let site = provider(GOOD);
    let wrong = ProgramDigest([7; 32]);
    let site = site.with(|settings| settings.sha256 = Some(wrong));
    assert_eq!(refusal(site).await.as_deref(), Some("host.checksum_mismatch"));
}

#[actix::test]
async fn a_private_copy_protects_from_replaced_programs() {
    let text = format!("sys.path.insert(0, os.environ['KIT'])\n{GOOD}");
    let site = provider("");
    let python = fs::read_to_string(site.settings.program()).unwrap().lines().next().unwrap().to_owned();
    let kit = "import sys, os; sys.path.insert(0, os.environ['KIT'])\nfrom kit import *";
    write_program(site.settings.program(), format!("{python}\n{kit}\n{text}\n"));

    let pinned = digest(site.settings.program()).unwrap();
    let program = site.settings.program().to_owned();
    let folder = site.dir.path().as_os_str().to_owned();

    let site = site.with(|settings| {
        settings.sha256 = Some(pinned);
        settings.pin = PinMode::Copy;
        settings.environment.push(("KIT".into(), folder));
    });

    let bench = site.run();
    limited(bench.handle.start()).await.unwrap();

    // The running program is the copy, which isn't in the kit's directory.
    let exe = |pid: u32| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let children =
        fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    assert!(children.map(exe).any(|line| line.contains("quartermaster-provider-") && !line.contains(program.to_str().unwrap())));

    write_program(&program, "#!/bin/sh\nexit 9\n");
    bench.act("1").await.unwrap();
    bench.close().await;
}

#[actix::test]
async fn programs_outside_of_the_directory_or_the_list_are_not_started() {
    let site = provider(GOOD);
    let elsewhere = tempfile::TempDir::new().unwrap();
    let link = elsewhere.path().join("provider");
    std::os::unix::fs::symlink(site.settings.program(), &link).unwrap();

    let site = site.with(|settings| {
        settings.allowed.directory = Some(elsewhere.path().to_owned());
        settings.source = ProviderSource::Program(link);
    });
    assert_eq!(refusal(site).await.as_deref(), Some("host.checksum_mismatch"), "a link out of it");

    let site = provider(GOOD);
    let inside = site.dir.path().to_owned();
    assert_eq!(refusal(site.with(|settings| settings.allowed.directory = Some(inside))).await, None);

    let site = provider(GOOD);
    let right = digest(site.settings.program()).unwrap();
    assert_eq!(refusal(site.with(|settings| settings.allowed.digests = Some(vec![right]))).await, None);

    let site = provider(GOOD);
    assert!(refusal(site.with(|settings| settings.allowed.digests = Some(vec![]))).await.is_some());
}
