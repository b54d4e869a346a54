//! Holds the public interface of the libraries. Each list here is that of a release; `public.py` explains them.

mod caller;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use quartermaster_proto::provider::Schema;
use quartermaster_testkit::{repository, require};

fn folder() -> PathBuf {
    repository().join("tests/upgrades/rust")
}

fn python(script: &str) -> Command {
    require::programs(&["python3"]);
    let mut command = Command::new("python3");
    command.arg("-B").arg(folder().join(script));
    command
}

fn assert_succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}

#[test]
fn public_items_hold() {
    let files = fs::read_dir(folder()).unwrap().map(|entry| entry.unwrap().path());
    let lists = files.filter(|file| file.extension().is_some_and(|extension| extension == "txt"));
    assert_succeeds(python("public.py").arg(repository()).args(["--closed", "--against"]).args(lists));
}

#[test]
fn comparison_tells_breaks_from_moves() {
    assert_succeeds(&mut python("test_public.py"));
}

#[test]
fn paths_of_earlier_examples_work() {
    assert_eq!(quartermaster_proto::mesh::esc("web1.example.com"), "web1=2Eexample=2Ecom");
    assert_eq!(quartermaster_proto::text::escape_bounded("a\nb", 10), "a\\nb");
}

/// Each release computes another digest for this schema.
#[test]
fn schema_digest_is_that_of_313d80b9() {
    let schema = Schema::from_probe(include_bytes!("../providers/schema.json")).unwrap().value;
    assert_eq!(
        hex::encode(schema.digest()),
        "232116155d1a5e72a481fc86b040d4a087eab82928839e13faf61c0222457c03"
    );
}
