//! Writes objects that are not built in, by the reduce protocol that the documentation of `pickle` specifies.

use std::ptr;

use coterie_pool::arena::THRESHOLD;
use pyo3::buffer::PyBuffer;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList, PyString, PyTuple};

use super::super::call;
use super::super::codec::{LentBytes, references};
use super::super::stopwatch::count_as_fixed;
use super::encoder::Encoder;
use super::index::ObjectIndex;
use super::{
    BUFFER, BYTEARRAY, BYTES, CACHED_MAX, CALL, HAS_DICT_ITEMS, HAS_LIST_ITEMS, HAS_STATE, HAS_STATE_SETTER,
    INSTANCE, LIST, MEMO, NEW, READONLY_BUFFER, TUPLE,
};
use crate::cached::{Cached, intern};

static PICKLE_BUFFER: Cached<PyAny> = Cached::new();
static NEW_OBJECT: Cached<PyAny> = Cached::new();

/// What the rules have answered about the classes of a batch.
pub(super) struct Reductions {
    rules: Py<PyAny>,
    classes: ObjectIndex,
    /// For each of `classes`, how its instances are sent.
    class_rules: Vec<ClassRule>,
}

/// The fields of a `coterie._pool.reductions.Rule`.
struct ClassRule {
    method: Method,
    function: Option<Py<PyAny>>,
    slots: Option<Py<PyTuple>>,
    is_mutable: bool,
    /// The latest instance, if the class is immutable.
    latest: Option<Py<PyAny>>,
}

impl ClassRule {
    fn of(rule: &Bound<'_, PyAny>) -> PyResult<Self> {
        let py = rule.py();
        Ok(Self {
            method: Method::of(&rule.getattr(intern!(py, "method"))?)?,
            function: rule.getattr(intern!(py, "function"))?.extract()?,
            slots: rule.getattr(intern!(py, "slots"))?.extract()?,
            is_mutable: rule.getattr(intern!(py, "is_mutable"))?.extract()?,
            latest: None,
        })
    }

    /// Returns how an instance is sent, and the function to call with it.
    fn choose<'py>(&mut self, object: &Bound<'py, PyAny>) -> (Method, Option<Bound<'py, PyAny>>) {
        // An immutable object that is repeated, such as a dtype or a time zone, is likely to occur in every item.
        if !self.is_mutable
            && self.latest.replace(object.clone().unbind()).is_some_and(|last| last.is(object))
        {
            return (Method::Constant, None);
        }
        (self.method, self.function.as_ref().map(|function| function.bind(object.py()).clone()))
    }
}

#[derive(Clone, Copy)]
enum Method {
    Constant,
    Reduce,
    /// The default reduction, with or without a `__dict__`.
    Instance {
        has_dict: bool,
    },
}

impl Method {
    fn of(name: &Bound<'_, PyAny>) -> PyResult<Self> {
        Ok(match name.cast::<PyString>()?.to_str()? {
            "constant" => Self::Constant,
            "reduce" => Self::Reduce,
            "attributes" => Self::Instance { has_dict: true },
            _ => Self::Instance { has_dict: false },
        })
    }
}

impl Reductions {
    pub(super) fn new(rules: Bound<'_, PyAny>) -> Self {
        Self { rules: rules.unbind(), classes: ObjectIndex::default(), class_rules: Vec::new() }
    }

    pub(super) fn forget_classes(&mut self, py: Python<'_>) {
        self.classes.clear(py);
        self.class_rules.clear();
    }

    fn rule(&mut self, object: &Bound<'_, PyAny>, class: &Bound<'_, PyAny>) -> PyResult<&mut ClassRule> {
        if let Some(position) = self.classes.find(class) {
            return Ok(&mut self.class_rules[position]);
        }
        let py = object.py();
        let rule = ClassRule::of(&self.rules.bind(py).call_method1(intern!(py, "rule"), (object,))?)?;
        if self.classes.len() == CACHED_MAX {
            self.forget_classes(py);
        }
        let position = self.classes.push(class.clone());
        self.class_rules.push(rule);
        Ok(&mut self.class_rules[position])
    }

    /// Returns whether the rules have called the class of an object immutable.
    pub(super) fn is_immutable(&mut self, object: &Bound<'_, PyAny>) -> bool {
        let position = self.classes.find(object.get_type().as_any());
        position.is_some_and(|position| !self.class_rules[position].is_mutable)
    }

    pub(super) fn pickle_constant(&self, object: &Bound<'_, PyAny>) -> PyResult<Box<[u8]>> {
        let py = object.py();
        let pickled =
            count_as_fixed(|| self.rules.bind(py).call_method1(intern!(py, "constant"), (object,)))?;
        Ok(pickled.cast::<PyBytes>()?.as_bytes().into())
    }
}

impl Encoder {
    pub(super) fn append_reduced(
        &mut self,
        object: Bound<'_, PyAny>,
        is_shared: bool,
        depth: u32,
    ) -> Option<()> {
        let py = object.py();
        let reductions = self.reductions.as_mut()?;
        self.is_reduced = true;
        if is_shared && let Some(position) = self.constants.find(&object) {
            return self.append_constant(object, position);
        }
        let class = object.get_type().into_any();
        if PICKLE_BUFFER.import(py, "pickle", "PickleBuffer").is_ok_and(|buffer| class.is(buffer)) {
            let appended = self.append_buffer(&object);
            return self.checked(appended)?;
        }
        let rule = match reductions.rule(&object, &class) {
            Ok(rule) => rule,
            Err(error) => return self.checked(Err(error)),
        };
        let (method, function) = rule.choose(&object);
        let slots = rule.slots.as_ref().map(|names| names.bind(py).clone());
        let is_mutable = rule.is_mutable;
        if is_shared && self.has_results && !is_mutable {
            if self.constants.has_seen(&object) {
                return self.append_new_constant(object);
            }
            self.constants.mark_seen(&object, 0);
        }
        let answer = function.map(|function| call::with_one(&function, &object)).transpose();
        let answer = self.checked(answer)?;
        match method {
            Method::Constant => self.append_new_constant(object),
            Method::Reduce => match answer?.cast_into::<PyTuple>() {
                Ok(reduced) => self.append_call(object, &reduced, is_mutable, is_shared, depth),
                // The reducer has returned the name of a global.
                Err(_) => self.append_new_constant(object),
            },
            Method::Instance { has_dict } => {
                self.bytes.push(INSTANCE);
                self.append(&class, 0, depth)?;
                match answer {
                    Some(arguments) => self.append_tuple(arguments.cast::<PyTuple>().ok()?, 0, depth)?,
                    None => self.begin(TUPLE, 0)?,
                }
                let attributes = if has_dict { Some(self.attributes(&object)?) } else { None };
                let slots = self.checked(slots.map(|names| filled_slots(&object, &names)).transpose())?;
                self.remember_created(object, is_mutable, is_shared)?;
                match attributes {
                    Some(attributes) => self.append_entries(&attributes, depth)?,
                    None => self.append_length(0)?,
                }
                self.append_slots(slots.as_deref().unwrap_or_default(), depth)
            }
        }
    }

    fn append_slots(&mut self, slots: &[Slot<'_>], depth: u32) -> Option<()> {
        self.append_length(slots.len())?;
        for (name, value) in slots {
            self.append(name, 0, depth)?;
            self.append(value, 2, depth)?;
        }
        Some(())
    }

    /// Returns an object's `__dict__`, unless the object overrides one of the methods that pickle calls.
    fn attributes<'py>(&mut self, object: &Bound<'py, PyAny>) -> Option<Bound<'py, PyAny>> {
        let py = object.py();
        // SAFETY: the object is alive. The call returns a new reference, or null with an exception set.
        let attributes = unsafe {
            Bound::from_owned_ptr_or_err(py, ffi::PyObject_GenericGetDict(object.as_ptr(), ptr::null_mut()))
        };
        let attributes = self.checked(attributes)?;
        // Objects that use the same dict are unpickled with copies of it, but those refer to the same values.
        self.may_be_shared |= references(&attributes) > 2;
        let dict = attributes.cast_exact::<PyDict>().ok()?;
        for name in [intern!(py, "__getstate__"), intern!(py, "__reduce_ex__")] {
            if dict.contains(name).unwrap_or(true) {
                return None;
            }
        }
        Some(attributes)
    }

    /// Writes the tuple that a reducer has returned.
    fn append_call(
        &mut self,
        object: Bound<'_, PyAny>,
        reduced: &Bound<'_, PyTuple>,
        is_mutable: bool,
        is_shared: bool,
        depth: u32,
    ) -> Option<()> {
        let py = object.py();
        let mut elements = reduced.iter_borrowed();
        let callable = elements.next().filter(|callable| callable.is_callable() && reduced.len() <= 6)?;
        let arguments = elements.next()?.cast::<PyTuple>().ok()?;
        if NEW_OBJECT.import(py, "copyreg", "__newobj__").is_ok_and(|new| callable.is(new)) {
            self.bytes.push(NEW);
            self.append(&*arguments.iter_borrowed().next()?, 0, depth)?;
            self.append_tuple(&arguments, 1, depth)?;
        } else {
            self.bytes.push(CALL);
            self.append(&callable, 0, depth)?;
            self.append_tuple(&arguments, 0, depth)?;
        }
        self.remember_created(object, is_mutable, is_shared)?;

        let mut next = || elements.next().filter(|element| !element.is_none());
        let state = next();
        let list_items = next();
        let dict_items = next();
        let state_setter = next().filter(|_| state.is_some());
        let parts = [
            (HAS_LIST_ITEMS, list_items),
            (HAS_DICT_ITEMS, dict_items),
            (HAS_STATE, state),
            (HAS_STATE_SETTER, state_setter),
        ];
        self.bytes.push(parts.iter().filter(|(_, part)| part.is_some()).map(|(flag, _)| flag).sum());
        for items in [list_items, dict_items].into_iter().flatten() {
            let items = self.checked(py.get_type::<PyList>().call1((items,)))?;
            self.append_list(LIST, &items, 1, depth)?;
        }
        for part in [state, state_setter].into_iter().flatten() {
            self.append(&part, 1, depth)?;
        }
        Some(())
    }

    fn append_new_constant(&mut self, object: Bound<'_, PyAny>) -> Option<()> {
        let reductions = self.reductions.as_ref()?;
        let position = self.constants.add(&object, || reductions.pickle_constant(&object));
        let position = self.checked(position)?;
        self.append_constant(object, position)
    }

    /// Writes a `pickle.PickleBuffer`. The rules may take a large one out of band.
    fn append_buffer(&mut self, buffer: &Bound<'_, PyAny>) -> PyResult<Option<()>> {
        let py = buffer.py();
        let lent = PyBuffer::<u8>::get(&buffer.call_method0(intern!(py, "raw"))?)?;
        let is_readonly = lent.readonly();
        let lent = LentBytes::new(lent)?;
        if lent.bytes().len() >= THRESHOLD
            && let Some(reductions) = &self.reductions
        {
            let view = reductions.rules.bind(py).call_method1(intern!(py, "take"), (buffer,))?;
            if !view.is_none() {
                self.buffers.push(view.unbind());
                self.buffer_bytes += lent.bytes().len();
                self.bytes.push(if is_readonly { READONLY_BUFFER } else { BUFFER });
                return Ok(Some(()));
            }
        }
        // The receiver numbers both of these, as it numbers every bytearray.
        self.memo.push(buffer.clone());
        if is_readonly {
            self.bytes.push(MEMO);
        }
        Ok(self.append_bytes(if is_readonly { BYTES } else { BYTEARRAY }, lent.bytes()))
    }
}

/// The name and the value of a slot.
type Slot<'py> = (Bound<'py, PyAny>, Bound<'py, PyAny>);

fn filled_slots<'py>(object: &Bound<'py, PyAny>, names: &Bound<'py, PyTuple>) -> PyResult<Vec<Slot<'py>>> {
    let mut slots = Vec::with_capacity(names.len());
    for name in names {
        if let Some(value) = object.getattr_opt(name.cast::<PyString>()?)? {
            slots.push((name, value));
        }
    }
    Ok(slots)
}
