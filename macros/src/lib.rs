//! Derive macros for protocol types: messages, records, events, requests and answers. From a single Rust
//! declaration, a type gets its wire format ([`Wire`](macro@Wire)), its one-line text form
//! ([`Line`](macro@Line)) and its Python dataclass ([`Dataclass`](macro@Dataclass)).
//!
//! Only the bindings depend on PyO3, so `Dataclass` and `Settings` wrap their PyO3 code in a macro that is
//! named after the type. The bindings expand that macro.

#![forbid(unsafe_code)]

mod dataclass;
mod declaration;
mod describe;
mod line;
mod settings;
mod shielded;
mod wire;

use declaration::Declaration;
use proc_macro::TokenStream;

/// Derives the wire format of a type: the fields of a struct in order. For an enum, the variant's tag comes
/// first.
///
/// Each variant needs a `#[tag(N)]`. Never reuse a number for another variant.
#[proc_macro_derive(Wire, attributes(tag))]
pub fn wire(input: TokenStream) -> TokenStream {
    expand(input, wire::expand)
}

/// Derives the one-line text of a type (`Display`): the variant's name, then ` field=value` for each field.
///
/// A field that is `None` or empty is omitted. A field can have these options in `#[line(…)]`: `bare` omits
/// the field's name, `usual` omits the field if it is 0, and `hidden` always omits it.
/// `otherwise = "refused"` sets the text to print for a `bool` that is false.
#[proc_macro_derive(Line, attributes(line))]
pub fn line(input: TokenStream) -> TokenStream {
    expand(input, line::expand)
}

/// Derives the value that a trace holds for a type: the name of the struct or the variant, and its fields.
#[proc_macro_derive(Describe)]
pub fn describe(input: TokenStream) -> TokenStream {
    expand(input, |declaration| Ok(describe::expand(declaration)))
}

/// Derives a Python dataclass for a struct, or a family of dataclasses for an enum.
/// `#[python(module = "coterie.…")]` specifies their module. Values are converted in both directions. The
/// Python module is generated from the constant `DECLARATION`.
///
/// On a field, `#[python(name = "…")]` names a field that is unnamed in Rust, and `#[python(default = "…")]`
/// sets the Python default. On a type, `#[python(name = "…")]` sets the Python name, if it differs from the
/// Rust name. `#[python(formerly = "…")]` keeps a class's old name for stored pickles. On a variant with one field,
/// `#[python(itself)]` says that the field's type already has its own class, and that this class belongs to
/// the enum's family.
#[proc_macro_derive(Dataclass, attributes(python, error))]
pub fn dataclass(input: TokenStream) -> TokenStream {
    expand(input, dataclass::expand)
}

/// Derives the macro `Type!(settings, name, value)`, which sets the named field from a Python value. A new
/// setting in the struct therefore needs no binding code.
#[proc_macro_derive(Settings)]
pub fn settings(input: TokenStream) -> TokenStream {
    expand(input, |declaration| Ok(settings::expand(declaration)))
}

/// Turns each panic in a function, or in the functions of an `impl`, into an `InternalError` in Python. Must
/// be placed above `#[pyfunction]` or `#[pymethods]`.
#[proc_macro_attribute]
pub fn shielded(_: TokenStream, item: TokenStream) -> TokenStream {
    syn::parse(item).and_then(shielded::expand).unwrap_or_else(syn::Error::into_compile_error).into()
}

fn expand(input: TokenStream, derive: Derive) -> TokenStream {
    let declaration = syn::parse(input).and_then(Declaration::read);
    declaration.and_then(|it| derive(&it)).unwrap_or_else(syn::Error::into_compile_error).into()
}

type Derive = fn(&Declaration) -> syn::Result<proc_macro2::TokenStream>;
