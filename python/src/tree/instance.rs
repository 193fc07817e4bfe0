//! Instances of classes: objects with a `state_dict`, NamedTuples, dataclasses, and objects that the user
//! allowed to be pickled. Also the error messages for all others.

use pyo3::{
    intern,
    prelude::*,
    types::{PyDict, PyFrozenSet, PyList, PyModule, PyNone, PySet, PyString, PyTuple, PyType},
};
use tierkeep::state::{path::Key, value::Value};

use super::{Walk, attributes::RECORD_TYPE, form_of, leaf::name_of};
use crate::types::imported;

impl<'py> Walk<'_, 'py> {
    pub(super) fn instance(&mut self, object: &Bound<'py, PyAny>) -> PyResult<Value> {
        let py = self.py;
        if let Ok(class) = object.cast::<PyType>() {
            let hint = if class.hasattr(intern!(py, "state_dict"))? {
                format!("put an instance into the state, as in {}()", class.name()?)
            } else {
                "store its name".to_owned()
            };
            return self
                .encoded(object)?
                .ok_or_else(|| self.refuse(format!("the class {object}: {hint}")));
        }
        if object.hasattr(intern!(py, "state_dict"))?
            && object.hasattr(intern!(py, "load_state_dict"))?
        {
            // `nnx.Rngs` has every attribute, so for a node of a pytree only its class counts.
            if !object.get_type().hasattr(intern!(py, "state_dict"))?
                && let Some(value) = self.jax_node(object)?
            {
                return Ok(value);
            }
            return self.object(object);
        }
        if let Some(value) = self.named_tuple(object)? {
            return Ok(value);
        }
        if let Some(value) = self.jax_node(object)? {
            return Ok(value);
        }
        if object.hasattr(intern!(py, "__dataclass_fields__"))? {
            return self.dataclass(object);
        }
        if let Some(value) = self.encoded(object)? {
            return Ok(value);
        }
        if let Some(why) = self.why_not(object)? {
            return Err(self.refuse(why));
        }
        let place = self.place().to_owned();
        self.unlisted.get_or_insert((place, Vec::new())).1.push(object.clone());
        Ok(Value::None)
    }

    /// Converts a value that `tierkeep._state._encoded` stores as its parts, such as a sparse tensor.
    pub(super) fn encoded(&mut self, object: &Bound<'py, PyAny>) -> PyResult<Option<Value>> {
        let module = PyModule::import(self.py, "tierkeep._state._encoded")?;
        let parts = module
            .call_method1(intern!(self.py, "encode"), (object, self.in_node))
            .map_err(|cause| {
                let error = self.refuse(cause.value(self.py).to_string());
                error.set_cause(self.py, Some(cause));
                error
            })?;
        if parts.is_none() {
            return Ok(None);
        }
        let value = self.same_place(&parts);
        self.hold.push(parts.unbind());
        value.map(Some)
    }

    fn object(&mut self, object: &Bound<'py, PyAny>) -> PyResult<Value> {
        let (state, of_module) = self.state_dict(object).inspect_err(|error| {
            // The exception comes from the object. Only add the path to it.
            let note = format!("(while saving {})", self.place());
            let _ = PyModule::import(self.py, "tierkeep._base._notes")
                .and_then(|notes| notes.call_method1("add_note", (error.value(self.py), note)));
        })?;
        let outer = std::mem::replace(&mut self.in_module, of_module);
        let in_object = std::mem::replace(&mut self.in_object, true);
        let value =
            self.inside(object, |walk| Ok(Value::Object(Box::new(walk.same_place(&state)?))));
        (self.in_module, self.in_object) = (outer, in_object);
        // The state may have been created for this call only, so keep it alive.
        self.hold.push(state.unbind());
        value
    }

    /// The object's state, and whether the object is a torch module.
    fn state_dict(&self, object: &Bound<'py, PyAny>) -> PyResult<(Bound<'py, PyAny>, bool)> {
        let py = self.py;
        let method = object.getattr(intern!(py, "state_dict"))?;
        let Some(torch) = self.torch else { return Ok((method.call0()?, false)) };
        if !object.is_instance(torch.module.bind(py))? {
            return Ok((method.call0()?, false));
        }
        let own = method
            .getattr(intern!(py, "__func__"))
            .is_ok_and(|function| function.is(&torch.module_state_dict));
        if !own {
            return Ok((method.call0()?, true));
        }
        // With `keep_vars`, the module returns the tensors themselves. Otherwise it would create new
        // aliases in every save, which no cache knows.
        let options = PyDict::new(py);
        options.set_item(intern!(py, "keep_vars"), true)?;
        Ok((method.call((), Some(&options))?, true))
    }

    fn named_tuple(&mut self, object: &Bound<'py, PyAny>) -> PyResult<Option<Value>> {
        let Ok(tuple) = object.cast::<PyTuple>() else { return Ok(None) };
        let ty = object.get_type();
        let Ok(names) = ty.getattr(intern!(self.py, "_fields")) else { return Ok(None) };
        let Ok(names) = names.extract::<Vec<String>>() else { return Ok(None) };
        if names.len() != tuple.len() {
            return Ok(None);
        }
        self.refuse_extra(object, &names)?;
        let type_name = name_of(&ty)?;
        let items: Vec<_> = names.into_iter().zip(tuple.iter()).collect();
        let outer = self.in_record;
        self.in_record |= type_name == RECORD_TYPE;
        let value = self.inside(object, |walk| {
            Ok(Value::NamedTuple { type_name, fields: walk.fields(items)? })
        });
        self.in_record = outer;
        value.map(Some)
    }

    fn dataclass(&mut self, object: &Bound<'py, PyAny>) -> PyResult<Value> {
        let ty = object.get_type();
        let fields = PyModule::import(self.py, "dataclasses")?.call_method1("fields", (object,))?;
        let mut names = Vec::new();
        for field in fields.try_iter()? {
            names.push(field?.getattr("name")?.extract::<String>()?);
        }
        if is_built_in(object) {
            return Err(
                self.refuse(format!("a {ty}, a dataclass that inherits from a built-in type"))
            );
        }
        self.refuse_extra(object, &names)?;
        let mut items = Vec::with_capacity(names.len());
        for name in names {
            let Ok(value) = object.getattr(name.as_str()) else {
                return Err(self.refuse(format!("a {ty} without its field {name}")));
            };
            items.push((name, value));
        }
        let type_name = name_of(&ty)?;
        self.inside(object, |walk| Ok(Value::Dataclass { type_name, fields: walk.fields(items)? }))
    }

    fn fields(
        &mut self,
        items: Vec<(String, Bound<'py, PyAny>)>,
    ) -> PyResult<Vec<(String, Value)>> {
        let field = |(name, item): (String, Bound<'py, PyAny>)| {
            let value = self.child(&Key::Str(name.clone()), &item)?;
            Ok((name, value))
        };
        items.into_iter().map(field).collect()
    }

    /// Refuses an object with attributes that are not fields, because a restore would silently lose them.
    fn refuse_extra(&self, object: &Bound<'py, PyAny>, fields: &[String]) -> PyResult<()> {
        let Ok(attributes) = object.getattr(intern!(self.py, "__dict__")) else { return Ok(()) };
        let Ok(attributes) = attributes.cast_into::<PyDict>() else { return Ok(()) };
        for name in attributes.keys() {
            let name = name.to_string();
            if !fields.contains(&name) {
                return Err(self.refuse(format!(
                    "a {} with the attribute {name}, which is not a dataclass field: make it one, \
                     or remove it",
                    object.get_type()
                )));
            }
        }
        Ok(())
    }

    /// Pickles an object, if the user allowed its type by name. An array is pickled only if it cannot be
    /// stored as a tensor, because its type must also be allowed for the arrays inside other pickles.
    pub(super) fn pickle(&self, object: &Bound<'py, PyAny>) -> PyResult<Option<Value>> {
        let Some(allowed) = self.options.allow_pickle.filter(|names| !names.is_empty()) else {
            return Ok(None);
        };
        if !allowed.contains(&name_of(&object.get_type())?) {
            return Ok(None);
        }
        let is_array = self.numpy.is_some_and(|numpy| object.get_type().is(&numpy.ndarray));
        if is_array && matches!(form_of(object), Ok(Ok(_))) {
            return Ok(None);
        }
        let bytes = PyModule::import(self.py, "tierkeep._state._pickles")?
            .call_method1("dumps", (object, allowed))?;
        Ok(Some(Value::Pickle(bytes.extract()?)))
    }

    /// The type name of a defaultdict's factory.
    pub(super) fn factory(&self, factory: &Bound<'py, PyAny>) -> PyResult<Option<String>> {
        if factory.is_none() {
            return Ok(None);
        }
        if let Ok(ty) = factory.cast::<PyType>() {
            return name_of(ty).map(Some);
        }
        Err(self.refuse(format!(
            "a defaultdict with the factory {}: use a class instead, as in defaultdict(int)",
            factory.repr()?
        )))
    }

    /// Why an object cannot be stored, if there is better advice than to pickle it.
    fn why_not(&self, object: &Bound<'py, PyAny>) -> PyResult<Option<String>> {
        let py = self.py;
        let ty = object.get_type();
        let name = name_of(&ty)?;
        let hint = match name.as_str() {
            "builtins:function"
            | "builtins:builtin_function_or_method"
            | "builtins:method"
            | "functools:partial" => "code is not stored",
            "builtins:bytearray" | "builtins:memoryview" => "store bytes(x)",
            "builtins:range" => "store list(x)",
            "builtins:generator" => "store the values that it yields",
            "builtins:module" => "store its name",
            "torch.utils.data.dataloader:DataLoader" => {
                "it does not record its position: use torchdata's StatefulDataLoader"
            }
            _ if is_built_in(object) => "a subclass of a built-in type: store the built-in one",
            _ if ty.is_subclass(&numpy_array(py)?)? => {
                "a subclass of numpy.ndarray: store an array"
            }
            _ => return Ok(None),
        };
        Ok(Some(format!("a {ty}: {hint}")))
    }
}

/// The type `numpy.ndarray`. Without numpy, a type that has no subclasses.
fn numpy_array(py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
    match imported(py, "numpy")? {
        Some(numpy) => numpy.getattr("ndarray"),
        None => Ok(py.get_type::<PyNone>().into_any()),
    }
}

fn is_built_in(object: &Bound<'_, PyAny>) -> bool {
    use pyo3::types::{PyBytes, PyComplex, PyFloat, PyInt};
    object.is_instance_of::<PyDict>()
        || object.is_instance_of::<PyList>()
        || object.is_instance_of::<PyTuple>()
        || object.is_instance_of::<PyString>()
        || object.is_instance_of::<PyBytes>()
        || object.is_instance_of::<PyInt>()
        || object.is_instance_of::<PyFloat>()
        || object.is_instance_of::<PyComplex>()
        || object.is_instance_of::<PySet>()
        || object.is_instance_of::<PyFrozenSet>()
}
