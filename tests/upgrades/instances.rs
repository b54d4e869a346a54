//! Starts today's program in the unchanged directories of releases, at their own path.
//!
//! No server runs, so whatever the instance reports comes from the stored data. Only a cluster gets a broker.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use quartermaster_test_support::date::{clock_at, clock_of_samples};
use quartermaster_test_support::process::Ran;
use quartermaster_test_support::{require, samples};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::corpus::differences;

/// The arguments are the name of the sample, and then pairs of a route and the words to wait for in its answer.
/// The route `streams` waits for the words in the broker's files instead.
/// The programs are opened first, because they may lie below /tmp.
const SCRIPT: &str = r#"
exec 3<"$0" 4<"${BROKER:-/dev/null}"
ip link set lo up
mount -t tmpfs none /tmp
cp -a . /tmp/qm-sample
install /dev/fd/3 /tmp/quartermaster
cd "/tmp/qm-sample/$1"
shift

if [ -n "${BROKER:-}" ]; then
  install /dev/fd/4 /tmp/nats-server
  /tmp/nats-server -c broker/nats.conf &
fi

# The default was that of a machine with two cores.
echo 'workers: 2' >>provisioner/provisioner.yaml
LD_PRELOAD=/tmp/qm-sample/date.so /tmp/quartermaster run &

login="Authorization: Bearer $(cat provisioner/admin.token)"
ask() {
  for _ in $(seq 300); do
    [ "$1" = streams ] && grep -rqaF "$2" broker/streams && echo null && return
    curl -sf --noproxy '*' -H "$login" "http://127.0.0.1:8322/api/v1/$1" | grep -F "$2" && return
    sleep 0.2
  done
  curl -s --noproxy '*' -H "$login" "http://127.0.0.1:8322/api/v1/$1"
  exit 1
}
while [ $# -gt 0 ]; do
  ask "$1" "$2"
  shift 2
done
"#;

/// Serves the store of a Choria broker. It checks no credentials, so all clients are in the global account.
const BROKER_CONFIG: &str = r#"
listen: "127.0.0.1:4222"
tls: {cert_file: broker/broker.pem, key_file: broker/broker.key}
jetstream: {store_dir: broker/streams}
"#;

struct Sample {
    release: &'static str,
    name: &'static str,
    directory: TempDir,
}

impl Sample {
    fn unpack(release: &'static str, name: &'static str) -> Self {
        require::programs(&["curl", "ip"]);
        require::pid_namespace();
        let directory = samples::unpack(release, name);
        clock_of_samples(directory.path());
        Self { release, name, directory }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.directory.path().join(self.name).join(file)
    }

    /// What the release answered to a command before it was stopped.
    fn seen(&self, command: &str) -> Value {
        let output = fs::read(self.path(&format!("seen/{command}.json"))).unwrap();
        serde_json::from_slice::<Value>(&output).unwrap()["answers"][0].take()
    }

    /// Starts one instance. For each route, returns the first answer that contains the given words.
    fn answers<const N: usize>(&self, questions: [(&str, &str); N]) -> [Value; N] {
        let mut command = Command::new("unshare");
        command.args(["--net", "--pid", "--fork", "--mount-proc", "--kill-child", "sh", "-ec", SCRIPT]);
        command.args([env!("CARGO_BIN_EXE_quartermaster"), self.name]);
        command.args(questions.into_iter().flat_map(<[&str; 2]>::from)).env_remove("BROKER");
        if self.path("broker/nats.conf").exists() {
            command.env("BROKER", require::nats_server());
        }
        let ran = Ran::of(command.current_dir(self.directory.path()));

        assert_eq!(ran.code, Some(0), "{}: {ran:?}", self.release);
        let answers: Vec<Value> = ran.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        answers.try_into().unwrap()
    }
}

fn answer(release: &'static str, name: &'static str, route: &str, words: &str) -> Value {
    let [answer] = Sample::unpack(release, name).answers([(route, words)]);
    answer
}

/// The entry of a server in an answer to `hosts`.
fn entry<'a>(hosts: &'a Value, name: &str) -> &'a Value {
    let mut all = hosts["hosts"].as_array().unwrap().iter();
    all.find(|host| host["identity"] == format!("{name}.example.net")).unwrap()
}

/// Compares the state, the dates and the bound host key of each server with what the release showed.
#[track_caller]
fn assert_servers_as_seen(sample: &Sample, hosts: &Value, names: &[&str]) {
    for name in names {
        let seen = &sample.seen(&format!("host-{name}"))["now"];
        assert!(seen["credential"]["expires"].is_number(), "{name}: {seen}");

        for field in ["/state", "/credential/issued", "/credential/expires"] {
            assert_eq!(entry(hosts, name).pointer(field), seen.pointer(field), "{name}: {field}");
        }

        // Without admission, the release bound no name. A name is now bound to its server's verified host key.
        let bound = &entry(hosts, name)["machine"]["key"];
        match seen.pointer("/machine/key") {
            Some(key) => assert_eq!(bound, key, "{name}"),
            None => assert!(
                bound.is_null() || *bound == sample.seen(&format!("host-{name}"))["proven_key"],
                "{name}"
            ),
        }
    }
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
fn rollback_and_failed_step_are_kept() {
    for release in ["626db1af", "83087a68", "b3269a25"] {
        let hosts = answer(release, "renewal", "hosts", "web3.example.net");
        let of = |name: &str| entry(&hosts, name).to_string();

        assert!(of("web2").contains("rolled back instead of renewed"), "{release}: {hosts}");
        assert!(of("web3").contains("step last failed"), "{release}: {hosts}");
    }
}

#[test]
fn sealed_cause_and_debt_open() {
    let hosts = &answer("next", "renewal", "hosts", "web3.example.net")["hosts"];

    assert!(hosts[0]["note"].as_str().unwrap().ends_with("not now"), "{hosts}");
    assert_eq!(hosts[1]["failure"]["detail"], "step each failed: unavailable: not now");
    assert_eq!(hosts[2]["failure"]["detail"], "step last is still outstanding");
}

#[test]
fn explanation_of_a_step_and_trimmed_outputs_open() {
    let host = answer("next", "outputs", "hosts/web1.example.net", "step last");

    let explained = json!([{"step": "steps.last", "stderr": ["no desk for 42"]}]);
    assert_eq!(host["history"][0]["failed_steps"], explained, "{host}");
    // Only the sealed part of the record, which has the trimmed outputs, knows that this step is outstanding.
    assert_eq!(host["now"]["failure"]["reason"], "step", "{host}");
}

/// Whether renewal stops for these losses is a decision, not stored data, so it is not compared.
#[test]
fn losses_requests_answers_keys_and_shutdown_are_kept() {
    let sample = Sample::unpack("83087a68", "held");
    // An hour after the sample was made, because a shutdown is only listed for a day.
    quartermaster_test_support::date::clock_at(sample.directory.path(), 1_799_069_000);
    let [hosts, shut_down, status, ams1, ams2] = sample.answers([
        ("hosts", "lon3.example.net"),
        ("hosts?cause=shut_down", "old1.example.net"),
        ("status", "requested"),
        ("hosts/ams1.example.net", r#""reason":"answered""#),
        ("hosts/ams2.example.net", r#""reason":"would_refuse""#),
    ]);

    assert_servers_as_seen(&sample, &hosts, &["ams1", "ams2", "lon1", "lon2", "lon3"]);
    assert_eq!(entry(&shut_down, "old1")["note"], entry(&sample.seen("shut-down"), "old1")["note"]);
    assert_eq!(status["rollout"]["requested"], 1, "{status}");

    for (name, host, answer) in [("ams1", ams1, "answered"), ("ams2", ams2, "would_refuse")] {
        let seen = sample.seen(&format!("host-{name}"));
        assert!(seen["proven_key"].is_string(), "{name}");
        assert_eq!(host["proven_key"], seen["proven_key"], "{name}");

        let check = host["conditions"].as_array().unwrap().iter().find(|one| one["kind"] == "obeys");
        assert_eq!(check.unwrap()["reason"], answer, "{host}");
    }
}

/// 0.5.0 stored no time of failure. Refusals only count if they have one.
#[test]
fn failed_renewals_keep_renewal_stopped() {
    for (release, name) in [("83087a68", "held"), ("next", "stopped")] {
        let status = answer(release, name, "status", "renewal is stopped");
        let stop = status["rollout"]["renewal_held"].to_string();

        assert_eq!(status["outlook"]["failed"], 2, "{release}: {status}");
        assert!(stop.contains("lon1.example.net, lon2.example.net"), "{release}: {stop}");
    }
}

/// The expected values are those in the description of the sample.
#[test]
fn renewal_stop_request_and_networks_are_kept() {
    let sample = Sample::unpack("b3269a25", "stopped");
    let [hosts, status] = sample.answers([("hosts", "west1.example.net"), ("status", "renewal is stopped")]);

    assert_servers_as_seen(&sample, &hosts, &["east1", "lon1", "west1"]);
    assert_eq!(entry(&hosts, "east1")["network"], "east", "{hosts}");
    assert_eq!(entry(&hosts, "west1")["network"], "default", "{hosts}");

    assert_eq!(status["rollout"]["requested"], 1, "{status}");
    assert_eq!(status["outlook"]["failed"], 1, "{status}");
    assert!(status["rollout"]["renewal_held"].to_string().contains("lon1.example.net"), "{status}");
}

#[test]
fn failure_limit_of_a_request_is_kept() {
    let sample = Sample::unpack("next", "limited");
    // 2027-01-05 at 19:30 UTC, just after the sample was made.
    clock_at(sample.directory.path(), 1_799_177_400);
    let [status] = sample.answers([("status", "(limit: 1)")]);

    assert_eq!(status["outlook"]["failed"], 1, "{status}");
    assert_eq!(status["rollout"]["requested"], 2, "{status}");
}

/// The instance has an empty state directory, so it can only know what the buckets have.
#[test]
fn buckets_of_a_cluster_open_without_a_journal() {
    require::programs(&["python3"]);
    for release in ["83087a68", "b3269a25"] {
        check_buckets(&Sample::unpack(release, "cluster"));
    }
}

fn check_buckets(sample: &Sample) {
    fs::write(sample.path("broker/nats.conf"), BROKER_CONFIG).unwrap();
    let accounts = sample.path("broker/streams/jetstream");
    fs::rename(accounts.join("choria"), accounts.join("$G")).unwrap();

    fs::remove_dir_all(sample.path("state-a")).unwrap();
    let files = sample.path("provisioner");
    fs::rename(files.join("a.yaml"), files.join("provisioner.yaml")).unwrap();
    fs::rename(files.join("a.cfg"), files.join("choria.cfg")).unwrap();

    // Only the stored facts, which move to keys of their own, let this rule match.
    let rules = fs::read_to_string(files.join("rules.yaml")).unwrap();
    fs::write(files.join("rules.yaml"), rules + r#"    when: '${server.facts.role == "web"}'"#).unwrap();

    let [_, hosts, status, invitations, web1] = sample.answers([
        ("streams", "QUARTERMASTER_FLEET.facts.web1.example.net"),
        ("hosts", "step last is still outstanding"),
        ("status", "paused for the sample"),
        ("invitations", "web*.example.net"),
        ("hosts/web1.example.net", r#""result":"same""#),
    ]);

    assert_servers_as_seen(sample, &hosts, &["web1", "web2", "web3"]);
    assert!(entry(&hosts, "web2").to_string().contains("the desk is closed"), "{hosts}");
    assert_eq!(entry(&hosts, "web3")["failure"]["detail"], "step last is still outstanding");

    let seen = sample.seen("status");
    assert_eq!(status["run_state"]["paused"], seen["run_state"]["paused"]);
    assert_eq!(status["rollout"]["requested"], 1, "{status}");
    let kept = differences("", &sample.seen("invitations")["invitations"], &invitations["invitations"]);
    assert_eq!(kept, [""; 0]);

    // Both are in the encrypted part of the record.
    assert_eq!(web1["proven_key"], sample.seen("host-web1")["proven_key"]);
    assert_eq!(web1["rehearsal"]["changes"], json!([]));
}

#[test]
fn separate_facts_in_a_bucket_open_without_a_journal() {
    require::programs(&["python3"]);
    let sample = Sample::unpack("next", "cluster");
    fs::remove_dir_all(sample.path("state-a")).unwrap();

    let [web1] = sample.answers([("hosts/web1.example.net", r#""result":"same""#)]);
    assert_eq!(web1["rehearsal"]["reason"], Value::Null);
}
