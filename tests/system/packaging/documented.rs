//! Checks that links in the documentation work.

use std::path::Path;

use super::shipped::{REPOSITORY, unpacked};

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
