//! Wraps one of MiniJinja's lazy sequences, such as a range, so that its size can be limited without a copy. That
//! is possible if it is known what the sequence is computed from.

use std::fmt;
use std::sync::Arc;

use minijinja::value::{DynObject, Enumerator, Object, ObjectRepr};
use minijinja::{Error, Value};

use super::extent::{Extent, RecordedExtent, record};

/// A sum of more lists is copied. MiniJinja does the same, because each sum makes reading slower.
pub(super) const MAX_SUMMANDS: usize = 32;

pub(super) struct LazySequence {
    lazy: Value,
    source: SequenceSource,
    pub extent: RecordedExtent,
}

pub(super) enum SequenceSource {
    Range,
    /// The sum of this number of lists.
    Sum(usize),
    /// The result of `items`. It shows the later changes of a namespace, which a copy wouldn't.
    Map(Value),
}

impl LazySequence {
    pub(super) fn wrap(lazy: &Value, source: SequenceSource) -> Value {
        Value::from_object(Self { lazy: lazy.clone(), source, extent: RecordedExtent::default() })
    }

    pub(super) const fn map(&self) -> Option<&Value> {
        match &self.source {
            SequenceSource::Map(map) => Some(map),
            SequenceSource::Range | SequenceSource::Sum(_) => None,
        }
    }
}

/// The function `range`.
pub(super) fn range(start: isize, end: Option<isize>, step: Option<isize>) -> Result<Value, Error> {
    let numbers = LazySequence::wrap(&minijinja::functions::range(start, end, step)?, SequenceSource::Range);
    record(&numbers, Extent::of_numbers(numbers.len().unwrap_or_default()));
    Ok(numbers)
}

pub(super) fn summand_count(operand: &Value) -> usize {
    match operand.downcast_object_ref::<LazySequence>().map(|kept| &kept.source) {
        Some(SequenceSource::Sum(count)) => *count,
        // The sum must be copied, because its extent wouldn't follow the changes of a namespace.
        Some(SequenceSource::Map(_)) => MAX_SUMMANDS,
        Some(SequenceSource::Range) | None => 1,
    }
}

/// MiniJinja prints this for a sequence without a length.
impl fmt::Debug for LazySequence {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("<iterator>")
    }
}

impl Object for LazySequence {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Iterable
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        self.lazy.as_object().map_or(Enumerator::Empty, DynObject::enumerate)
    }
}
