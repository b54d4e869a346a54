//! The pages of docs/reference are generated from the code that they describe. `UPDATE_DOCS=1 cargo test --test reference`
//! writes them; without it, the tests fail if a page is out of date.
#![cfg(test)]

mod configuration;
mod faults;
mod log;
mod metrics;
mod protocols;
mod wrap;

/// Compares docs/reference/NAME.md with the wrapped `text`, after writing it there if `UPDATE_DOCS` is set.
fn check_page(name: &str, text: &str) {
    let text = wrap::wrap(text);
    let path = format!("{}/docs/reference/{name}.md", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let page = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(page == text, "{path} is out of date. Run: UPDATE_DOCS=1 cargo test --test reference");
}
