//! Tests that terminal, pipe, JSON, API and page have one verdict, and that it rests on evidence.

mod brokers;
mod clock_skew;
mod servers;

#[path = "."]
mod slow {
    pub mod cluster;

    use super::{everywhere, on_the_web};
}

use std::process::Command;

use quartermaster_test_support::terminal::on_terminal;
use serde_json::Value;

use crate::control::site::{BINARY, Ran, operation};
use crate::support::eventually;
use crate::support::site::{Process, Site};

async fn start(site: &Site) -> Process {
    let mut process = site.run();
    process.ready().await;
    process
}

/// Runs a command with the files of the site's instance.
async fn run(site: &Site, line: &str) -> Ran {
    let [config, choria] = [&site.files.config, &site.files.choria_config].map(|file| file.to_str().unwrap());
    operation(&[line.split(' ').collect(), vec!["--config", config, "--choria-config", choria]].concat())
        .await
}

fn line_of(health_summary: &Value) -> String {
    let mark = match (health_summary["is_good"].as_bool(), health_summary["is_bad"].as_bool()) {
        (Some(true), Some(false)) => '✓',
        (Some(false), Some(true)) => '✗',
        (Some(false), Some(false)) => '?',
        _ => panic!("not a verdict: {health_summary}"),
    };
    format!("{mark} {}", health_summary["headline"].as_str().unwrap())
}

fn of_api_and_page(process: &Process) -> Vec<String> {
    let (_, page) = process.get("/").unwrap();
    let (_, headline) = page.split_once("class=\"headline\">").unwrap();
    let headline = headline.split("</p>").next().unwrap().replace("<code>", "`").replace("</code>", "`");
    let headline = regex::Regex::new("<[^>]*>").unwrap().replace_all(&headline, "");
    let headline = headline.replace("&gt;", ">").replace("&#39;", "'");
    vec![line_of(&process.status()["verdict"]), headline]
}

fn of_commands(site: &Site) -> Vec<String> {
    let mut command = Command::new(BINARY);
    command.args(["status", "--server", &site.broker.url()]).env("NO_COLOR", "1");

    let screen = on_terminal(&command, 300);
    let piped = String::from_utf8(command.output().unwrap().stdout).unwrap();
    let json: Value = serde_json::from_slice(&command.arg("--json").output().unwrap().stdout).unwrap();
    vec![
        screen.split("  ").next().unwrap().trim().to_owned(),
        piped.lines().last().unwrap_or_default().replace("verdict: ", ""),
        line_of(&json["verdict"]),
    ]
}

/// Waits until all these verdicts are equal and match the pattern.
async fn agree(pattern: &str, health_summaries: impl Fn() -> Vec<String>) {
    let expected = regex::Regex::new(pattern).unwrap();
    let mut before = Vec::new();

    eventually(pattern, || {
        let all = health_summaries();
        if all != before {
            println!("{all:?}");
            before.clone_from(&all);
        }
        expected.is_match(&all[0]) && all.iter().all(|one| one.eq_ignore_ascii_case(&all[0]))
    })
    .await;
}

async fn on_the_web(process: &Process, pattern: &str) {
    agree(pattern, || of_api_and_page(process)).await;
}

async fn everywhere(site: &Site, process: &Process, pattern: &str) {
    on_the_web(process, pattern).await;
    agree(pattern, || [of_commands(site), of_api_and_page(process)].concat()).await;
}
