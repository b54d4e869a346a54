//! Tests the built-in manual, and that references to it lead somewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use regex::Regex;

use super::support::*;

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// The paths of the files with this extension below a directory of the repository.
fn files(directory: &str, extension: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in Path::new(REPOSITORY).join(directory).read_dir().unwrap().map(Result::unwrap) {
        let path = format!("{directory}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            found.extend(files(&path, extension));
        } else if entry.path().extension().is_some_and(|own| own == extension) {
            found.push(path);
        }
    }
    found
}

/// The references to the manual in the code whose messages a page can show, as URLs.
fn references_in_code() -> BTreeSet<String> {
    let reference = Regex::new(r"[ (](docs/[a-z/-]+\.md(#[a-z0-9_-]+)?)").unwrap();
    let mut urls = BTreeSet::new();
    for directory in ["actors/src", "crates/providers/src", "src/daemon", "src/config", "src/api"] {
        for file in files(directory, "rs") {
            let code = std::fs::read_to_string(Path::new(REPOSITORY).join(file)).unwrap();
            urls.extend(reference.captures_iter(&code).map(|found| format!("/{}", &found[1])));
        }
    }
    urls
}

#[actix_web::test]
async fn every_page_is_served_and_every_link_works() {
    let site = TestServer::open().await;
    let mut paths: Vec<_> = files("docs", "md").iter().map(|file| format!("/{file}")).collect();
    paths.extend(["/docs/SECURITY.md", "/runbook"].map(str::to_owned));

    let mut pages = BTreeMap::new();
    for path in paths {
        let page = site.get(&path).await;
        assert_eq!(page.status, 200, "add {path} to src/web/pages/manual/files.rs");
        pages.insert(
            path,
            page.body.split_once("<main").unwrap().1.split_once("</main>").unwrap().0.to_owned(),
        );
    }

    let mut urls = references_in_code();
    assert!(urls.contains("/docs/admission.md#decommission-a-server"), "{urls:?}");
    let link = Regex::new(r#"<a href="([^":]*)""#).unwrap();
    for (path, page) in &pages {
        for found in link.captures_iter(page) {
            urls.insert(if found[1].starts_with('#') {
                format!("{path}{}", &found[1])
            } else {
                found[1].to_owned()
            });
        }
    }
    assert!(urls.contains("/docs/troubleshooting.md#where-is-chorias-log"), "{urls:?}");

    urls.retain(|url| match url.split_once('#') {
        Some((path, anchor)) => {
            !pages.get(path).is_some_and(|page| page.contains(&format!(" id=\"{anchor}\"")))
        }
        None => !pages.contains_key(url),
    });
    assert!(urls.is_empty(), "these lead nowhere: {urls:#?}");

    for (extension, content_type) in [("svg", "image/svg+xml"), ("png", "image/png")] {
        for file in files("docs", extension) {
            assert!(pages.values().any(|page| page.contains(&format!("<img src=\"/{file}\""))), "{file}");
            let picture = site.ask("HEAD", &format!("/{file}")).await;
            assert_eq!(picture.header("content-type"), Some(content_type), "add {file} to files.rs");
        }
    }
    site.close().await;
}

#[actix_web::test]
async fn manual_has_only_its_pages() {
    let open = TestServer::open().await;
    for (path, first) in [("/docs", "contents"), ("/docs/", "contents"), ("/docs/mesh/", "mesh/index")] {
        assert_eq!(open.get(path).await.header("location"), Some(&*format!("/docs/{first}.md")));
    }
    for path in [concat!("/docs/", "missing.md"), "/docs/../Cargo.toml"] {
        let page = open.get(path).await;
        assert!(page.status == 404 && page.body.contains("The manual has no such page"), "{page:?}");
    }
    open.close().await;
}
