//! A seeded month of a team: three brokers, two `serve`, a vault, two operators, and machines with real clients and engines.
//!
//! Every change has a number, which ends up in the machines' files. What has reached whom is read from those files all the time.
//! `QM_NODE_SEED` chooses the events; their timing differs from run to run.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quartermaster_lab::mesh::fleet::EmulatedMachines;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::{Fleet, Ran, Team, file_of, sized};

const MAX_PARALLEL: usize = 2;
const NAMES: [&str; 7] = ["web1", "web2", "web3", "web4", "web5", "web6", "web7"];
/// How long the mesh may take to become quiet after the last fault.
const SETTLE: Duration = Duration::from_mins(5);

/// The machines' folders, and each word that their files have ever had.
type Sightings = Arc<Mutex<BTreeMap<PathBuf, BTreeSet<String>>>>;

struct Month {
    random: StdRng,
    /// The number of the last change.
    number: u32,
    /// The folder in which each name was last installed.
    installed: BTreeMap<&'static str, String>,
    running: BTreeMap<&'static str, EmulatedMachines>,
    /// Removed machines that still run, each with the last change before its removal.
    stolen: Vec<(EmulatedMachines, u32)>,
    /// The names that are removed now, and those that ever were.
    removed: BTreeSet<&'static str>,
    ever_removed: BTreeSet<&'static str>,
    clone: Option<EmulatedMachines>,
    commands: JoinSet<(String, Ran)>,
    sightings: Sightings,
    /// The vault's backup has the current secrets.
    has_vault_backup: bool,
    began: Instant,
    team: Team,
}

fn number_in(word: &str) -> u32 {
    word.trim_start_matches(char::is_alphabetic).parse().unwrap()
}

impl Month {
    async fn start(seed: u64) -> Self {
        let team = Team::init(3, "").await;
        team.copy_keys("other");
        let mut month = Self {
            random: StdRng::seed_from_u64(seed),
            number: 0,
            installed: BTreeMap::new(),
            running: BTreeMap::new(),
            stolen: Vec::new(),
            removed: BTreeSet::new(),
            ever_removed: BTreeSet::new(),
            clone: None,
            commands: JoinSet::new(),
            sightings: Sightings::default(),
            has_vault_backup: false,
            began: Instant::now(),
            team,
        };
        month.start_all();
        for line in ["group add web web[1-5]", "vault set own/app/key < good0"] {
            month.team.until(line).await;
        }
        month.write_site("site", "good0", "good0");
        month.team.until("apply site").await;
        for name in &NAMES[..5] {
            month.switch_on(name).await;
            Fleet::all_have(&month.running[name], "good0 good0 good0").await;
        }
        let sightings = Arc::downgrade(&month.sightings);
        std::thread::spawn(move || {
            while let Some(sightings) = sightings.upgrade() {
                for (folder, words) in sightings.lock().unwrap().iter_mut() {
                    words.extend(file_of(folder).split_whitespace().map(str::to_owned));
                }
                std::thread::sleep(Duration::from_millis(25));
            }
        });
        month.back_up_brokers();
        month
    }

    fn say(&self, what: &str) {
        eprintln!(
            "{:6.1} s, {}: {what}",
            self.began.elapsed().as_secs_f64(),
            quartermaster_runtime::clock::rfc3339(quartermaster_runtime::clock::now().seconds())
        );
    }

    fn write_site(&self, site: &str, template: &str, title: &str) {
        let policy = json!({"max_parallel": MAX_PARALLEL, "min_healthy_time": "1s", "offline_timeout": "3s"});
        self.team.write_app(site, &format!("{template} ${{config:title}} ${{secret:key}}"), policy);
        self.team.write(
            &format!("{site}/mesh.yaml"),
            format!("assignments: {{'@all': [app]}}\nvalues: {{'@all': {{app: {{title: {title}}}}}}}\n"),
        );
    }

    /// Starts the brokers and services that don't run.
    fn start_all(&mut self) {
        for number in 1..=3 {
            if !self.team.programs.contains_key(&format!("broker{number}")) {
                self.team.start_broker(number);
            }
        }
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

    async fn run_in(&self, place: &str, name: &str) -> EmulatedMachines {
        let machine = self.team.machines_in(place, name, "").await;
        self.sightings.lock().unwrap().entry(machine.folders[0].clone()).or_default();
        machine
    }

    async fn switch_on(&mut self, name: &'static str) {
        let place = self.installed.entry(name).or_insert_with(|| "first".to_owned()).clone();
        let machine = self.run_in(&place, name).await;
        self.running.insert(name, machine);
    }

    fn operator(&mut self) -> &'static str {
        ["--site mesh", "--site other"].choose(&mut self.random).unwrap()
    }

    /// Starts a change without waiting for it. It may fail, or be killed.
    fn change(&mut self) {
        self.number += 1;
        let (good, site) = (format!("good{}", self.number), self.operator());
        let word = if self.random.random_bool(0.35) { format!("bad{}", self.number) } else { good.clone() };
        let line = match self.random.random_range(0..7) {
            0 | 1 => format!("config set @all app title {word} {site}"),
            2 => format!("config set @all app title {good} --now {site}"),
            3 | 4 => {
                self.has_vault_backup = false;
                format!("vault set own/app/key {site} < {word}")
            }
            _ => {
                self.write_site(&format!("site{}", self.number), &word, &good);
                format!("apply site{} {site}", self.number)
            }
        };
        let limit = Duration::from_millis(if self.random.random_bool(0.15) {
            self.random.random_range(50..600)
        } else {
            60_000
        });
        self.say(&line);
        let ran = tokio::time::timeout(limit, self.team.run(&line));
        self.commands.spawn(async move {
            (line, ran.await.unwrap_or(Ran { code: None, out: String::new(), err: "killed".to_owned() }))
        });
    }

    async fn finish_commands(&mut self) {
        while let Some((line, ran)) = self.commands.join_next().await.transpose().unwrap() {
            self.say(&format!(
                "  {line}: {:?} {}",
                ran.code,
                format!("{}{}", ran.out, ran.err).replace('\n', " | ")
            ));
        }
    }

    async fn machine_event(&mut self) {
        let (name, site, kind) =
            (*NAMES.choose(&mut self.random).unwrap(), self.operator(), self.random.random_range(0..10));
        let has_joined = self
            .installed
            .get(name)
            .is_some_and(|place| self.team.at(place).join(name).join("provisioner-broker").exists());
        if !self.installed.contains_key(name) {
            self.say(&format!("{name} joins"));
            self.team.until(&format!("group add web {name} {site}")).await;
            self.switch_on(name).await;
        } else if has_joined && (self.removed.contains(name) || kind == 0) {
            self.say(&format!("{name} is reinstalled"));
            (self.clone, _) = (None, self.running.remove(name));
            self.installed.insert(name, format!("again{}", self.began.elapsed().as_millis()));
            self.start_all();
            let join = format!(
                "join --dir {}/{name} --timeout 0 < {}",
                self.installed[name],
                self.team.ok(&format!("invite {name}")).await
            );
            Fleet::until(true, async || self.team.run(&join).await.err.contains("an operator must run"))
                .await;
            let said = self.team.run(&join).await.err;
            let key = said
                .split_once("--key ")
                .map(|(_, rest)| format!("--key {} ", &rest[..56]))
                .unwrap_or_default();
            self.team.until(&format!("accept {name} {key}{site}")).await;
            self.removed.remove(name);
            self.switch_on(name).await;
        } else if !self.running.contains_key(name) {
            self.say(&format!("{name} is switched on"));
            self.switch_on(name).await;
        } else if has_joined && kind <= 2 && self.removed.len() < 2 {
            self.say(&format!("{name} is stolen and removed"));
            self.clone = None;
            self.team.until(&format!("remove {name} {site}")).await;
            self.stolen.extend(self.running.remove(name).map(|machine| (machine, self.number)));
            self.removed.insert(name);
            self.ever_removed.insert(name);
        } else if has_joined && kind == 3 {
            self.say(&format!("{name} is cloned"));
            let (from, to) = (&self.installed[name], format!("clone{}", self.began.elapsed().as_millis()));
            self.team.sh(&format!("mkdir -p {to}/{name}; cd {from}/{name}; cp machine.nk provisioner-broker engine.creds ../../{to}/{name}"));
            self.clone = Some(self.run_in(&to, name).await);
        } else {
            self.say(&format!("{name} vanishes"));
            self.running.remove(name);
        }
    }

    fn back_up_brokers(&mut self) {
        self.team.kill("broker");
        self.team.sh("rm -rf backup; mkdir backup; cp -a mesh/broker-? backup");
        self.start_all();
    }

    async fn fault(&mut self) {
        // At most one broker is missing, unless all are.
        self.start_all();
        match self.random.random_range(0..12) {
            0 => {
                self.say("the brokers are backed up");
                self.back_up_brokers();
            }
            kind @ 1..=3 => {
                self.say(if kind == 3 { "the brokers lose everything" } else { "the brokers are restored" });
                // Otherwise a change that only the brokers and one operator know could be undone by the other one.
                self.finish_commands().await;
                self.team.until("status --fail-on services").await;
                sleep(Duration::from_secs(1)).await;
                self.team.kill("broker");
                self.team.sh(if kind == 3 {
                    "rm -rf mesh/broker-?"
                } else {
                    "rm -rf mesh/broker-?; cp -a backup/* mesh"
                });
                self.start_all();
            }
            4 => {
                self.say("a service loses its folder");
                self.team.until("status --fail-on services").await;
                self.team.kill("serve2");
                self.team.sh("rm -rf serve2");
                self.start_all();
            }
            5 => {
                self.finish_commands().await;
                let is_quiet = self.team.run("rollout status app").await.out.contains("): done");
                self.say(if self.has_vault_backup {
                    "the vault is restored"
                } else {
                    "the vault is backed up"
                });
                self.team.kill("vault");
                self.team.sh(if self.has_vault_backup {
                    "cp vault-backup mesh/vault/store"
                } else {
                    "cp mesh/vault/store vault-backup"
                });
                self.has_vault_backup |= is_quiet;
                self.start_all();
            }
            _ => {
                let name = ["broker1", "broker2", "broker3", "serve1", "serve2", "serve", "vault"]
                    .choose(&mut self.random)
                    .unwrap();
                self.say(&format!("{name} is killed"));
                self.team.kill(name);
            }
        }
    }

    /// What must hold at every moment.
    fn check_files(&self) {
        let sightings = self.sightings.lock().unwrap();
        let mut reached: BTreeMap<&String, BTreeSet<&str>> = BTreeMap::new();
        for (folder, words) in sightings.iter() {
            // A machine that is removed gives up its place.
            let name = Some(folder.file_name().unwrap().to_str().unwrap())
                .filter(|name| !self.ever_removed.contains(name));
            words
                .iter()
                .filter(|word| word.starts_with("bad"))
                .for_each(|word| reached.entry(word).or_default().extend(name));
        }
        assert!(
            reached.values().all(|names| names.len() <= MAX_PARALLEL),
            "a bad change reached too many: {reached:?}"
        );
        for (machine, last) in &self.stolen {
            let words = &sightings[&machine.folders[0]];
            assert!(
                words.iter().all(|word| number_in(word) <= *last),
                "{:?} was removed after change {last}: {words:?}",
                machine.folders
            );
        }
    }

    /// No machine is `applied` unless it runs and its file has the declared title.
    async fn check_status(&self) {
        let look = async || {
            let files: BTreeMap<_, _> =
                self.running.iter().map(|(name, machine)| (*name, machine.files().remove(0))).collect();
            (
                files,
                self.team.run("config get @all app title --raw").await.out,
                self.team.run("rollout status app").await.out,
            )
        };
        let (before, shown, after) = (look().await, self.team.run("show --json").await, look().await);
        let (Ok(shown), true) = (
            serde_json::from_str::<Value>(&shown.out),
            before == after && !before.1.is_empty() && self.clone.is_none(),
        ) else {
            return;
        };
        self.say("the status is compared with the files");
        for one in shown["modules"].as_array().unwrap().iter().filter(|one| one["state"] == "applied") {
            let title = before.0.get(one["node"].as_str().unwrap()).and_then(|file| file.split(' ').nth(1));
            assert_eq!(title, Some(before.1.as_str()), "{} is shown as applied: {before:?}", one["node"]);
        }
    }

    /// Waits without any command that changes something, and returns the content of all files.
    async fn settle(&self) -> String {
        let began = Instant::now();
        loop {
            sleep(Duration::from_secs(1)).await;
            self.check_files();
            let status = self.team.run("status").await;
            let files: BTreeSet<_> = self.running.values().flat_map(EmulatedMachines::files).collect();
            if status.out.starts_with(&format!("✓ all {} machines have what is declared", self.running.len()))
            {
                assert_eq!(files.len(), 1, "{files:?}\n{}", status.out);
                return files.into_iter().next().unwrap();
            }
            assert!(
                began.elapsed() < SETTLE,
                "the mesh does not settle: {files:?}\n{}{}",
                status.out,
                status.err
            );
        }
    }
}

async fn month(seed: u64, events: usize) {
    eprintln!("QM_NODE_SEED={seed}");
    let mut month = Month::start(seed).await;
    for _ in 0..events {
        match month.random.random_range(0..20) {
            0..=7 => month.change(),
            8..=12 => month.machine_event().await,
            13..=16 => month.fault().await,
            17 => month.start_all(),
            _ => month.check_status().await,
        }
        let pause = *[0, 100, 500, 1_500, 3_000].choose(&mut month.random).unwrap();
        sleep(Duration::from_millis(pause)).await;
        month.clone.take_if(|_| pause == 3_000);
        month.check_files();
    }
    month.say("the last fault is over");
    month.clone = None;
    month.start_all();
    month.finish_commands().await;
    for name in NAMES {
        if month.installed.contains_key(name)
            && !month.running.contains_key(name)
            && !month.removed.contains(name)
        {
            month.switch_on(name).await;
        }
    }
    let file = month.settle().await;
    month.say(&format!("all have {file}"));
    month.team.until("export exported").await;
    let template = std::fs::read_to_string(month.team.at("exported/modules/app/templates/app.conf")).unwrap();
    let title = month.team.ok("config get @all app title --raw").await;
    assert!(
        file.starts_with(&template.replace("${config:title} ${secret:key}", &title)) && !file.contains("bad"),
        "{file}: {template}, {title}"
    );

    // The mesh still works, and still keeps the removed machines out.
    let last = format!("good{}", month.number + 1);
    month.write_site("last", &last, &last);
    month.team.write("key", &last);
    month.team.until("apply last --secret own/app/key=key --site other").await;
    assert_eq!(month.settle().await, format!("{last} {last} {last}"));
    month.check_files();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_month_of_changes_and_faults_keeps_every_promise() {
    let seed =
        std::env::var("QM_NODE_SEED").map_or_else(|_| sized(1, rand::random()), |seed| seed.parse().unwrap());
    Box::pin(month(seed, sized(20, 40))).await;
}
