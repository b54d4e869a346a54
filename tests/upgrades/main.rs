//! Tests the two promises to users of a release: their programs keep working, and their stored data opens whole.
#![cfg(test)]

mod interface;
mod journal;
mod providers;
mod records;
mod runs;
mod scenarios;

#[test]
fn paths_of_earlier_examples_work() {
    assert_eq!(quartermaster_proto::mesh::esc("web1.example.com"), "web1=2Eexample=2Ecom");
    assert_eq!(quartermaster_proto::text::escape_bounded("a\nb", 10), "a\\nb");
}
