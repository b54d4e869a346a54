//! Looks up accounts that only a shared library knows, like those of LDAP.

use std::fs;
use std::path::Path;
use std::process::Command;

use quartermaster_test_support::{repository, require};

use super::shipped::{BINARY, PROGRAMS, run, text_of};

const LOOK_UPS: &str = r#"
#include <grp.h>
#include <netdb.h>
#include <pwd.h>
int main(void) {
    gid_t groups[9];
    int count = 9;
    getgrouplist("root", 0, groups, &count);
    return !getpwuid(0) || getpwuid(47110) || getgrnam("no-such-group") || getservbyname("no-such", "tcp");
}
"#;

fn require_directory() {
    require::root();
    require::programs(&["ip", "setpriv"]);
    require::success("namespaces", Command::new("unshare").args(["--mount", "--net", "true"]));
    require::success("libnss-systemd", Command::new("getent").args(["--service=systemd", "passwd", "root"]));
}

/// `make package` runs the same script with the packaged programs.
#[test]
fn accounts_from_a_directory_work() {
    require_directory();
    let programs = Path::new(BINARY).parent().unwrap();

    let output = text_of(&run(repository().join("tools/try-accounts"), &[programs.to_str().unwrap()]));

    assert!(output.contains("ok: a mesh file"), "{output}");
}

/// These would work here, and find only local accounts in a package.
#[test]
fn programs_ask_the_c_library_for_no_account_by_name() {
    require::programs(&["nm"]);
    for program in PROGRAMS {
        let file = Path::new(BINARY).with_file_name(program);

        let imports = text_of(&run("nm", &["--dynamic", "--undefined-only", file.to_str().unwrap()]));

        assert!(imports.contains(" getaddrinfo"), "{program}: {imports}");
        for function in [" getpwnam", " getgrnam", " getgrgid", " getgrouplist", " initgroups"] {
            assert!(!imports.contains(function), "{program} calls{function}");
        }
    }
}

#[test]
fn static_c_library_loads_no_other_source() {
    require_directory();
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("main.c"), LOOK_UPS).unwrap();
    fs::write(folder.path().join("sources"), "passwd: files systemd\ngroup: files systemd\n").unwrap();
    let mut link = Command::new("cc");
    link.args(["-static-pie", "-fPIE", "main.c"]).arg(repository().join("packaging/names.c"));
    require::success("a static C library", link.current_dir(&folder));

    let script = "mount --bind sources /etc/nsswitch.conf && ./a.out";
    let status = Command::new("unshare").args(["--mount", "sh", "-c", script]).current_dir(&folder).status();

    assert_eq!(status.unwrap().code(), Some(0));
}

/// Rust's standard library looks for the function in the same way, and uses `fork` if it is missing.
#[test]
fn static_c_library_spawns_in_a_directory() {
    let main = "__attribute__((weak)) int posix_spawn_file_actions_addchdir_np();\n\
                int main(void) { return !posix_spawn_file_actions_addchdir_np; }\n";
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("main.c"), main).unwrap();
    let mut link = Command::new("cc");
    link.args(["-O2", "-static-pie", "-fPIE", "main.c"]).arg(repository().join("packaging/names.c"));
    require::success("a static C library", link.current_dir(&folder));

    assert_eq!(Command::new(folder.path().join("a.out")).status().unwrap().code(), Some(0));
}
