//! The copy of one of MiniJinja's lazy sequences, which a template can't tell from the original.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use minijinja::value::{Enumerator, Object, ObjectRepr, ValueKind};
use minijinja::{Error, Value};

use crate::template::jinja::budget::count_visits;
use crate::template::jinja::extent::RecordedExtent;
use crate::template::jinja::template_error;

/// Copies cost no fuel, because their originals cost none. This limits those that exist at the same time.
// limit: a Jinja template with the rules of 0.2.0: {bytes} at one time for the results of joining, repeating and slicing lists
const MAX_COPIED_BYTES: usize = 256 << 20;

pub(super) struct CopiedSequence {
    items: Vec<Value>,
    is_indexed: bool,
    has_length: bool,
    /// Its share of `total`, the size of all copies of the run.
    size: usize,
    total: Arc<AtomicUsize>,
    pub extent: RecordedExtent,
}

impl CopiedSequence {
    /// `size` is the result of measuring `lazy`.
    pub(super) fn new(lazy: &Value, size: usize, total: &Arc<AtomicUsize>) -> Result<Self, Error> {
        if total.load(Ordering::Relaxed) + size > MAX_COPIED_BYTES {
            return Err(template_error(
                "the lists that the template creates are larger than 256 MiB in total",
            ));
        }

        let items: Vec<_> = lazy.try_iter()?.collect();
        count_visits(items.len())?;

        total.fetch_add(size, Ordering::Relaxed);
        Ok(Self {
            items,
            is_indexed: lazy.kind() == ValueKind::Seq,
            has_length: lazy.len().is_some(),
            size,
            total: Arc::clone(total),
            extent: RecordedExtent::default(),
        })
    }
}

impl Drop for CopiedSequence {
    fn drop(&mut self) {
        self.total.fetch_sub(self.size, Ordering::Relaxed);
    }
}

/// MiniJinja prints this for a sequence without a length.
impl fmt::Debug for CopiedSequence {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("<iterator>")
    }
}

impl Object for CopiedSequence {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        if self.is_indexed { ObjectRepr::Seq } else { ObjectRepr::Iterable }
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let index = key.as_usize().filter(|_| self.is_indexed)?;
        self.items.get(index).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        let this = Arc::clone(self);
        let items = (0..self.items.len()).map(move |at| this.items.get(at).cloned().unwrap_or_default());
        if self.has_length {
            return Enumerator::Iter(Box::new(items));
        }

        // MiniJinja takes the length from the iterator. One that ends with a function has none.
        Enumerator::Iter(Box::new(items.chain(std::iter::from_fn(|| None))))
    }
}
