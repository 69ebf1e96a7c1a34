//! A checksum that is always 0, so that changed bytes reach the parsers behind it.

pub fn crc32c(_: &[u8]) -> u32 {
    0
}

pub fn crc32c_append(_: u32, _: &[u8]) -> u32 {
    0
}
