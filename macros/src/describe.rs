//! `derive(Describe)`: converts a value to a record with the names of its variant and its fields.

use proc_macro2::TokenStream;
use quote::{ToTokens as _, quote};

use crate::declaration::{Declaration, Variant};

pub(crate) fn expand(declaration: &Declaration) -> TokenStream {
    let name = &declaration.name;
    let patterns = declaration.variants.iter().map(Variant::pattern);
    let records = declaration.variants.iter().map(record);
    quote! {
        #[automatically_derived]
        impl coterie_core::base::describe::Describe for #name {
            fn describe(&self) -> coterie_core::base::wire::value::WireValue {
                match self { #(#patterns => #records,)* }
            }
        }
    }
}

fn record(variant: &Variant) -> TokenStream {
    let kind = variant.name.to_string();
    let names = variant.fields.iter().map(|field| field.member.to_token_stream().to_string());
    let bindings = variant.fields.iter().map(|field| &field.binding);
    quote!(coterie_core::base::describe::record(#kind, &[#((#names, #bindings)),*]))
}
