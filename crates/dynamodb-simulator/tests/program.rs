//! The real program: its first line, a call, and its exit codes.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use serde_json::Value;

#[test]
fn serves_until_a_signal_and_refuses_an_occupied_port() {
    let program = env!("CARGO_BIN_EXE_dynamodb-simulator");
    let flags = [
        "--listen",
        "127.0.0.1:0",
        "--json",
        "--speed",
        "0x",
        "--start",
        "2026-04-01T12:00:00Z",
    ];
    let mut first = Command::new(program)
        .args(flags)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(first.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    let line: Value = serde_json::from_str(&line).unwrap();
    let address = line["address"].as_str().unwrap();

    let mut stream = TcpStream::connect(address).unwrap();
    let path = "/_simulator/advance";
    let body = r#"{"seconds":60}"#;
    let length = body.len();
    write!(stream, "POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let second = Command::new(program)
        .args(["--listen", address])
        .output()
        .unwrap();
    Command::new("sh")
        .args(["-c", &format!("kill {}", first.id())])
        .status()
        .unwrap();

    assert_eq!(first.wait().unwrap().code(), Some(0));
    assert_eq!(line["event"], "listening");
    assert!(
        response.ends_with("{\"now_milliseconds\":1775044860000}\n"),
        "{response}"
    );
    assert_eq!(second.status.code(), Some(2), "{second:?}");
}
