//! The pages of docs/reference, the reasons, the alerts and the emulator's faults are generated from the code that
//! they describe. `UPDATE_DOCS=1 cargo test --test main reference::` writes them; without it, the tests fail if a
//! page is out of date.
mod commands;
mod configuration;
mod faults;
mod limits;
mod log;
mod metrics;
mod protocols;
mod runbooks;
mod wrap;

fn check_page(name: &str, text: &str) {
    check_file(&format!("docs/reference/{name}.md"), &wrap::wrap(text));
}

/// Compares a file with `text`, after writing it there if `UPDATE_DOCS` is set.
fn check_file(file: &str, text: &str) {
    let path = format!("{}/{file}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, text).unwrap();
    }
    let page = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(page == text, "{path} is out of date. Run: UPDATE_DOCS=1 cargo test --test main reference::");
}
