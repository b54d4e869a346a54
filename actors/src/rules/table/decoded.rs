//! Inventory values (*cells*) that are decoded and audited once, however many rows have them. The readers of JSON and
//! of Ansible inventories use them, so that a large value doesn't cost time and memory for each host.
//!
//! Rows share a [`DecodedCell`] if they inherit it from an Ansible group, or if they repeat its text, as YAML aliases
//! and the output of `ansible-inventory --list` do. The cache of repeated texts is bounded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quartermaster_kit::provider::{Members, Value};

use super::TableLayout;
use super::index::RowDefect;
use super::json::Member;

/// Shorter texts are decoded each time, which costs no more than remembering them. In bytes.
const MIN_REMEMBERED: usize = 256;
/// Maximum length of all remembered texts but the latest, in bytes. Their values take many times that in memory.
const MAX_REMEMBERED: usize = 1 << 20;

/// The cells of a row, by their names.
pub(super) type DecodedCells = BTreeMap<String, Arc<DecodedCell>>;

pub(super) struct DecodedCell {
    pub value: Value,
    /// Whether the value is a template or encrypted, so that its real value is only known during an Ansible play.
    pub needs_ansible: bool,
    /// Rules can read a cell by its name as written or in lower case, and each name is audited separately.
    is_audited_as_written: AtomicBool,
    is_audited_in_lower_case: AtomicBool,
}

impl DecodedCell {
    pub(super) fn plain(value: Value) -> Arc<Self> {
        Self::new(value, false)
    }

    pub(super) fn new(value: Value, needs_ansible: bool) -> Arc<Self> {
        Arc::new(Self {
            value,
            needs_ansible,
            is_audited_as_written: AtomicBool::new(false),
            is_audited_in_lower_case: AtomicBool::new(false),
        })
    }

    /// Returns false if the cell has been audited under this name before.
    pub(crate) fn mark_audited(&self, name: &str, layout: &TableLayout) -> bool {
        let is_lower_case = layout.read_columns.contains(name);
        let mark = if is_lower_case { &self.is_audited_in_lower_case } else { &self.is_audited_as_written };
        !mark.swap(true, Ordering::Relaxed)
    }
}

/// Converts cells to the fields of a row. Only the values that are shared with other rows are copied.
pub(super) fn into_members(cells: DecodedCells) -> Members {
    let value = |cell| match Arc::<DecodedCell>::try_unwrap(cell) {
        Ok(own) => own.value,
        Err(shared) => shared.value.clone(),
    };
    cells.into_iter().map(|(name, cell)| (name, value(cell))).collect()
}

/// The large cells of recent rows. Each is found by its `Member`: the field's name, and the JSON text of its value.
#[derive(Default)]
pub(super) struct CellCache<'t> {
    cells: BTreeMap<Member<'t>, Arc<DecodedCell>>,
    /// The length of their texts, in bytes.
    length: usize,
}

impl<'t> CellCache<'t> {
    /// Calls `decode` with the text of the field, unless an earlier row had the same name and text.
    pub(crate) fn get_or_decode(
        &mut self,
        member: &Member<'t>,
        decode: impl FnOnce(&str) -> Result<Arc<DecodedCell>, RowDefect>,
    ) -> Result<Arc<DecodedCell>, RowDefect> {
        let (_, text) = member;
        if text.len() < MIN_REMEMBERED {
            return decode(text);
        }
        if let Some(cell) = self.cells.get(member) {
            return Ok(Arc::clone(cell));
        }

        if self.length > MAX_REMEMBERED {
            *self = Self::default();
        }

        let cell = decode(text)?;
        self.length += text.len();
        self.cells.insert(member.clone(), Arc::clone(&cell));
        Ok(cell)
    }
}
