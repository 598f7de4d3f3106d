//! Checks the size bound of every command. The commands are generated from their serde
//! description, so a new command is covered without a change here.

use serde::de::value::{Error, MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{Error as _, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use crate::codec;
use crate::command::{Command, Envelope};

/// A deserializer that produces values with the longest encoding.
#[derive(Clone, Copy)]
struct Largest<'a> {
    /// The variant of the outermost enum.
    command: Option<usize>,
    /// The variant of every other enum, modulo its number of variants.
    variant: usize,
    /// The length of lists and strings at each depth. Deeper ones have one element.
    lengths: &'a [usize],
}

impl Largest<'_> {
    fn length(self) -> usize {
        self.lengths.first().copied().unwrap_or(1)
    }
}

impl IntoDeserializer<'_> for Largest<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Defines deserializer methods, given their argument types and results.
macro_rules! methods {
    ($this:ident, $visitor:ident; $($method:ident($($argument:tt: $type:ty),*) => $value:expr,)*) => {
        $(fn $method<V: Visitor<'de>>($this, $($argument: $type,)* $visitor: V) -> Result<V::Value, Error> {
            $value
        })*
    };
}

impl<'de> Deserializer<'de> for Largest<'_> {
    type Error = Error;

    methods! { self, visitor;
        deserialize_any() => visitor.visit_unit(),
        deserialize_bool() => visitor.visit_bool(true),
        deserialize_u8() => visitor.visit_u8(u8::MAX),
        deserialize_u16() => visitor.visit_u16(u16::MAX),
        deserialize_u32() => visitor.visit_u32(u32::MAX),
        deserialize_u64() => visitor.visit_u64(u64::MAX),
        deserialize_i32() => visitor.visit_i32(i32::MIN),
        deserialize_i64() => visitor.visit_i64(i64::MIN),
        deserialize_string() => visitor.visit_string("x".repeat(self.length())),
        deserialize_byte_buf() => self.deserialize_seq(visitor),
        deserialize_option() => visitor.visit_some(self),
        deserialize_newtype_struct(_: &str) => visitor.visit_newtype_struct(self),
        deserialize_tuple(count: usize) => visitor.visit_seq(SeqDeserializer::new(std::iter::repeat_n(self, count))),
        deserialize_struct(_: &str, fields: &[&str]) => self.deserialize_tuple(fields.len(), visitor),
        deserialize_map() => match (&visitor as &dyn serde::de::Expected).to_string().as_str() {
            "a map" => visitor.visit_map(MapDeserializer::new(std::iter::once((self, self)))),
            // The fields of a struct variant: the visitor takes as many as it needs.
            _ => self.deserialize_tuple(usize::MAX, visitor),
        },
        deserialize_seq() => {
            let element = Largest { lengths: self.lengths.get(1..).unwrap_or_default(), ..self };
            element.deserialize_tuple(self.length(), visitor)
        },
        deserialize_enum(_: &str, variants: &[&str]) => {
            let name = variants.get(self.command.unwrap_or(self.variant % variants.len()));
            let variant = (*name.ok_or_else(|| Error::custom(NO_SUCH_COMMAND))?, Largest { command: None, ..self });
            visitor.visit_enum(MapAccessDeserializer::new(MapDeserializer::new(std::iter::once(variant))))
        },
    }

    forward_to_deserialize_any!(i8 i16 f32 f64 char str bytes unit unit_struct tuple_struct identifier ignored_any);
}

const NO_SUCH_COMMAND: &str = "no such command";

fn assert_bounded(envelope: &Envelope) {
    let (bytes, bound) = (
        codec::encode(crate::format::Format::LogEntry.newest(), envelope).len(),
        envelope.command.facts().encoded_bytes_max,
    );
    assert!(bytes <= bound, "{bytes} > {bound}: {:.300}", format!("{:?}", envelope.command));
}

#[test]
fn encoded_size_of_every_command_is_within_its_bound() {
    const LENGTHS: [&[usize]; 8] =
        [&[255], &[2000], &[2000, 0], &[100, 255], &[2, 2000], &[1, 100, 255], &[1, 2, 2000], &[1, 2000, 0]];
    for command in 0.. {
        let generate = |variant, lengths| Envelope::deserialize(Largest { command: Some(command), variant, lengths });
        if let Err(error) = generate(0, &[][..]) {
            assert_eq!(error.to_string(), NO_SUCH_COMMAND);
            assert!(command > 0);
            return;
        }
        // Lengths that make a name invalid generate no command.
        let envelopes = (0..12).flat_map(|variant| LENGTHS.map(|lengths| generate(variant, lengths))).flatten();
        envelopes.for_each(|envelope| assert_bounded(&envelope));
    }
}

/// The generator gives all enums the same variant number, so it misses this combination.
#[test]
fn commit_with_appends_and_explicit_times_is_within_its_bound() {
    let largest = |variant| Largest { command: None, variant, lengths: &[1024, 0] };
    let mut commit = super::Commit::deserialize(largest(2)).unwrap();
    commit.files.iter_mut().for_each(|file| file.change = Deserialize::deserialize(largest(1)).unwrap());
    assert!(commit.files[0].content.appends());
    assert_bounded(&Envelope { command: Command::Commit(commit), ..Envelope::deserialize(largest(0)).unwrap() });
}

/// The generator gives a map only one entry.
#[test]
fn full_table_of_projects_is_within_its_bound_and_fits_in_an_entry() {
    let largest = Largest { command: None, variant: 4, lengths: &[crate::limits::TENANT_NAME_BYTES_MAX] };
    let row = crate::project::Project::deserialize(largest).unwrap();
    let mut table = crate::project::Projects::deserialize(largest).unwrap();
    table.rows.extend(
        (0..crate::limits::PROJECTS_MAX as u64).map(|n| (crate::project::ProjectId(u64::MAX - n), row.clone())),
    );
    let command = Command::SetProjects(Box::new(table));
    assert!(command.facts().encoded_bytes_max <= crate::limits::ENTRY_BYTES_MAX);
    assert_bounded(&Envelope { op: Deserialize::deserialize(largest).unwrap(), acked: 0, command });
}
