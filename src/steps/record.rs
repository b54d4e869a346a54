//! The record of a run: one JSON object per line, each on disk before the run continues (docs/plan-apply-undo.md).

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quartermaster_actors::journal::{Seal, read_key};
use quartermaster_actors::steps::{Ledger, LedgerRecord};
use quartermaster_proto::provider::{Limits, Mask, Members, Value};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::session::Schemas;
use crate::machine::user_folder;
use crate::operate::rfc3339;

/// An object with only this member is an encrypted value.
const SEALED: &str = "x_sealed";
/// The members of a record that may contain secrets.
const VALUES: [&str; 4] = ["scope", "attrs", "outputs", "undo"];
const LIMITS: Limits = Limits { max_bytes: 256 * 1024 * 1024, max_depth: 140, max_items: 16_000_000 };

/// Why a record can't be used.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("the record {} cannot be {what}", path.display())]
    File {
        path: PathBuf,
        /// The failed operation, as a past participle.
        what: &'static str,
        source: io::Error,
    },
    #[error("the record {} is in use by another `apply` or `undo`", .0.display())]
    Busy(PathBuf),
    #[error("{} is not the record of a run", .0.display())]
    Invalid(PathBuf),
    #[error("the key {} cannot be used", path.display())]
    Key { path: PathBuf, source: io::Error },
}

/// The secrets of a run, which are masked in everything that is shown. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct RunSecrets(Arc<Mutex<Mask>>);

impl RunSecrets {
    /// Masks these values from now on.
    pub fn add<'v>(&self, values: impl IntoIterator<Item = &'v Value>) {
        // Every change leaves the mask consistent, so a poisoned lock can be used.
        self.0.lock().unwrap_or_else(PoisonError::into_inner).cover(values);
    }

    pub fn mask(&self, text: &str) -> String {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).text(text)
    }

    pub fn mask_value(&self, value: &Value) -> Value {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).value(value)
    }
}

/// The first line of a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHeader {
    /// The start time and eight random hexadecimal digits. The keys of all calls begin with it.
    #[serde(skip_serializing)]
    pub run: String,
    /// The absolute path of the configuration.
    pub file: String,
    pub providers: BTreeMap<String, RecordedProvider>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedProvider {
    pub schema_sha256: String,
    pub version: String,
}

impl RunHeader {
    pub fn new(run: String, file: &Path, schemas: &Schemas) -> Self {
        let providers = schemas.iter().map(|(name, schema)| {
            let schema_sha256 = hex::encode(schema.digest());
            (name.clone(), RecordedProvider { schema_sha256, version: schema.version.clone() })
        });
        Self { run, file: file.to_string_lossy().into_owned(), providers: providers.collect() }
    }
}

#[derive(Debug)]
pub struct OpenedRecord {
    pub record: RunRecord,
    pub header: RunHeader,
    pub ledger: Ledger,
    /// The numbers of the lines that can't be read. Their steps count as unknown.
    pub unreadable: Vec<usize>,
}

#[derive(Debug)]
pub struct RunRecord {
    pub path: PathBuf,
    file: File,
    key: Option<Seal>,
    /// The id of the run, to which encrypted values are bound.
    run: String,
    secrets: RunSecrets,
}

impl RunRecord {
    /// Creates the record of a new run in this folder.
    pub fn create(
        folder: &Path,
        header: &RunHeader,
        key: Option<Seal>,
        secrets: RunSecrets,
    ) -> Result<Self, RecordError> {
        let path = folder.join(format!("steps_{}.jsonl", header.run));
        let fail = |source| RecordError::File { path: path.clone(), what: "created", source };
        let file = OpenOptions::new().append(true).create_new(true).mode(0o600).open(&path).map_err(fail)?;
        lock(&file, &path)?;
        let record = Self { file, key, run: header.run.clone(), secrets, path: path.clone() };
        let began = LedgerRecord::Began { run: header.run.clone(), scope: None };
        record.append(&record.line(&began, &serde_json::to_string(header).unwrap_or_default(), true))?;
        File::open(folder).and_then(|folder| folder.sync_all()).map_err(fail)?;
        Ok(record)
    }

    /// Opens a record to continue it. Removes an incomplete last line, which a crash may have left. Returns `None` if there is no
    /// complete line, so that no step has run.
    pub fn open(
        path: &Path,
        key: Option<Seal>,
        secrets: RunSecrets,
    ) -> Result<Option<OpenedRecord>, RecordError> {
        let fail = |what| move |source| RecordError::File { path: path.to_owned(), what, source };
        let mut file = OpenOptions::new().read(true).write(true).open(path).map_err(fail("opened"))?;
        lock(&file, path)?;
        let mut text = Vec::new();
        file.read_to_end(&mut text).map_err(fail("read"))?;
        text.truncate(text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        let mut lines = text.split_inclusive(|byte| *byte == b'\n');
        let Some(first) = lines.next() else { return Ok(None) };
        let header: RunHeader =
            serde_json::from_slice(first).map_err(|_| RecordError::Invalid(path.to_owned()))?;
        let record = Self { path: path.to_owned(), file, key, run: header.run.clone(), secrets };
        let mut ledger = Ledger::of(&[LedgerRecord::Began { run: header.run.clone(), scope: None }]);
        let mut unreadable = Vec::new();
        for (number, line) in (2..).zip(lines) {
            let line = members(line).unwrap_or_default();
            let text = |name: &str| line.get(name).and_then(Value::as_str);
            if text("t") == Some("end") {
                continue;
            }
            if let Some(known) = record.read(&line) {
                ledger.apply(&known);
            } else {
                ledger.apply_unreadable(text("step").unwrap_or(&format!("of line {number}")));
                unreadable.push(number);
            }
        }
        let whole = u64::try_from(text.len()).unwrap_or(u64::MAX);
        record.file.set_len(whole).map_err(fail("written"))?;
        (&record.file).seek(SeekFrom::Start(whole)).map_err(fail("written"))?;
        Ok(Some(OpenedRecord { record, header, ledger, unreadable }))
    }

    /// Writes a record to the disk.
    pub fn write(&self, record: &LedgerRecord) -> Result<(), RecordError> {
        self.append(&self.line(record, "{}", true))
    }

    /// Writes how the run ended. Only informative. Returns the line.
    pub fn end(&self, status: &str, why: Option<&str>) -> Result<String, RecordError> {
        let why = why.map(|why| ("why", why.into()));
        let line: Value = [("status", status.into())].into_iter().chain(why).collect();
        let line = joined(&["{\"t\":\"end\"}", &line.to_json(), &now()]);
        self.append(&line)?;
        Ok(line)
    }

    fn append(&self, line: &str) -> Result<(), RecordError> {
        let written = (&self.file).write_all(format!("{line}\n").as_bytes());
        let synced = written.and_then(|()| self.file.sync_data());
        synced.map_err(|source| RecordError::File { path: self.path.clone(), what: "written", source })
    }

    /// The record as one JSON object with these additional members. Secrets are encrypted, or masked if the line is only shown.
    pub fn line(&self, record: &LedgerRecord, more: &str, encrypt: bool) -> String {
        let (open, values) = record.split();
        let values = values.and_then(|values| Value::from_json(&values, &LIMITS).ok());
        let values = values.map(|values| self.cover(&values, encrypt).to_json()).unwrap_or_default();
        joined(&[&open, &values, more, &now()])
    }

    /// Replaces the parts of a value that contain secrets.
    fn cover(&self, value: &Value, encrypt: bool) -> Value {
        match value {
            Value::List(items) => items.iter().map(|item| self.cover(item, encrypt)).collect(),
            // If a name contains a secret, the whole object is encrypted.
            Value::Object(members) if members.keys().all(|name| self.secrets.mask(name) == *name) => {
                members.iter().map(|(name, part)| (name.clone(), self.cover(part, encrypt))).collect()
            }
            part => {
                let masked = self.secrets.mask_value(part);
                if !encrypt || masked == *part {
                    return masked;
                }
                let text = Zeroizing::new(part.to_json());
                let sealed = self.key.as_ref().and_then(|key| key.close(&self.run, &text));
                // Without a key, the value is lost.
                let sealed = sealed.map_or(Value::Null, |bytes| STANDARD.encode(bytes).into());
                [(SEALED, sealed)].into_iter().collect()
            }
        }
    }

    /// Reads a line. Values that can't be decrypted are left out, so that the record says that they are lost.
    fn read(&self, line: &Members) -> Option<LedgerRecord> {
        let (values, open): (Members, Members) =
            line.clone().into_iter().partition(|(name, _)| VALUES.contains(&name.as_str()));
        let values = values.into_iter().filter_map(|(name, value)| Some((name, self.uncover(&value)?)));
        let values = Value::Object(values.collect()).to_json();
        LedgerRecord::join(&Value::Object(open).to_json(), Some(&values))
    }

    fn uncover(&self, value: &Value) -> Option<Value> {
        match value {
            Value::List(items) => items.iter().map(|item| self.uncover(item)).collect(),
            Value::Object(members) => {
                if let (1, Some(sealed)) = (members.len(), members.get(SEALED)) {
                    let bytes = STANDARD.decode(sealed.as_str()?).ok()?;
                    let value =
                        Value::from_json(&self.key.as_ref()?.open(&self.run, &bytes)?, &LIMITS).ok()?;
                    self.secrets.add([&value]);
                    return Some(value);
                }
                let each = members.iter().map(|(name, part)| Some((name.clone(), self.uncover(part)?)));
                each.collect::<Option<Members>>().map(Value::Object)
            }
            plain => Some(plain.clone()),
        }
    }
}

fn members(line: &[u8]) -> Option<Members> {
    match Value::from_json(std::str::from_utf8(line).ok()?, &LIMITS) {
        Ok(Value::Object(members)) => Some(members),
        _ => None,
    }
}

/// Joins the members of JSON objects, so that the first ones come first.
fn joined(objects: &[&str]) -> String {
    let members = objects.iter().filter_map(|object| object.strip_prefix('{')?.strip_suffix('}'));
    let members: Vec<&str> = members.filter(|members| !members.is_empty()).collect();
    format!("{{{}}}", members.join(","))
}

/// The current time as a JSON object.
fn now() -> String {
    format!("{{\"at\":\"{}\"}}", rfc3339(crate::clock::now().seconds()))
}

/// Reads the key that encrypts secrets in records. Creates it if it doesn't exist. Without a home directory, there is no key.
pub fn record_key() -> Result<Option<Seal>, RecordError> {
    let Some(folder) = user_folder("XDG_STATE_HOME", ".local/state") else { return Ok(None) };
    let path = folder.join("record.key");
    let made = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    made.and_then(|()| read_key(&path)).map_err(|source| RecordError::Key { path, source })
}

fn lock(file: &File, path: &Path) -> Result<(), RecordError> {
    file.try_lock().map_err(|error| match error {
        std::fs::TryLockError::WouldBlock => RecordError::Busy(path.to_owned()),
        std::fs::TryLockError::Error(source) => {
            RecordError::File { path: path.to_owned(), what: "locked", source }
        }
    })
}
