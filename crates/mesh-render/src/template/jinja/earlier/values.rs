//! Keeps all values of a run with the rules of version 0.2.0 within their limits.
//!
//! Each value is measured when it is made, so that MiniJinja can print, compare and drop all of them. Three
//! kinds of values need more:
//!
//! - A namespace can change, and with it each value that contains it. These values are *watched*: they are
//!   measured again when a namespace that is a part of another value grows.
//! - A *lazy* sequence, such as `a[1:]`, hides the chain of values that it is computed from. It is copied.
//! - A loop shows the items around the current one. So what it runs over is checked when it begins. If a
//!   namespace stores the loop, that is checked again in each round, because the items may lead back to it.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use minijinja::tests::is_sameas;
use minijinja::value::{DynObject, ObjectRepr, ValueKind};
use minijinja::{Error, ErrorKind, Value};

use super::copied::CopiedSequence;
use crate::template::jinja::budget::{count_visits, is_library_type};
use crate::template::jinja::extent::{
    Extent, invalidate_extents_with_namespaces, measure, measure_by_walking, record, recorded,
};
use crate::template::jinja::lazy::{LazySequence, MAX_SUMMANDS, SequenceSource, summand_count};
use crate::template::jinja::namespace::Namespace;

#[derive(Default)]
pub(super) struct RunValues {
    watched: Vec<Value>,
    /// The size of the copies that still exist.
    copied_bytes: Arc<AtomicUsize>,
    /// The namespaces with a member that was assigned a loop, by their address and the member's name.
    stored_loops: BTreeMap<(usize, String), Value>,
}

/// A loop may have its own namespace among the items that it hides, and then neither would be freed.
impl Drop for RunValues {
    fn drop(&mut self) {
        for namespace in self.stored_loops.values().filter_map(Value::downcast_object_ref::<Namespace>) {
            take(&mut *namespace.members.lock());
        }
    }
}

impl RunValues {
    pub(super) fn check_and_watch(&mut self, value: &Value) -> Result<(), Error> {
        let is_already_measured = recorded(value).is_some();
        let extent = measure(value)?;
        if !is_already_measured {
            self.watch(value, extent);
        }
        Ok(())
    }

    /// Watches a value if a namespace is among its parts.
    fn watch(&mut self, value: &Value, extent: Extent) {
        let needs_watch = match value.downcast_object_ref::<Namespace>() {
            Some(namespace) => extent.namespaces > 1 && namespace.begin_watch(),
            None => extent.namespaces > 0,
        };
        if needs_watch {
            self.watched.push(value.clone());
        }
    }

    /// Must be called when a loop has advanced, or a namespace has grown.
    pub(crate) fn check_stored_loops(&self) -> Result<(), Error> {
        // No loop can run over a namespace that is not a part of another value.
        if self.watched.is_empty() {
            return Ok(());
        }

        for ((_, name), namespace) in &self.stored_loops {
            measure_by_walking(&namespace.get_attr(name)?)?;
        }
        Ok(())
    }

    /// `{% set receiver.name = value %}`
    pub(super) fn assign(&mut self, receiver: &Value, name: &str, value: &Value) -> Result<(), Error> {
        let namespace = receiver.downcast_object_ref::<Namespace>().ok_or(ErrorKind::InvalidOperation)?;
        let added = measure(value)?;
        if added.has_loop {
            let address = std::ptr::from_ref(namespace).addr();
            self.stored_loops.insert((address, name.to_owned()), receiver.clone());
        }

        let replaced = namespace.members.lock().insert(name.to_owned(), value.clone());
        let replaced = replaced.as_ref().map(measure).transpose()?;
        if replaced.is_some_and(|replaced| added.fits_into(replaced)) {
            return Ok(());
        }

        let checked = self.check_grown(receiver, namespace.is_contained());
        if checked.is_err() {
            // A namespace that contains itself would never be freed.
            namespace.members.lock().remove(name);
        }
        checked
    }

    fn check_grown(&mut self, namespace: &Value, is_contained: bool) -> Result<(), Error> {
        if is_contained {
            invalidate_extents_with_namespaces();
            for watched in &self.watched {
                measure(watched)?;
            }
        }

        let extent = measure(namespace)?;
        self.watch(namespace, extent);
        self.check_stored_loops()
    }

    pub(super) fn copy_lazy(&mut self, lazy: &Value) -> Result<Value, Error> {
        let extent = measure(lazy)?;

        let copy = if lazy.kind() == ValueKind::Map {
            Value::from_pairs(lazy.as_object().and_then(DynObject::try_iter_pairs).into_iter().flatten())
        } else {
            Value::from_object(CopiedSequence::new(lazy, extent.size, &self.copied_bytes)?)
        };
        self.check_and_watch_with_extent(copy, extent)
    }

    /// `lazy` is the result of `left + right`.
    pub(super) fn wrap_sum(&mut self, left: &Value, right: &Value, lazy: &Value) -> Result<Value, Error> {
        let extent = measure(left)?.joined(measure(right)?);
        let count = summand_count(left) + summand_count(right);

        let sum = if count <= MAX_SUMMANDS {
            LazySequence::wrap(lazy, SequenceSource::Sum(count))
        } else {
            Value::from_object(CopiedSequence::new(lazy, extent.size, &self.copied_bytes)?)
        };
        if extent.namespaces > 0 {
            self.end_watch_of_summands([left, right])?;
        }
        self.check_and_watch_with_extent(sum, extent)
    }

    /// A sum has all items of its operands, so it is enough to watch the sum. The exception is the result of
    /// `items`, which can gain items later.
    fn end_watch_of_summands(&mut self, operands: [&Value; 2]) -> Result<(), Error> {
        count_visits(self.watched.len())?;

        for operand in operands {
            let is_view = operand.downcast_object_ref::<LazySequence>().and_then(LazySequence::map).is_some();
            if !is_view {
                self.watched.retain(|watched| !is_sameas(watched, operand));
            }
        }
        Ok(())
    }

    /// `lazy` is the result of `map | items`.
    pub(super) fn wrap_map_view(&mut self, map: &Value, lazy: &Value) -> Result<Value, Error> {
        let view = LazySequence::wrap(lazy, SequenceSource::Map(map.clone()));
        self.check_and_watch(&view)?;
        Ok(view)
    }

    fn check_and_watch_with_extent(&mut self, value: Value, extent: Extent) -> Result<Value, Error> {
        record(&value, extent);
        measure(&value)?;
        self.watch(&value, extent);
        Ok(value)
    }
}

/// Checks what a loop is about to run over.
pub(super) fn check_iterated(items: &Value) -> Result<(), Error> {
    if measure(items)?.has_loop {
        measure_by_walking(items)?;
    }
    Ok(())
}

pub(super) fn is_lazy(value: &Value) -> bool {
    let Some(object) = value.as_object() else { return false };
    match object.repr() {
        ObjectRepr::Iterable => !(object.is::<CopiedSequence>() || object.is::<LazySequence>()),
        _ => is_library_type(object, "MergeSeq") || is_library_type(object, "MergeDict"),
    }
}
