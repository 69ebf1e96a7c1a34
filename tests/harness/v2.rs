//! Requests to the v2 API.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::harness::{Server, wait_within};

pub fn send(server: &Server, head: &str, form: &str) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", server.client_port()))?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    let length = form.len();
    write!(
        stream,
        "{head} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: application/x-www-form-urlencoded\r\nContent-Length: {length}\r\n\r\n{form}"
    )?;
    Ok(stream)
}

/// Returns the whole response, or an empty string if the server cannot be reached.
pub fn ask(server: &Server, head: &str, form: &str) -> String {
    let mut answer = String::new();
    let read = send(server, head, form).and_then(|mut stream| stream.read_to_string(&mut answer));
    read.map_or_else(|_| String::new(), |_| answer)
}

/// Repeats a request until its response contains `text`, and returns that response.
#[track_caller]
pub fn poll(server: &Server, head: &str, text: &str) -> String {
    wait_within(Duration::from_secs(30), text, || {
        match ask(server, head, "") {
            answer if answer.contains(text) => Ok(answer),
            answer => Err(answer),
        }
    })
}
