//! Finds the descriptors of messages, which give the names and types of their fields.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

/// The encoded descriptors of etcd's API.
const DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("json");

/// Decoded at the first use, so that a command without JSON output does not pay for it.
static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(DESCRIPTORS).expect("the build script writes valid descriptors")
});

/// Finds a message by its full name.
pub(crate) fn find_message(name: &str) -> Option<MessageDescriptor> {
    POOL.get_message_by_name(name)
}

/// Finds a method by a path such as `/etcdserverpb.KV/Put`.
pub fn find_method(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let service = POOL.get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd lists the fields of a message in the order of their declaration, and kv in the order of their numbers.
    #[test]
    fn declarations_are_in_the_order_of_numbers() {
        for of in POOL.all_messages() {
            let declared = of.descriptor_proto();
            let is_sorted = declared.field.is_sorted_by_key(|field| field.number());
            assert!(is_sorted, "{}", of.full_name());
            // The parser tracks the fields and oneofs it has seen in 64-bit masks.
            assert!(declared.field.len() <= 64 && declared.oneof_decl.len() <= 64);
        }
    }
}
