//! The fuzz target for inventories. It reports a finding by panicking.

use zeroize::Zeroizing;

use super::{CellAudit, Table, TableFormat, TableLayout};

const FORMATS: [TableFormat; 5] =
    [TableFormat::Csv, TableFormat::Json, TableFormat::Yaml, TableFormat::Ansible, TableFormat::Row];
const SERVER: &str = "web1.example.net";
/// A range of Ansible can have a million hosts, so only the first rows are decoded.
const DECODED_ROWS: usize = 20;

/// Reads the bytes in every format, as a file and as a response, and looks up their rows.
///
/// # Panics
/// A key that the table lists is not found in it.
pub fn fuzz_inventory(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let layout = TableLayout {
        format: None,
        rows: None,
        column: None,
        wanted: ["site".to_owned()].into(),
        wants_all: true,
        is_by_name: true,
        has_key_in_path: false,
    };

    for format in FORMATS {
        for requested in [None, Some(SERVER)] {
            let text = Zeroizing::new(text.to_owned());
            if let Ok(table) = Table::parse(text, format, requested, &layout, &mut CellAudit::default()) {
                look_up_rows(&table);
            }
        }
    }
}

fn look_up_rows(table: &Table) {
    for key in table.keys().take(DECODED_ROWS) {
        let row = table.listed_row(&[key]);
        assert!(!matches!(row, Ok(None)), "the listed key {key:?} has no row");
    }

    // Any result is fine, as long as it doesn't panic.
    drop(table.row(&[SERVER]));
    drop(table.last_row());
    drop(table.whole());
}
