//! Descriptions of Rust types, produced by `derive(Dataclass)`. `tests/rust/declarations.rs` generates Python
//! modules from them.

/// A Rust type that maps to one Python class, or to a family of classes (one for each enum variant).
#[derive(Clone, Copy, Debug)]
pub struct PythonModule {
    /// The Python module.
    pub module: &'static str,
    /// The type's name. For an enum, this is the name of the variants' common base class.
    pub name: &'static str,
    /// The type's Rust documentation.
    pub docs: &'static str,
    /// Whether the type is an enum, with a class for each variant.
    pub is_family: bool,
    /// The classes.
    pub classes: &'static [PythonClass],
}

/// A dataclass.
#[derive(Clone, Copy, Debug)]
pub struct PythonClass {
    /// The name of the class.
    pub name: &'static str,
    /// The class's name in an earlier release, or empty if there is none. The old name remains as an alias.
    pub formerly: &'static str,
    /// The Rust documentation of the class.
    pub docs: &'static str,
    /// If the class is an error, its message template, with field names in braces.
    pub message: &'static str,
    /// Whether the variant only wraps a type that has its own Python class (`#[python(itself)]`).
    pub is_itself: bool,
    /// The fields of the class.
    pub fields: &'static [PythonField],
}

/// A field of a dataclass.
#[derive(Clone, Copy, Debug)]
pub struct PythonField {
    /// The field's name.
    pub name: &'static str,
    /// The field's Rust documentation.
    pub docs: &'static str,
    /// The field's Rust type, without spaces.
    pub of: &'static str,
    /// The field's default in Python; empty if there is none.
    pub default: &'static str,
}
