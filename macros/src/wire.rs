//! `derive(Wire)`: `Encode` and `Decode`.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Error, LitInt, Result};

use crate::declaration::{Declaration, Variant};

pub(crate) fn expand(declaration: &Declaration) -> Result<TokenStream> {
    let name = &declaration.name;
    let (encode, size, decode) = if declaration.is_enumeration {
        enumeration(declaration)?
    } else {
        structure(&declaration.variants[0])
    };
    Ok(quote! {
        #[automatically_derived]
        impl coterie_core::base::wire::Encode for #name {
            #[inline]
            fn encode(&self, out: &mut Vec<u8>) { #encode }
        }

        #[automatically_derived]
        impl coterie_core::base::wire::Decode for #name {
            const SIZE_MIN: usize = #size;

            #[inline]
            fn decode(input: &mut coterie_core::base::wire::WireReader) -> Result<Self, coterie_core::base::wire::Malformed> { #decode }
        }
    })
}

fn structure(fields: &Variant) -> (TokenStream, TokenStream, TokenStream) {
    let (pattern, encode, value) = (fields.pattern(), encode(fields), decode(fields));
    let types = fields.fields.iter().map(|field| &field.of);
    let size = quote!(0 #(+ <#types as coterie_core::base::wire::Decode>::SIZE_MIN)*);
    (quote!(let #pattern = self; #encode), size, quote!(Ok(#value)))
}

fn enumeration(declaration: &Declaration) -> Result<(TokenStream, TokenStream, TokenStream)> {
    let (mut tags, mut written, mut read) = (Vec::new(), Vec::new(), Vec::new());
    for variant in &declaration.variants {
        let tag = variant.attributes.iter().find(|attribute| attribute.path().is_ident("tag"));
        let tag: LitInt =
            tag.ok_or_else(|| Error::new(variant.name.span(), "#[tag(…)] is missing"))?.parse_args()?;
        let number: u8 = tag.base10_parse()?;
        if tags.contains(&number) {
            return Err(Error::new(tag.span(), "another variant has this tag"));
        }
        tags.push(number);
        let (pattern, encode, value) = (variant.pattern(), encode(variant), decode(variant));
        written.push(quote!(#pattern => { out.push(#number); #encode }));
        read.push(quote!(#number => Ok(#value)));
    }
    let wanted = format!("the tag of a {} before this", declaration.name);
    let decode = quote!(match input.u8()? { #(#read,)* _ => Err(input.malformed(#wanted)) });
    // `SIZE_MIN` only has to be a lower bound of the size, so it counts just the tag.
    Ok((quote!(match self { #(#written)* }), quote!(1), decode))
}

fn encode(variant: &Variant) -> TokenStream {
    let bindings = variant.fields.iter().map(|field| &field.binding);
    quote!(#(coterie_core::base::wire::Encode::encode(#bindings, out);)*)
}

fn decode(variant: &Variant) -> TokenStream {
    let field = quote!(coterie_core::base::wire::Decode::decode(input)?);
    // Rust evaluates the fields of a struct expression in source order, so they are decoded in wire order.
    variant.value(&vec![field; variant.fields.len()])
}
