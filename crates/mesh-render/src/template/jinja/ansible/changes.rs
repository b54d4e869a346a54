//! The values that a template changes in place: namespaces, lists and maps.
//!
//! Changes can link these into a ring, which would never be freed, or into a chain that is too long to be
//! dropped by recursion. So a run keeps each value that it has changed, and empties all of them at its end.

use std::collections::BTreeMap;
use std::mem::take;

use minijinja::{ErrorKind, Value};
use parking_lot::Mutex;

use super::python::{Dict, JinjaResult, List};
use crate::template::jinja::JinjaRun;
use crate::template::jinja::extent::{is_contained, measure, measure_by_walking, record};
use crate::template::jinja::namespace::Namespace;

/// By their addresses.
#[derive(Default)]
pub(in crate::template::jinja) struct ChangedValues(BTreeMap<usize, Value>);

impl Drop for ChangedValues {
    fn drop(&mut self) {
        for value in self.0.values() {
            if let Some(list) = value.downcast_object_ref::<List>() {
                take(&mut *list.0.lock());
            } else if let Some(map) = value.downcast_object_ref::<Dict>() {
                take(&mut *map.0.lock());
            } else if let Some(namespace) = value.downcast_object_ref::<Namespace>() {
                take(&mut *namespace.members.lock());
            }
        }
    }
}

fn address<T: 'static>(value: &Value) -> Option<usize> {
    value.downcast_object_ref::<T>().map(|object| std::ptr::from_ref(object).addr())
}

fn keep_changed(run: &Mutex<JinjaRun>, receiver: &Value) {
    let addresses = [address::<List>(receiver), address::<Dict>(receiver), address::<Namespace>(receiver)];
    for address in addresses.into_iter().flatten() {
        run.lock().changed.0.insert(address, receiver.clone());
    }
}

/// Must be called before the parts of the list or map `added` are put into `receiver`.
pub(super) fn prepare_change(run: &Mutex<JinjaRun>, receiver: &Value, added: &Value) -> JinjaResult<()> {
    let extent = measure(receiver)?.joined(measure(added)?);
    record(receiver, extent);
    keep_changed(run, receiver);
    Ok(())
}

/// Must be called after that change. Refuses a value that now contains itself, which is only possible if it
/// is a part of another value.
pub(super) fn check_change(receiver: &Value, added: &Value) -> JinjaResult<()> {
    if is_contained(receiver) {
        measure_by_walking(added)?;
    }
    Ok(())
}

/// `{% set receiver.name = value %}`
pub(super) fn assign(run: &Mutex<JinjaRun>, receiver: &Value, name: &str, value: &Value) -> JinjaResult<()> {
    let namespace = receiver.downcast_object_ref::<Namespace>().ok_or(ErrorKind::InvalidOperation)?;
    measure(value)?;
    keep_changed(run, receiver);

    namespace.members.lock().insert(name.to_owned(), value.clone());
    Ok(())
}
