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

/// The web site is built from the same copy as the packages.
#[test]
fn links_of_the_web_site_work() {
    let copy = tempfile::tempdir().unwrap();
    text_of(&run(format!("{REPOSITORY}/tools/copy-docs"), &[copy.path().to_str().unwrap()]));

    let pages = text_of(&run("find", &[copy.path().to_str().unwrap(), "-name", "*.md"]));
    assert_links_work(pages.lines().map(PathBuf::from));
}

/// All that an operator needs is in docs/, where the contents and the search find it.
#[test]
fn pages_for_operators_link_to_no_source_folder() {
    let listing =
        ["-C", REPOSITORY, "ls-files", "README.md", "SECURITY.md", "docs/*.md", ":!docs/development"];
    let pages = text_of(&run("git", &listing));
    assert!(pages.lines().count() > 30, "{pages}");

    let in_a_folder = regex::Regex::new(r"[\w-]+/README\.md").unwrap();
    let mut found = Vec::new();
    for page in pages.lines() {
        let text = read(page);
        found.extend(in_a_folder.find_iter(&text).map(|readme| format!("{page}: {}", readme.as_str())));
    }
    assert!(found.is_empty(), "{found:#?}");
}

/// Messages, help texts and comments name pages too.
#[test]
fn pages_named_in_the_source_exist() {
    let pattern = "(docs/[a-z/-]+|[a-z][a-z/]*/README)\\.md(#[a-z0-9_-]+)?";
    let named = text_of(&run(
        "git",
        &["-C", REPOSITORY, "grep", "-ohE", pattern, "--", "*src/*", "examples", ":!*.md"],
    ));

    let broken: Vec<_> = named.lines().filter(|link| !leads_somewhere(Path::new(REPOSITORY), link)).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}

fn read(file: &str) -> String {
    std::fs::read_to_string(Path::new(REPOSITORY).join(file)).unwrap()
}

/// Whether `link`, which is `FILE` or `FILE#ANCHOR`, exists below `folder`.
fn leads_somewhere(folder: &Path, link: &str) -> bool {
    let (file, place) = link.split_once('#').unwrap_or((link, ""));
    exists(&folder.join(file), place)
}

/// Whether the file exists and, unless `place` is empty, has a heading or a pointer with this anchor.
fn exists(file: &Path, place: &str) -> bool {
    if place.is_empty() {
        return file.exists();
    }

    let text = std::fs::read_to_string(file).unwrap_or_default();
    let has_heading = text.lines().any(|line| line.starts_with('#') && anchor(line) == place);
    has_heading || text.contains(&format!("<a id=\"{place}\""))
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
