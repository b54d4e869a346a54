//! Checks that links in the documentation work.

use std::path::{Path, PathBuf};

use super::shipped::{REPOSITORY, run, text_of, unpacked};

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
    let pages = text_of(&run("git", &["-C", REPOSITORY, "ls-files", "*.md"]));
    assert_links_work(pages.lines().map(|page| Path::new(REPOSITORY).join(page)));

    let installed = unpacked().join("usr/share/doc/quartermaster");
    let pages = text_of(&run("find", &[installed.to_str().unwrap(), "-name", "*.md"]));
    assert_links_work(pages.lines().map(PathBuf::from));
}

#[test]
fn links_of_releases_keep_working() {
    let links = include_str!("../../upgrades/links.txt").lines().skip(1);

    for link in links {
        let (file, place) = link.split_once('#').unwrap_or((link, ""));
        assert!(exists(&Path::new(REPOSITORY).join("docs").join(file), place), "{link}");
    }
}

/// Messages, help texts and comments name pages too.
#[test]
fn pages_named_in_the_source_exist() {
    let pattern = "(docs/[a-z/-]+|[a-z][a-z/]*/README)\\.md(#[a-z0-9_-]+)?";
    let named = text_of(&run(
        "git",
        &["-C", REPOSITORY, "grep", "-ohE", pattern, "--", "*src/*", "examples", ":!*.md"],
    ));

    let mut broken = Vec::new();
    for link in named.lines() {
        let (file, place) = link.split_once('#').unwrap_or((link, ""));
        if !exists(&Path::new(REPOSITORY).join(file), place) {
            broken.push(link);
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// Whether the file exists and, unless `place` is empty, has a heading with this anchor.
fn exists(file: &Path, place: &str) -> bool {
    if place.is_empty() {
        return file.exists();
    }

    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.lines().any(|line| line.starts_with('#') && anchor(line) == place)
}

fn assert_links_work(pages: impl Iterator<Item = PathBuf>) {
    let link = regex::Regex::new(r"\]\(([^)\s]+)\)").unwrap();
    let mut broken = Vec::new();
    for page in pages {
        let text = std::fs::read_to_string(&page).unwrap();
        for found in link.captures_iter(&text).filter(|found| !found[1].contains("://")) {
            let (file, place) = found[1].split_once('#').unwrap_or((&found[1], ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            if !exists(&target, place) {
                broken.push(format!("{}: {}", page.display(), &found[1]));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}
