//! Reads CSV as spreadsheets save it: with commas, semicolons or tabs, and with titles and empty rows around the data.

use std::collections::BTreeSet;

use csv::{ReaderBuilder, StringRecord};
use quartermaster_kit::provider::Value;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;

use super::table::{KEY_COLUMNS, TableError};

const DELIMITERS: [u8; 3] = *b",;\t";
/// The header is among this many rows at the top.
const MAX_TITLE_ROWS: usize = 20;
/// Appended as a last row. An open quote swallows it, which the library doesn't report.
const END: &str = "\u{0}";

pub(super) struct Spreadsheet {
    text: String,
    delimiter: u8,
    /// The position of the header among the rows, and its line.
    header_at: (usize, usize),
    header: StringRecord,
    /// The column with the keys.
    key: usize,
}

impl Spreadsheet {
    /// Finds the delimiter and the header: the first row with the most of the expected names. `wanted` are in lower case.
    pub(super) fn open(
        text: &str,
        column: Option<&str>,
        wanted: &BTreeSet<String>,
    ) -> Result<Self, TableError> {
        let text = format!("{text}\n{END}");
        let column = column.map(str::to_lowercase);
        let keys = column.as_deref().map_or(KEY_COLUMNS.to_vec(), |column| vec![column]);
        let score = |row: &StringRecord| {
            let names: Vec<_> = row.iter().filter(|cell| !cell.is_empty()).map(str::to_lowercase).collect();
            let has_key = names.iter().any(|name| keys.contains(&name.as_str()));
            (
                usize::from(has_key) + wanted.iter().filter(|name| names.contains(name)).count(),
                names.len().min(2),
            )
        };
        let candidates = DELIMITERS.into_iter().flat_map(|delimiter| {
            let top = rows(&text, delimiter).take(MAX_TITLE_ROWS).enumerate();
            top.map(move |(index, (line, row))| (delimiter, (index, line), row))
        });
        let candidates = candidates.filter(|(.., row)| score(row).1 > 0 && row.get(0) != Some(END));
        let best = candidates.min_by_key(|(_, (_, line), row)| (std::cmp::Reverse(score(row)), *line));
        let (delimiter, header_at, header) = best.ok_or_else(|| {
            TableError(1, "the file is empty".to_owned(), "begin with a header, such as `name,site`")
        })?;
        let refuse = |what: String, help| Err(TableError(header_at.1, what, help));
        let names: Vec<_> = header.iter().map(str::to_lowercase).collect();
        let mut known = BTreeSet::new();
        if let Some(name) = names.iter().find(|name| !name.is_empty() && !known.insert(*name)) {
            return refuse(
                format!("two columns have the name `{}`", escape_bounded(name, 60)),
                "rename one of them",
            );
        }
        let key = match (keys.iter().find_map(|key| names.iter().position(|name| name == key)), &column) {
            (Some(key), _) => key,
            (None, Some(column)) => {
                return refuse(format!("the header has no column `{column}`"), "correct `lookup.column`");
            }
            (None, None) => names.iter().position(|name| !name.is_empty()).unwrap_or_default(),
        };
        if header.get(key).is_some_and(is_host_name) && column.is_none() {
            return refuse(
                "this row looks like a server, not like a header".to_owned(),
                "begin with a header, such as `name,site`",
            );
        }
        Ok(Self { text, delimiter, header_at, header, key })
    }

    /// Each column has its name as written, and in lower case.
    pub(super) fn columns(&self) -> Vec<String> {
        self.header.iter().flat_map(spellings).collect()
    }

    /// Passes on each row that has a key, with its line and that key.
    pub(super) fn each_row(&self, mut add: impl FnMut(Result<(usize, String, Value), TableError>)) {
        let mut last = self.header_at.1;
        let mut rows = rows(&self.text, self.delimiter).skip(self.header_at.0 + 1).peekable();
        while let Some((line, row)) = rows.next() {
            last = line;
            if rows.peek().is_none() {
                if row.len() == 1 && row.get(0) == Some(END) {
                    return;
                }
                break;
            }
            let key = row.get(self.key).unwrap_or_default();
            if row.iter().any(|cell| self.has_swallowed_rows(cell)) {
                add(Err(open_quote(line)));
            } else if row.iter().skip(self.header.len()).any(|cell| !cell.is_empty()) {
                let what = format!("this row has more cells than the header in line {}", self.header_at.1);
                add(Err(TableError(line, what, "put a value that contains the delimiter in quotes")));
            } else if !key.is_empty() && !key.starts_with('#') {
                let cells = self.header.iter().zip(row.iter().chain(std::iter::repeat("")));
                let members =
                    cells.flat_map(|(name, cell)| spellings(name).map(move |name| (name, Value::from(cell))));
                add(Ok((line, key.to_owned(), members.collect())));
            }
        }
        add(Err(open_quote(last)));
    }

    /// A quote that is not closed ends at the next one, which may be rows later.
    fn has_swallowed_rows(&self, cell: &str) -> bool {
        let delimiter = char::from(self.delimiter);
        let mut later = cell.split(['\r', '\n']).skip(1).filter(|line| line.contains(delimiter));
        later.any(|line| line.split(delimiter).nth(self.key).is_some_and(|key| is_host_name(key.trim())))
    }
}

fn open_quote(line: usize) -> TableError {
    TableError(
        line,
        "a quote in this row is not closed".to_owned(),
        "close it; write a quote inside of quotes twice",
    )
}

fn is_host_name(text: &str) -> bool {
    text.contains('.') && Identity::parse(text).is_ok()
}

/// People type a space after the delimiter, and the library then takes quotes as part of the text.
fn trimmed(cell: &str) -> &str {
    let unquoted = cell.trim().strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    unquoted.filter(|_| cell.starts_with(' ')).unwrap_or(cell).trim()
}

fn spellings(name: &str) -> impl Iterator<Item = String> + use<> {
    BTreeSet::from([name.to_owned(), name.to_lowercase()]).into_iter().filter(|name| !name.is_empty())
}

/// Each row with the line in which it begins. The library's own line numbers are those of the empty lines before a row.
fn rows(text: &str, delimiter: u8) -> impl Iterator<Item = (usize, StringRecord)> {
    let reader = ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(delimiter)
        .from_reader(text.as_bytes());
    let (mut counted, mut line) = (0, 1);
    // Text in memory can't fail to be read.
    reader.into_records().map_while(Result::ok).map(move |row| {
        let offset =
            row.position().and_then(|position| usize::try_from(position.byte()).ok()).unwrap_or_default();
        let begins =
            text.len() - text.get(offset..).unwrap_or_default().trim_start_matches(['\r', '\n']).len();
        let passed = text.get(counted..begins).unwrap_or_default();
        line += passed.matches(['\r', '\n']).count() - passed.matches("\r\n").count();
        counted = begins;
        (line, row.iter().map(trimmed).collect())
    })
}
