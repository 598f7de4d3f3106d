//! A deserializer that reads no input. It makes up values, and notes the layout of each type.
//!
//! A layout is one line for each struct and each variant: its name, and its fields in order. Fields
//! that take no bytes are left out, so a field of a later level is not in the line.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::value::{Error, U32Deserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};

/// The lines of a type and of all types inside it.
pub fn layout<T: DeserializeOwned>() -> BTreeSet<String> {
    let mut tracer = Tracer::default();
    loop {
        let before = tracer.finished_variants;
        T::deserialize(&mut tracer).expect("a value can be made up");
        if tracer.finished_variants == before {
            return tracer.lines;
        }
    }
}

type OpenEnums = Vec<(&'static str, usize)>;

#[derive(Default)]
struct Tracer {
    lines: BTreeSet<String>,
    /// The type of the value that was made last.
    last: String,
    /// The enums that are being made, each with its variant.
    open: OpenEnums,
    /// For each enum inside the `open` ones: its first variant that is not finished. A variant is
    /// finished when all variants of the enums inside it are.
    next_variants: BTreeMap<(OpenEnums, &'static str), usize>,
    finished_variants: usize,
}

impl Tracer {
    /// Makes a sequence of values. Returns the types of those that take bytes, with their `names`.
    fn fields<'de, V: Visitor<'de>>(
        &mut self,
        count: usize,
        names: &[&str],
        visitor: V,
    ) -> Result<(V::Value, String), Error> {
        let mut fields = Fields { tracer: self, left: count, types: Vec::new() };
        let value = visitor.visit_seq(&mut fields)?;
        let stored = fields.types.into_iter().enumerate().filter(|(_, kind)| !kind.is_empty());
        let named = stored.map(|(at, kind)| names.get(at).map_or(kind.clone(), |name| format!("{name}: {kind}")));
        Ok((value, named.collect::<Vec<_>>().join(", ")))
    }

    fn note<T>(&mut self, name: &str, (value, fields): (T, String)) -> T {
        self.lines.insert(format!("{name}({fields})"));
        self.last = name.to_owned();
        value
    }
}

macro_rules! primitives {
    ($($method:ident $visit:ident $name:literal $value:expr;)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.last = $name.to_owned();
            visitor.$visit($value)
        })*
    };
}

impl<'de> Deserializer<'de> for &mut Tracer {
    type Error = Error;

    primitives! {
        deserialize_bool visit_bool "bool" true;
        deserialize_u8 visit_u8 "u8" b'a';
        deserialize_u16 visit_u16 "u16" 1;
        deserialize_u32 visit_u32 "u32" 1;
        deserialize_u64 visit_u64 "u64" 1;
        deserialize_i32 visit_i32 "i32" 1;
        deserialize_i64 visit_i64 "i64" 1;
        deserialize_str visit_str "String" "a";
        deserialize_string visit_str "String" "a";
        deserialize_bytes visit_bytes "[u8]" b"user.a";
        deserialize_byte_buf visit_bytes "[u8]" b"user.a";
    }

    serde::forward_to_deserialize_any!(i8 i16 f32 f64 char identifier ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(de::Error::custom("the tracer does not know this type"))
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.last.clear();
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        Ok(self.note(name, (visitor.visit_unit()?, String::new())))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_some(&mut *self)?;
        self.last = format!("Option<{}>", self.last);
        Ok(value)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_newtype_struct(&mut *self)?;
        Ok(self.note(name, (value, self.last.clone())))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (value, element) = self.fields(1, &[], visitor)?;
        self.last = format!("[{element}]");
        Ok(value)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut fields = Fields { tracer: self, left: 2, types: Vec::new() };
        let value = visitor.visit_map(&mut fields)?;
        self.last = format!("[({})]", fields.types.join(", "));
        Ok(value)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        let (value, elements) = self.fields(count, &[], visitor)?;
        self.last = format!("({elements})");
        Ok(value)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(count, &[], visitor).map(|made| self.note(name, made))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(names.len(), names, visitor).map(|made| self.note(name, made))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let (key, before) = ((self.open.clone(), name), self.finished_variants);
        // The first variant ends a recursion.
        let count = if self.open.iter().any(|(open, _)| *open == name) { 1 } else { variants.len() };
        let next = self.next_variants.get(&key).copied().unwrap_or_default();
        let index = next % count;
        self.open.push((name, index));
        let label = format!("{name} {index:02} {}", variants[index]);
        let value = visitor.visit_enum(Variant { tracer: self, index: index as u32, label })?;
        self.open.pop();
        if next < count && self.finished_variants == before {
            self.next_variants.insert(key, next + 1);
            self.finished_variants += 1;
        }
        self.last = name.to_owned();
        Ok(value)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Fields<'a> {
    tracer: &'a mut Tracer,
    left: usize,
    types: Vec<String>,
}

impl<'de> de::SeqAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        let value = seed.deserialize(&mut *self.tracer)?;
        self.types.push(self.tracer.last.clone());
        Ok(Some(value))
    }
}

impl<'de> de::MapAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        Ok(de::SeqAccess::next_element_seed(self, seed)?.expect("each key has a value"))
    }
}

struct Variant<'a> {
    tracer: &'a mut Tracer,
    index: u32,
    label: String,
}

impl<'de> de::EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(U32Deserializer::<Error>::new(self.index))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.tracer.note(&self.label, (Ok(()), String::new()))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        let value = seed.deserialize(&mut *self.tracer)?;
        Ok(self.tracer.note(&self.label, (value, self.tracer.last.clone())))
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.tracer.fields(count, &[], visitor).map(|made| self.tracer.note(&self.label, made))
    }

    fn struct_variant<V: Visitor<'de>>(self, names: &'static [&'static str], visitor: V) -> Result<V::Value, Error> {
        self.tracer.fields(names.len(), names, visitor).map(|made| self.tracer.note(&self.label, made))
    }
}
