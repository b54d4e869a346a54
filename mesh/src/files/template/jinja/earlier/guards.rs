//! Keeps the values of a template that follows the rules of version 0.2.0 within their limits.
//!
//! A *guard* is a test that `instrument` calls for a value of the run. Each value is measured when it is
//! made, so that MiniJinja can print, compare and drop all of them. Two kinds of values need more:
//!
//! - A namespace can change, and with it each value that contains it. These values are *watched*: they are
//!   measured again after each assignment.
//! - A *lazy* sequence, such as `a + b`, hides the chain of values that it is computed from. It is copied.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use minijinja::formatting::FormatStyle;
use minijinja::tests::is_sameas;
use minijinja::value::{DynObject, ObjectRepr, Rest, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, State, Value, filters};
use parking_lot::Mutex;

use super::copied::CopiedSequence;
use crate::files::template::jinja::budget::{Budget, check_map_arguments, is_library_type};
use crate::files::template::jinja::check_text;
use crate::files::template::jinja::fields::check_fields;

/// One for each step, and for each 64 bytes that a template creates.
// limit: a Jinja template with the rules of 0.2.0: {} steps
const FUEL: u64 = 1_000_000;
/// The guards add at most two steps to each step of a template. They enforce `FUEL` without their own.
const FUEL_WITH_GUARDS: u64 = 3 * FUEL;

/// The filter that copies a lazy value.
pub(super) const COPY: &str = "guard:copy";
/// The filter that changes nothing.
pub(super) const OPERAND: &str = "__operand";

#[derive(Clone, Copy)]
pub(super) enum Guard {
    /// For a new value.
    Built,
    /// For a new value that may be lazy. The test passes if it must be copied.
    Computed,
    /// For a variable that is used as a whole.
    Variable,
    /// For each round of a loop.
    Iteration,
    /// For a value that is about to be assigned to a member of a namespace.
    Stored,
    /// After that assignment.
    Assigned,
}

impl Guard {
    const ALL: [Self; 6] =
        [Self::Built, Self::Computed, Self::Variable, Self::Iteration, Self::Stored, Self::Assigned];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Built => "guard:built",
            Self::Computed => "guard:computed",
            Self::Variable => "guard:variable",
            Self::Iteration => "guard:iteration",
            Self::Stored => "guard:stored",
            Self::Assigned => "guard:assigned",
        }
    }

    /// What the instructions for one call cost.
    const fn fuel(self) -> u64 {
        match self {
            Self::Built | Self::Variable | Self::Iteration => 1,
            Self::Computed | Self::Assigned => 2,
            Self::Stored => 3,
        }
    }
}

/// What the guards know about one run.
#[derive(Default)]
struct Guards {
    budget: Budget,
    watched: Vec<Value>,
    own_fuel: u64,
    /// The size of the copies that still exist.
    copied_bytes: Arc<AtomicUsize>,
}

impl Guards {
    fn run(&mut self, guard: Guard, state: &State<'_, '_>, value: &Value) -> Result<bool, Error> {
        self.own_fuel += guard.fuel();
        let (consumed, _) = state.fuel_levels().unwrap_or_default();
        if consumed > FUEL + self.own_fuel {
            return Err(ErrorKind::OutOfFuel.into());
        }

        match guard {
            Guard::Computed if is_lazy(value) => {
                self.own_fuel += 1;
                return Ok(true);
            }
            Guard::Built | Guard::Computed => self.admit(value)?,
            Guard::Variable if is_namespace(value) => self.admit(value)?,
            Guard::Variable | Guard::Iteration => {}
            Guard::Stored => {
                if self.budget.measure_stored(value)?.has_namespace {
                    self.watch(value)?;
                }
            }
            Guard::Assigned => {
                for watched in &self.watched {
                    self.budget.measure([watched])?;
                }
            }
        }
        Ok(false)
    }

    fn admit(&mut self, value: &Value) -> Result<(), Error> {
        if self.budget.measure([value])?.has_namespace {
            self.watch(value)?;
        }
        Ok(())
    }

    fn watch(&mut self, value: &Value) -> Result<(), Error> {
        self.budget.count_visits(self.watched.len())?;
        if !self.watched.iter().any(|watched| is_sameas(watched, value)) {
            self.watched.push(value.clone());
        }
        Ok(())
    }

    fn copy(&mut self, lazy: &Value) -> Result<Value, Error> {
        let extent = self.budget.measure([lazy])?;

        let copy = if lazy.kind() == ValueKind::Map {
            Value::from_pairs(lazy.as_object().and_then(DynObject::try_iter_pairs).into_iter().flatten())
        } else {
            Value::from_object(CopiedSequence::new(lazy, extent.size, &self.copied_bytes)?)
        };

        if extent.has_namespace {
            self.watch(&copy)?;
        }
        Ok(copy)
    }
}

fn is_namespace(value: &Value) -> bool {
    value.as_object().is_some_and(|object| is_library_type(object, "Namespace"))
}

fn is_lazy(value: &Value) -> bool {
    let Some(object) = value.as_object() else { return false };
    let is_merged = is_library_type(object, "MergeSeq") || is_library_type(object, "MergeDict");
    is_merged || (object.repr() == ObjectRepr::Iterable && !object.is::<CopiedSequence>())
}

/// Adds the guards, and the limit on steps.
pub(super) fn add_guards(environment: &mut Environment<'_>) {
    environment.set_fuel(Some(FUEL_WITH_GUARDS));
    environment.add_filter(OPERAND, |value: &Value| value.clone());

    let guards = Arc::new(Mutex::new(Guards::default()));
    for guard in Guard::ALL {
        let guards = Arc::clone(&guards);
        environment.add_test(guard.name(), move |state: &State<'_, '_>, value: &Value| {
            guards.lock().run(guard, state, value)
        });
    }

    let shared = Arc::clone(&guards);
    environment.add_filter(COPY, move |lazy: &Value| shared.lock().copy(lazy));
    replace_filters(environment, &guards);
}

/// Replaces the filters of MiniJinja that can go past the limits before a guard sees their result.
fn replace_filters(environment: &mut Environment<'_>, guards: &Arc<Mutex<Guards>>) {
    let splitters =
        [("split", Value::from_function(filters::split)), ("lines", Value::from_function(filters::lines))];
    for (name, filter) in splitters {
        environment.add_filter(name, move |state: &mut State<'_, '_>, args: Rest<ValueOrKwargs>| {
            let args = args.into_values();
            check_text(args.first().and_then(Value::as_bytes).unwrap_or_default())?;
            filter.call(state, &args)
        });
    }

    let shared = Arc::clone(guards);
    let format = Value::from_function(filters::format);
    environment.add_filter("format", move |state: &mut State<'_, '_>, args: Rest<ValueOrKwargs>| {
        let args = args.into_values();
        if let Some((pattern, values)) = args.split_first() {
            let pattern = pattern.as_str().unwrap_or_default();
            check_fields(&mut shared.lock().budget, FormatStyle::Printf, pattern, values)?;
        }
        format.call(state, &args)
    });

    let shared = Arc::clone(guards);
    let map = Value::from_function(filters::map);
    environment.add_filter("map", move |state: &mut State<'_, '_>, args: Rest<ValueOrKwargs>| {
        let args = args.into_values();
        check_map_arguments(args.len())?;
        let results = map.call(state, &args)?;

        let mut guards = shared.lock();
        let copied =
            results.try_iter()?.map(|item| if is_lazy(&item) { guards.copy(&item) } else { Ok(item) });
        copied.collect::<Result<Vec<_>, Error>>()
    });
}
