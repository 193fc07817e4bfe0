//! The walk behind `tierkeep._state._tree.leaves`. It knows the built-in containers, and asks Python about
//! all other values.

use std::{collections::HashMap, rc::Rc};

use pyo3::{
    PyTypeInfo, ffi, intern,
    prelude::*,
    sync::critical_section::with_critical_section,
    types::{PyDict, PyList, PyTuple},
};
use tierkeep::state::value::VALUE_DEPTH_MAX;

use super::{limits::VALUES_MAX, pack::ITEMS_MIN};
use crate::{address::ByAddress, types::types};

type Object<'py> = Bound<'py, PyAny>;
type Type = *mut ffi::PyTypeObject;

/// What the walk has found at one path.
#[derive(Clone)]
enum Found<'py> {
    Nothing,
    Leaf(Object<'py>),
    /// The children that have leaves, with their keys, and the number of those leaves.
    Below(Rc<[(Object<'py>, Found<'py>)]>, usize),
}

impl Found<'_> {
    fn count(&self) -> usize {
        match self {
            Self::Nothing => 0,
            Self::Leaf(_) => 1,
            Self::Below(_, count) => *count,
        }
    }
}

/// The children of a container, and their keys unless these are indices.
struct Children<'py> {
    values: Bound<'py, PyTuple>,
    keys: Option<Bound<'py, PyTuple>>,
}

/// The arguments of `_tree.leaves`, and what it knows.
#[derive(FromPyObject)]
pub(crate) struct Rules<'py> {
    /// Exact types whose values are left out, and those whose values are always leaves.
    skipped: Bound<'py, PyTuple>,
    listed: Bound<'py, PyTuple>,
    is_leaf: Option<Object<'py>>,
    children: Object<'py>,
    /// Raises the error for a path and a reason.
    refuse: Object<'py>,
}

struct Walk<'py> {
    py: Python<'py>,
    rules: Rules<'py>,
    skipped: Vec<Type>,
    listed: Vec<Type>,
    /// The containers around the current value, with the index of the child that leads to it.
    open: Vec<(Object<'py>, Option<Bound<'py, PyTuple>>, usize)>,
    /// By identity. A container that is at many paths is entered only once, so the count is known before
    /// the list.
    known: HashMap<usize, (Object<'py>, Found<'py>), ByAddress>,
    /// The class of the last named tuple, and its fields.
    named: Option<(Object<'py>, Bound<'py, PyTuple>)>,
}

/// The leaves of `state`, each with its path, which begins with `keys`.
#[pyfunction]
pub(crate) fn list_leaves<'py>(
    state: &Object<'py>,
    mut keys: Vec<Object<'py>>,
    rules: Rules<'py>,
) -> PyResult<Bound<'py, PyList>> {
    let py = state.py();
    let addresses = |all: &Bound<'py, PyTuple>| all.iter().map(|it| it.as_ptr().cast()).collect();
    let skipped = addresses(&rules.skipped);
    let listed = addresses(&rules.listed);
    let (open, known, named) = Default::default();
    let found = Walk { py, rules, skipped, listed, open, known, named }.value(state, false)?;
    let list = PyList::empty(py);
    append(&list, &found, &mut keys)?;
    Ok(list)
}

fn append<'py>(
    list: &Bound<'py, PyList>,
    found: &Found<'py>,
    keys: &mut Vec<Object<'py>>,
) -> PyResult<()> {
    match found {
        Found::Nothing => Ok(()),
        Found::Leaf(leaf) => list.append((PyTuple::new(list.py(), &*keys)?, leaf)),
        Found::Below(rows, _) => rows.iter().try_for_each(|(key, below)| {
            keys.push(key.clone());
            append(list, below, keys)?;
            keys.pop();
            Ok(())
        }),
    }
}

fn key_at<'py>(
    py: Python<'py>,
    keys: Option<&Bound<'py, PyTuple>>,
    at: usize,
) -> PyResult<Object<'py>> {
    keys.map_or_else(|| Ok(at.into_pyobject(py)?.into_any()), |keys| keys.get_item(at))
}

impl<'py> Walk<'py> {
    /// `is_data`: the value is inside a long container. Python is asked less about those.
    fn value(&mut self, object: &Object<'py>, is_data: bool) -> PyResult<Found<'py>> {
        let ty = object.get_type_ptr();
        if self.skipped.contains(&ty) {
            return Ok(Found::Nothing);
        }
        if self.listed.contains(&ty) {
            return Ok(Found::Leaf(object.clone()));
        }
        if is_data && self.has_only_skipped_values(object) {
            return Ok(Found::Nothing);
        }
        if let Some((_, found)) = self.known.get(&(object.as_ptr() as usize)) {
            return Ok(found.clone());
        }
        let Some(children) = self.children(object, is_data)? else {
            return Ok(Found::Leaf(object.clone()));
        };
        let found = self.inside(object, &children, is_data)?;
        self.known.insert(object.as_ptr() as usize, (object.clone(), found.clone()));
        Ok(found)
    }

    /// A shortcut for the usual item of a history or a replay buffer.
    fn has_only_skipped_values(&self, object: &Object<'py>) -> bool {
        let is_skipped = |value: &Object<'py>| self.skipped.contains(&value.get_type_ptr());
        if let Ok(dict) = object.cast_exact::<PyDict>() {
            let all = || dict.iter().all(|(_, value)| is_skipped(&value));
            return dict.len() < ITEMS_MIN && with_critical_section(dict, all);
        }
        let is_short = |tuple: &&Bound<'py, PyTuple>| tuple.len() < ITEMS_MIN;
        let tuple = object.cast_exact::<PyTuple>().ok().filter(is_short);
        tuple.is_some_and(|tuple| tuple.iter_borrowed().all(|value| is_skipped(&value)))
    }

    fn inside(
        &mut self,
        container: &Object<'py>,
        Children { values, keys }: &Children<'py>,
        is_data: bool,
    ) -> PyResult<Found<'py>> {
        if self.open.iter().any(|(outer, ..)| outer.is(container)) {
            self.refuse("it contains itself")?;
        }
        let is_data = is_data || values.len() >= ITEMS_MIN && keys.is_none();
        let mut rows = Vec::new();
        let mut count = 0;
        for (at, value) in values.iter_borrowed().enumerate() {
            if self.skipped.contains(&value.get_type_ptr()) {
                continue;
            }
            if self.open.len() >= VALUE_DEPTH_MAX {
                self.refuse(&format!("the state is nested deeper than {VALUE_DEPTH_MAX} levels"))?;
            }
            self.open.push((container.clone(), keys.clone(), at));
            let found = self.value(&value, is_data)?;
            self.open.pop();
            if found.count() > 0 {
                count += found.count();
                rows.push((key_at(self.py, keys.as_ref(), at)?, found));
            }
        }
        if count > VALUES_MAX {
            self.refuse(&format!(
                "the state has more than {VALUES_MAX} values: put numbers into an array"
            ))?;
        }
        Ok(if count == 0 { Found::Nothing } else { Found::Below(rows.into(), count) })
    }

    /// `None` for a leaf.
    fn children(&mut self, object: &Object<'py>, is_data: bool) -> PyResult<Option<Children<'py>>> {
        let py = self.py;
        let ty = object.get_type();
        if let Some((_, fields)) = self.named.as_ref().filter(|(class, _)| is_data && class.is(&ty))
            && object.len()? == fields.len()
        {
            let values = object.cast::<PyTuple>()?.clone();
            return Ok(Some(Children { values, keys: Some(fields.clone()) }));
        }
        let is_built_in =
            [PyDict::type_object(py), PyList::type_object(py), PyTuple::type_object(py)]
                .iter()
                .any(|built_in| built_in.is(&ty))
                || ty.is(&types(py)?.deque);
        if let Some(is_leaf) = self.rules.is_leaf.as_ref().filter(|_| !(is_data && is_built_in))
            && is_leaf.call1((object,))?.is_truthy()?
        {
            return Ok(None);
        }
        let below =
            if is_built_in { object.clone() } else { self.rules.children.call1((object,))? };
        if below.is_none() {
            return Ok(None);
        }
        let tuple = |items: &Object<'py>| -> PyResult<Bound<'py, PyTuple>> {
            Ok(PyTuple::type_object(py).call1((items,))?.cast_into()?)
        };
        if !below.is_instance_of::<PyDict>() {
            return Ok(Some(Children { values: tuple(&below)?, keys: None }));
        }
        // A copy, because another thread may change the dict.
        let below = below.call_method0(intern!(py, "copy"))?;
        let keys = tuple(&below)?;
        let values = tuple(&below.call_method0(intern!(py, "values"))?)?;
        if object.is_instance_of::<PyTuple>() && object.hasattr(intern!(py, "_fields"))? {
            self.named = Some((ty.into_any(), keys.clone()));
        }
        Ok(Some(Children { values, keys: Some(keys) }))
    }

    /// Fails with the path of the current value.
    fn refuse(&self, why: &str) -> PyResult<()> {
        let keys = self.open.iter().map(|(_, keys, at)| key_at(self.py, keys.as_ref(), *at));
        self.rules.refuse.call1((keys.collect::<PyResult<Vec<_>>>()?, why)).map(drop)
    }
}
