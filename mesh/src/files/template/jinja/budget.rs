//! The limits on the values of a run, for what MiniJinja's fuel doesn't cover.
//!
//! Fuel pays for the slots of a list, but not for what is in them. So a few steps can build a value that is
//! nested without end, or that has one large part a million times. Printing or comparing it would exhaust the
//! stack or the memory, so values are measured first.

use minijinja::value::{DynObject, ObjectRepr};
use minijinja::{Error, ErrorKind, Value};

use super::refuse;

/// The bytes that an item of a list or map counts for.
pub(super) const ITEM_SIZE: usize = 24;
/// What each level adds to an item, because it is indented when it is printed.
const LEVEL_SIZE: usize = 4;
// limit: a Jinja value: {bytes}, where a part that it contains twice counts twice
// limit: a Jinja template: {bytes} for the fields of a format
const MAX_SIZE: usize = 64 << 20;
/// A stored value may have 128 levels.
// limit: a Jinja value: {} levels
const MAX_DEPTH: usize = 150;
// limit: a Jinja template: may go through {} items to check the size of its values
const MAX_VISITS: usize = 200_000_000;
// limit: a Jinja template with Ansible's rules: {bytes} for the output of all blocks and the inner lists that filters create, together
const MAX_CREATED: usize = 128 << 20;
// limit: a Jinja template: {} arguments for `map`
const MAX_MAP_ARGUMENTS: usize = 100;

/// What a run has used so far.
#[derive(Default)]
pub(super) struct Budget {
    /// The items that were measured.
    visits: usize,
    /// The bytes that were created without paying their full price in fuel.
    created: usize,
}

/// The result of measuring.
#[derive(Default)]
pub(super) struct Extent {
    /// In bytes. A shared part counts each time that it occurs.
    pub size: usize,
    pub has_namespace: bool,
    has_loop: bool,
}

impl Budget {
    /// Fails if the values together are too large, or one is nested too deeply or contains itself.
    pub fn measure<'v>(&mut self, values: impl IntoIterator<Item = &'v Value>) -> Result<Extent, Error> {
        let mut extent = Extent::default();
        for value in values {
            self.visit(value, 0, &mut extent)?;
        }
        Ok(extent)
    }

    /// Measures a value that is put into an existing one.
    pub fn measure_stored(&mut self, value: &Value) -> Result<Extent, Error> {
        let extent = self.measure([value])?;
        // A loop hides the items that it holds, so a chain of loops could have any length.
        if extent.has_loop {
            return Err(refuse("`loop` cannot be stored: store its members, such as `loop.index`"));
        }
        Ok(extent)
    }

    pub fn count_visits(&mut self, visits: usize) -> Result<(), Error> {
        self.visits += visits;
        if self.visits > MAX_VISITS {
            return Err(refuse("the template goes through more than 200,000,000 items of lists and maps"));
        }
        Ok(())
    }

    pub fn count_created(&mut self, bytes: usize) -> Result<(), Error> {
        self.created = self.created.saturating_add(bytes);
        if self.created > MAX_CREATED {
            return Err(refuse("the template creates more than 128 MiB of text and lists"));
        }
        Ok(())
    }

    fn visit(&mut self, value: &Value, depth: usize, extent: &mut Extent) -> Result<(), Error> {
        if depth > MAX_DEPTH {
            return Err(refuse(
                "a value is nested too deeply: it has more than 150 levels, or contains itself",
            ));
        }
        self.count_visits(1)?;
        extent.size += ITEM_SIZE + depth * LEVEL_SIZE + value.as_bytes().map_or(0, <[u8]>::len);
        check_size(extent.size)?;

        let Some(object) = value.as_object() else { return Ok(()) };
        match object.repr() {
            ObjectRepr::Map if is_library_type(object, "Loop") => extent.has_loop = true,
            ObjectRepr::Map => {
                extent.has_namespace |= is_library_type(object, "Namespace");
                for (key, member) in object.try_iter_pairs().into_iter().flatten() {
                    self.visit(&key, depth + 1, extent)?;
                    self.visit(&member, depth + 1, extent)?;
                }
            }
            _ => {
                for item in object.try_iter().into_iter().flatten() {
                    self.visit(&item, depth + 1, extent)?;
                }
            }
        }
        Ok(())
    }
}

/// Refuses the size of a value with all that it contains, before it is allocated.
pub(super) fn check_size(bytes: usize) -> Result<(), Error> {
    if bytes > MAX_SIZE {
        return Err(refuse("a value with all that it contains is larger than 64 MiB"));
    }
    Ok(())
}

/// The filter `map` can apply itself, and then recurses once for each argument.
pub(super) fn check_map_arguments(count: usize) -> Result<(), Error> {
    if count > MAX_MAP_ARGUMENTS {
        return Err(refuse("`map` has more than 100 arguments"));
    }
    Ok(())
}

/// MiniJinja's types of objects are private, so only their names tell them apart.
pub(super) fn is_library_type(object: &DynObject, name: &str) -> bool {
    let module = object.type_name().strip_suffix(name);
    module.is_some_and(|module| module.starts_with("minijinja::") && module.ends_with("::"))
}

/// The text of an error of a run. The library's details are left out, because they may quote a value.
pub(super) fn reason(error: &Error) -> String {
    /// The details that name one of the library's limits, and have no value.
    const LIMITS: [&str; 4] = [
        "recursion limit exceeded",
        "range has too many elements",
        "repeated string is too large",
        "repeated sequence is too large",
    ];

    let detail = error.detail().unwrap_or_default();
    match error.kind() {
        // `refuse` gives our own errors this kind, and their texts have no values.
        ErrorKind::WriteFailure => detail.to_owned(),
        ErrorKind::OutOfFuel => "the template needs more than 1,000,000 steps or 64 MB".to_owned(),
        kind if LIMITS.contains(&detail) => format!("{kind}: {detail}"),
        kind => kind.to_string(),
    }
}
