//! Stores the inputs of a module's machines. Most machines have the same as many others, so equal inputs are
//! encoded and decoded once, and shared in memory. The JSON is that of a plain map.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use serde::ser::SerializeMap as _;
use serde::{Deserialize as _, Deserializer, Serializer, de, ser};
use serde_json::value::{RawValue, to_raw_value};

use super::Inputs;

type Machines = BTreeMap<String, Arc<Inputs>>;

pub(super) fn serialize<S: Serializer>(machines: &Machines, out: S) -> Result<S::Ok, S::Error> {
    let mut texts = BTreeMap::new();
    let mut map = out.serialize_map(Some(machines.len()))?;

    for (node, inputs) in machines {
        let text = match texts.entry(Arc::as_ptr(inputs)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(to_raw_value(&**inputs).map_err(ser::Error::custom)?),
        };
        map.serialize_entry(node, text)?;
    }
    map.end()
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Machines, D::Error> {
    let texts = BTreeMap::<String, &RawValue>::deserialize(input)?;
    let mut decoded: BTreeMap<&str, Arc<Inputs>> = BTreeMap::new();

    let machines = texts.into_iter().map(|(node, text)| {
        let inputs = match decoded.entry(text.get()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let inputs = serde_json::from_str(text.get()).map_err(de::Error::custom)?;
                new.insert(Arc::new(inputs))
            }
        };
        Ok((node, Arc::clone(inputs)))
    });
    machines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::Revision;

    #[test]
    fn equal_inputs_are_stored_plainly_and_read_once() {
        let machines = r#"{"a":{"":1,"port":2},"b":{"":1,"port":3},"c":{"":1,"port":2}}"#;
        let revision: Revision =
            serde_json::from_str(&format!(r#"{{"values":{{}},"machines":{machines}}}"#)).unwrap();

        assert!(Arc::ptr_eq(&revision.machines["a"], &revision.machines["c"]));
        assert_eq!(revision.machines["b"]["port"].0, 3);
        assert!(serde_json::to_string(&revision).unwrap().contains(machines));
    }
}
