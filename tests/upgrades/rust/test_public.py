"""Changes a small library, and checks which changes count as breaks."""

import tempfile
import unittest
from pathlib import Path

from public import Interface, losses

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
    pub const MAX: u32 = 1 << 4;
    settings!(Limits: depth: u8, names: Map<u8, u8>);
}
pub use store::State;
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
]


def losses_after(old, new):
    assert old in LIBRARY, old
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        for name, source in [("first", LIBRARY), ("second", "pub struct Id(pub u8);")]:
            (root / name / "src").mkdir(parents=True)
            (root / name / "Cargo.toml").write_text(f'[package]\nname = "{name}"\n')
            (root / name / "src/lib.rs").write_text(source)
        (root / "list").write_text("\n".join(Interface(root).lines()))

        (root / "first/src/lib.rs").write_text(LIBRARY.replace(old, new))
        return list(losses(Interface(root), root / "list"))


class Comparison(unittest.TestCase):
    def test_breaks_are_found(self):
        self.assertEqual([change for change in BREAKS if not losses_after(*change)], [])

    def test_moves_and_additions_pass(self):
        for change in COMPATIBLE:
            with self.subTest(change):
                self.assertEqual(losses_after(*change), [])


if __name__ == "__main__":
    unittest.main()
