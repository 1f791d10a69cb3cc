//! `derive(Dataclass)`: generates the code that converts a type to and from Python. It also generates the
//! declaration from which the type's Python module is built.

use proc_macro2::TokenStream;
use quote::{ToTokens as _, quote};
use syn::{Attribute, Error, LitStr, Result};

use crate::declaration::{Declaration, Field, Variant, documentation, option};

pub(crate) fn expand(declaration: &Declaration) -> Result<TokenStream> {
    let name = &declaration.name;
    let title = class_name(name, &declaration.attributes)?;
    let Some(module) = option(&declaration.attributes, "python", "module")? else {
        return Err(Error::new(name.span(), "#[python(module = \"…\")] is missing"));
    };
    let conversions = declaration.variants.iter().map(|variant| conversion(variant, &module));
    let (shown, read): (Vec<_>, Vec<_>) = conversions.collect::<Result<_>>()?;
    let classes = declaration.variants.iter().map(class).collect::<Result<Vec<_>>>()?;
    let docs = documentation(&declaration.attributes);
    let wanted = format!("{title} of {module}");
    let is_family = declaration.is_enumeration;
    Ok(quote! {
        #[automatically_derived]
        impl #name {
            /// The declaration from which the type's Python module is generated.
            pub const DECLARATION: coterie_core::base::declaration::PythonModule = coterie_core::base::declaration::PythonModule {
                module: #module,
                name: #title,
                docs: #docs,
                is_family: #is_family,
                classes: &[#(#classes),*],
            };
        }

        #[doc(hidden)]
        #[expect(clippy::crate_in_macro_def, reason = "the bindings are meant")]
        #[macro_export]
        macro_rules! #name { () => {
            #[automatically_derived]
            impl crate::words::PythonValue for #name {
                fn show<'py>(&self, py: pyo3::Python<'py>) -> pyo3::PyResult<pyo3::Bound<'py, pyo3::PyAny>> {
                    use pyo3::types::PyAnyMethods as _;
                    match self { #(#shown)* }
                }

                fn read(value: &pyo3::Bound<'_, pyo3::PyAny>) -> pyo3::PyResult<Self> {
                    Self::read_if(value)?.ok_or_else(|| crate::words::unexpected(value, #wanted))
                }

                fn read_if(value: &pyo3::Bound<'_, pyo3::PyAny>) -> pyo3::PyResult<Option<Self>> {
                    use pyo3::types::PyAnyMethods as _;
                    #(#read)*
                    Ok(None)
                }
            }
        } }
    })
}

/// Returns the code that converts a variant to Python, and the code that converts the variant back.
fn conversion(variant: &Variant, module: &str) -> Result<(TokenStream, TokenStream)> {
    let pattern = variant.pattern();
    let bindings = variant.fields.iter().map(|field| &field.binding);
    if option(&variant.attributes, "python", "itself")?.is_some() {
        let shown = quote!(#pattern => { #(crate::words::PythonValue::show(#bindings, py))* });
        let value = variant.value(std::iter::once(quote!(inner)));
        let read = quote!(if let Some(inner) = crate::words::PythonValue::read_if(value)? { return Ok(Some(#value)); });
        return Ok((shown, read));
    }
    let name = class_name(&variant.name, &variant.attributes)?;
    let shown = quote!(#pattern => {
        let class = crate::words::class!(py, #module, #name)?;
        let fields: [pyo3::Bound<'_, pyo3::PyAny>; _] = [#(crate::words::PythonValue::show(#bindings, py)?),*];
        crate::words::instance(class, pyo3::types::PyTuple::new(py, fields)?)
    });
    let names = variant.fields.iter().map(field_name).collect::<Result<Vec<_>>>()?;
    let value = variant.value(
        names
            .iter()
            .map(|name| quote!(crate::words::field(value, crate::cached::intern!(value.py(), #name))?)),
    );
    let read = quote! {
        if value.is_exact_instance(crate::words::class!(value.py(), #module, #name)?) {
            return Ok(Some(#value));
        }
    };
    Ok((shown, read))
}

/// Returns the code of the `PythonClass` for a variant.
fn class(variant: &Variant) -> Result<TokenStream> {
    let name = class_name(&variant.name, &variant.attributes)?;
    let docs = documentation(&variant.attributes);
    let is_itself = option(&variant.attributes, "python", "itself")?.is_some();
    let message = message(&variant.attributes);
    let formerly = option(&variant.attributes, "python", "formerly")?.unwrap_or_default();
    // Skip the fields of a wrapped type that has its own Python class, because that class documents them.
    let fields = variant.fields.iter().filter(|_| !is_itself).map(|field| {
        let name = field_name(field)?;
        let docs = documentation(&field.attributes);
        // Tokens are printed with spaces between them, as in `Option < NodeId >`.
        let of = field.of.to_token_stream().to_string().replace(' ', "");
        let default = default(field)?;
        Ok(quote!(coterie_core::base::declaration::PythonField { name: #name, docs: #docs, of: #of, default: #default }))
    });
    let fields = fields.collect::<Result<Vec<_>>>()?;
    Ok(quote! {
        coterie_core::base::declaration::PythonClass {
            name: #name, formerly: #formerly, docs: #docs, message: #message, is_itself: #is_itself, fields: &[#(#fields),*],
        }
    })
}

/// Returns a field's Python default. If none is declared, returns the value at which `derive(Line)` omits the field.
fn default(field: &Field) -> Result<String> {
    let line_option = |wanted: &str| option(&field.attributes, "line", wanted);
    Ok(match option(&field.attributes, "python", "default")? {
        Some(given) => given,
        None if line_option("usual")?.is_some() => "0".to_owned(),
        None if field.is_bool() && line_option("otherwise")?.is_none() => "False".to_owned(),
        None => String::new(),
    })
}

/// Returns the name of a class in Python, which may differ from the name in Rust.
fn class_name(name: &syn::Ident, attributes: &[Attribute]) -> Result<String> {
    Ok(option(attributes, "python", "name")?.unwrap_or_else(|| name.to_string()))
}

fn field_name(field: &Field) -> Result<String> {
    match (&field.member, option(&field.attributes, "python", "name")?) {
        (_, Some(name)) => Ok(name),
        (syn::Member::Named(name), None) => Ok(name.to_string()),
        (syn::Member::Unnamed(position), None) => {
            Err(Error::new(position.span, "#[python(name = \"…\")] is missing: Python's fields have names"))
        }
    }
}

/// Returns the message in thiserror's `#[error("…")]`, or an empty string.
fn message(attributes: &[Attribute]) -> String {
    let error = attributes.iter().find(|attribute| attribute.path().is_ident("error"));
    error.and_then(|error| error.parse_args::<LitStr>().ok()).map_or_default(|text| text.value())
}
