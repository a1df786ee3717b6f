//! Decodes what `rmp_serde::to_vec_named` wrote: log entries, snapshot rows, orders and the records on a LUN.
//!
//! `rmp_serde`'s own decoder compiles a case for every kind of value into the code of every type, which made it a sixth
//! of the program (docs/adr/0021). This one asks `rmp` for the one kind that a type expects. It therefore does not read
//! a struct that was written as an array.

use rmp::Marker;
use rmp::decode;
use serde::de;
use serde::de::DeserializeOwned;
use serde::de::DeserializeSeed;
use serde::de::Error as _;
use serde::de::Visitor;
use serde::de::value::BorrowedStrDeserializer;

pub use serde::de::value::Error;

/// The deepest nesting of arrays and maps, so that damaged data cannot overflow the stack. Our types nest far less.
const DEPTH_MAX: u32 = 128;

/// Decodes the first value in `bytes`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    T::deserialize(&mut Decoder { rest: bytes, depth: 0 })
}

struct Decoder<'de> {
    rest: &'de [u8],
    depth: u32,
}

#[cold]
fn expected(what: &str) -> Error {
    Error::custom(format_args!("expected {what}"))
}

// These are not generic, and must not be copied into their thousands of callers.
impl<'de> Decoder<'de> {
    fn next_marker(&self) -> Option<Marker> {
        self.rest.first().copied().map(Marker::from_u8)
    }

    #[inline(never)]
    fn skip_nil(&mut self) -> bool {
        self.next_marker() == Some(Marker::Null) && decode::read_nil(&mut self.rest).is_ok()
    }

    #[inline(never)]
    fn unsigned(&mut self) -> Result<u64, Error> {
        decode::read_int(&mut self.rest).map_err(|_| expected("a number that is not negative"))
    }

    #[inline(never)]
    fn text(&mut self) -> Result<&'de str, Error> {
        let length = decode::read_str_len(&mut self.rest).map_err(|_| expected("a string"))?;
        let bytes = self.rest.split_off(..length as usize).ok_or_else(|| expected("the rest of a string"))?;
        str::from_utf8(bytes).map_err(|_| expected("a string in UTF-8"))
    }

    #[inline(never)]
    fn begin_array(&mut self) -> Result<Items<'_, 'de>, Error> {
        let length = decode::read_array_len(&mut self.rest).map_err(|_| expected("an array"))?;
        self.begin_items(length)
    }

    #[inline(never)]
    fn begin_map(&mut self) -> Result<Items<'_, 'de>, Error> {
        let length = decode::read_map_len(&mut self.rest).map_err(|_| expected("a map"))?;
        self.begin_items(length)
    }

    fn begin_items(&mut self, left: u32) -> Result<Items<'_, 'de>, Error> {
        if self.depth == DEPTH_MAX {
            return Err(expected("less nesting"));
        }
        self.depth += 1;
        Ok(Items { decoder: self, left })
    }

    /// A variant without content is its name. Any other is a map from its name to its content.
    #[inline(never)]
    fn begin_variant(&mut self) -> Result<Variant<'_, 'de>, Error> {
        let has_content = self.next_marker() == Some(Marker::FixMap(1));
        if has_content {
            self.rest.split_off_first();
        }
        let name = self.text()?;
        Ok(Variant { decoder: self, name, has_content })
    }
}

macro_rules! forward_to {
    ($target:ident: $($method:ident)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.$target(visitor)
        }
    )+};
}

impl<'de> de::Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    /// Few types need this, so the library decodes them.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut library = rmp_serde::Deserializer::new(&mut self.rest);
        library.set_max_depth(DEPTH_MAX as usize);
        library.deserialize_any(visitor).map_err(Error::custom)
    }

    serde::forward_to_deserialize_any! { bool i8 i16 i32 i64 f32 f64 char bytes byte_buf unit ignored_any }
    forward_to!(deserialize_u64: deserialize_u8 deserialize_u16 deserialize_u32);
    forward_to!(deserialize_str: deserialize_string deserialize_identifier);

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(self.unsigned()?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(self.text()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.skip_nil() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut items = self.begin_array()?;
        let value = visitor.visit_seq(&mut items)?;
        items.end()?;
        Ok(value)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut items = self.begin_map()?;
        let value = visitor.visit_map(&mut items)?;
        items.end()?;
        Ok(value)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        visitor.visit_enum(self.begin_variant()?)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        self.begin_array()?.end()?;
        visitor.visit_unit()
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }
}

/// The elements of an array, or the entries of a map.
struct Items<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    left: u32,
}

impl Items<'_, '_> {
    #[inline(never)]
    fn end(self) -> Result<(), Error> {
        self.decoder.depth -= 1;
        if self.left == 0 { Ok(()) } else { Err(expected("fewer items")) }
    }
}

impl<'de> de::SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        // A damaged length must not reserve memory: each item has at least one byte.
        Some(self.decoder.rest.len().min(self.left as usize))
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(&mut *self.decoder)
    }
}

struct Variant<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    name: &'de str,
    has_content: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn content(self) -> Result<&'a mut Decoder<'de>, Error> {
        if self.has_content { Ok(self.decoder) } else { Err(expected("a variant with content")) }
    }
}

impl<'de> de::EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        let variant = seed.deserialize(BorrowedStrDeserializer::<Error>::new(self.name))?;
        Ok((variant, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        if !self.has_content || self.decoder.skip_nil() { Ok(()) } else { Err(expected("a variant without content")) }
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_seq(self.content()?, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_map(self.content()?, visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde::Deserialize;
    use serde::Serialize;
    use std::collections::BTreeMap;
    use uuid::Uuid;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Empty;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Flags {
        on: bool,
        offset: i64,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Flattened {
        name: String,
        #[serde(flatten)]
        flags: Flags,
    }

    /// Has each shape of serde's data model that our types use.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Sample {
        Unit,
        Nothing(Empty, ()),
        Tuple(u8, u64, [u8; 3]),
        Struct { id: Uuid, limit: Option<u32>, names: BTreeMap<u16, String> },
        Flattened(Flattened),
        Nested(Vec<Sample>),
    }

    fn sample() -> impl Strategy<Value = Sample> {
        let names = prop::collection::btree_map(any::<u16>(), ".{0,40}", 0..20);
        let leaf = prop_oneof![
            Just(Sample::Unit),
            Just(Sample::Nothing(Empty, ())),
            any::<(u8, u64, [u8; 3])>().prop_map(|(small, large, bytes)| Sample::Tuple(small, large, bytes)),
            (any::<u128>(), any::<Option<u32>>(), names).prop_map(|(id, limit, names)| Sample::Struct {
                id: Uuid::from_u128(id),
                limit,
                names
            }),
            any::<(String, bool, i64)>()
                .prop_map(|(name, on, offset)| Sample::Flattened(Flattened { name, flags: Flags { on, offset } })),
        ];
        leaf.prop_recursive(3, 30, 18, |inner| prop::collection::vec(inner, 0..18).prop_map(Sample::Nested))
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_value_round_trips_and_no_part_of_it_decodes(value in sample(), cut in any::<prop::sample::Index>()) {
            let bytes = rmp_serde::to_vec_named(&value).unwrap();
            prop_assert_eq!(decode::<Sample>(&bytes), Ok(value));
            prop_assert!(decode::<Sample>(&bytes[..cut.index(bytes.len())]).is_err());
        }

        #[test]
        fn damaged_data_is_rejected_or_read_as_the_library_reads_it(
            value in sample(),
            place in any::<prop::sample::Index>(),
            byte in any::<u8>(),
        ) {
            let mut bytes = rmp_serde::to_vec_named(&value).unwrap();
            *place.get_mut(&mut bytes) = byte;
            if let Ok(decoded) = decode::<Sample>(&bytes) {
                prop_assert_eq!(rmp_serde::from_slice::<Sample>(&bytes).ok(), Some(decoded));
            }
        }
    }

    #[test]
    fn a_field_of_a_newer_version_is_skipped_and_its_variant_is_named() {
        #[derive(Serialize)]
        struct Newer {
            on: bool,
            added: Sample,
            offset: i64,
        }
        let newer = Newer { on: true, added: Sample::Nested(vec![Sample::Tuple(1, 2, [3; 3])]), offset: -5 };
        assert_eq!(decode(&rmp_serde::to_vec_named(&newer).unwrap()), Ok(Flags { on: true, offset: -5 }));
        let error = decode::<Sample>(&rmp_serde::to_vec_named("Added").unwrap()).unwrap_err();
        assert!(error.to_string().contains("unknown variant `Added`"), "{error}");
    }

    #[test]
    fn endless_nesting_is_an_error() {
        let level = rmp_serde::to_vec_named(&Sample::Nested(vec![Sample::Unit])).unwrap();
        let opening = level.strip_suffix(b"\xa4Unit").unwrap();
        assert_eq!(decode::<Sample>(&opening.repeat(100_000)), Err(expected("less nesting")));
    }
}
