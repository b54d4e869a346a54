//! Every way to change a machine's file. Each is shown beforehand, validated, staged and taken back whole, or
//! says that it acts at once.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use quartermaster_lab::mesh::fleet::EmulatedMachines;
use quartermaster_test_support::files::write_with_mode;
use serde_json::{Value, json};

use crate::support::{Fleet, Team};

const MACHINES: [&str; 2] = ["web1", "web2"];

/// A site's folder and its secrets. `WORD` stands for the content that a change brings.
#[derive(Clone)]
struct Declared {
    mesh: Value,
    plans: Value,
    /// By module and name.
    templates: Value,
    secrets: Value,
}

fn file(path: &str, template: &str) -> Value {
    json!({"path": path, "template": template, "owner-at-runtime": "owned", "validate": ["valid", "%s"]})
}

fn policy() -> Value {
    json!({"max_parallel": 1, "min_healthy_time": "300ms", "check": ["healthy"]})
}

impl Default for Declared {
    fn default() -> Self {
        let app = json!({
            "files": [file("/etc/app.conf", "app"), file("/etc/second", "second")],
            "secrets": [{"name": "key"}, {"name": "cert", "path": "/etc/cert", "validate": ["valid", "%s"]}],
            "collections": [{"collection": "rules", "comment": "#"}],
            "rollout": policy(),
        });
        Self {
            mesh: json!({
                "groups": {"web": MACHINES, "extra": ["spare"]},
                "assignments": {"@web": ["app", "port"]},
                "values": {"@all": {"app": {"title": "first"}, "port": {"number": "first"}}},
            }),
            plans: json!({"app": app, "port": {"items": [{"collection": "rules", "template": "rule"}]}}),
            templates: json!({
                "app": {"app": "${config:title} ${secret:key}\n${collected:rules}", "second": "first"},
                "port": {"rule": "allow ${config:number}\n"},
            }),
            secrets: json!({"own/app/key": "first", "own/app/cert": "first"}),
        }
    }
}

struct Way {
    name: &'static str,
    /// Prepares the site without changing a file.
    before: fn(&mut Declared),
    /// The change, as `diff` gets it.
    change: fn(&mut Declared),
    diff_options: &'static str,
    command: &'static str,
}

const APPLY: Way =
    Way { name: "", before: |_| {}, change: |_| {}, diff_options: "", command: "apply site --prune" };

const VALUES: [Way; 4] = [
    Way {
        name: "set a value",
        change: |site| site.mesh["values"]["@all"]["app"]["title"] = "WORD".into(),
        command: "config set @all app title WORD",
        ..APPLY
    },
    Way {
        name: "unset a value",
        before: |site| {
            site.mesh["values"]["@all"]["app"]["title"] = "WORD".into();
            site.mesh["values"]["@web"]["app"]["title"] = "first".into();
        },
        change: |site| site.mesh["values"]["@web"] = json!({}),
        command: "config unset @web app title",
        ..APPLY
    },
    Way {
        name: "join a group",
        before: |site| site.mesh["values"]["@extra"]["app"]["title"] = "WORD".into(),
        change: |site| site.mesh["groups"]["extra"] = json!(["spare", "web1", "web2"]),
        command: "group add extra web1 web2",
        ..APPLY
    },
    Way {
        name: "leave a group",
        before: |site| {
            site.mesh["groups"]["extra"] = json!(["spare", "web1", "web2"]);
            site.mesh["values"]["@all"]["app"]["title"] = "WORD".into();
            site.mesh["values"]["@extra"]["app"]["title"] = "first".into();
        },
        change: |site| site.mesh["groups"]["extra"] = json!(["spare"]),
        command: "group remove extra web1 web2",
        ..APPLY
    },
];

const SECRETS: [Way; 4] = [
    Way {
        name: "set a secret",
        diff_options: " --secret own/app/key",
        command: "vault set own/app/key < WORD",
        ..APPLY
    },
    Way {
        name: "set a secret that is a file",
        diff_options: " --secret own/app/cert=word",
        command: "apply site --secret own/app/cert=word",
        ..APPLY
    },
    Way {
        name: "give a group a secret",
        diff_options: " --secret own/app/key/@web",
        command: "vault set own/app/key/@web < WORD",
        ..APPLY
    },
    Way {
        name: "delete a group's secret",
        before: |site| {
            site.secrets["own/app/key"] = "WORD".into();
            site.secrets["own/app/key/@web"] = "first".into();
        },
        diff_options: " --without-secret own/app/key/@web",
        command: "vault delete own/app/key/@web",
        ..APPLY
    },
];

const PLANS: [Way; 5] = [
    Way {
        name: "change a template",
        change: |site| site.templates["app"]["second"] = "WORD".into(),
        ..APPLY
    },
    Way {
        name: "rename a file",
        change: |site| {
            site.plans["app"]["files"][1]["path"] = "/etc/new/renamed".into();
            site.templates["app"]["second"] = "WORD".into();
        },
        ..APPLY
    },
    Way {
        name: "put a folder in place of a file",
        change: |site| {
            site.plans["app"]["files"][1]["path"] = "/etc/second/inner".into();
            site.templates["app"]["second"] = "WORD".into();
        },
        ..APPLY
    },
    Way {
        name: "change the item of a module with a policy",
        before: |site| {
            site.plans["port"]["rollout"] = json!({"max_parallel": 1, "min_healthy_time": "300ms"});
        },
        change: |site| site.mesh["values"]["@all"]["port"]["number"] = "WORD".into(),
        command: "config set @all port number WORD",
        ..APPLY
    },
    Way {
        name: "change the item of a module without a policy",
        change: |site| site.templates["port"]["rule"] = "allow WORD\n".into(),
        ..APPLY
    },
];

/// The content and inode of each file, by its path in the team's folder.
type Files = BTreeMap<String, (String, u64)>;

struct TwoMachines {
    _machines: EmulatedMachines,
    team: Team,
}

impl TwoMachines {
    /// `valid` refuses the word `typo`, and `healthy` the word `bad`. It notes where it has seen either.
    async fn new() -> Self {
        let team = Team::running("").await;
        for name in MACHINES {
            let commands = team.at(&format!("machines/{name}/commands"));
            fs::create_dir_all(&commands).unwrap();
            write_with_mode(commands.join("valid"), "#!/bin/sh\n! grep -q typo \"$1\"\n", 0o755);

            let healthy = "#!/bin/sh\ncd \"${0%/*}/..\"\n! grep -rq bad root || { touch harmed; exit 1; }\n";
            write_with_mode(commands.join("healthy"), healthy, 0o755);
        }

        let machines = team.machines_in("machines", "web[1-2]", "").await;
        Fleet::until(2, async || machines.joined()).await;
        Self { _machines: machines, team }
    }

    fn write(&self, site: &Declared, word: &str) {
        let write = |path: &str, text: &str| self.team.write(path, text.replace("WORD", word));
        self.team.sh("rm -rf site");
        write("word", word);
        write("site/mesh.yaml", &site.mesh.to_string());

        for (module, plan) in site.plans.as_object().unwrap() {
            write(&format!("site/modules/{module}/module.json"), &plan.to_string());
            for (name, text) in site.templates[module].as_object().unwrap() {
                write(&format!("site/modules/{module}/templates/{name}"), text.as_str().unwrap());
            }
        }
    }

    /// Gives all machines this state, without a rollout.
    async fn establish(&self, site: &Declared, word: &str) {
        self.write(site, word);
        let mut line = "apply site --prune --now --wait".to_owned();
        for (number, (name, value)) in site.secrets.as_object().unwrap().iter().enumerate() {
            self.team.write(&format!("secret{number}"), value.as_str().unwrap().replace("WORD", word));
            line = format!("{line} --secret {name}=secret{number}");
        }

        let has_group_secret = self.team.ok("vault list").await.contains("own/app/key/@web");
        if has_group_secret && site.secrets.get("own/app/key/@web").is_none() {
            self.team.ok("vault delete own/app/key/@web --now").await;
        }
        self.team.ok(&line).await;
        Fleet::until(true, async || self.count(word) == 0).await;
    }

    fn files(&self) -> Files {
        let mut files = Files::new();
        let mut folders: Vec<_> = MACHINES.map(|name| self.team.at(&format!("machines/{name}/root"))).into();

        // The engine may be validating files in a hidden folder.
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                let path = entry.path();
                match (entry.metadata(), fs::read_to_string(&path)) {
                    _ if entry.file_name().to_string_lossy().starts_with('.') => {}
                    (Ok(found), Ok(text)) => {
                        drop(files.insert(path.display().to_string(), (text, found.ino())));
                    }
                    _ => folders.push(path),
                }
            }
        }
        files
    }

    fn contents(&self) -> BTreeMap<String, String> {
        self.files().into_iter().map(|(path, (text, _))| (path, text)).collect()
    }

    fn count(&self, word: &str) -> usize {
        self.contents().values().filter(|text| text.contains(word)).count()
    }

    async fn try_way(&self, way: &Way, word: &str) {
        let Way { name, diff_options, .. } = way;
        eprintln!("{name}: {word}");
        let mut site = Declared::default();
        (way.before)(&mut site);
        self.establish(&site, word).await;
        let (files, contents) = (self.files(), self.contents());

        (way.change)(&mut site);
        self.write(&site, word);
        let shown = self.team.ok(&format!("diff site --prune{diff_options}")).await;
        let names_result =
            if diff_options.is_empty() { shown.contains(word) } else { shown.contains("changes /etc/") };
        assert!(names_result && shown.contains("/etc/") && shown.contains(", staged)"), "{name}: {shown}");

        let command = way.command.replace("WORD", word);
        let (words, input) = command.split_once(" < ").unwrap_or((&command, ""));
        let ran = self.team.run(&format!("{words} --wait < {input}")).await;
        assert_eq!(ran.code, Some(i32::from(word != "good")), "{name}: {ran:?}");

        match word {
            // The same inodes show that no file was replaced, even for a moment.
            "typo" => assert_eq!(self.files(), files, "{name}"),
            "bad" => {
                let harmed =
                    |name: &&str| fs::remove_file(self.team.at(&format!("machines/{name}/harmed"))).is_ok();
                assert_eq!(MACHINES.into_iter().filter(harmed).count(), 1, "{name}");
                assert_eq!(self.contents(), contents, "{name}");
            }
            _ => assert_eq!(self.count(word), 2, "{name}: {:?}", self.contents()),
        }
    }
}

async fn try_ways(ways: &[Way]) {
    let site = TwoMachines::new().await;
    for way in ways {
        for word in ["typo", "bad", "good"] {
            site.try_way(way, word).await;
        }
    }
}

#[tokio::test]
async fn values_and_members_slow() {
    try_ways(&VALUES).await;
}

#[tokio::test]
async fn secrets_slow() {
    try_ways(&SECRETS).await;
}

#[tokio::test]
async fn plans_and_items_slow() {
    try_ways(&PLANS).await;
}

#[tokio::test]
async fn what_acts_at_once_says_so() {
    let mesh = TwoMachines::new().await;
    let mut site = Declared::default();
    mesh.establish(&site, "none").await;

    site.mesh["assignments"]["@web"] = json!(["renamed", "port"]);
    site.mesh["values"]["@all"]["renamed"] =
        site.mesh["values"]["@all"].as_object_mut().unwrap().remove("app").unwrap();
    site.plans["renamed"] = site.plans.as_object_mut().unwrap().remove("app").unwrap();
    site.templates["renamed"] = site.templates["app"].clone();
    mesh.write(&site, "none");

    for line in [
        "diff site --prune",
        "vault set own/app/key/web1 < own",
        "vault delete own/app/key/web1",
        "vault delete own/app/cert",
        "unassign @web port",
        "group remove web web2",
        "unassign @web app",
    ] {
        let ran = mesh.team.run(line).await;
        assert!(
            ran.code == Some(0) && format!("{}{}", ran.out, ran.err).contains("at once"),
            "{line}: {ran:?}"
        );
    }
}

#[tokio::test]
async fn failed_collector_does_not_stop_a_change_of_something_else() {
    let mesh = TwoMachines::new().await;
    let mut site = Declared::default();
    site.plans["port"]["secrets"] = json!([{"name": "key", "path": "/etc/port.key"}]);
    site.plans["port"]["rollout"] = json!({"min_healthy_time": "300ms"});
    site.secrets["own/port/key"] = "first".into();
    mesh.establish(&site, "none").await;

    mesh.team.fails("config set @all app title typo --now --wait", "failed").await;
    mesh.team.ok("vault set own/port/key --wait < second").await;
    assert_eq!(mesh.count("second"), 2);
}
