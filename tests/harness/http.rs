//! Plain HTTP requests to a member.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::harness::Server;

/// Sends one HTTP request on a new connection and returns the response.
pub fn http(server: &Server, request: &str) -> String {
    send(server.client_port(), request)
}

fn send(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    stream
        .set_read_timeout(Some(Duration::from_secs(10)))
        .expect("a timeout");
    stream.write_all(request.as_bytes()).expect("a request");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    answer
}

pub fn get(server: &Server, path: &str) -> String {
    get_at(server.client_port(), path)
}

pub fn get_at(port: u16, path: &str) -> String {
    send(
        port,
        &format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"),
    )
}

/// The value of a metric without labels.
pub fn metric(server: &Server, name: &str) -> f64 {
    let text = get(server, "/metrics");
    let line = text
        .lines()
        .find(|line| line.split(' ').next() == Some(name));
    let value = line.and_then(|line| line.split(' ').nth(1));
    value.expect(name).parse().expect("a number")
}
