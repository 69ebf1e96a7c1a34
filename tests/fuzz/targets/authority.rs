#![no_main]

kv_fuzz::target!(correct);

/// The preface, and a request with the authority `#`.
const START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x03\x01\x04\0\0\0\x01\x41\x01#";

/// The output does not depend on how the bytes arrive.
fn correct(input: &[u8]) -> Option<()> {
    let start = if input.len().is_multiple_of(4) {
        &START[..24]
    } else {
        START
    };
    let [whole, split] = [usize::MAX, 7].map(|step| {
        let mut corrector = kv_net::Corrector::default();
        let pushed = [start, input]
            .concat()
            .chunks(step)
            .all(|bytes| corrector.push(bytes).is_ok());
        pushed.then_some(corrector.output)
    });
    assert_eq!(whole, split);
    whole.map(drop)
}
