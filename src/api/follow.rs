//! Counts the list items in a step of `kv adopt follow` before it is decoded. An item of two bytes grows fiftyfold.

use super::kvpb::FollowRecord;
use super::txn::next_bytes;

/// Maximum number of items in a step. A record of a large revision has at least 15 bytes, so a real step reaches its
/// size limit first.
const MAX_ITEMS: usize = 2_500_000;

/// The numbers of the fields in `FollowRequest` that hold lists.
const CHANGES: u32 = 4;
const LEASES: u32 = 5;
const USERS: u32 = 6;

/// Estimates the memory that decoding adds to a `FollowRequest`. Returns `None` if it has too many items.
pub fn decoded_bytes(mut request: &[u8]) -> Option<usize> {
    let mut left = MAX_ITEMS;
    while let Some((tag, step)) = next_bytes(&mut request) {
        left = match tag {
            CHANGES => take_items(step, &[], left)?,
            // A revoked ID grows from one byte to eight, so eight bytes count as one item.
            LEASES => take_items(step, &[], left.checked_sub(step.len() / 8)?)?,
            USERS => take_items(step, USER_LISTS, left)?,
            _ => left,
        };
    }
    // No other item is larger than a record.
    Some((MAX_ITEMS - left) * size_of::<FollowRecord>())
}

/// The number of a field that holds a message with lists, and such fields within that message.
struct Nested(u32, &'static [Nested]);

/// The messages in `FollowUsers` that contain lists, by protobuf field number. `users` (2) contains `user` (1), which
/// lists role names. Each of `roles` (3) lists permissions.
const USER_LISTS: &[Nested] = &[Nested(2, &[Nested(1, &[])]), Nested(3, &[])];

/// Subtracts the length-delimited fields of `message` and of its `nested` messages from `left`. Returns `None` if there
/// are more than `left`, or if a malformed field could hide items.
fn take_items(mut message: &[u8], nested: &[Nested], mut left: usize) -> Option<usize> {
    while let Some((tag, field)) = next_bytes(&mut message) {
        left = left.checked_sub(1)?;
        if let Some(inner) = nested.iter().find(|list| list.0 == tag) {
            left = take_items(field, inner.1, left)?;
        }
    }
    message.is_empty().then_some(left)
}

#[cfg(test)]
mod tests {
    use prost::encoding::encode_varint;

    use super::*;

    /// Encodes `content` in nested fields with the numbers in `path`.
    fn nest(path: &[u8], content: Vec<u8>) -> Vec<u8> {
        path.iter().rfold(content, |content, &tag| {
            let mut field = vec![(tag << 3) | 2];
            encode_varint(content.len() as u64, &mut field);
            [field, content].concat()
        })
    }

    #[test]
    fn every_list_of_a_step_is_charged() {
        // Records, granted leases, users, roles of a user, roles, permissions.
        let lists: [(&[u8], u8); 6] = [
            (&[4], 1),
            (&[5], 1),
            (&[6], 2),
            (&[6, 2, 1], 3),
            (&[6], 3),
            (&[6, 3], 2),
        ];
        for (path, tag) in lists {
            let request = nest(path, nest(&[tag], Vec::new()).repeat(1000));
            let least = 1000 * size_of::<FollowRecord>();
            assert!(decoded_bytes(&request) >= Some(least), "{path:?} {tag}");
        }
        assert!(decoded_bytes(&nest(&[5, 2], vec![1; 1000])) >= Some(8000));
    }

    #[test]
    fn too_many_or_hidden_items_are_rejected() {
        assert_eq!(decoded_bytes(&nest(&[5], vec![0; 8 * MAX_ITEMS + 8])), None);
        assert_eq!(take_items(&[0x0a, 0, 0x0a, 0], &[], 1), None);
        assert_eq!(decoded_bytes(&nest(&[6], vec![0x1a])), None);
    }
}
