//! `derive(Line)`: implements `Display`.

use proc_macro2::TokenStream;
use quote::quote;
use syn::Result;

use crate::declaration::{Declaration, Field, Variant, option};

pub(crate) fn expand(declaration: &Declaration) -> Result<TokenStream> {
    let name = &declaration.name;
    let lines = declaration.variants.iter().map(|variant| line(variant, declaration.is_enumeration));
    let lines = lines.collect::<Result<Vec<_>>>()?;
    Ok(quote! {
        #[automatically_derived]
        impl std::fmt::Display for #name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self { #(#lines)* }
            }
        }

        coterie_core::base::line::displayed!(#name);
    })
}

fn line(variant: &Variant, is_enumeration: bool) -> Result<TokenStream> {
    let title = if is_enumeration { variant.name.to_string() } else { String::new() };
    let pattern = variant.pattern();
    let fields = variant.fields.iter().map(field).collect::<Result<Vec<_>>>()?;
    Ok(quote! {
        #[allow(unused_variables, reason = "some fields are hidden")]
        #pattern => {
            #[allow(unused_mut, reason = "some variants have no fields")]
            let mut line = coterie_core::base::line::LineWriter::begin(f, #title)?;
            #(#fields)*
            Ok(())
        }
    })
}

fn field(field: &Field) -> Result<TokenStream> {
    let line_option = |wanted: &str| option(&field.attributes, "line", wanted);
    let binding = &field.binding;
    let name = match &field.member {
        syn::Member::Named(name) if line_option("bare")?.is_none() => name.to_string(),
        _ => String::new(),
    };
    if line_option("hidden")?.is_some() {
        return Ok(TokenStream::new());
    }
    if field.is_bool() {
        let otherwise = line_option("otherwise")?.unwrap_or_default();
        return Ok(quote!(line.word(if *#binding { #name } else { #otherwise })?;));
    }
    let written = quote!(line.field(#name, #binding)?;);
    if line_option("usual")?.is_some() { Ok(quote!(if *#binding != 0 { #written })) } else { Ok(written) }
}
