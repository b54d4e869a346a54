//! The tests and filters that keep a template with the rules of version 0.2.0 within its limits.
//!
//! A *guard* is a test that `instrument` calls for a value of the run. It passes the value on to `values`, or
//! counts the items that MiniJinja may visit to compare it. Guards cost the template no fuel.

use std::sync::Arc;

use minijinja::formatting::FormatStyle;
use minijinja::value::{Rest, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, State, Value, filters, tests};
use parking_lot::Mutex;

use super::values::{RunValues, check_iterated, is_lazy};
use crate::template::jinja::budget::{check_map_arguments, count_visits};
use crate::template::jinja::check_text;
use crate::template::jinja::extent::{measure, measure_by_walking};
use crate::template::jinja::fields::check_fields;
use crate::template::jinja::lazy::range;
use crate::template::jinja::namespace::Namespace;

/// One for each step, and for each 64 bytes that a template creates.
// limit: a Jinja template with the rules of 0.2.0: {} steps
const FUEL: u64 = 1_000_000;
/// The guards add about one step to each step of a template. They subtract their own steps when they enforce
/// `FUEL`.
const FUEL_WITH_GUARDS: u64 = 3 * FUEL;

/// The filters that replace a lazy value.
pub(super) const COPY_LAZY: &str = "guard:copy";
pub(super) const WRAP_SUM: &str = "guard:sum";
pub(super) const WRAP_MAP_VIEW: &str = "guard:view";
/// The test in place of an assignment to a member, and the filter in place of `loop.changed`.
pub(super) const ASSIGN: &str = "guard:assign";
pub(super) const LOOP_CHANGED: &str = "guard:changed";
/// The filter that only keeps MiniJinja from computing a product in advance. It is never called.
pub(super) const OPERAND: &str = "__operand";

#[derive(Clone, Copy)]
pub(super) enum Guard {
    /// For a new value.
    Built,
    /// For a new value that may be lazy. The test passes if it must be replaced.
    Computed,
    /// For the result of a filter that has compared its items.
    Sorted,
    /// For what a loop is about to run over.
    Iterated,
    /// For each round of a loop.
    Iteration,
    /// For the end of a loop.
    Ended,
    /// For the right operand of `+` or a comparison. The test passes if it is a list, a map or another object,
    /// and one of the next three then gets the left operand.
    Right,
    Added,
    Compared,
    /// The left operand of `in`.
    Sought,
}

impl Guard {
    const ALL: [Self; 10] = [
        Self::Built,
        Self::Computed,
        Self::Sorted,
        Self::Iterated,
        Self::Iteration,
        Self::Ended,
        Self::Right,
        Self::Added,
        Self::Compared,
        Self::Sought,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Built => "guard:built",
            Self::Computed => "guard:computed",
            Self::Sorted => "guard:sorted",
            Self::Iterated => "guard:iterated",
            Self::Iteration => "guard:iteration",
            Self::Ended => "guard:ended",
            Self::Right => "guard:right",
            Self::Added => "guard:added",
            Self::Compared => "guard:compared",
            Self::Sought => "guard:sought",
        }
    }

    /// The fuel that the inserted instructions use for one call.
    const fn fuel(self) -> u64 {
        match self {
            Self::Built | Self::Sorted | Self::Iterated | Self::Iteration => 1,
            Self::Computed | Self::Ended | Self::Right => 2,
            Self::Compared | Self::Sought => 3,
            Self::Added => 4,
        }
    }
}

/// What the guards know about one run.
#[derive(Default)]
struct Guards {
    values: RunValues,
    guard_fuel: u64,
    /// The operands of the current operator.
    left: Value,
    right: Value,
}

impl Guards {
    fn run(&mut self, guard: Guard, state: &State<'_, '_>, value: &Value) -> Result<bool, Error> {
        self.charge_guard_fuel(state, guard.fuel())?;

        match guard {
            Guard::Computed if is_lazy(value) => {
                self.guard_fuel += 1;
                return Ok(true);
            }
            Guard::Built | Guard::Computed => self.values.check_and_watch(value)?,
            Guard::Sorted => count_visits(measure(value)?.items)?,
            Guard::Iterated => check_iterated(value)?,
            Guard::Iteration | Guard::Ended => self.values.check_stored_loops()?,
            Guard::Right => {
                self.right = value.clone();
                return Ok(value.as_object().is_some());
            }
            Guard::Added => self.left = value.clone(),
            Guard::Compared => count_comparisons(value, &self.right, 1)?,
            Guard::Sought => count_search(value, &self.right)?,
        }
        Ok(false)
    }

    fn charge_guard_fuel(&mut self, state: &State<'_, '_>, own_steps: u64) -> Result<(), Error> {
        self.guard_fuel += own_steps;
        let (consumed, _) = state.fuel_levels().unwrap_or_default();
        if consumed > FUEL + self.guard_fuel {
            return Err(ErrorKind::OutOfFuel.into());
        }
        Ok(())
    }

    fn wrap_sum(&mut self, lazy: &Value) -> Result<Value, Error> {
        self.values.wrap_sum(&self.left, &self.right, lazy)
    }
}

/// Counts the most that MiniJinja may visit to compare `left` with `right`, or with this number of its parts.
/// Its fuel only pays for their first level.
fn count_comparisons(left: &Value, right: &Value, count: usize) -> Result<(), Error> {
    if left.as_object().is_none() || tests::is_sameas(left, right) {
        return Ok(());
    }

    let of_left = measure(left)?.items.saturating_mul(count);
    count_visits(of_left.min(measure(right)?.items))
}

fn count_search(wanted: &Value, container: &Value) -> Result<(), Error> {
    if wanted.as_object().is_none() {
        return Ok(());
    }
    count_comparisons(wanted, container, container.len().unwrap_or(usize::MAX))
}

/// Adds the guards, and the limit on steps.
pub(super) fn add_guards(environment: &mut Environment<'_>) {
    environment.set_fuel(Some(FUEL_WITH_GUARDS));
    environment.add_filter(OPERAND, |value: &Value| value.clone());
    environment.add_function("namespace", Namespace::create);
    environment.add_function("range", range);

    let guards = Arc::new(Mutex::new(Guards::default()));
    for guard in Guard::ALL {
        let guards = Arc::clone(&guards);
        environment.add_test(guard.name(), move |state: &State<'_, '_>, value: &Value| {
            guards.lock().run(guard, state, value)
        });
    }

    add_replacements(environment, &guards);
    replace_filters(environment, &guards);
    replace_comparisons(environment);
}

/// Adds what `instrument` calls to replace a value or an instruction.
fn add_replacements(environment: &mut Environment<'_>, guards: &Arc<Mutex<Guards>>) {
    let shared = Arc::clone(guards);
    environment.add_filter(COPY_LAZY, move |lazy: &Value| shared.lock().values.copy_lazy(lazy));

    let shared = Arc::clone(guards);
    environment.add_filter(WRAP_SUM, move |lazy: &Value| shared.lock().wrap_sum(lazy));

    let shared = Arc::clone(guards);
    environment.add_filter(WRAP_MAP_VIEW, move |state: &State<'_, '_>, map: &Value, lazy: &Value| {
        let mut guards = shared.lock();
        guards.charge_guard_fuel(state, 1)?;
        guards.values.wrap_map_view(map, lazy)
    });

    let shared = Arc::clone(guards);
    environment.add_test(
        ASSIGN,
        move |state: &State<'_, '_>, value: &Value, receiver: &Value, name: &str| {
            let mut guards = shared.lock();
            guards.charge_guard_fuel(state, 1)?;
            guards.values.assign(receiver, name, value).map(|()| true)
        },
    );

    environment.add_filter(
        LOOP_CHANGED,
        |state: &mut State<'_, '_>, receiver: &Value, args: Rest<ValueOrKwargs>| {
            let args = args.into_values();
            measure_by_walking(&args.iter().cloned().collect::<Value>())?;
            receiver.call_method(state, "changed", &args)
        },
    );
}

/// Makes the tests that compare count their items, as the operators do.
fn replace_comparisons(environment: &mut Environment<'_>) {
    type Comparison = fn(&Value, &Value) -> bool;

    let comparisons: [(&[&'static str], Comparison); 6] = [
        (&["eq", "equalto", "=="], tests::is_eq),
        (&["ne", "!="], tests::is_ne),
        (&["lt", "lessthan", "<"], tests::is_lt),
        (&["le", "<="], tests::is_le),
        (&["gt", "greaterthan", ">"], tests::is_gt),
        (&["ge", ">="], tests::is_ge),
    ];
    for (names, comparison) in comparisons {
        for name in names {
            environment.add_test(*name, move |left: &Value, right: &Value| {
                count_comparisons(left, right, 1).map(|()| comparison(left, right))
            });
        }
    }

    environment.add_test("in", |state: &State<'_, '_>, wanted: &Value, container: &Value| {
        count_search(wanted, container)?;
        tests::is_in(state, wanted, container)
    });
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

    let format = Value::from_function(filters::format);
    environment.add_filter("format", move |state: &mut State<'_, '_>, args: Rest<ValueOrKwargs>| {
        let args = args.into_values();
        if let Some((pattern, values)) = args.split_first() {
            let pattern = pattern.as_str().unwrap_or_default();
            check_fields(FormatStyle::Printf, pattern, values)?;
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
        let copied = results
            .try_iter()?
            .map(|item| if is_lazy(&item) { guards.values.copy_lazy(&item) } else { Ok(item) });
        copied.collect::<Result<Vec<_>, Error>>()
    });
}
