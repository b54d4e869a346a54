//! The size and the depth of a value, its *extent*, which is measured once and then kept with the value.
//!
//! Fuel pays for the slots of a list, but not for what is in them. So a few steps can build a value that is
//! nested without end, or that has one large part a million times. Dropping, printing or comparing it would
//! exhaust the stack or the memory.
//!
//! [`measure`] takes the recorded extent of each part, so it costs no more than building the value did. A
//! record misses what was later added to one of the value's parts. That is harmless for keeping and dropping
//! the value, but whatever descends into it must count its own levels, or call
//! [`measure_by_walking`] first.
//!
//! The state here belongs to the thread, because each run has a thread of its own.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use minijinja::tests::is_sameas;
use minijinja::value::{DynObject, ObjectRepr, Tuple};
use minijinja::{Environment, Error, Value};
use parking_lot::Mutex;

use super::budget::{ITEM_SIZE, check_depth, check_size, count_visits, is_library_type};
use super::lazy::LazySequence;
use super::namespace::Namespace;
use super::{ansible, earlier, template_error};

/// What each level adds to an item, because it is indented when it is printed.
const LEVEL_SIZE: usize = 4;
// limit: a Jinja template: may put `loop` into another value {} times
const MAX_LOOPS: usize = 1_000_000;

thread_local! {
    static LIBRARY_RECORDS: RefCell<LibraryRecords> = RefCell::default();
    /// Records of values with a namespace in them only hold within one generation.
    static GENERATION: Cell<u64> = const { Cell::new(0) };
    static LOOPS: RefCell<KeptLoops> = RefCell::default();
}

/// A shared part counts each time that it occurs, and the value itself counts too.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    /// In bytes.
    pub size: usize,
    /// The levels below the value.
    depth: usize,
    pub items: usize,
    pub namespaces: usize,
    pub has_loop: bool,
}

impl Extent {
    const EMPTY: Self = Self { size: ITEM_SIZE, depth: 0, items: 1, namespaces: 0, has_loop: false };

    pub(crate) const fn of_numbers(count: usize) -> Self {
        Self { size: ITEM_SIZE + count * (ITEM_SIZE + LEVEL_SIZE), depth: 1, items: 1 + count, ..Self::EMPTY }
    }

    /// The extent of a list or map with the parts of both.
    pub(super) fn joined(self, other: Self) -> Self {
        Self {
            size: self.size.saturating_add(other.size - ITEM_SIZE),
            depth: self.depth.max(other.depth),
            items: self.items.saturating_add(other.items - 1),
            namespaces: self.namespaces.saturating_add(other.namespaces),
            has_loop: self.has_loop || other.has_loop,
        }
    }

    /// The extent of a list that has only this value.
    const fn in_list(self) -> Self {
        Self {
            size: self.size.saturating_add(self.items.saturating_mul(LEVEL_SIZE)).saturating_add(ITEM_SIZE),
            depth: self.depth + 1,
            items: self.items.saturating_add(1),
            ..self
        }
    }

    /// Whether a value can take the place of the `old` one without making anything larger.
    pub(crate) const fn fits_into(self, old: Self) -> bool {
        let is_plain = self.namespaces == 0 && !self.has_loop;
        is_plain && self.size <= old.size && self.depth <= old.depth && self.items <= old.items
    }

    fn checked(self) -> Result<Self, Error> {
        check_depth(self.depth)?;
        check_size(self.size)?;
        Ok(self)
    }
}

/// An extent with its generation.
type Record = (Extent, u64);

/// The field in which one of our own lists or maps keeps its extent.
#[derive(Debug, Default)]
pub(super) struct RecordedExtent {
    record: Mutex<Option<Record>>,
    is_contained: AtomicBool,
}

/// The extents of MiniJinja's lists, tuples and maps, which have no such field, by their addresses. A weak
/// reference keeps an address from being reused, but lets the items be freed.
#[derive(Default)]
struct LibraryRecords {
    records: BTreeMap<usize, (Weak<dyn Any>, Record)>,
    /// The number of records at which those of dropped values are removed.
    sweep_at: usize,
}

impl LibraryRecords {
    fn get(&self, object: &DynObject) -> Option<Record> {
        let address = Arc::as_ptr(&library_container(object)?).addr();
        self.records.get(&address).map(|(_, record)| *record)
    }

    fn insert(&mut self, object: &DynObject, record: Record) {
        let Some(container) = library_container(object) else { return };
        if self.records.len() >= self.sweep_at {
            self.records.retain(|_, (value, _)| value.strong_count() > 0);
            self.sweep_at = 2 * self.records.len();
        }

        self.records.insert(Arc::as_ptr(&container).addr(), (Arc::downgrade(&container), record));
    }
}

fn library_container(object: &DynObject) -> Option<Arc<dyn Any>> {
    fn of_type<T: Any>(object: &DynObject) -> Option<Arc<dyn Any>> {
        let container: Arc<T> = object.downcast()?;
        Some(container)
    }

    of_type::<BTreeMap<Value, Value>>(object)
        .or_else(|| of_type::<Vec<Value>>(object))
        .or_else(|| of_type::<Tuple>(object))
}

/// A loop hides the items that it runs over, and these may hold an earlier loop. Such a chain could be too
/// long to be dropped by recursion. So each loop that is measured stays until the run ends, and the latest is
/// dropped first.
#[derive(Default)]
struct KeptLoops(Vec<Value>);

impl KeptLoops {
    fn keep(&mut self, value: &Value) -> Result<(), Error> {
        if self.0.last().is_some_and(|last| is_sameas(last, value)) {
            return Ok(());
        }
        if self.0.len() >= MAX_LOOPS {
            return Err(template_error(
                "`loop` is stored in another value more than 1,000,000 times: store its \
                attributes instead",
            ));
        }

        self.0.push(value.clone());
        Ok(())
    }
}

impl Drop for KeptLoops {
    fn drop(&mut self) {
        while self.0.pop().is_some() {}
    }
}

/// Fails if the value is too large, is nested too deeply or contains itself, as far as its records show.
pub(super) fn measure(value: &Value) -> Result<Extent, Error> {
    // A recorded extent overstates a value whose parts were removed or replaced, so it is no reason to refuse
    // the value.
    by_records(value).or_else(|_| measure_again(value)).or_else(|_| measure_by_walking(value))
}

/// Renews the record of a value from those of its parts.
pub(super) fn measure_again(value: &Value) -> Result<Extent, Error> {
    if let Some(field) = value.as_object().and_then(own_record) {
        *field.record.lock() = None;
    }
    by_records(value)
}

fn by_records(value: &Value) -> Result<Extent, Error> {
    MeasureMethod::Records.visit(value, 0, 0)?.checked()
}

/// Like [`measure`], but goes through all that the value has now, and renews its records.
pub(super) fn measure_by_walking(value: &Value) -> Result<Extent, Error> {
    MeasureMethod::Walk.visit(value, 0, 0)?.checked()
}

/// `loop.changed` keeps its arguments in the loop, so loops can contain each other, and would never be freed.
/// Dropping this at the end of a run takes the arguments out of each loop that is a part of another value.
pub(super) struct LoopCleaner;

impl Drop for LoopCleaner {
    fn drop(&mut self) {
        let environment = Environment::empty();
        let mut state = environment.empty_state();

        LOOPS.with_borrow(|loops| {
            for kept in &loops.0 {
                // Each loop has this method, and it takes any arguments.
                let _ = kept.call_method(&mut state, "changed", &[]);
            }
        });
    }
}

/// The extent of a value, if it is known without measuring.
pub(super) fn recorded(value: &Value) -> Option<Extent> {
    let object = value.as_object()?;
    let (extent, generation) = match own_record(object) {
        Some(field) => *field.record.lock(),
        None => LIBRARY_RECORDS.with_borrow(|records| records.get(object)),
    }?;

    let is_current = extent.namespaces == 0 || generation == GENERATION.get();
    is_current.then_some(extent)
}

/// Keeps an extent with a list or a map. Other values have few parts, or none.
pub(super) fn record(value: &Value, extent: Extent) {
    let Some(object) = value.as_object() else { return };
    let record = (extent, GENERATION.get());

    match own_record(object) {
        Some(field) => *field.record.lock() = Some(record),
        None => LIBRARY_RECORDS.with_borrow_mut(|records| records.insert(object, record)),
    }
}

/// Whether one of our own lists or maps has ever been measured as a part of another value.
pub(super) fn is_contained(value: &Value) -> bool {
    value.as_object().and_then(own_record).is_some_and(|field| field.is_contained.load(Ordering::Relaxed))
}

pub(super) fn invalidate_extents_with_namespaces() {
    GENERATION.set(GENERATION.get() + 1);
}

fn own_record(object: &DynObject) -> Option<&RecordedExtent> {
    ansible::recorded_extent(object)
        .or_else(|| object.downcast_ref::<LazySequence>().map(|kept| &kept.extent))
        .or_else(|| earlier::recorded_extent(object))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MeasureMethod {
    Records,
    Walk,
}

impl MeasureMethod {
    /// `level` is that of the value within the measured one, and `size_before` the size of what precedes it.
    fn visit(self, value: &Value, level: usize, size_before: usize) -> Result<Extent, Error> {
        check_depth(level)?;
        count_visits(1)?;

        let mut extent = Extent::EMPTY;
        let Some(object) = value.as_object() else {
            extent.size += value.as_bytes().map_or(0, <[u8]>::len);
            return Ok(extent);
        };
        if level > 0
            && let Some(field) = own_record(object)
        {
            field.is_contained.store(true, Ordering::Relaxed);
        }
        if self == Self::Records
            && let Some(recorded) = recorded(value)
        {
            return Ok(recorded);
        }

        if let Some(namespace) = object.downcast_ref::<Namespace>() {
            extent.namespaces = 1;
            if level > 0 {
                namespace.note_contained();
            }
        } else if is_library_type(object, "Loop") {
            extent.has_loop = true;
            LOOPS.with_borrow_mut(|loops| loops.keep(value))?;
            // Its members change with each round.
            if self == Self::Records {
                return Ok(extent);
            }
        }

        for part in parts(object) {
            let inner = self.visit(&part, level + 1, size_before + extent.size)?;
            extent = extent.joined(inner.in_list());
            check_size(size_before.saturating_add(extent.size))?;
        }

        record(value, extent);
        Ok(extent)
    }
}

/// The items of a list, or the keys and the members of a map.
fn parts(object: &DynObject) -> Box<dyn Iterator<Item = Value>> {
    if let Some(map) = object.downcast_ref::<LazySequence>().and_then(LazySequence::map) {
        return Box::new(std::iter::once(map.clone()));
    }

    match object.repr() {
        ObjectRepr::Map => Box::new(object.try_iter_pairs().into_iter().flatten().flat_map(<[_; 2]>::from)),
        _ => Box::new(object.try_iter().into_iter().flatten()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_that_compares_itself_is_freed() {
        let item = Arc::new(vec![Value::from(1)]);
        let context = Value::from_pairs([("item", Value::from_dyn_object(Arc::clone(&item)))]);

        let run = std::thread::spawn(move || {
            let _cleaner = LoopCleaner;
            let mut environment = Environment::new();
            environment
                .add_filter("walked", |value: &Value| measure_by_walking(value).map(|_| value.clone()));
            environment
                .render_str("{% for x in [item] %}{{ loop.changed(loop | walked) }}{% endfor %}", context)
        });

        run.join().unwrap().unwrap();
        assert_eq!(Arc::strong_count(&item), 1);
    }
}
