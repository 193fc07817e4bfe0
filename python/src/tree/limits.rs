//! Refuses a state that has too many values, or whose plain values do not fit into the manifest or into
//! memory, before the walk has spent much time or memory on it.

use std::collections::HashMap;

use pyo3::prelude::*;
use tierkeep::state::{
    headroom::Headroom,
    value::{VALUE_BYTES_MAX, Value},
};

use super::Walk;
use crate::address::ByAddress;

/// The maximum number of values in one tree. Strs that are keys or members of sets do not count.
pub(super) const VALUES_MAX: usize = 10_000_000;
/// A container with this many values is recognised when it occurs again.
const REMEMBERED_VALUES_MIN: usize = 256;
/// After this many values in repeated containers, the walk only counts further repetitions. A list that
/// holds another one twice, which does the same, and so on, has 2^40 values at 40 levels.
const REPEATED_VALUES_MAX: usize = 100_000;

/// How much of the limits a walk has used.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) values: usize,
    /// About how many values are not packed.
    pub(super) inline_values: usize,
    /// The bytes of the manifest that strs and bytes take at least.
    text_bytes: usize,
    headroom: Headroom,
    /// The number of values in large containers, by identity.
    counted: HashMap<usize, usize, ByAddress>,
    repeated: usize,
    /// True if an earlier walk has counted the state, so that this one converts all of it.
    pub(super) is_counted: bool,
}

impl Usage {
    /// True if some containers were counted but not converted. The state must then be walked again.
    pub(super) fn has_skipped(&self) -> bool {
        self.repeated > REPEATED_VALUES_MAX
    }
}

impl<'py> Walk<'_, 'py> {
    /// Refuses the state if it has no room for `more` values.
    pub(super) fn check_count(&self, more: usize) -> PyResult<()> {
        if self.usage.values + more > VALUES_MAX {
            return Err(self.refuse(format!(
                "the state has more than {VALUES_MAX} values: put numbers into an array"
            )));
        }
        Ok(())
    }

    /// Converts a container with `convert`, unless it is only counted.
    pub(super) fn counted(
        &mut self,
        container: &Bound<'py, PyAny>,
        convert: impl FnOnce(&mut Self) -> PyResult<Value>,
    ) -> PyResult<Value> {
        let identity = container.as_ptr() as usize;
        let before = self.usage.values;
        if let Some(&values) = self.usage.counted.get(&identity) {
            self.usage.repeated += values;
            if self.usage.has_skipped() {
                self.usage.values += values;
                return self.check_count(0).map(|()| Value::None);
            }
        }
        let value = convert(self)?;
        let values = self.usage.values - before;
        if values >= REMEMBERED_VALUES_MIN && !self.usage.is_counted {
            self.usage.counted.insert(identity, values);
            self.hold.push(container.clone().unbind()); // No other object may get its address.
        }
        Ok(value)
    }

    /// Announces values and text that go into the manifest.
    pub(super) fn reserve(&mut self, values: usize, text_bytes: usize) -> PyResult<()> {
        self.usage.inline_values += values;
        self.usage.text_bytes += text_bytes;
        if self.usage.text_bytes as u64 > VALUE_BYTES_MAX {
            return Err(self.refuse(
                "the state's keys and small values take more than 1 GiB: put data into arrays",
            ));
        }
        let bytes = values * (2 * size_of::<Value>() + 32) + text_bytes;
        self.usage.headroom.take(bytes).map_err(|_| self.out_of_memory())
    }

    /// Checks that there is memory for the rest of the save, which holds a few copies of the manifest.
    pub(super) fn reserve_for_save(&mut self) -> PyResult<()> {
        let manifest = self.usage.text_bytes + 32 * self.usage.inline_values;
        let bytes = 4 * manifest + self.plan_bytes();
        self.usage.headroom.take(bytes).map_err(|_| self.out_of_memory())
    }

    pub(super) fn out_of_memory(&self) -> PyErr {
        self.refuse(
            "the process has too little memory for the state's plain values: put numbers into \
             arrays, or raise the memory limit",
        )
    }
}
