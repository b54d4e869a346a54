//! Converts the engine's database from the format of an earlier release.
//!
//! Rows of format 1 have the field `kept` instead of `write` and `keys`. Directories and pending actions are the
//! same in both formats. The second release wrote no version and couldn't read the rows of the first, so a database
//! may have rows of both. Format 3 only adds to format 2: a row without the additions has nothing to give back.
//! Format 4 adds the table of histories. For a file without one, `EngineDatabase::entry` says what is known. Format
//! 5 keeps the history of a deleted file if it has an original, which format 4 would drop. Format 6 adds unfinished
//! changes. A database of format 5 may have them too, and needs no conversion. Formats 7 and 8 only add to format 6.
//!
//! The row of a file says whether the engine `created` the file and which keys in it are the engine's, so that only
//! those are taken away when the module is removed.

use std::path::Path;

use quartermaster_mesh_proto::plan::{Format, Managed, MarkerPlace, WriteMode};
use quartermaster_mesh_render::managed::Keys;
use redb::{Database, ReadableTable as _, WriteTransaction};
use serde::Deserialize;

use super::{DatabaseError, FILES, FileRecord, META, UNREADABLE, json};
use crate::engine::disk::FileAttributes;
use crate::format::{self, MigrationCopy};

/// The record of a file in format 1.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OldRecord {
    module: String,
    kept: OldMode,
    sha256: String,
    attributes: FileAttributes,
    created: bool,
}

/// What the engine controls: the whole file, only its first content, or only a block or the keys in `ours`.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum OldMode {
    Owned,
    Seed,
    Managed { format: OldFormat, ours: Keys },
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum OldFormat {
    Block { comment: String, end: Option<String>, at_start: bool },
    Ini,
    Toml,
    Json,
    Yaml,
}

impl From<OldFormat> for Managed {
    fn from(format: OldFormat) -> Self {
        match format {
            OldFormat::Block { comment, end, at_start } => Self {
                format: Format::Block,
                comment: Some(comment),
                comment_end: end,
                place: if at_start { MarkerPlace::Start } else { MarkerPlace::End },
                merge: None,
            },
            OldFormat::Ini => Format::Ini.into(),
            OldFormat::Toml => Format::Toml.into(),
            OldFormat::Json => Format::Json.into(),
            OldFormat::Yaml => Format::Yaml.into(),
        }
    }
}

/// Returns `None` if the row doesn't have format 1.
fn read_format_1(text: &str) -> Option<FileRecord> {
    let OldRecord { module, kept, sha256, attributes, created } = serde_json::from_str(text).ok()?;
    let (write, keys) = match kept {
        OldMode::Owned => (WriteMode::Owned, Keys::new()),
        OldMode::Seed => (WriteMode::Seed, Keys::new()),
        OldMode::Managed { format, ours } => (WriteMode::Managed(format.into()), ours),
    };
    Some(FileRecord { module, write, keys, sha256, attributes, created, ..FileRecord::default() })
}

const FIRST_FORMAT_WITH_CURRENT_ROWS: u64 = 5;

/// Converts the database at `path` in one transaction, or refuses it if it is newer. Rows of unknown shape
/// stay as they are.
pub(super) fn upgrade(handle: &Database, path: &Path) -> Result<(), DatabaseError> {
    let transaction = handle.begin_write()?;
    let found = transaction.open_table(META)?.get(format::MEMBER)?.map(|version| version.value());
    format::check_up_to(format::ENGINE_DATABASE, path.display(), found)?;

    // The copy is a backup of the database, for as long as the conversion runs.
    let copy = MigrationCopy::of(path);
    if found.is_none_or(|found| found < format::ENGINE_DATABASE) {
        let needs_conversion = found.is_none_or(|found| found < FIRST_FORMAT_WITH_CURRENT_ROWS);
        let records = if needs_conversion { converted_file_records(&transaction)? } else { Vec::new() };
        if !records.is_empty() {
            let failed = |source| DatabaseError::File { path: copy.path().display().to_string(), source };
            copy.write(path).map_err(failed)?;
        }

        for (file, record) in &records {
            transaction.open_table(FILES)?.insert(file.as_str(), json(record)?.as_str())?;
        }
        transaction.open_table(META)?.insert(format::MEMBER, format::ENGINE_DATABASE)?;
        transaction.commit()?;

        if !records.is_empty() {
            tracing::info!(
                files = records.len(),
                "migrated the engine's database from the format of an \
                earlier release"
            );
        }
    }

    copy.remove();
    Ok(())
}

/// Returns the records to write, by path. A release copies rows that it can't read to `UNREADABLE`; the
/// copies that can be read now are removed.
fn converted_file_records(
    transaction: &WriteTransaction,
) -> Result<Vec<(String, FileRecord)>, DatabaseError> {
    let mut copies = transaction.open_table(UNREADABLE)?;
    let mut records = Vec::new();
    for row in transaction.open_table(FILES)?.iter()? {
        let (file, text) = row?;
        let file = file.value();
        let text = text.value();
        let replaced = copies.get(("files", file))?.and_then(|copy| read_format_1(copy.value()));

        if let Some(record) = read_format_1(text) {
            records.push((file.to_owned(), record));
        } else if let Some(replaced) = replaced
            && let Ok(record) = serde_json::from_str(text)
            && let Some(merged) = complete_overwritten_record(record, replaced)
        {
            records.push((file.to_owned(), merged));
        }
    }

    copies.retain(|(table, _), text| table != "files" || read_format_1(text).is_none())?;
    Ok(records)
}

/// Completes a record that the second release wrote over one that it couldn't read. It took the file and its
/// sections for somebody else's, because they existed. Keys that the plan has dropped since then aren't
/// claimed again.
fn complete_overwritten_record(mut record: FileRecord, replaced: FileRecord) -> Option<FileRecord> {
    if record.module != replaced.module || !record.is_written_as(&replaced.write) {
        return None;
    }

    // A key is a path of names, so a section is a prefix of its keys.
    let is_section = |old: &Vec<String>| record.keys.iter().any(|key| key.starts_with(old));
    let sections: Keys = replaced.keys.into_iter().filter(is_section).collect();
    record.keys.extend(sections);
    record.created |= replaced.created;
    Some(record)
}

#[cfg(test)]
mod tests {
    use redb::ReadableDatabase as _;

    use super::super::tests::stored_format;
    use super::super::{DatabaseStore, Original};
    use super::*;
    use crate::engine::disk::FilePath;

    const REST: &str = r#""module":"web","sha256":"ab","attributes":{"user":1,"group":2,"mode":420}"#;

    fn database_with(path: &Path, version: u64, row: &str, copy: Option<&str>) {
        let handle = Database::create(path).unwrap();
        let transaction = handle.begin_write().unwrap();
        transaction.open_table(META).unwrap().insert("format", version).unwrap();
        transaction.open_table(FILES).unwrap().insert("/etc/a", row).unwrap();
        if let Some(copy) = copy {
            transaction.open_table(UNREADABLE).unwrap().insert(("files", "/etc/a"), copy).unwrap();
        }
        transaction.commit().unwrap();
    }

    fn upgraded(row: &str, copy: Option<&str>) -> FileRecord {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ledger");
        database_with(&path, 1, row, copy);
        drop(DatabaseStore::open(&path).unwrap());
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 1, "the copy is removed");
        let store = DatabaseStore::open(&path).unwrap();
        store.database().file(&FilePath::parse("/etc/a").unwrap()).unwrap().clone()
    }

    #[test]
    fn block_keeps_its_markers() {
        let block = r#"{"block":{"comment":"<!--","end":"-->","at_start":true}}"#;
        let row =
            format!(r#"{{{REST},"created":false,"kept":{{"managed":{{"format":{block},"ours":[]}}}}}}"#);
        let (comment, comment_end) = (Some("<!--".to_owned()), Some("-->".to_owned()));
        let expected =
            Managed { format: Format::Block, comment, comment_end, place: MarkerPlace::Start, merge: None };
        assert_eq!(upgraded(&row, None).write, WriteMode::Managed(expected));
    }

    fn old_ini() -> String {
        let kept = r#"{"managed":{"format":"ini","ours":[["web"],["web","a"],["web","dropped"]]}}"#;
        format!(r#"{{{REST},"created":true,"kept":{kept}}}"#)
    }

    #[test]
    fn unused_comment_of_plan_still_matches() {
        let planned = Managed { comment: Some(";".to_owned()), ..Format::Ini.into() };
        let record = upgraded(&old_ini(), None);
        assert!(record.is_written_as(&WriteMode::Managed(planned)));
        assert!(!record.is_written_as(&WriteMode::Managed(Format::Toml.into())));
    }

    #[test]
    fn overwritten_row_regains_file_and_sections() {
        let write = r#"{"managed":{"format":"ini","comment":null,"comment_end":null,"place":"end"}}"#;
        let row = format!(r#"{{{REST},"created":false,"write":{write},"keys":[["web","a"]]}}"#);
        let record = upgraded(&row, Some(&old_ini()));
        assert!(record.created);
        assert_eq!(json(&record.keys).unwrap(), r#"[["web"],["web","a"]]"#);
        assert!(!upgraded(&row.replace(r#""module":"web""#, r#""module":"hub""#), Some(&old_ini())).created);
    }

    #[test]
    fn sample_of_format_3_gives_its_file_back() {
        let directory = quartermaster_test_support::samples::unpack("0.2.0", "ledger");
        let store = DatabaseStore::open(&directory.path().join("ledger")).unwrap();
        let (_, record) = store.database().files().next().unwrap();
        let written = std::fs::read(directory.path().join("app.cnf")).unwrap();
        let old = quartermaster_mesh_render::managed::withdraw(
            &Format::Mysql.into(),
            "app",
            &written,
            &record.claims(),
        )
        .unwrap();
        assert_eq!(
            (old.as_slice(), record.replaced.mode),
            (&b"[client]\npassword = old # theirs"[..], Some(0o644))
        );
    }

    #[test]
    fn sample_of_format_4_has_its_originals() {
        let directory = quartermaster_test_support::samples::unpack("0.2.0", "originals");
        let store = DatabaseStore::open(&directory.path().join("ledger")).unwrap();
        let history = |name: &str| {
            store.database().history(&FilePath::parse(&format!("/run/m/root/etc/{name}")).unwrap()).unwrap()
        };

        let Original::Saved(saved) = &history("app.conf").original else { panic!("it was not saved") };
        let original = store.load(saved).unwrap();
        assert_eq!((original.content.as_slice(), original.attributes.mode), (&b"packaged\n"[..], 0o640));

        let (entry, file) = store.load_with_entry(history("app.ini").displaced.as_ref().unwrap()).unwrap();
        let old = quartermaster_mesh_render::managed::withdraw(
            &Format::Ini.into(),
            "app",
            &file.content,
            &entry.record.claims(),
        );
        assert_eq!(file.content.as_slice(), b"[main]\nport=2\n");
        assert_eq!(old.unwrap().as_slice(), b"[main]\nport=1\n");
    }

    #[test]
    fn samples_keep_their_unfinished_change() {
        let directory = quartermaster_test_support::samples::unpack("next", "unfinished");

        for (name, version) in [("format-5", 5), ("format-6", 6)] {
            let path = directory.path().join(name);
            assert_eq!(stored_format(&Database::open(&path).unwrap()), version);

            let store = DatabaseStore::open(&path).unwrap();
            let steps = store.database().change_of("tls").steps;
            let backed_up = steps.iter().filter(|step| step.backup.is_some());
            assert_eq!(backed_up.map(|step| step.path.name()).collect::<Vec<_>>(), ["crt", "key"], "{name}");
            assert_eq!(
                (store.database().files().count(), store.database().unreadable.len()),
                (2, 0),
                "{name}"
            );
            assert_eq!(store.stored_format(), 8, "{name}");
        }
    }

    #[test]
    fn newer_database_is_refused_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ledger");
        database_with(&path, 9, &old_ini(), None);
        let error = DatabaseStore::open(&path).err().unwrap().to_string();
        assert!(error.contains("ledger has format 9"), "{error}");
        let handle = Database::open(&path).unwrap();
        let transaction = handle.begin_read().unwrap();
        assert_eq!(transaction.list_tables().unwrap().count(), 2);
        assert_eq!(transaction.open_table(META).unwrap().get("format").unwrap().unwrap().value(), 9);
    }
}
