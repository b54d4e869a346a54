//! The values that a template changes in place: namespaces, lists and maps.
//!
//! Changes can link these into a ring, which would never be freed, or into a chain that is too long to be
//! dropped by recursion. So a run keeps each value that it has changed, and empties all of them at its end.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use minijinja::value::{DynObject, Enumerator, Object, ValueOrKwargs};
use minijinja::{ErrorKind, Value};
use parking_lot::Mutex;

use super::python::{Dict, List, Outcome};
use crate::files::template::jinja::JinjaRun;

/// The result of `namespace()`. Unlike MiniJinja's own, it can be emptied.
#[derive(Debug)]
struct Namespace(Mutex<BTreeMap<String, Value>>);

impl Object for Namespace {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.0.lock().get(key.as_str()?).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Values(self.0.lock().keys().map(Value::from).collect())
    }
}

/// By their addresses.
#[derive(Default)]
pub(in crate::files::template::jinja) struct ChangedValues(BTreeMap<usize, Value>);

impl Drop for ChangedValues {
    fn drop(&mut self) {
        for value in self.0.values() {
            if let Some(list) = value.downcast_object_ref::<List>() {
                take(&mut *list.0.lock());
            } else if let Some(map) = value.downcast_object_ref::<Dict>() {
                take(&mut *map.0.lock());
            } else if let Some(namespace) = value.downcast_object_ref::<Namespace>() {
                take(&mut *namespace.0.lock());
            }
        }
    }
}

fn address<T: 'static>(value: &Value) -> Option<usize> {
    value.downcast_object_ref::<T>().map(|object| std::ptr::from_ref(object).addr())
}

/// Must be called before `added` is put into `receiver`.
pub(super) fn prepare_change(run: &Mutex<JinjaRun>, receiver: &Value, added: &Value) -> Outcome<()> {
    let mut run = run.lock();
    run.budget.measure_stored(added)?;

    let addresses = [address::<List>(receiver), address::<Dict>(receiver), address::<Namespace>(receiver)];
    for address in addresses.into_iter().flatten() {
        run.changed.0.insert(address, receiver.clone());
    }
    Ok(())
}

pub(super) fn namespace(run: &Mutex<JinjaRun>, members: Option<ValueOrKwargs>) -> Outcome {
    let given = minijinja::functions::namespace(members)?;
    run.lock().budget.measure([&given])?;

    let pairs = given.as_object().and_then(DynObject::try_iter_pairs).into_iter().flatten();
    let members = pairs.map(|(name, value)| (name.to_string(), value)).collect();
    Ok(Value::from_object(Namespace(Mutex::new(members))))
}

/// `{% set receiver.name = value %}`
pub(super) fn assign(run: &Mutex<JinjaRun>, receiver: &Value, name: &str, value: &Value) -> Outcome<()> {
    let namespace = receiver.downcast_object_ref::<Namespace>().ok_or(ErrorKind::InvalidOperation)?;
    prepare_change(run, receiver, value)?;
    namespace.0.lock().insert(name.to_owned(), value.clone());
    Ok(())
}
