//! A site's directory, and the built program to run in it.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;

use quartermaster_test_support::files::write_with_mode;

pub const BINARY: &str = env!("CARGO_BIN_EXE_quartermaster");

/// A directory with the two configuration files of a site.
pub struct Site {
    pub folder: tempfile::TempDir,
}

pub const YAML: &str =
    "helper: FOLDER/helper --site london\ntoken: s3cret-token\nbroker_provisioning_password: s3cret-pass\n";
/// Without it, `check` warns.
pub const FLEET: &str = "fleet: {collectives: [mcollective]}\n";
pub const CFG: &str = "identity = prov.example.net\nplugin.choria.middleware_hosts = 127.0.0.1:1\n\
                   plugin.security.provider = file\nplugin.security.file.certificate = FOLDER/cert.pem\n\
                   plugin.security.file.key = FOLDER/key.pem\nplugin.security.file.ca = FOLDER/ca.pem\n";

/// A self-signed certificate and its RSA key. The key is a stored one, because generating it is slow.
pub static CERTIFICATE: LazyLock<(String, String)> = LazyLock::new(|| {
    let key = rcgen::KeyPair::from_pem(include_str!("../../crates/test-support/keys/rsa-1.pem")).unwrap();
    let mut params = rcgen::CertificateParams::new(vec!["prov.example.net".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
});

impl Site {
    /// Creates a site with these files; `FOLDER` is replaced by its directory. The helper, keys and certificates exist.
    pub fn new(yaml: &str, cfg: &str) -> Self {
        let site = Self { folder: tempfile::tempdir().unwrap() };
        let inside = |text: &str| text.replace("FOLDER", site.folder.path().to_str().unwrap());
        site.write("p.yaml", &inside(yaml), 0o640);
        site.write("choria.cfg", &inside(cfg), 0o640);
        site.write("helper", "#!/bin/sh\ncat\n", 0o755);
        let (certificate, key) = &*CERTIFICATE;
        for (name, text) in [("cert.pem", certificate), ("ca.pem", certificate), ("key.pem", key)] {
            site.write(name, text, 0o600);
        }
        site
    }

    pub fn write(&self, name: &str, text: &str, mode: u32) {
        write_with_mode(self.path(name), text, mode);
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// A command in this directory, with a minimal environment and no input.
    pub fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(arguments).current_dir(self.folder.path()).env_clear().env("PATH", "/usr/bin:/bin");
        command.env("HOME", "/nonexistent").env("USER", "prov");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(Path::new(BINARY), arguments).output().unwrap()
    }

    pub fn check(&self, more: &[&str]) -> Output {
        self.run(&[&["check", "--config", "p.yaml", "--choria-config", "choria.cfg"], more].concat())
    }

    /// Runs `check` and expects this exit code and these words in its output.
    #[track_caller]
    pub fn checked(&self, exit: i32, words: &[&str]) {
        let output = self.check(&[]);
        code(&output, exit);
        for word in words {
            assert!(stdout(&output).contains(word), "{word} is missing in:\n{}", stdout(&output));
        }
    }
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[track_caller]
pub fn code(output: &Output, expected: i32) {
    assert_eq!(
        output.status.code(),
        Some(expected),
        "stdout:\n{}\nstderr:\n{}",
        stdout(output),
        stderr(output)
    );
}
