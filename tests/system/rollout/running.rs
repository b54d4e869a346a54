//! Tests what an instance knows about running servers, and what operators can do with them.

use std::time::Duration;

use quartermaster_lab::emulate::{EmulatorSettings, FaultPlan, Fleet};
use tempfile::TempDir;

use super::staging::FLEET_LOGIN;
use crate::cluster::site::{Member, members};
use crate::support::eventually;
use crate::support::site::{PATIENCE, Site};

pub const WEB1: &str = "web1.example.net";

/// One instance with the login `fleet`, whose servers are confirmed.
pub struct Running {
    pub member: Member,
    pub fleet: Fleet,
    pub site: Site,
    dir: TempDir,
}

impl Running {
    pub async fn start(servers: usize, yaml: &str) -> Self {
        Self::start_with(servers, yaml, |_| ()).await
    }

    async fn start_with(servers: usize, yaml: &str, change: impl FnOnce(&mut EmulatorSettings)) -> Self {
        let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
        let retry = if yaml.contains("retry:") { "" } else { "retry: {first: 1s, cap: 2s}" };
        let yaml = format!("{FLEET_LOGIN}\nstate_dir: OWN.state\n{retry}\n{yaml}");
        let mut member = members(&site, &dir, 1, &yaml).remove(0);
        member.start_after("trap '' XFSZ");
        member.process().ready().await;
        let fleet = site.servers("web", servers, change).await;
        eventually("all are confirmed", || member.process().fleet("serving") == servers as u64).await;
        Self { member, fleet, site, dir }
    }

    pub async fn order(&self, command: &[&str]) -> String {
        let ran = self.member.command(&[command, &["--why", "a test"]].concat()).await;
        assert_eq!(ran.code, Some(0), "{ran:?}");
        ran.out
    }

    pub async fn restart(&mut self, loses_disk: bool) {
        self.member.kill();
        if loses_disk {
            std::fs::remove_dir_all(self.dir.path().join("p1.own.state")).unwrap();
        }
        self.member.start();
        self.member.process().ready().await;
    }

    pub async fn warns(&mut self, text: &str) {
        eventually(text, || self.member.process().status()["warnings"].to_string().contains(text)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn lost_state_is_noticed_and_repaired() {
    let mut running = Running::start(3, "").await;
    running.restart(true).await;
    running.warns("expiry unknown for 3 running servers").await;
    running.order(&["reprovision", "--expiry-unknown"]).await;
    let process = running.member.process();
    eventually("all dates are known", || {
        let credentials = &process.status()["rollout"]["credentials"];
        credentials["known"] == 3 && credentials["expiry_unknown"] == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn confirmed_restart_is_not_resumed() {
    let mut running = Running::start(1, "").await;
    let faults = FaultPlan::parse("late:1500ms=all").unwrap();
    let slow = running.site.servers("slow", 1, |settings| settings.faults = faults).await;
    let last_action = || slow.server("slow1.example.net").unwrap().record.last_action;

    // The first process misses the reply.
    eventually("the restart is sent", || last_action().as_deref() == Some("restart")).await;
    running.member.kill();
    slow.wait_until(PATIENCE, |stats| stats.provisioned == 1).await.unwrap();

    // The second one sees the server running while it repeats the restart in vain.
    running.member.start();
    running.member.process().ready().await;
    eventually("it is confirmed", || running.member.process().fleet("serving") == 2).await;
    running.order(&["pause"]).await;

    running.restart(false).await;
    let process = running.member.process();
    let counts = ["waiting", "provisioning", "serving"].map(|state| process.fleet(state));
    assert_eq!(counts, [0, 0, 2], "{}", process.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn servers_with_wrong_clocks_are_confirmed_and_called() {
    let clocks = FaultPlan::parse("clock:40s=@web1.example.net,clock:-40s=@web2.example.net").unwrap();
    // A server is left out in the second in which it got its token, because a new one would not last longer.
    let restart_delay = Some(Duration::from_millis(1500));
    let change =
        |settings: &mut EmulatorSettings| (settings.faults, settings.restart_delay) = (clocks, restart_delay);
    let running = Running::start_with(2, "", change).await;
    let said = running.order(&["reprovision", "--expires-within", "2y"]).await;
    assert!(said.contains("calling back 2 servers"), "{said}");
    running
        .fleet
        .wait_until(PATIENCE, |stats| (stats.configures, stats.provisioned) == (4, 2))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pause_and_drain_finish_called_servers() {
    for command in [&["pause"][..], &["drain", "--all"]] {
        let slowly = |settings: &mut EmulatorSettings| settings.restart_delay = Some(Duration::from_secs(4));
        let running = Running::start_with(1, "", slowly).await;
        running.order(&["reprovision", WEB1]).await;
        running.fleet.wait_until(PATIENCE, |stats| stats.restarting == 1).await.unwrap();
        running.order(command).await;
        let stats =
            running.fleet.wait_until(PATIENCE, |stats| (stats.configures, stats.provisioned) == (2, 1)).await;
        assert!(stats.is_ok(), "{command:?}: {stats:?}\n{}", running.member.log());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn forget_takes_a_pattern_and_a_state() {
    let mut running = Running::start(12, "staging: {confirm_within: 2s, canary: 12}").await;
    for number in [1, 2, 10] {
        assert!(running.fleet.cut_power(&format!("web{number}.example.net"), None));
    }
    eventually("they are absent", || running.member.process().fleet("absent") == 3).await;
    assert_eq!(running.member.process().metric("quartermaster_hosts_stranded"), 0);
    let said = running.order(&["forget", "web1*", "--state", "absent"]).await;
    assert!(said.contains("2 servers forgotten"), "{said}");
    let process = running.member.process();
    eventually("the others are left", || (process.fleet("absent"), process.fleet("serving")) == (1, 9)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn dates_survive_a_full_disk() {
    let mut running = Running::start(3, "").await;
    running.member.process().limit_files(Some(1));
    running.site.servers("db", 1, |_| ()).await.wait_until_all_provisioned(PATIENCE).await.unwrap();
    running.warns("journal").await;
    assert!(running.order(&["pause"]).await.contains("not saved on disk"));
    running.restart(false).await;
    assert_eq!(running.member.process().status()["rollout"]["credentials"]["known"], 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn server_is_confirmed_while_its_cycle_waits() {
    let silent = FaultPlan::parse("lose_reply/restart=all").unwrap();
    let mut running = Running::start_with(1, "", |settings| settings.faults = silent).await;
    let status = running.member.process().status();
    assert_eq!((&status["fleet"]["provisioning"], &status["rollout"]["unconfirmed"]), (&1.into(), &0.into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn misspelled_names_fail() {
    let running = Running::start(1, "").await;
    for command in ["reject", "reprovision"] {
        let ran = running.member.command(&[command, "web1", "--why", "a test"]).await;
        assert_eq!(ran.code, Some(1), "{ran:?}");
        assert!((ran.out + ran.err.as_str()).contains("`web1`"));
        let said = running.order(&[command, WEB1]).await;
        assert!(!said.contains("warning"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn retry_of_a_serving_server_recommends_reprovision() {
    let mut running = Running::start(1, "").await;
    for _ in 0..2 {
        let said = running.order(&["retry", WEB1]).await;
        assert!(said.contains(&format!("`quartermaster reprovision {WEB1} --why ")), "{said}");
        running.restart(false).await;
        eventually("it is still serving", || running.member.process().fleet("serving") == 1).await;
    }
    assert_eq!(running.fleet.stats().configures, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn clone_waits_after_lost_state() {
    // The clone gets through its first steps before the original has answered a ping or the census.
    let slow = |settings: &mut EmulatorSettings| settings.reply_delay = Duration::from_secs(1);
    let mut running = Running::start_with(1, "duplicates: wait", slow).await;
    running.member.kill();
    let clone = running.site.servers("web", 1, |settings| settings.seed = 2).await;

    running.restart(true).await;
    eventually("the clone's attempt has ended", || {
        let problems = &running.member.process().status()["overview"]["problems"];
        problems[0]["reason"] == "duplicate" || clone.stats().configures > 0
    })
    .await;
    assert_eq!(clone.stats().configures, 0);
}
