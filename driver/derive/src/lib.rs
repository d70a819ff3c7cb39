//! The derive macros of `helenus-driver`, which re-exports them.

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::ext::IdentExt;
use syn::{
    Attribute, Data, DeriveInput, Error, Fields, Ident, LitStr, Path, Result, Type, parse_quote,
};

/// Binds the fields of a struct to the bind markers of the same names.
///
/// Every marker needs a field, and every field a marker. A field accepts the attributes
/// `#[helenus(rename = "column")]` and `#[helenus(skip)]`.
#[proc_macro_derive(SerializeRow, attributes(helenus))]
pub fn serialize_row(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand(input, Struct::serialize_row)
}

/// Reads the fields of a struct from the columns of the same names, and ignores other columns.
///
/// A field accepts the attributes `#[helenus(rename = "column")]` and `#[helenus(skip)]`, which
/// gives it its default value.
#[proc_macro_derive(DeserializeRow, attributes(helenus))]
pub fn deserialize_row(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand(input, Struct::deserialize_row)
}

/// Binds a struct to a user-defined type, or a newtype like the value inside it.
///
/// Fields that the struct lacks are null. The attributes are those of `SerializeRow`.
#[proc_macro_derive(SerializeValue, attributes(helenus))]
pub fn serialize_value(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand(input, Struct::serialize_value)
}

/// Reads a struct from a user-defined type, or a newtype like the value inside it.
///
/// Fields that the struct lacks are ignored. The attributes are those of `DeserializeRow`.
#[proc_macro_derive(DeserializeValue, attributes(helenus))]
pub fn deserialize_value(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand(input, Struct::deserialize_value)
}

fn expand(
    input: proc_macro::TokenStream,
    derive: fn(&Struct) -> Result<TokenStream>,
) -> proc_macro::TokenStream {
    let output = syn::parse(input).and_then(Struct::parse).and_then(|item| derive(&item));
    output.unwrap_or_else(Error::into_compile_error).into()
}

struct Struct {
    input: DeriveInput,
    /// The path of the driver's `codec` module.
    codec: TokenStream,
    /// The only field of a tuple struct.
    newtype: Option<Type>,
    fields: Vec<Field>,
    skipped: Vec<Ident>,
}

struct Field {
    ident: Ident,
    ty: Type,
    column: String,
}

fn own_attributes(attributes: &[Attribute]) -> impl Iterator<Item = &Attribute> {
    attributes.iter().filter(|attribute| attribute.path().is_ident("helenus"))
}

/// Returns the column of a field, or `None` if the field is skipped.
fn column_name(ident: &Ident, attributes: &[Attribute]) -> Result<Option<String>> {
    let mut name = ident.unraw().to_string();
    let mut is_skipped = false;
    for attribute in own_attributes(attributes) {
        attribute.parse_nested_meta(|meta| {
            if meta.path.is_ident("rename") {
                name = meta.value()?.parse::<LitStr>()?.value();
            } else if meta.path.is_ident("skip") {
                is_skipped = true;
            } else {
                return Err(meta.error("expected `rename = \"column\"` or `skip`"));
            }
            Ok(())
        })?;
    }
    Ok((!is_skipped).then_some(name))
}

impl Struct {
    fn parse(input: DeriveInput) -> Result<Self> {
        let mut driver: Path = parse_quote!(::helenus_driver);
        for attribute in own_attributes(&input.attrs) {
            attribute.parse_nested_meta(|meta| {
                if !meta.path.is_ident("crate") {
                    return Err(meta.error("expected `crate = path`"));
                }
                driver = meta.value()?.parse()?;
                Ok(())
            })?;
        }
        let Data::Struct(data) = &input.data else {
            return Err(Error::new_spanned(&input.ident, "expected a struct"));
        };
        if matches!(data.fields, Fields::Unnamed(_)) && data.fields.len() != 1 {
            return Err(Error::new_spanned(&input.ident, "expected a struct with named fields"));
        }
        let mut newtype = None;
        let mut fields: Vec<Field> = Vec::new();
        let mut skipped = Vec::new();
        for field in &data.fields {
            let Some(ident) = field.ident.clone() else {
                newtype = Some(field.ty.clone());
                continue;
            };
            let Some(column) = column_name(&ident, &field.attrs)? else {
                skipped.push(ident);
                continue;
            };
            if fields.iter().any(|other| other.column == column) {
                return Err(Error::new_spanned(ident, format!("two fields are named `{column}`")));
            }
            fields.push(Field { ident, ty: field.ty.clone(), column });
        }
        Ok(Self { input, codec: quote!(#driver::codec), newtype, fields, skipped })
    }

    fn reject_newtype(&self) -> Result<()> {
        if self.newtype.is_some() {
            return Err(Error::new_spanned(&self.input.ident, "a row needs named fields"));
        }
        Ok(())
    }

    fn serialize_row(&self) -> Result<TokenStream> {
        self.reject_newtype()?;
        let codec = &self.codec;
        let header = self.serialize_header(&quote!(SerializeRow));
        let values = self.named_values();
        let is_empty = self.fields.is_empty();
        Ok(quote! {
            #header {
                fn serialize_row(&self, row: &mut #codec::RowWriter<'_>) -> #codec::Result<()> {
                    row.push_named(#values)
                }

                fn has_no_values(&self) -> bool {
                    #is_empty
                }
            }
        })
    }

    fn serialize_value(&self) -> Result<TokenStream> {
        let codec = &self.codec;
        let header = self.serialize_header(&quote!(SerializeValue));
        let values = self.named_values();
        let body = match self.newtype {
            Some(_) => quote!(#codec::SerializeValue::serialize_value(&self.0, ty, out)),
            None => quote!(#codec::serialize_udt(#values, ty, out)),
        };
        Ok(quote! {
            #header {
                fn serialize_value(
                    &self,
                    ty: &#codec::ColumnType,
                    out: &mut ::std::vec::Vec<u8>,
                ) -> #codec::Result<#codec::Serialized> {
                    #body
                }
            }
        })
    }

    fn deserialize_row(&self) -> Result<TokenStream> {
        self.reject_newtype()?;
        let codec = &self.codec;
        let header = self.deserialize_header(&quote!(DeserializeRow));
        let check = self.check_fields();
        let read = self.read_fields();
        Ok(quote! {
            #header {
                fn check_columns(columns: &[#codec::ColumnSpec]) -> #codec::Result<()> {
                    #check
                }

                fn deserialize_row(row: &mut #codec::RowReader<'__page>) -> #codec::Result<Self> {
                    #read
                }
            }
        })
    }

    fn deserialize_value(&self) -> Result<TokenStream> {
        let codec = &self.codec;
        let header = self.deserialize_header(&quote!(DeserializeValue));
        let (check, read) = if let Some(inner) = &self.newtype {
            let inner = quote!(<#inner as #codec::DeserializeValue<'__page>>);
            (quote!(#inner::check_type(ty)), quote!(#inner::deserialize_value(ty, bytes).map(Self)))
        } else {
            let check = self.check_fields();
            let read = self.read_fields();
            (
                quote!(let columns = #codec::udt_fields(ty)?; #check),
                quote!(let mut row = #codec::RowReader::udt(ty, bytes)?; #read),
            )
        };
        Ok(quote! {
            #header {
                fn check_type(ty: &#codec::ColumnType) -> #codec::Result<()> {
                    #check
                }

                fn deserialize_value(
                    ty: &'__page #codec::ColumnType,
                    bytes: ::std::option::Option<&'__page [u8]>,
                ) -> #codec::Result<Self> {
                    #read
                }
            }
        })
    }

    fn serialize_header(&self, name: &TokenStream) -> TokenStream {
        let codec = &self.codec;
        let ident = &self.input.ident;
        let mut generics = self.input.generics.clone();
        for parameter in generics.type_params_mut() {
            parameter.bounds.push(parse_quote!(#codec::SerializeValue));
        }
        let (parameters, arguments, bounds) = generics.split_for_impl();
        quote! {
            #[automatically_derived]
            impl #parameters #codec::#name for #ident #arguments #bounds
        }
    }

    /// Declares `'__page`, the lifetime of the serialized data, from which the struct may borrow.
    fn deserialize_header(&self, name: &TokenStream) -> TokenStream {
        let codec = &self.codec;
        let ident = &self.input.ident;
        let mut generics = self.input.generics.clone();
        for parameter in generics.type_params_mut() {
            parameter.bounds.push(parse_quote!(#codec::DeserializeValue<'__page>));
        }
        let lifetimes = self.input.generics.lifetimes().map(|parameter| &parameter.lifetime);
        generics.params.insert(0, parse_quote!('__page: #(#lifetimes)+*));
        let (parameters, _, bounds) = generics.split_for_impl();
        let (_, arguments, _) = self.input.generics.split_for_impl();
        quote! {
            #[automatically_derived]
            impl #parameters #codec::#name<'__page> for #ident #arguments #bounds
        }
    }

    fn named_values(&self) -> TokenStream {
        let codec = &self.codec;
        let values = self.fields.iter().map(|Field { ident, column, .. }| {
            quote!((#column, &self.#ident as &dyn #codec::SerializeValue))
        });
        quote!(&[#(#values),*])
    }

    /// Returns statements that check the variable `columns`.
    fn check_fields(&self) -> TokenStream {
        let codec = &self.codec;
        let types = self.fields.iter().map(|field| &field.ty);
        let names = self.fields.iter().map(|field| &field.column);
        quote! {
            #(#codec::check_named::<#types>(columns, #names)?;)*
            ::std::result::Result::Ok(())
        }
    }

    /// Returns statements that read the struct from the variable `row`.
    fn read_fields(&self) -> TokenStream {
        let Self { codec, skipped, .. } = self;
        let idents = self.fields.iter().map(|field| &field.ident);
        let names: Vec<_> = self.fields.iter().map(|field| &field.column).collect();
        let values: Vec<_> = (0..names.len()).map(|index| format_ident!("value{index}")).collect();
        quote! {
            #(let mut #values = ::std::option::Option::None;)*
            while let ::std::option::Option::Some(column) = row.peek() {
                match column.name() {
                    #(#names => #values = ::std::option::Option::Some(row.read()?),)*
                    _ => _ = row.read_bytes()?,
                }
            }
            ::std::result::Result::Ok(Self {
                #(#idents: #values.ok_or_else(|| #codec::ConversionError::missing(#names))?,)*
                #(#skipped: ::std::default::Default::default(),)*
            })
        }
    }
}
