//! The result of `namespace()`, whose members a template can assign.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use minijinja::value::{DynObject, Enumerator, Object, ValueOrKwargs};
use minijinja::{Error, Value};
use parking_lot::Mutex;

/// Unlike MiniJinja's own, it can be emptied, and knows whether a change may affect another value.
#[derive(Debug, Default)]
pub(super) struct Namespace {
    pub members: Mutex<BTreeMap<String, Value>>,
    is_contained: AtomicBool,
    is_watched: AtomicBool,
}

impl Namespace {
    /// The function `namespace`.
    pub(super) fn create(members: Option<ValueOrKwargs>) -> Result<Value, Error> {
        let given = minijinja::functions::namespace(members)?;
        let pairs = given.as_object().and_then(DynObject::try_iter_pairs).into_iter().flatten();
        let members = pairs.map(|(name, value)| (name.to_string(), value)).collect();
        Ok(Value::from_object(Self { members: Mutex::new(members), ..Self::default() }))
    }

    /// Whether it has ever been a part of another value.
    pub(crate) fn is_contained(&self) -> bool {
        self.is_contained.load(Ordering::Relaxed)
    }

    pub(crate) fn note_contained(&self) {
        self.is_contained.store(true, Ordering::Relaxed);
    }

    /// Returns true the first time.
    pub(crate) fn begin_watch(&self) -> bool {
        !self.is_watched.swap(true, Ordering::Relaxed)
    }
}

impl Object for Namespace {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.members.lock().get(key.as_str()?).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Values(self.members.lock().keys().map(Value::from).collect())
    }
}
