//! Checks that docs/reference/log.md explains the log lines of all events, and that links in the documentation work.

use std::path::Path;

use super::shipped::{REPOSITORY, unpacked};

fn page() -> String {
    std::fs::read_to_string(Path::new(REPOSITORY).join("docs/reference/log.md")).unwrap()
}

/// The messages of all events that the recorder logs, read from its source code. Variable parts are in capitals, like on
/// the page.
fn logged() -> Vec<String> {
    let event = regex::Regex::new(r#"log_event!\(\s*self,[^;]*;\s*"((?:[^"\\]|\\.)*)""#).unwrap();
    let variable = regex::Regex::new(r"\{(\w+)\}").unwrap();
    let folder = Path::new(REPOSITORY).join("actors/src/metrics");
    let files = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    let mut messages = Vec::new();
    for file in files {
        let code = std::fs::read_to_string(file).unwrap();
        messages.extend(event.captures_iter(&code).map(|found| {
            let upper = |found: &regex::Captures<'_>| found[1].to_uppercase();
            variable.replace_all(&found[1], upper).into_owned()
        }));
    }
    messages
}

#[test]
fn every_log_line_of_an_event_is_explained() {
    let logged = logged();
    assert!(logged.len() > 50, "{logged:#?}");
    let page = page();
    let missing: Vec<_> = logged.iter().filter(|line| !page.contains(&format!("`{line}`"))).collect();
    assert!(missing.is_empty(), "docs/reference/log.md does not explain {missing:#?}");
}

/// The anchor of a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.trim_start_matches('#').trim().to_lowercase();
    kept.chars()
        .filter(|c| c.is_alphanumeric() || *c == ' ' || *c == '-' || *c == '_')
        .map(|c| if c == ' ' { '-' } else { c })
        .collect()
}

#[test]
fn every_link_of_the_documentation_leads_somewhere() {
    let root = Path::new(REPOSITORY);
    assert_links_work(&[
        root,
        &root.join("docs"),
        &root.join("docs/reference"),
        &root.join("docs/development"),
    ]);
    let package = unpacked();
    let installed = package.join("usr/share/doc/quartermaster");
    assert_links_work(&[&installed, &installed.join("reference"), &installed.join("development")]);
}

fn assert_links_work(folders: &[&Path]) {
    let link = regex::Regex::new(r"\]\(([^)\s]+)\)").unwrap();
    let files = folders.iter().flat_map(|folder| std::fs::read_dir(folder).unwrap());
    let pages = files.map(|file| file.unwrap().path());
    let mut broken = Vec::new();
    for page in pages.filter(|path| path.extension().is_some_and(|end| end == "md")) {
        let text = std::fs::read_to_string(&page).unwrap();
        for found in link.captures_iter(&text).filter(|found| !found[1].contains("://")) {
            let (file, place) = found[1].split_once('#').unwrap_or((&found[1], ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            let there = match place {
                "" => target.exists(),
                place => std::fs::read_to_string(&target).is_ok_and(|text| {
                    text.lines().any(|line| line.starts_with('#') && anchor(line) == place)
                }),
            };
            if !there {
                broken.push(format!("{}: {}", page.display(), &found[1]));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}
