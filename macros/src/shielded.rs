//! `#[shielded]`: keeps panics from leaving the functions that Python calls.

use quote::quote;
use syn::{Error, ImplItem, Item, Result, ReturnType, Signature, Type, parse_quote};

/// Wraps a function, or each function of an `impl`, so that a panic becomes a Python exception.
pub(crate) fn expand(item: Item) -> Result<proc_macro2::TokenStream> {
    match item {
        Item::Fn(mut function) => {
            shield(&mut function.sig, &mut function.block);
            Ok(quote!(#function))
        }
        Item::Impl(mut block) => {
            for item in &mut block.items {
                if let ImplItem::Fn(method) = item {
                    shield(&mut method.sig, &mut method.block);
                }
            }
            Ok(quote!(#block))
        }
        other => Err(Error::new_spanned(other, "only a function or an impl can be shielded")),
    }
}

fn shield(signature: &mut Signature, body: &mut syn::Block) {
    // `__traverse__` is not wrapped, because the garbage collector calls it and allows no exceptions.
    // A `const` function is not wrapped either, because it only reads a field.
    if signature.ident == "__traverse__" || signature.constness.is_some() {
        return;
    }
    let output: Type = match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => (**output).clone(),
    };
    if let Type::Path(named) = &output
        && named.path.segments.last().is_some_and(|last| last.ident == "PyResult")
    {
        *body = parse_quote!({ crate::guard::shielded(|| #body) });
        return;
    }
    // Change the return type to `PyResult`, so that even an infallible function can return a panic as an error.
    signature.output = parse_quote!(-> pyo3::PyResult<#output>);
    // Wrap the body in an inner closure, so that a `return` or `?` in it does not bypass the `Ok`.
    *body = parse_quote!({ crate::guard::shielded(|| ::core::result::Result::Ok((|| -> #output #body)())) });
}
