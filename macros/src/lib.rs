//! Derive macros for the messages, records, events, requests and answers of protocols. From one declaration
//! in Rust, a type gets its wire format ([`Wire`](macro@Wire)), its one-line text ([`Line`](macro@Line)) and
//! its dataclass in Python ([`Dataclass`](macro@Dataclass)).
//!
//! Only the bindings depend on PyO3. So `Dataclass` and `Settings` put their code for Python into a macro
//! with the type's name, which the bindings expand.

#![forbid(unsafe_code)]

mod dataclass;
mod declaration;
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
/// A field that is `None` or empty is left out. These options in `#[line(…)]` change how a field is written:
/// `bare` leaves out its name; `usual` also leaves out the value 0; `hidden` always leaves out the field;
/// `otherwise = "refused"` gives the text of a `bool` that is false.
#[proc_macro_derive(Line, attributes(line))]
pub fn line(input: TokenStream) -> TokenStream {
    expand(input, line::expand)
}

/// Derives the Python dataclass of a struct, or a family of dataclasses for an enum, in the module that
/// `#[python(module = "coterie.…")]` names. Values are converted in both directions. `DECLARATION` holds the
/// declaration from which the Python module is generated.
///
/// On a field, `#[python(name = "…")]` gives a name to a field that has none in Rust, and
/// `#[python(default = "…")]` gives the default in Python. On a type, `#[python(name = "…")]` is the name in
/// Python, if it differs from the name in Rust. `#[python(formerly = "…")]` keeps an earlier name of a class
/// as an alias. On a variant, `#[python(itself)]` says that its only field has a class of its own, which
/// belongs to the family.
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
