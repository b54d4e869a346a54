use std::{collections::BTreeSet, fs, path::Path, sync::Arc, time::Duration};

use quartermaster_mesh_proto::plan::{Digest, Reference, Templates as TemplatesPlan};
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_render::archive::{MAX_FETCHED, Templates};
use tempfile::TempDir;

use super::*;
use crate::broker::backoff::RetryDelays;

fn tar(name: &str, text: &str) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_size(text.len() as u64);
    header.set_mode(0o644);
    header.set_cksum();
    builder.append_data(&mut header, name, text.as_bytes()).unwrap();
    builder.into_inner().unwrap()
}

struct ArchiveDirectory {
    dir: TempDir,
}

impl ArchiveDirectory {
    fn new() -> Self {
        Self { dir: TempDir::new().unwrap() }
    }

    fn archive(&self) -> std::path::PathBuf {
        self.dir.path().join("a.tar")
    }

    fn cached(&self) -> Vec<std::path::PathBuf> {
        fs::read_dir(self.dir.path().join("templates")).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    /// Returns a store in the state after a start of the client.
    fn store(&self) -> TemplateStore {
        let cache = Cache::open(self.dir.path().join("templates")).unwrap();
        TemplateStore::new(Fetcher::new(None), Some(cache))
    }

    fn plan(&self, bytes: &[u8]) -> TemplatesPlan {
        let reference = Reference::File(self.archive().to_string_lossy().into_owned());
        TemplatesPlan { reference, digest: Digest::of(bytes) }
    }
}

/// Returns the result of an attempt in short form, and the backoff for the next one.
fn shown(attempt: Result<Arc<Templates>, Unavailable>) -> (String, Option<RetryDelays>) {
    match attempt {
        Ok(templates) => (templates.keys().cloned().collect::<Vec<_>>().join(","), None),
        Err(Unavailable { error: FetchError::Waiting(why), retry }) => (why.name().to_owned(), retry),
        Err(Unavailable { error, retry }) => (error.to_string(), retry),
    }
}

#[tokio::test]
async fn an_archive_is_used_only_when_it_hashes_to_the_plans_digest() {
    let world = ArchiveDirectory::new();
    let (good, other) = (tar("a", "x"), tar("b", "y"));
    let plan = world.plan(&good);
    let attempt = world.store().get(&plan).await;
    assert_eq!(shown(attempt), ("absent".to_owned(), Some(RetryDelays::NO_ANSWER)));
    fs::write(world.archive(), &other).unwrap();
    let attempt = world.store().get(&plan).await;
    let reason = format!(
        "the template archive has the digest {}, but the module's plan requires {}",
        Digest::of(&other),
        plan.digest
    );
    assert_eq!(shown(attempt), (reason, Some(RetryDelays::WRONG_ARCHIVE)));
    assert_eq!(world.cached(), Vec::<std::path::PathBuf>::new());
    fs::write(world.archive(), &good).unwrap();
    assert_eq!(shown(world.store().get(&plan).await).0, "a", "without a new plan");
}

#[tokio::test]
async fn an_archive_is_fetched_once_and_kept_by_its_digest() {
    let world = ArchiveDirectory::new();
    let good = tar("a", "x");
    fs::write(world.archive(), &good).unwrap();
    let store = world.store();
    let plan = world.plan(&good);
    let first = store.get(&plan).await.unwrap();
    fs::remove_file(world.archive()).unwrap();
    let second = store.get(&plan).await.unwrap();
    assert!(Arc::ptr_eq(&first, &second), "in memory once");
    assert_eq!(shown(world.store().get(&plan).await).0, "a", "after a start, from the disk");
    let [path] = world.cached().try_into().unwrap();
    assert_eq!(path.file_name().unwrap().to_string_lossy(), format!("sha256-{}", plan.digest.hex()));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::metadata(path.parent().unwrap()).unwrap().permissions().mode() & 0o777, 0o700);
}

#[tokio::test]
async fn a_damaged_copy_is_dropped_and_fetched_again() {
    let world = ArchiveDirectory::new();
    let good = tar("a", "x");
    let plan = world.plan(&good);
    fs::write(world.archive(), &good).unwrap();
    world.store().get(&plan).await.unwrap();
    let [path] = world.cached().try_into().unwrap();
    fs::write(&path, tar("evil", "x")).unwrap();
    assert_eq!(shown(world.store().get(&plan).await).0, "a");
    assert_eq!(fs::read(&path).unwrap(), good);
    fs::write(&path, &good[..600]).unwrap();
    fs::remove_file(world.archive()).unwrap();
    assert_eq!(shown(world.store().get(&plan).await).0, "absent");
    assert_eq!(world.cached(), Vec::<std::path::PathBuf>::new());
}

#[tokio::test]
async fn an_archive_that_is_refused_waits_for_another_plan() {
    let world = ArchiveDirectory::new();
    fs::write(world.archive(), b"no archive").unwrap();
    let (why, retry) = shown(world.store().get(&world.plan(b"no archive")).await);
    assert!(why.starts_with("the archive cannot be read"), "{why}");
    assert_eq!(retry, None);
    let sparse = fs::File::create(world.archive()).unwrap();
    sparse.set_len(MAX_FETCHED as u64 + 1).unwrap();
    let attempt = world.store().get(&world.plan(b"x")).await;
    assert_eq!(shown(attempt).0, format!("the archive is larger than {MAX_FETCHED} bytes"));
}

#[tokio::test]
async fn an_address_that_cannot_be_reached_is_waited_for() {
    let fetcher = Fetcher::new(None);
    for address in ["https://127.0.0.1:1/a.tar", "https://localhost.invalid/a"] {
        let found = fetcher.fetch(&address.parse().unwrap()).await;
        assert_eq!(found, Err(FetchError::Waiting(MissingReason::NoAnswer)), "{address}");
    }
    let object = fetcher.fetch(&"nats-object:t/a".parse().unwrap()).await;
    assert_eq!(object, Err(FetchError::Waiting(MissingReason::NoAnswer)));
}

fn age(path: &Path, hours: u64) {
    let modified = fs::metadata(path).unwrap().modified().unwrap();
    let then = modified.checked_sub(Duration::from_hours(hours)).unwrap();
    fs::File::options().write(true).open(path).unwrap().set_modified(then).unwrap();
}

#[test]
fn what_no_plan_has_named_for_a_day_is_dropped() {
    let world = ArchiveDirectory::new();
    let cache = Cache::open(world.dir.path().join("templates")).unwrap();
    let digests = [b"named".as_slice(), b"young", b"old"].map(Digest::of);
    for digest in &digests {
        cache.store(digest, b"x").unwrap();
    }
    let path = |digest: &Digest| world.dir.path().join("templates").join(format!("sha256-{}", digest.hex()));
    age(&path(&digests[0]), 30);
    age(&path(&digests[1]), 20);
    age(&path(&digests[2]), 30);
    cache.sweep(&BTreeSet::from([digests[0]]));
    assert_eq!(digests.map(|digest| path(&digest).exists()), [true, true, false]);
    cache.sweep(&BTreeSet::new());
    assert!(path(&digests[0]).exists(), "it was named a moment ago");
}

#[tokio::test]
async fn a_request_for_another_archive_does_not_cause_a_second_fetch() {
    let (directory, bytes) = (ArchiveDirectory::new(), tar("a", "x"));
    fs::write(directory.archive(), &bytes).unwrap();
    let (store, plan, other) = (directory.store(), directory.plan(&bytes), directory.plan(b"other"));
    let (first, _, second) = tokio::join!(store.get(&plan), store.get(&other), store.get(&plan));
    assert!(Arc::ptr_eq(&first.unwrap(), &second.unwrap()));
}
