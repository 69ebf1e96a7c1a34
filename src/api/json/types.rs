//! Message descriptors for JSON conversion: types by name, with their fields in declaration order.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message;
use prost_types::DescriptorProto;
use prost_types::FieldDescriptorProto;
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto;
use prost_types::field_descriptor_proto::Label;

use crate::DESCRIPTORS;

/// Describes one message type.
#[derive(Debug)]
pub struct Type {
    pub name: String,
    /// The fields in declaration order.
    pub fields: Vec<Field>,
    /// The names of the message's oneofs.
    pub oneofs: Vec<String>,
}

#[derive(Debug)]
pub struct Field {
    pub number: u32,
    pub name: String,
    /// The camel case name, such as `rangeEnd`. The parser accepts both names.
    pub camel: String,
    pub kind: Kind,
    pub repeated: bool,
    /// The index of the field's oneof in [`Type::oneofs`].
    pub oneof: Option<usize>,
}

#[derive(Debug)]
pub enum Kind {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Text,
    Bytes,
    Enum(Vec<(String, i32)>),
    Message(usize),
}

impl Type {
    /// Finds a message by its full name.
    pub fn find(name: &str) -> Option<&'static Type> {
        let at = *TYPES.by_name.get(name)?;
        Some(&TYPES.all[at])
    }

    /// Returns the request and response types of a method, by a path such as `/etcdserverpb.KV/Put`.
    pub fn of_method(path: &str) -> Option<(&'static Type, &'static Type)> {
        let (request, response) = TYPES.methods.get(path)?;
        Some((Type::find(request)?, Type::find(response)?))
    }

    pub(super) fn at(index: usize) -> &'static Type {
        &TYPES.all[index]
    }

    /// Finds a field by either of its names.
    pub(super) fn named(&self, name: &[u8]) -> Option<(usize, &Field)> {
        let is = |field: &Field| field.camel.as_bytes() == name || field.name.as_bytes() == name;
        let mut fields = self.fields.iter().enumerate();
        fields.find(|(_, field)| is(field))
    }

    pub(super) fn numbered(&self, number: u32) -> Option<&Field> {
        self.fields.iter().find(|field| field.number == number)
    }
}

impl Kind {
    /// The name of the type in a `.proto` file.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Kind::Bool => "bool",
            Kind::Int32 => "int32",
            Kind::Int64 => "int64",
            Kind::Uint32 => "uint32",
            Kind::Uint64 => "uint64",
            Kind::Text => "string",
            Kind::Bytes => "bytes",
            Kind::Enum(_) => "enum",
            Kind::Message(_) => "message",
        }
    }
}

struct Types {
    all: Vec<Type>,
    by_name: HashMap<String, usize>,
    methods: HashMap<String, (String, String)>,
}

static TYPES: LazyLock<Types> = LazyLock::new(|| {
    let set =
        FileDescriptorSet::decode(DESCRIPTORS).expect("the build script writes valid descriptors");
    Types::new(&set)
});

type Enums<'a> = HashMap<String, Vec<(String, i32)>>;

impl Types {
    fn new(set: &FileDescriptorSet) -> Types {
        let (mut messages, mut enums, mut methods) = (Vec::new(), Enums::new(), HashMap::new());
        for file in &set.file {
            for declared in &file.enum_type {
                let name = format!("{}.{}", file.package(), declared.name());
                enums.insert(name, values(declared));
            }
            for message in &file.message_type {
                gather(file.package(), message, &mut messages, &mut enums);
            }
            for service in &file.service {
                for method in &service.method {
                    let (package, service) = (file.package(), service.name());
                    let path = format!("/{package}.{service}/{}", method.name());
                    let types = (full(method.input_type()), full(method.output_type()));
                    methods.insert(path, types);
                }
            }
        }
        let names = messages.iter().enumerate();
        let by_name: HashMap<_, _> = names.map(|(at, (name, _))| (name.clone(), at)).collect();
        let described = messages.iter();
        let all = described.map(|(name, message)| describe(name, message, &by_name, &enums));
        Types {
            all: all.collect(),
            by_name,
            methods,
        }
    }
}

/// Removes the leading dot of a fully qualified name.
fn full(name: &str) -> String {
    name.trim_start_matches('.').to_string()
}

fn values(declared: &prost_types::EnumDescriptorProto) -> Vec<(String, i32)> {
    let values = declared.value.iter();
    values
        .map(|value| (value.name().to_string(), value.number()))
        .collect()
}

/// Collects a message and its nested messages and enums.
fn gather<'a>(
    scope: &str,
    message: &'a DescriptorProto,
    messages: &mut Vec<(String, &'a DescriptorProto)>,
    enums: &mut Enums<'_>,
) {
    let name = format!("{scope}.{}", message.name());
    for declared in &message.enum_type {
        enums.insert(format!("{name}.{}", declared.name()), values(declared));
    }
    for inner in &message.nested_type {
        gather(&name, inner, messages, enums);
    }
    messages.push((name, message));
}

fn describe(
    name: &str,
    message: &DescriptorProto,
    by_name: &HashMap<String, usize>,
    enums: &Enums<'_>,
) -> Type {
    let field = |field: &FieldDescriptorProto| Field {
        number: field.number() as u32,
        name: field.name().to_string(),
        camel: field.json_name().to_string(),
        kind: kind(field, by_name, enums),
        repeated: field.label() == Label::Repeated,
        oneof: field.oneof_index.map(|index| index as usize),
    };
    let oneofs = message.oneof_decl.iter();
    Type {
        name: name.to_string(),
        fields: message.field.iter().map(field).collect(),
        oneofs: oneofs.map(|oneof| oneof.name().to_string()).collect(),
    }
}

fn kind(field: &FieldDescriptorProto, by_name: &HashMap<String, usize>, enums: &Enums<'_>) -> Kind {
    use field_descriptor_proto::Type as Wire;
    let named = full(field.type_name());
    match field.r#type() {
        Wire::Bool => Kind::Bool,
        Wire::Int32 => Kind::Int32,
        Wire::Int64 => Kind::Int64,
        Wire::Uint32 => Kind::Uint32,
        Wire::String => Kind::Text,
        Wire::Bytes => Kind::Bytes,
        Wire::Enum => Kind::Enum(enums[&named].clone()),
        Wire::Message => Kind::Message(by_name[&named]),
        // Other types occur only in peer messages, which are never converted to JSON.
        _ => Kind::Uint64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_have_two_names() {
        let range = Type::find("etcdserverpb.RangeRequest").expect("a message");
        for name in ["range_end", "rangeEnd"] {
            let (_, field) = range.named(name.as_bytes()).expect("a field");
            assert_eq!(field.number, 2);
        }
        assert!(range.named(b"Range_end").is_none());
        let checkpoint = Type::find("etcdserverpb.LeaseCheckpoint").expect("a message");
        assert!(checkpoint.named(b"remainingTTL").is_some());
    }

    /// JSON responses list their fields in the order of their numbers, so the `.proto` files must declare them in that
    /// order.
    #[test]
    fn declarations_are_in_the_order_of_numbers() {
        let etcds = |of: &&Type| !of.name.starts_with("kvpb.");
        for of in TYPES.all.iter().filter(etcds) {
            assert!(
                of.fields.is_sorted_by_key(|field| field.number),
                "{}",
                of.name
            );
            // The parser tracks the fields and oneofs it has seen in 64-bit masks.
            assert!(of.fields.len() <= 64 && of.oneofs.len() <= 64);
        }
    }
}
