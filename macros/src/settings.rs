//! `derive(Settings)`: sets the fields of a struct from Python values, by name.

use proc_macro2::TokenStream;
use quote::quote;

use crate::declaration::Declaration;

pub(crate) fn expand(declaration: &Declaration) -> TokenStream {
    let name = &declaration.name;
    let fields = declaration.variants.iter().flat_map(|variant| &variant.fields);
    let members = fields.map(|field| &field.member);
    quote! {
        #[doc(hidden)]
        #[macro_export]
        macro_rules! #name { ($settings:ident, $name:expr, $value:expr) => {
            match $name {
                #(stringify!(#members) => $settings.#members = Setting::read($value)?,)*
                unknown => return Err(pyo3::exceptions::PyKeyError::new_err(unknown.to_owned())),
            }
        } }
    }
}
