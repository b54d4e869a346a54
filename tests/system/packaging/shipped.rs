//! Builds the packages, and finds the tools to inspect them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use quartermaster_test_support::require;

pub const BINARY: &str = env!("CARGO_BIN_EXE_quartermaster");
/// The provisioner is first.
pub const PROGRAMS: [&str; 3] = ["quartermaster", "quartermaster-mesh", "quartermaster-lab"];
pub const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// The program of the mesh.
pub fn mesh_program() -> PathBuf {
    quartermaster_emulator::program("quartermaster-mesh").unwrap()
}

/// The output of a command; panics with its errors if it failed.
pub fn text_of(output: &Output) -> String {
    let (out, error) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{:?}\n{out}\n{error}", output.status);
    out.into_owned()
}

/// Runs a program to its end.
pub fn run(program: impl AsRef<std::ffi::OsStr>, arguments: &[&str]) -> Output {
    Command::new(program).args(arguments).stdin(Stdio::null()).output().unwrap()
}

/// The directory of the packages that `tools/make-packages` builds with this environment variable. `tree` in it has the contents
/// of the .deb. Every test runs in its own process: the first one builds the packages, the others wait.
pub fn packages(name: &str, variable: &str, value: &str) -> PathBuf {
    require::programs(&["dpkg-deb", "git", "strip"]);
    let run_id = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
    let all = Path::new(env!("CARGO_TARGET_TMPDIR")).join("packages");
    fs::create_dir_all(&all).unwrap();
    let lock = File::create(all.join("lock")).unwrap();
    lock.lock().unwrap();
    let folder = all.join(name);
    let built_by = folder.join("run");
    if fs::read_to_string(&built_by).ok().as_deref() != Some(run_id.as_str()) {
        let mut tool = Command::new(Path::new(REPOSITORY).join("tools/make-packages"));
        require::fetched("nfpm");
        text_of(&tool.env(variable, value).env("OUTPUT", &folder).stdin(Stdio::null()).output().unwrap());
        text_of(&run("sh", &["-c", &format!("cd '{}' && dpkg-deb -R *.deb tree", folder.display())]));
        fs::write(built_by, run_id).unwrap();
    }
    folder
}

/// The Debian package with the tested programs.
pub fn package() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| {
        let programs = Path::new(BINARY).parent().unwrap().to_str().unwrap();
        only_file(&packages("debug", "PROGRAMS", programs), "deb")
    })
}

/// The .rpm with the tested programs.
pub fn rpm_package() -> PathBuf {
    require::programs(&["rpm"]);
    only_file(package().parent().unwrap(), "rpm")
}

/// The only file in a directory with this extension.
pub fn only_file(folder: &Path, extension: &str) -> PathBuf {
    let mut files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    files.find(|path| path.extension().is_some_and(|end| end == extension)).unwrap()
}

/// The unpacked package, with its maintainer scripts in `DEBIAN`.
pub fn unpacked() -> PathBuf {
    package().with_file_name("tree")
}
