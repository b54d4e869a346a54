"""Changes a small library, and checks which changes count as breaks."""

import tempfile
import unittest
from pathlib import Path

from public import Interface, additions, losses

KEY = "pub struct Key(pub u8);"
LIBRARY = """
macro_rules! settings { ($name:ident: $($key:ident: $type:ty),*) => { pub struct $name { $(pub $key: $type),* } }; }
pub mod store {
    use std::io::Error;
    pub struct Key(pub u8);
    #[derive(Clone, Debug)]
    pub struct Store { pub size: usize, secret: u8 }
    impl Store {
        pub async fn get(&self, key: &Key) -> Result<u8, Error> { todo!("}") }
        pub const fn new() -> Self { todo!() }
    }
    impl Default for Store { fn default() -> Self { todo!() } }
    pub enum State { Open, Closed { since: u64 } }
    pub trait Port { fn send(&self); }
    pub struct Marker;
    #[non_exhaustive] pub enum Cause { Full }
    #[non_exhaustive] pub struct Options { pub fast: bool }
    pub enum Event { #[non_exhaustive] Moved { to: u8 } }
    pub const MAX: u32 = 1 << 4;
    settings!(Limits: depth: u8, names: Map<u8, u8>);
}
pub use store::State;
#[doc(hidden)] pub mod internal { pub struct Shared { pub count: u8 } }
"""

BREAKS = [
    ("pub mod store", "mod store"),
    ("pub use store::State;", ""),
    ("pub use store::State;", "pub enum State {}"),
    ("pub use store::State;", "pub use store::*; use store::State;"),
    ("pub mod store {", "pub use other::store; mod other { pub fn store() {} use super::inner as store; } mod inner {"),
    ("pub size", "pub(crate) size"),
    ("size: usize", "size: u32"),
    ("Key(pub u8)", "Key(u8)"),
    ("pub async fn", "pub fn"),
    ("pub async fn", "async fn"),
    ("pub const fn", "pub fn"),
    ("&self, key", "&mut self, key"),
    ("key: &Key", "key: &State"),
    ("std::io::Error", "std::fmt::Error"),
    ("Clone, ", ""),
    ("impl Default", "#[cfg(test)] impl Default"),
    ("Open, ", ""),
    ("since: u64", "since: u64, by: u8"),
    ("fn send", "fn post"),
    ("pub const MAX", "// pub const MAX"),
    ("depth: u8, ", ""),
    (KEY, "pub use other::Key;"),
    (KEY, f"pub mod keys {{ {KEY} }} use keys::Key;"),
    ("Open, ", "Open, Locked, "),
    ("Open, ", "#[non_exhaustive] Open, "),
    ("pub enum State", "#[non_exhaustive] pub enum State"),
    ("Key(pub u8)", "Key(pub u8, pub u8)"),
    ("Key(pub u8)", "Key(pub u8, u8)"),
    (KEY, f"#[non_exhaustive] {KEY}"),
    ("Marker;", "Marker { pub id: u8 }"),
    ("depth: u8, ", "depth: u8, width: u8, "),
    ("fn send(&self);", "fn send(&self); fn close(&self);"),
    ("fn send(&self);", "fn send(&self); type Reply;"),
    ("{ Full }", "{ Empty }"),
    ("to: u8", "to: u16"),
]

COMPATIBLE = [
    (KEY, f"mod keys {{ {KEY} }} pub use self::keys::Key;"),
    (KEY, f"pub mod keys {{ {KEY} }} pub use keys::*;"),
    (KEY, "pub use second::{Id as Key};"),
    (KEY, "pub type Key = second::Id;"),
    ("key: &Key", "mut name: &crate::store::Key,"),
    ("new() -> Self", "new() -> Store"),
    ("secret: u8", "other: u16"),
    ("impl Store {", "impl Store { pub fn more() {} } impl super::store::Store {"),
    ("{ Full }", "{ Full, Empty }"),
    ("pub fast: bool", "pub fast: bool, pub safe: bool"),
    ("to: u8", "to: u8, by: u8"),
    ("secret: u8", "secret: u8, pub name: u8"),
    ("fn send(&self);", "fn send(&self) {} fn close(&self) {}"),
    ("pub count: u8", "pub total: u16"),
    ("pub struct Shared", "struct Shared"),
]

ADDITIONS = [
    (KEY, f"{KEY} pub fn open() {{}}", ["first::store::open"]),
    ("impl Store {", "impl Store { pub async fn put() {}", ["first::store::Store::put"]),
    ("pub use store::State;", "pub use {internal::Shared, store::State};", ["first::Shared"]),
    (KEY, f"{KEY} pub mod internal {{}}", ["first::store::internal"]),
    ("pub mod internal {", "pub mod internal { pub fn open() {}", []),
    (KEY, f"mod keys {{ {KEY} }} pub use self::keys::Key;", []),
    ("{ Full }", "{ Full, Empty }", []),
]


def losses_after(old, new):
    return compare_after(old, new, losses)


def compare_after(old, new, compare):
    assert old in LIBRARY, old
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        for name, source in [("first", LIBRARY), ("second", "pub struct Id(pub u8);")]:
            (root / name / "src").mkdir(parents=True)
            (root / name / "Cargo.toml").write_text(f'[package]\nname = "{name}"\n')
            (root / name / "src/lib.rs").write_text(source)
        (root / "list").write_text("\n".join(Interface(root).lines()))

        (root / "first/src/lib.rs").write_text(LIBRARY.replace(old, new))
        return list(compare(Interface(root), root / "list"))


class Comparison(unittest.TestCase):
    def test_breaks_are_found(self):
        self.assertEqual([change for change in BREAKS if not losses_after(*change)], [])

    def test_moves_and_additions_pass(self):
        for change in COMPATIBLE:
            with self.subTest(change):
                self.assertEqual(losses_after(*change), [])

    def test_new_variant_is_named(self):
        expected = "list: enum first::State has gained .Locked, which breaks callers that build or match it completely"
        self.assertEqual(losses_after("Open, ", "Open, Locked, "), [expected])

    def test_additions_outside_of_internal_are_named(self):
        for old, new, expected in ADDITIONS:
            with self.subTest(new):
                found = compare_after(old, new, lambda interface, file: additions(interface, [file]))
                self.assertEqual(found, expected)


if __name__ == "__main__":
    unittest.main()
