//! The body of the fuzz target for inventories, which `fuzz/` and the tests of its seeds call.
//!
//! It checks that no input makes a reader panic, and that a lookup of a listed key never reports that key as unknown.
//! A violation is reported by panicking.

use zeroize::Zeroizing;

use super::{CellAudit, Table, TableFormat, TableLayout};

const FORMATS: [TableFormat; 5] =
    [TableFormat::Csv, TableFormat::Json, TableFormat::Yaml, TableFormat::Ansible, TableFormat::Row];
const SERVER: &str = "web1.example.net";
/// A range of Ansible can have a million hosts, so only the first rows are decoded.
const DECODED_ROWS: usize = 20;

/// Reads an inventory and looks up its rows. The first byte chooses the format, and whether the others are a
/// file or a response. The values from 0 to 9 give all combinations.
///
/// # Panics
/// A key that the table lists is not found in it.
pub fn fuzz_inventory(bytes: &[u8]) {
    let Some((choice, bytes)) = bytes.split_first() else { return };
    let Some(format) = FORMATS.get(usize::from(choice / 2) % FORMATS.len()) else { return };
    let http_lookup_key = choice.is_multiple_of(2).then_some(SERVER);
    let Ok(text) = std::str::from_utf8(bytes) else { return };

    // The layout of rules that look servers up by name, and read both the column `site` and the whole row.
    let layout = TableLayout {
        format: None,
        rows: None,
        column: None,
        read_columns: ["site".to_owned()].into(),
        reads_whole_row: true,
        key_depends_only_on_name: true,
        has_key_in_path: false,
    };

    let text = Zeroizing::new(text.to_owned());
    if let Ok(table) = Table::parse(text, *format, http_lookup_key, &layout, &mut CellAudit::default()) {
        look_up_rows(&table);
    }
}

fn look_up_rows(table: &Table) {
    for key in table.keys().take(DECODED_ROWS) {
        // An error is allowed, because a row may be malformed. `Ok(None)` would mean that the key is unknown.
        let row = table.listed_row(&[key]);
        assert!(!matches!(row, Ok(None)), "the listed key {key:?} has no row");
    }

    // Any result is fine, as long as it doesn't panic.
    drop(table.row(&[SERVER]));
    drop(table.last_row());
    drop(table.whole_document());
}
