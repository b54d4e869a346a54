use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::Arc;

use quartermaster_common::child::AccountDirectory;
use quartermaster_mesh_proto::engine_socket::FileCode;

use super::directory::set_attributes;
use super::*;

struct Place(tempfile::TempDir);

impl Place {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, rest: &str) -> FilePath {
        let root = fs::canonicalize(self.0.path()).unwrap();
        FilePath::parse(root.join(rest).to_str().unwrap()).unwrap()
    }

    fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(self.0.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }
}

fn mine(mode: u32) -> FileAttributes {
    FileAttributes {
        user: rustix::process::geteuid().as_raw(),
        group: rustix::process::getegid().as_raw(),
        mode,
    }
}

fn mode(path: &FilePath) -> u32 {
    fs::metadata(path.as_str()).unwrap().permissions().mode() & 0o7777
}

#[test]
fn only_plain_absolute_paths_are_paths() {
    for (path, error) in [
        ("etc/x", PathError::Relative),
        ("", PathError::Relative),
        ("/", PathError::Part),
        ("/etc//x", PathError::Part),
        ("/etc/../x", PathError::Part),
        ("/etc/./x", PathError::Part),
        ("/etc/", PathError::Part),
        ("/etc/a\nb", PathError::Control),
        ("/etc/a\0b", PathError::Control),
    ] {
        assert_eq!(FilePath::parse(path), Err(error), "{path:?}");
    }
    let path = FilePath::parse("/etc/forge/app.ini").unwrap();
    assert_eq!((path.directory_parts(), path.name()), (vec!["etc", "forge"], "app.ini"));
    assert_eq!(FilePath::parse(&format!("/{}", "x".repeat(256))), Err(PathError::TooLong));
}

#[test]
fn roots_bound_by_whole_parts() {
    let admits = |roots: &[&str], path: &str| {
        let mut allowed = Roots::default();
        for root in roots {
            allowed.add(root).unwrap();
        }
        allowed.admit(&FilePath::parse(path).unwrap()).is_ok()
    };
    assert!(admits(&["/etc"], "/etc/x") && admits(&["/etc/"], "/etc/a/b") && admits(&["/"], "/x"));
    assert!(!admits(&["/etc"], "/etcetera/x") && !admits(&["/etc"], "/etc") && !admits(&[], "/etc/x"));
}

#[test]
fn content_takes_the_targets_place_and_leaves_nothing_beside_it() {
    let place = Place::new();
    let path = place.path("app.ini");
    fs::write(path.as_str(), "old").unwrap();
    fs::hard_link(path.as_str(), place.path("other").as_str()).unwrap();
    let directory = Arc::new(OpenDirectory::open(&path).unwrap().unwrap());
    let staged = UnsyncedFile::write(&directory, &path, b"new", mine(0o640)).unwrap().sync().unwrap();
    assert_eq!(fs::read(path.as_str()).unwrap(), b"old", "nothing shows before it takes its place");
    staged.replace().unwrap();
    assert_eq!(fs::read(path.as_str()).unwrap(), b"new");
    assert_eq!(fs::read(place.path("other").as_str()).unwrap(), b"old", "the other name keeps the old file");
    assert_eq!(mode(&path), 0o640);
    assert_eq!(place.names(), ["app.ini", "other"]);
}

#[test]
fn a_staged_file_that_is_dropped_leaves_nothing() {
    let place = Place::new();
    let path = place.path("app.ini");
    let directory = Arc::new(OpenDirectory::open(&path).unwrap().unwrap());
    drop(UnsyncedFile::write(&directory, &path, b"new", mine(0o600)).unwrap().sync().unwrap());
    assert_eq!(place.names(), [""; 0]);
}

#[test]
fn an_absent_file_is_made_and_a_present_one_is_left() {
    let place = Place::new();
    let path = place.path("motd");
    let directory = Arc::new(OpenDirectory::open(&path).unwrap().unwrap());
    let place_it = |content: &[u8]| {
        UnsyncedFile::write(&directory, &path, content, mine(0o644))
            .unwrap()
            .sync()
            .unwrap()
            .create()
            .unwrap()
    };
    assert!(place_it(b"one"));
    assert!(!place_it(b"two"));
    assert_eq!(fs::read(path.as_str()).unwrap(), b"one");
    assert_eq!(place.names(), ["motd"]);
}

#[test]
fn missing_directories_are_made_with_their_owner_and_mode() {
    let place = Place::new();
    let path = place.path("a/b/x");
    assert!(OpenDirectory::open(&path).unwrap().is_none());
    let directory = OpenDirectory::open_or_make(&path, mine(0o750)).unwrap();
    let root = fs::canonicalize(place.0.path()).unwrap();
    let made: Vec<String> = ["a", "a/b"].map(|rest| root.join(rest).to_str().unwrap().to_owned()).into();
    assert_eq!(directory.created_directories, made);
    for rest in ["a", "a/b"] {
        assert_eq!(mode(&place.path(rest)), 0o750);
    }
    assert_eq!(OpenDirectory::open_or_make(&path, mine(0o750)).unwrap().created_directories, [""; 0]);
}

#[test]
fn a_directory_that_was_put_in_the_place_of_a_new_one_is_not_given_away() {
    let place = Place::new();
    let path = place.path("a");
    fs::create_dir(path.as_str()).unwrap();
    let directory = || std::os::fd::OwnedFd::from(fs::File::open(path.as_str()).unwrap());
    let is_refused =
        || set_attributes(&directory(), "a", mine(0o755)).unwrap_err().code == FileCode::PathRefused;
    for mode in [0o755, 0o1700] {
        fs::set_permissions(path.as_str(), fs::Permissions::from_mode(mode)).unwrap();
        assert!(is_refused(), "we make none with {mode:o}");
    }
    fs::set_permissions(path.as_str(), fs::Permissions::from_mode(0o700)).unwrap();
    fs::write(place.path("a/secret").as_str(), "").unwrap();
    assert!(is_refused() && mode(&path) == 0o700, "it had been there before");
    fs::remove_file(place.path("a/secret").as_str()).unwrap();
    set_attributes(&directory(), "a", mine(0o755)).unwrap();
    assert_eq!(mode(&path), 0o755);
}

#[test]
fn links_and_files_on_the_way_are_refused_by_name() {
    let place = Place::new();
    fs::create_dir(place.path("real").as_str()).unwrap();
    symlink("real", place.path("link").as_str()).unwrap();
    fs::write(place.path("file").as_str(), "").unwrap();
    for (rest, says) in [
        ("link/x", "link is a symbolic link"),
        ("link/deeper/x", "link is a symbolic link"),
        ("file/x", "file is not a directory"),
    ] {
        let path = place.path(rest);
        for fault in [
            OpenDirectory::open(&path).unwrap_err(),
            OpenDirectory::open_or_make(&path, mine(0o750)).unwrap_err(),
        ] {
            assert_eq!(fault.code, FileCode::PathRefused);
            assert!(fault.reason.ends_with(says), "{fault}");
        }
    }
    assert!(fs::read_dir(place.path("real").as_str()).unwrap().next().is_none());
}

#[test]
fn an_open_directory_is_written_into_wherever_its_name_leads_now() {
    let place = Place::new();
    for name in ["a", "trap"] {
        fs::create_dir(place.path(name).as_str()).unwrap();
    }
    let path = place.path("a/x");
    let directory = Arc::new(OpenDirectory::open(&path).unwrap().unwrap());
    let staged = UnsyncedFile::write(&directory, &path, b"secret", mine(0o600)).unwrap().sync().unwrap();
    fs::rename(place.path("a").as_str(), place.path("moved").as_str()).unwrap();
    symlink("trap", place.path("a").as_str()).unwrap();
    staged.replace().unwrap();
    assert!(fs::read_dir(place.path("trap").as_str()).unwrap().next().is_none());
    assert_eq!(fs::read(place.path("moved/x").as_str()).unwrap(), b"secret");
}

#[test]
fn only_our_own_leftovers_are_swept() {
    let place = Place::new();
    let (ours, theirs) = (
        [".a.qm-0123abcd", ".b.ini.qm-ffffffff"],
        ["a.qm-0123abcd", ".a.qm-0123ABCD", ".qm-0123abcd", ".a.qm-0123abcde"],
    );
    for name in ours.iter().chain(&theirs) {
        fs::write(place.path(name).as_str(), "").unwrap();
    }
    symlink("x", place.path(".l.qm-00000000").as_str()).unwrap();
    assert_eq!(sweep(&place.path("any")).unwrap(), ours.len());
    assert_eq!(place.names().len(), theirs.len() + 1);
    assert_eq!(sweep(&place.path("not/there")).unwrap(), 0);
}

#[test]
fn directories_go_only_when_they_are_empty() {
    let place = Place::new();
    let directory = place.path("a");
    fs::create_dir(directory.as_str()).unwrap();
    fs::write(place.path("a/x").as_str(), "").unwrap();
    assert_eq!(remove_directory(&directory).unwrap(), RemoveEffect::NotEmpty);
    for _ in 0..2 {
        DirectoryCache::default().unlink(&place.path("a/x")).unwrap();
    }
    assert_eq!(remove_directory(&directory).unwrap(), RemoveEffect::Removed);
    assert_eq!(remove_directory(&directory).unwrap(), RemoveEffect::Absent);
}

#[test]
fn very_long_names_have_room_beside_them() {
    let place = Place::new();
    let path = place.path(&"é".repeat(127));
    let directory = Arc::new(OpenDirectory::open(&path).unwrap().unwrap());
    UnsyncedFile::write(&directory, &path, b"x", mine(0o600)).unwrap().sync().unwrap().replace().unwrap();
    assert_eq!(fs::metadata(path.as_str()).unwrap().len(), 1);
}

#[test]
fn accounts_are_found_by_name_and_number() {
    let place = Place::new();
    fs::write(place.path("passwd").as_str(), "root:x:0:0::/:/bin/sh\nforge:x:990:991::/:/bin/sh\n").unwrap();
    fs::write(place.path("group").as_str(), "forge:x:991:\n").unwrap();
    let passwd = place.path("passwd");
    let accounts = Accounts(AccountDirectory::in_folder(Path::new(passwd.as_str()).parent().unwrap()));
    assert_eq!(
        (accounts.user("forge"), accounts.group("forge"), accounts.user("12")),
        (Ok(990), Ok(991), Ok(12))
    );
    assert_eq!(accounts.user("nobody-here").unwrap_err().code, FileCode::NoSuchUser);
    assert_eq!(fs::metadata(place.path("group").as_str()).unwrap().uid(), mine(0).user);
}

#[test]
fn files_that_are_synced_together_come_back_in_their_order() {
    let place = Place::new();
    let directory = Arc::new(OpenDirectory::open(&place.path("x")).unwrap().unwrap());
    for count in [0, 1, 3, 4, 5, 17] {
        let unsynced = (0..count).map(|file| {
            let path = place.path(&format!("{count}-{file}"));
            UnsyncedFile::write(&directory, &path, format!("{file}").as_bytes(), mine(0o600)).unwrap()
        });
        for staged in sync_all(unsynced.collect()) {
            staged.unwrap().replace().unwrap();
        }
        for file in 0..count {
            let path = place.path(&format!("{count}-{file}"));
            assert_eq!(fs::read_to_string(path.as_str()).unwrap(), file.to_string());
        }
    }
    assert_eq!(place.names().len(), 30);
}

#[test]
fn growing_file_is_not_cut_off() {
    let place = Place::new();
    let path = place.path("log");
    let writer = fs::File::create(path.as_str()).unwrap();
    let directory = OpenDirectory::open(&path).unwrap().unwrap();
    let opened = ExistingFile::open(&directory, "log").unwrap().unwrap();

    writer.set_len(9 << 20).unwrap();
    assert!(opened.read("log").is_err());
}
