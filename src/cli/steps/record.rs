//! The record of a run: one JSON object per line, each on disk before the run continues
//! (docs/providers/index.md).
//!
//! `apply` writes it, and `undo` continues it. The first line is the [`RunHeader`]. Most others are a
//! [`LedgerRecord`], whose kind is in the field `t`; replaying them gives the [`Ledger`]. Secrets, which an undo may
//! contain too, are encrypted in place, and are *lost* if the key is missing.
//!
//! The file is locked while it is in use, and complete lines are never changed. Opening it removes an
//! incomplete last line, which a crash may have left, but only after all other lines were understood. So a
//! damaged record stays as it is, and no step is undone from it.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use quartermaster_actors::journal::Seal;
use quartermaster_common::clock::rfc3339;
use quartermaster_common::durable;
use quartermaster_kit::provider::{Limits, Mask, Members, Value};
use quartermaster_providers::provider::schema_digest;
use quartermaster_providers::steps::{Ledger, LedgerRecord};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::migrate;
use super::session::Schemas;

/// The format that is written. It is in the first line, or in a line `format` if a record of an earlier
/// format was continued.
pub(crate) const FORMAT: u64 = 2;
/// Maximum size of a record, in bytes.
// limit: the record of a run: {bytes}
const MAX_BYTES: u64 = 1 << 30;
/// Maximum number of unreadable lines in an error message.
const MAX_LISTED: usize = 10;
/// An object with only this field is an encrypted value.
pub(crate) const SEALED: &str = "x_sealed";
const FIELDS_WITH_SECRETS: [&str; 4] = ["scope", "attrs", "outputs", "undo"];
// limit: the record of a run: {} levels
const MAX_DEPTH: usize = 140;
const LIMITS: Limits = Limits { max_bytes: 256 * 1024 * 1024, max_depth: MAX_DEPTH, max_items: 16_000_000 };

#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    #[error("the run record {} cannot be {what}", path.display())]
    File {
        path: PathBuf,
        /// The failed operation, as a past participle.
        what: &'static str,
        source: io::Error,
    },
    #[error("the run record {} is in use by another `apply` or `undo`", .0.display())]
    Busy(PathBuf),
    #[error("{} is not a run record; use the file that `apply` wrote", .0.display())]
    Invalid(PathBuf),
    #[error(
        "the run record {} has format {format}, but this version reads formats up to {FORMAT}: run `undo` with \
            the Quartermaster version that wrote the record",
        path.display()
    )]
    Newer { path: PathBuf, format: u64 },
    #[error(
        "the run record {} is damaged in {}, so no step is undone: restore the file from a backup or repair \
            it (docs/providers/index.md)",
        path.display(),
        line_numbers(lines)
    )]
    Unreadable { path: PathBuf, lines: Vec<usize> },
    #[error("the encryption key {} for run records cannot be used", path.display())]
    Key { path: PathBuf, source: io::Error },
}

fn line_numbers(lines: &[usize]) -> String {
    let numbers: Vec<String> = lines.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let more = if lines.len() > MAX_LISTED { ", …" } else { "" };
    format!("{} {}{more}", if lines.len() == 1 { "line" } else { "lines" }, numbers.join(", "))
}

/// What takes the place of a secret in a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SecretHandling {
    /// For values that an undo may need.
    Encrypt,
    /// For values that are only informative.
    Mask,
}

/// The secrets of a run, which are masked in everything that is shown. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct RunSecrets(Arc<Mutex<Mask>>);

impl RunSecrets {
    /// Masks these values from now on.
    pub(crate) fn add<'v>(&self, values: impl IntoIterator<Item = &'v Value>) {
        self.0.lock().cover(values);
    }

    pub(crate) fn mask(&self, text: &str) -> String {
        self.0.lock().text(text)
    }

    pub(crate) fn mask_value(&self, value: &Value) -> Value {
        self.0.lock().value(value)
    }
}

/// The first line of a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunHeader {
    /// The start time and eight random hexadecimal digits. The keys that identify calls to providers begin
    /// with it. It is skipped here because `LedgerRecord::Began` writes it into the same line.
    #[serde(skip_serializing)]
    pub run: String,
    /// The absolute path of the configuration.
    pub file: String,
    pub providers: BTreeMap<String, RecordedProvider>,
    /// Only in records of HCL scenarios, see [`migrate::recorded_file`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scenario: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedProvider {
    pub schema_sha256: String,
    pub version: String,
}

impl RunHeader {
    pub(crate) fn new(run: String, file: &Path, schemas: &Schemas) -> Self {
        let providers = schemas.iter().map(|(name, schema)| {
            let schema_sha256 = schema_digest(schema);
            (name.clone(), RecordedProvider { schema_sha256, version: schema.version.clone() })
        });
        Self {
            run,
            file: file.to_string_lossy().into_owned(),
            providers: providers.collect(),
            scenario: None,
        }
    }
}

/// An existing record, with the state that its lines describe.
#[derive(Debug)]
pub(crate) struct OpenedRecord {
    pub record: RunRecord,
    pub header: RunHeader,
    pub ledger: Ledger,
    /// The results of the steps whose undo can't be decrypted.
    lost: Vec<LedgerRecord>,
}

impl OpenedRecord {
    /// Records an operator's decision about all unknown outcomes. Such steps then count as not executed, and
    /// such undo calls are sent again.
    pub(crate) fn decide(&mut self) -> Result<(), RecordError> {
        self.record.write(&LedgerRecord::Decided)?;
        self.apply(LedgerRecord::Decided);
        Ok(())
    }

    fn apply(&mut self, record: LedgerRecord) {
        self.ledger.apply(&record);
        match record {
            // `undo: None` means that the undo is lost; a step without one has an empty list. A `clean`
            // failure had no effect, and needs none.
            LedgerRecord::Ok { undo: None, .. } | LedgerRecord::Failed { clean: false, undo: None, .. } => {
                self.lost.push(record);
            }
            // A decision is about unknown outcomes. These steps are known to be done, and wait for the key.
            // The ledger would drop them too, so their results are applied again.
            LedgerRecord::Decided => {
                for lost in &self.lost {
                    self.ledger.apply(lost);
                }
            }
            _ => {}
        }
    }

    /// Applies all lines after the first, which has this format. Returns the format of the last line.
    fn apply_lines<'t>(
        &mut self,
        lines: impl Iterator<Item = &'t [u8]>,
        mut format: u64,
    ) -> Result<u64, RecordError> {
        let path = self.record.path.clone();
        let mut unreadable = Vec::new();

        for (number, line) in (2..).zip(lines) {
            if line.trim_ascii().is_empty() {
                continue;
            }

            let line = parse_object(line).unwrap_or_default();
            if line.get("t").and_then(Value::as_str) == Some("format") {
                format = checked_format(&line, &path)?.ok_or_else(|| RecordError::Invalid(path.clone()))?;
                continue;
            }

            // `None` is a line of an earlier format that is only informative.
            let Some(line) = migrate::line(format, line) else { continue };
            let is_applied = self.apply_line(line);
            if !is_applied {
                unreadable.push(number);
            }
        }

        if unreadable.is_empty() {
            Ok(format)
        } else {
            Err(RecordError::Unreadable { path, lines: unreadable })
        }
    }

    /// Applies a line in the current format. Returns false if it can't be read.
    fn apply_line(&mut self, line: Members) -> bool {
        let Some(kind) = line.get("t").and_then(Value::as_str) else { return false };
        if kind == "end" {
            return true;
        }

        let Some(record) = self.record.read(line) else { return false };
        // A second beginning, or a result of a step that never began, shows that the file is damaged.
        let is_out_of_place = match &record {
            LedgerRecord::Began { .. } => true,
            LedgerRecord::Ok { step, .. } => self.ledger.entry(step).is_none(),
            _ => false,
        };
        if is_out_of_place {
            return false;
        }

        self.apply(record);
        true
    }
}

/// The file of a record, which is locked while this exists.
#[derive(Debug)]
pub(crate) struct RunRecord {
    pub path: PathBuf,
    /// `None` until all existing lines were understood.
    file: Option<File>,
    key: Option<Seal>,
    /// The id of the run, to which encrypted values are bound.
    run: String,
    secrets: RunSecrets,
}

impl RunRecord {
    /// Creates the record of a new run. No file may have this path yet.
    pub(crate) fn create(
        path: &Path,
        header: &RunHeader,
        key: Option<Seal>,
        secrets: RunSecrets,
    ) -> Result<Self, RecordError> {
        let fail = |source| RecordError::File { path: path.to_owned(), what: "created", source };
        let file = OpenOptions::new().append(true).create_new(true).mode(0o600).open(path).map_err(fail)?;
        lock(&file, path)?;
        let record = Self { file: Some(file), key, run: header.run.clone(), secrets, path: path.to_owned() };

        record.append(&record.first_line(header))?;
        durable::sync_parent(path).map_err(fail)?;
        Ok(record)
    }

    /// The line `began`, with the format and the header.
    fn first_line(&self, header: &RunHeader) -> String {
        let began = LedgerRecord::Began { run: header.run.clone(), scope: None };
        let header = serde_json::to_string(header).unwrap_or_default();
        let more = join_objects(&[&format_json(), &header]);
        self.line(&began, &more, SecretHandling::Encrypt)
    }

    /// Opens a record to continue it. Removes an incomplete last line, which a crash may have left. Returns
    /// `None` if there is no complete line, so that no step has run. After an error, the file is unchanged.
    pub(crate) fn open(
        path: &Path,
        key: Option<Seal>,
        secrets: RunSecrets,
    ) -> Result<Option<OpenedRecord>, RecordError> {
        let fail = |what| move |source| RecordError::File { path: path.to_owned(), what, source };
        let invalid = || RecordError::Invalid(path.to_owned());

        let mut file = OpenOptions::new().read(true).write(true).open(path).map_err(fail("opened"))?;
        lock(&file, path)?;
        if file.metadata().map_err(fail("read"))?.len() > MAX_BYTES {
            return Err(fail("read")(io::Error::other(format!(
                "the file is larger than {} GiB",
                MAX_BYTES >> 30
            ))));
        }

        let mut text = Vec::new();
        (&file).take(MAX_BYTES).read_to_end(&mut text).map_err(fail("read"))?;
        let Some(end) = text.iter().rposition(|byte| *byte == b'\n') else {
            // A crash may have cut off the first line. Anything that begins differently is another file.
            let is_cut_off = text.iter().zip(b"{\"t\":\"").all(|(found, expected)| found == expected);
            return if is_cut_off { Ok(None) } else { Err(invalid()) };
        };
        text.truncate(end + 1);

        let mut lines = text.split_inclusive(|byte| *byte == b'\n');
        let first = lines.next().and_then(parse_object).ok_or_else(invalid)?;
        let format = checked_format(&first, path)?.unwrap_or_else(|| migrate::format_of(&first));
        let run = first.get("run").and_then(Value::as_str).ok_or_else(invalid)?.to_owned();
        let ledger = Ledger::of(&[LedgerRecord::Began { run: run.clone(), scope: None }]);
        let record = Self { path: path.to_owned(), file: None, key, run, secrets };

        let first = migrate::line(format, first);
        let header = first
            .and_then(|first| serde_json::from_str(&Value::from(first).to_json()).ok())
            .ok_or_else(invalid)?;
        let mut opened = OpenedRecord { record, header, ledger, lost: Vec::new() };
        let format = opened.apply_lines(lines, format)?;

        // Every line was understood, so the file may be changed now.
        let complete_length = u64::try_from(text.len()).unwrap_or(u64::MAX);
        file.set_len(complete_length).map_err(fail("written"))?;
        file.seek(SeekFrom::Start(complete_length)).map_err(fail("written"))?;
        opened.record.file = Some(file);

        if format < FORMAT {
            opened.record.append(&join_objects(&[
                "{\"t\":\"format\"}",
                &format_json(),
                &timestamp_json(),
            ]))?;
        }
        Ok(Some(opened))
    }

    /// Writes a record to the disk.
    pub(crate) fn write(&self, record: &LedgerRecord) -> Result<(), RecordError> {
        self.append(&self.line(record, "{}", SecretHandling::Encrypt))
    }

    /// Writes how the run ended. Only informative. Returns the line.
    pub(crate) fn end(&self, status: &str, why: Option<&str>) -> Result<String, RecordError> {
        let why = why.map(|why| ("why", why.into()));
        let line: Value = [("status", status.into())].into_iter().chain(why).collect();

        let line = join_objects(&["{\"t\":\"end\"}", &line.to_json(), &timestamp_json()]);
        self.append(&line)?;
        Ok(line)
    }

    fn append(&self, line: &str) -> Result<(), RecordError> {
        let Some(mut file) = self.file.as_ref() else { return Ok(()) };
        let synced = file.write_all(format!("{line}\n").as_bytes()).and_then(|()| file.sync_data());
        synced.map_err(|source| RecordError::File { path: self.path.clone(), what: "written", source })
    }

    /// The line of a record as it may be shown, with secrets masked.
    pub(super) fn masked_line(&self, record: &LedgerRecord) -> String {
        self.line(record, "{}", SecretHandling::Mask)
    }

    /// The record as one JSON object, with the fields of the JSON object `more` added.
    fn line(&self, record: &LedgerRecord, more: &str, handling: SecretHandling) -> String {
        let (public, values) = record.split();
        let values = values.and_then(|values| parse_object(values.as_bytes()));
        let values = values.map_or_default(|values| self.protect_fields(&values, handling).to_json());
        join_objects(&[&public, &values, more, &timestamp_json()])
    }

    /// Like [`Self::protect`] for each field. The names stay readable.
    fn protect_fields(&self, members: &Members, handling: SecretHandling) -> Value {
        members.iter().map(|(name, part)| (name.clone(), self.protect(part, handling))).collect()
    }

    /// Encrypts or masks the parts of a value that contain secrets.
    fn protect(&self, value: &Value, handling: SecretHandling) -> Value {
        match value {
            Value::List(items) => items.iter().map(|item| self.protect(item, handling)).collect(),
            // If a name contains a secret, the whole object is encrypted.
            Value::Object(members) if members.keys().all(|name| self.secrets.mask(name) == *name) => {
                self.protect_fields(members, handling)
            }
            part => {
                let masked = self.secrets.mask_value(part);
                let has_secret = masked != *part;
                if !has_secret || handling == SecretHandling::Mask {
                    return masked;
                }

                let text = Zeroizing::new(part.to_json());
                let sealed = self.key.as_ref().and_then(|key| key.encrypt(&self.run, &text));
                // Without a key, the value is lost.
                let sealed = sealed.map_or(Value::Null, |bytes| STANDARD.encode(bytes).into());
                [(SEALED, sealed)].into_iter().collect()
            }
        }
    }

    /// Reads a line. Values that can't be decrypted are left out, so that the record says that they are lost.
    fn read(&self, line: Members) -> Option<LedgerRecord> {
        let (values, public): (Members, Members) =
            line.into_iter().partition(|(name, _)| FIELDS_WITH_SECRETS.contains(&name.as_str()));
        let values = values.into_iter().filter_map(|(name, value)| Some((name, self.decrypt_parts(&value)?)));
        let values = Value::Object(values.collect());

        let record =
            LedgerRecord::join(&Value::Object(public).to_json(), Some(&Zeroizing::new(values.to_json())))?;

        // An undo that is readable but wasn't understood is damage, and must not pass for a lost one.
        let has_no_undo =
            matches!(record, LedgerRecord::Ok { undo: None, .. } | LedgerRecord::Failed { undo: None, .. });
        let is_undo_invalid = has_no_undo && values.get("undo").is_some();
        (!is_undo_invalid).then_some(record)
    }

    /// Decrypts all encrypted parts of a value. Returns `None` if one of them is lost.
    fn decrypt_parts(&self, value: &Value) -> Option<Value> {
        match value {
            Value::List(items) => items.iter().map(|item| self.decrypt_parts(item)).collect(),
            Value::Object(members) => {
                if members.len() == 1
                    && let Some(sealed) = members.get(SEALED)
                {
                    return self.decrypt(sealed);
                }
                let each = members.iter().map(|(name, part)| Some((name.clone(), self.decrypt_parts(part)?)));
                each.collect::<Option<Members>>().map(Value::Object)
            }
            plain => Some(plain.clone()),
        }
    }

    /// Decrypts one value, and masks it from now on.
    fn decrypt(&self, sealed: &Value) -> Option<Value> {
        let bytes = STANDARD.decode(sealed.as_str()?).ok()?;
        let text = self.key.as_ref()?.decrypt(&self.run, &bytes)?;
        let value = Value::from_json(&text, &LIMITS).ok()?;

        self.secrets.add([&value]);
        Some(value)
    }
}

fn parse_object(line: &[u8]) -> Option<Members> {
    match Value::from_json(std::str::from_utf8(line).ok()?, &LIMITS) {
        Ok(Value::Object(members)) => Some(members),
        _ => None,
    }
}

/// The format that a line states, if it states one.
fn checked_format(line: &Members, path: &Path) -> Result<Option<u64>, RecordError> {
    let Some(stated) = line.get("format") else { return Ok(None) };
    match stated.as_u64() {
        None | Some(0) => Err(RecordError::Invalid(path.to_owned())),
        Some(format) if format > FORMAT => Err(RecordError::Newer { path: path.to_owned(), format }),
        Some(format) => Ok(Some(format)),
    }
}

fn format_json() -> String {
    format!("{{\"format\":{FORMAT}}}")
}

/// Joins the texts of JSON objects into one object, and keeps the order of their fields.
fn join_objects(objects: &[&str]) -> String {
    let members = objects.iter().filter_map(|object| object.strip_prefix('{')?.strip_suffix('}'));
    let members: Vec<&str> = members.filter(|members| !members.is_empty()).collect();
    format!("{{{}}}", members.join(","))
}

fn timestamp_json() -> String {
    format!("{{\"at\":\"{}\"}}", rfc3339(quartermaster_common::clock::now().seconds()))
}

fn lock(file: &File, path: &Path) -> Result<(), RecordError> {
    file.try_lock().map_err(|error| match error {
        std::fs::TryLockError::WouldBlock => RecordError::Busy(path.to_owned()),
        std::fs::TryLockError::Error(source) => {
            RecordError::File { path: path.to_owned(), what: "locked", source }
        }
    })
}
