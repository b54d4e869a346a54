//! Starts today's program in the unchanged folders of releases, at their own path and without a broker.

use std::process::Command;

use quartermaster_testkit::internal::clock_of_samples;
use quartermaster_testkit::process::Ran;
use quartermaster_testkit::{require, samples};
use serde_json::Value;

/// The program is opened first, because it may lie below /tmp.
const SCRIPT: &str = r#"
exec 3<"$0"
ip link set lo up
mount -t tmpfs none /tmp
cp -a . /tmp/qm-sample
install /dev/fd/3 /tmp/quartermaster
cd "/tmp/qm-sample/$1"

# The default was that of a machine with two cores.
echo 'workers: 2' >>provisioner/provisioner.yaml
LD_PRELOAD=/tmp/qm-sample/date.so /tmp/quartermaster run &
for _ in $(seq 300); do
  curl -sf --noproxy '*' "http://127.0.0.1:8322/api/v1/$2" | grep -F "$3" && exit
  sleep 0.2
done
curl -s --noproxy '*' "http://127.0.0.1:8322/api/v1/$2"
exit 1
"#;

/// The first answer of this route that contains `words`.
fn answer(release: &str, name: &str, route: &str, words: &str) -> Value {
    require::programs(&["curl", "ip"]);
    require::pid_namespace();
    let sample = samples::unpack(release, name);
    clock_of_samples(sample.path());

    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--mount-proc", "--kill-child", "sh", "-ec", SCRIPT]);
    command.args([env!("CARGO_BIN_EXE_quartermaster"), name, route, words]);
    let ran = Ran::of(command.current_dir(sample.path()));

    assert_eq!(ran.code, Some(0), "{release}: {ran:?}");
    serde_json::from_str(&ran.out).unwrap()
}

#[test]
fn automatic_pause_is_kept() {
    for release in ["4bc09311", "626db1af", "next"] {
        let status = answer(release, "braked", "status", "2 of the last 2 servers");
        let pause = &status["run_state"]["paused"];

        assert_eq!(pause["who"], "staged provisioning", "{release}: {status}");
        let revision = status["rollout"]["revision"].as_str().unwrap();
        assert!(pause["why"].as_str().unwrap().contains(revision), "{release}: {status}");
    }
}

/// The expected values are those in the description of the sample.
#[test]
fn put_back_and_failed_step_are_kept() {
    let hosts = answer("626db1af", "renewal", "hosts", "web3.example.net");
    let of = |name: &str| {
        let mut all = hosts["hosts"].as_array().unwrap().iter();
        all.find(|host| host["identity"] == format!("{name}.example.net")).unwrap().to_string()
    };

    assert!(of("web2").contains("put back without being renewed"), "{hosts}");
    assert!(of("web3").contains("step last failed"), "{hosts}");
}

#[test]
fn sealed_cause_and_debt_open() {
    let hosts = &answer("next", "renewal", "hosts", "web3.example.net")["hosts"];

    assert!(hosts[0]["note"].as_str().unwrap().ends_with("not now"), "{hosts}");
    assert_eq!(hosts[1]["failure"]["detail"], "step each failed: unavailable: not now");
    assert_eq!(hosts[2]["failure"]["detail"], "step last is not done");
}

#[test]
fn held_change_is_kept() {
    let status = answer("next", "held", "status", "londn.example.net");
    let hold = status["rollout"]["renewal_held"].to_string();

    assert!(hold.contains("2 servers did not serve again with it, such as lon1.example.net"), "{status}");
}
