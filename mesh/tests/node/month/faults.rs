//! Kills brokers and services, and takes their data away.
//!
//! The brokers lose their data right after an `apply` whose own copy is deleted too, and another operator
//! makes the next change at once. The services are healthy before that `apply`, and the next event waits
//! until they are again. The vault is restored right after a new secret; the test then restarts a machine,
//! adds a new one, sets the secret again and restarts the vault.

use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use rustix::process::Signal;
use tokio::time::sleep;

use super::Month;
use super::deck::{Edit, Fault, MachineEvent, Manner, Order};
use super::layout::MOVING;

/// How long a restored vault offers its old secret before an operator sets a new one.
const OLD_SECRET_FOR: Duration = Duration::from_secs(2);

impl Month {
    /// Starts the brokers and services that don't run.
    pub(super) fn start_all(&mut self) {
        self.start_brokers();
        for (name, line) in [
            ("serve1", "serve --state-dir serve1"),
            ("serve2", "serve --state-dir serve2"),
            ("vault", "vault"),
        ] {
            if !self.team.programs.contains_key(name) {
                self.team.start(name, line);
            }
        }
    }

    fn start_brokers(&mut self) {
        for number in 1..=3 {
            if !self.team.programs.contains_key(&format!("broker{number}")) {
                self.team.start_broker(number);
            }
        }
    }

    fn begin_outage(&mut self) {
        // It is no excuse for commands or programs that have ended before it.
        self.record_ended_commands();
        self.assert_running();
        self.healthy_since = None;
    }

    /// Kills the programs whose names begin like this.
    fn kill(&mut self, name: &str) {
        self.begin_outage();
        self.team.kill(name);
    }

    fn kill_one_of(&mut self, names: &[&str]) {
        let name = names.choose(&mut self.random).unwrap();
        self.say(&format!("  {name} is killed"));
        self.kill(name);
    }

    pub(super) fn assert_running(&mut self) {
        for program in self.team.programs.values_mut() {
            program.assert_running();
        }
    }

    pub(super) async fn fault(&mut self, fault: Fault) {
        match fault {
            Fault::KillBroker => self.kill_one_of(&["broker1", "broker2", "broker3"]),
            Fault::CutOffBroker => self.cut_off_broker().await,
            Fault::KillOneServe => self.kill_one_of(&["serve1", "serve2"]),
            Fault::KillBothServes => {
                self.kill("serve");
                self.next_status().await;
            }
            Fault::KillVault => {
                self.kill("vault");
                self.next_status().await;
            }
            Fault::WipeServe => {
                self.kill("serve2");
                self.team.sh("rm -rf serve2");
                self.start_all();
            }
            Fault::BackUp => self.back_up(),
            Fault::RestoreBrokers => {
                self.lose_stores("rm -rf mesh/broker-?; cp -a backup/broker-? mesh").await;
            }
            Fault::WipeBrokers => self.lose_stores("rm -rf mesh/broker-?").await,
            Fault::RestoreVault => self.restore_vault().await,
        }
    }

    /// The partition meets one rollout that is under way, and a secret that is set after it has begun.
    async fn cut_off_broker(&mut self) {
        self.network.healed().await;
        self.begin_outage();
        self.start_change(Order::good(Edit::Title, Manner::Staged));
        sleep(Duration::from_secs(1)).await;

        let broker = self.random.random_range(1..=3);
        self.say(&format!("  broker{broker} is cut off"));
        self.network.cut_off(broker);
        self.start_change(Order::good(Edit::Secret, Manner::Staged));
    }

    /// Copies the stores of brokers and vault at one moment, like a snapshot of their disks.
    pub(super) fn back_up(&mut self) {
        self.begin_outage();
        self.signal_all(Signal::STOP);
        self.team.sh("rm -rf backup; mkdir backup; cp -a mesh/broker-? mesh/vault/store backup");
        self.signal_all(Signal::CONT);
    }

    fn signal_all(&self, signal: Signal) {
        for program in self.team.programs.values() {
            program.signal(signal);
        }
    }

    /// The brokers lose their data at the worst moment: a CI job has just made a change and is gone with its
    /// copy, and the next command comes from an operator who doesn't know that change. Other commands and
    /// rollouts go on.
    async fn lose_stores(&mut self, script: &str) {
        // Without a `serve`, the mesh doesn't promise to keep the change.
        self.recover().await;
        self.team.copy_keys("job");
        let last = self.prepare(Order::good(Edit::Folder, Manner::AtOnce), "job");
        self.carry_out(last).await;

        self.kill("broker");
        self.model.last_loss = Some(Instant::now());
        self.is_repaired = false;
        self.team.sh(&format!("rm -rf job; {script}"));
        self.start_brokers();

        let site = self.operator();
        let next = self.new_group(site);
        self.carry_out(next).await;
        self.recover().await;
        self.judge_locked_out().await;
    }

    /// The vault loses a secret that it has just acknowledged. The manual says to set it again, and to
    /// restart the vault.
    async fn restore_vault(&mut self) {
        let order = Order::good(Edit::Secret, Manner::AtOnce);
        let site = self.operator();
        let lost = self.prepare(order, site);
        self.carry_out(lost).await;

        self.kill("vault");
        self.team.sh("cp backup/store mesh/vault/store");
        self.recover().await;

        // Only a client that starts asks for a secret that it has had before.
        self.reboot_one().await;
        self.start_new_machine().await;
        sleep(OLD_SECRET_FOR).await;

        let repair = self.prepare(order, site);
        self.carry_out(repair).await;
        self.kill("vault");
        self.start_all();
    }

    /// Adds a machine that has never seen a secret, and waits until it fills its files.
    async fn start_new_machine(&mut self) {
        let name = self.machines.next_name();
        self.machine_event(MachineEvent::Join).await;

        let began = Instant::now();
        let file = self.machines.running[&name].directories[0].join(format!("root{MOVING}"));
        while !file.exists() {
            self.keep_waiting(began, "the new machine has no files").await;
        }
    }
}
