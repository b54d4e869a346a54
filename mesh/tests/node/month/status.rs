//! Compares `status` and `show` with what really runs, and with the machines' files.

use std::time::Instant;

use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::deck::MachineEvent;
use super::model::Field;
use super::tally::Check;
use super::{Month, POLL, TIMEOUT};
use crate::support::Ran;

/// The folder from which the checks run their queries.
pub const READER: &str = "reader";

/// `show` has called a machine's module `applied`. That is judged when the results of all commands are known.
#[derive(Debug)]
pub struct Claim {
    name: String,
    asked: Instant,
    /// What its file contained while `show` ran.
    contents: Vec<String>,
}

/// The items of a JSON array.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().unwrap().iter()
}

impl Month {
    /// Runs a query without a copy of the state, so that it can't repair what `serve` has to.
    pub(super) async fn query(&self, line: &str) -> Ran {
        let _ = std::fs::remove_dir_all(self.team.at(READER).join("copy"));
        let ran =
            timeout(TIMEOUT, self.team.run(&format!("{line} --json --site {READER}"))).await.expect(line);
        assert!(matches!(ran.code, Some(0 | 1)), "{line}: {ran:?}");
        ran
    }

    /// Judges `status` and returns it, unless the brokers don't answer.
    async fn status(&self) -> Result<Value, String> {
        let ran = self.query("status --fail-on any").await;
        let Ok(status) = serde_json::from_str::<Value>(&ran.out) else { return Err(ran.err) };
        assert_eq!(status["ok"], ran.code == Some(0), "{ran:?}");
        let is_alarming = status["ok"] == false;

        for service in ["serve", "vault"] {
            if !self.team.programs.keys().any(|name| name.starts_with(service)) {
                let is_named = status["services"][service].is_string();
                self.tally.judge(
                    Check::Outage,
                    is_alarming && is_named,
                    &format!("{service} is down: {status}"),
                );
            }
        }

        // Brokers that have lost their data don't know the machines until `serve` has written them back.
        if self.is_repaired {
            for name in self.machines.switched_off() {
                let offline = items(&status["findings"]).filter(|finding| finding["state"] == "offline");
                let is_named =
                    offline.flat_map(|finding| items(&finding["machines"])).any(|one| *one == name);
                self.tally.judge(
                    Check::Offline,
                    is_alarming && is_named,
                    &format!("{name} is off: {status}"),
                );
            }
        }
        Ok(status)
    }

    /// Waits until `status` has an answer, and judges it.
    pub(super) async fn next_status(&self) -> Value {
        let began = Instant::now();
        loop {
            match self.status().await {
                Ok(status) => return status,
                Err(error) => self.keep_waiting(began, &error).await,
            }
        }
    }

    /// Pauses, or fails with this reason if the wait has lasted too long.
    pub(super) async fn keep_waiting(&self, began: Instant, reason: &str) {
        if began.elapsed() > TIMEOUT {
            self.tally.judge(Check::Settles, false, reason);
        }
        sleep(POLL).await;
    }

    /// Ends all outages. From then on, commands must succeed.
    pub(super) async fn recover(&mut self) {
        self.start_all();
        self.network.healed().await;
        let began = Instant::now();
        while self.healthy_since.is_none() {
            let mut status = self.next_status().await;
            // A vault that says this works. The notice must be gone when the mesh settles.
            let vault = &mut status["services"]["vault"];
            if vault.as_str().is_some_and(|problem| problem.contains("restored from a backup")) {
                vault.take();
            }

            if status["services"].as_object().unwrap().values().all(Value::is_null) {
                self.say("  the services are healthy");
                self.healthy_since = Some(Instant::now());
                self.is_repaired = true;
            } else {
                self.keep_waiting(began, &status.to_string()).await;
            }
        }
    }

    /// Notes the machines that `show` calls `applied`, if it has an answer.
    pub(super) async fn look(&mut self) {
        let before = self.files.histories();
        let asked = Instant::now();
        let ran = self.query("show").await;
        let after = self.files.histories();
        let Ok(shown) = serde_json::from_str::<Value>(&ran.out) else { return };

        let is_claim = |module: &&Value| module["module"] == "app" && module["state"] == "applied";
        for module in items(&shown["modules"]).filter(is_claim) {
            let name = module["node"].as_str().unwrap();
            // The clone may have answered instead.
            if self.machines.events.get(name) == Some(&MachineEvent::Clone) {
                continue;
            }

            let folder = self.machines.running.get(name).map(|machine| &machine.directories[0]);
            let contents = folder.map(|folder| after[folder][before[folder].len() - 1..].to_vec());
            self.claims.push(Claim { name: name.to_owned(), asked, contents: contents.unwrap_or_default() });
        }
    }

    pub(super) fn judge_claims(&mut self) {
        for Claim { name, asked, contents } in std::mem::take(&mut self.claims) {
            let declared = Field::ALL.map(|field| (field, self.model.declared_since(field, asked)));
            let is_declared =
                |file: &String| declared.iter().all(|(field, words)| words.contains(field.of(file)));

            let time = asked - self.began;
            let evidence =
                format!("at {time:.1?}, {name} was `applied` with {contents:?} instead of {declared:?}");
            self.tally.judge(Check::Applied, contents.iter().any(is_declared), &evidence);
        }
    }
}
