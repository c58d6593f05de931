//! Tests the receiver against bytes that a server would send.

use tokio::io::DuplexStream;

use super::*;

fn plan(version: u32) -> ReplicationParameters {
    ReplicationParameters {
        slot: "driftless_a".into(),
        publication: "o'\"x".into(),
        start: Lsn(0x1_0000_00FF),
        version,
        binary: true,
        streaming: true,
        timeout: Duration::from_secs(2),
        max_frame: 1 << 20,
    }
}

#[test]
fn start_statement_uses_the_highest_version_and_quotes_names() {
    let statement = plan(150_020).statement();
    let expected = "START_REPLICATION SLOT \"driftless_a\" LOGICAL 1/FF (proto_version '3', \
                    publication_names '\"o''\"\"x\"', streaming 'on', binary 'true')";
    assert_eq!(statement, expected);
    assert!(
        plan(130_000)
            .statement()
            .ends_with("(proto_version '1', publication_names '\"o''\"\"x\"')")
    );
    assert!(plan(140_000).statement().contains("proto_version '2'"));
    assert!(
        !ReplicationParameters {
            streaming: false,
            ..plan(150_000)
        }
        .statement()
        .contains("streaming")
    );
    assert!(plan(170_002).statement().contains("proto_version '4'"));
}

#[test]
fn status_interval_is_well_below_the_server_timeout() {
    assert!(plan(150_000).interval() < Duration::from_millis(700));
    let unlimited = ReplicationParameters {
        timeout: Duration::ZERO,
        ..plan(150_000)
    };
    assert_eq!(
        (unlimited.interval(), unlimited.silence_timeout()),
        (Duration::from_secs(10), Duration::from_secs(120))
    );
}

#[test]
fn a_lost_slot_is_a_gap_and_a_busy_one_is_not() {
    let error_kind = |code: &str, message: &str| {
        refused(&ErrorResponseFields {
            code: code.into(),
            message: message.into(),
        })
        .kind()
    };
    assert_eq!(
        error_kind("42704", "replication slot \"x\" does not exist"),
        ErrorKind::PositionLost
    );
    assert_eq!(
        error_kind(
            "55000",
            "can no longer get changes from replication slot \"x\""
        ),
        ErrorKind::Transient
    );
    assert_eq!(
        error_kind(
            "58P01",
            "requested WAL segment 0001 has already been removed"
        ),
        ErrorKind::PositionLost
    );
    assert_eq!(
        error_kind("42704", "publication \"x\" does not exist"),
        ErrorKind::PositionLost,
        "the next pin creates the publication"
    );
    assert_eq!(
        error_kind("42704", "Publikation »x« existiert nicht"),
        ErrorKind::PositionLost
    );
    assert_eq!(
        error_kind("55006", "replication slot \"x\" is active for PID 7"),
        ErrorKind::Transient
    );
    assert_eq!(
        error_kind(
            "57P01",
            "terminating connection due to administrator command"
        ),
        ErrorKind::Transient
    );
}

/// Starts a stream. Returns the server's end of the connection, and the link.
async fn begun(timeout: Duration) -> (DuplexStream, Arc<WalReceiverChannel>) {
    let (ours, mut server) = tokio::io::duplex(1 << 20);
    server.write_all(b"W\0\0\0\x07\0\0\0").await.unwrap();
    let link = start(
        ours,
        b"",
        ReplicationParameters {
            timeout,
            ..plan(150_000)
        },
    )
    .await
    .unwrap();
    let query = message(&mut server).await;
    assert!(query.starts_with(b"Q"), "the statement is sent first");
    (server, link)
}

/// Reads the next message that reaches the server.
async fn message(server: &mut DuplexStream) -> Vec<u8> {
    let mut message = vec![0; message_framing::HEADER];
    server.read_exact(&mut message).await.unwrap();
    let length = message_framing::length(&message).unwrap().unwrap();
    message.resize(length, 0);
    server
        .read_exact(&mut message[message_framing::HEADER..])
        .await
        .unwrap();
    message
}

fn frame(payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len() + 4).unwrap().to_be_bytes();
    [&b"d"[..], &length, payload].concat()
}

fn keepalive(end: u64, reply: bool) -> Vec<u8> {
    frame(&[&b"k"[..], &end.to_be_bytes(), &[0; 8], &[u8::from(reply)]].concat())
}

fn data(start: u64, bytes: &[u8]) -> Vec<u8> {
    frame(&[&b"w"[..], &start.to_be_bytes(), &[0; 16], bytes].concat())
}

async fn end(link: &WalReceiverChannel) -> DisconnectReason {
    loop {
        match link.take() {
            Some(Err(end)) => return end,
            Some(Ok(_)) => {}
            None => link.tail_woken().await,
        }
    }
}

#[tokio::test]
async fn keepalive_request_is_answered_at_once_with_the_released_position() {
    let (mut server, link) = begun(Duration::from_secs(60)).await;
    link.release(Lsn(0x10));
    server.write_all(&data(0x70, b"change")).await.unwrap();
    server
        .write_all(&keepalive(0x2_0000_0000, true))
        .await
        .unwrap();
    let status = loop {
        let status = message(&mut server).await;
        if status[6..14] == 0x2_0000_0000u64.to_be_bytes() {
            break status;
        }
    };
    assert_eq!(
        status[14..22],
        0x10u64.to_be_bytes(),
        "the flushed position is the released one"
    );
}

#[tokio::test]
async fn server_is_asked_more_often_while_a_position_is_awaited() {
    let (mut server, link) = begun(Duration::from_secs(60)).await;
    let asks = |status: &[u8]| status[38] == 1;
    while !asks(&message(&mut server).await) {}
    link.hurry_to(Lsn(0x99));
    // Idle requests are never this close together. A busy machine can only delay them.
    let mut shortest = Duration::MAX;
    for _ in 0..20 {
        let last = Instant::now();
        while !asks(&message(&mut server).await) {}
        shortest = shortest.min(last.elapsed());
    }
    assert!(shortest < ASK_IDLE / 2, "{shortest:?}");
    let reached = Instant::now();
    link.reach(Lsn(0x99));
    while !asks(&message(&mut server).await) {}
    while !asks(&message(&mut server).await) {}
    assert!(
        reached.elapsed() >= ASK_IDLE - Duration::from_millis(10),
        "without an awaited position, requests are rare"
    );
}

#[tokio::test]
async fn silent_server_is_given_up_after_twice_its_timeout() {
    let silent = Instant::now();
    let (mut server, link) = begun(Duration::from_millis(600)).await;
    let DisconnectReason::Failed(error) = end(&link).await else {
        panic!("the stream must end with an error")
    };
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(error.to_string().contains("silent for 1.2 s"), "{error}");
    assert!(
        silent.elapsed() >= Duration::from_millis(1200),
        "{:?}",
        silent.elapsed()
    );
    // Until then, the receiver kept asking the server for an answer.
    let mut questions = 0;
    let mut sent = Vec::new();
    server.read_to_end(&mut sent).await.unwrap();
    for status in sent.chunks(39) {
        questions += u32::from(status[38] == 1);
    }
    assert!(questions >= 2, "{questions}");
}

#[tokio::test]
async fn earlier_frames_are_delivered_before_an_error() {
    let error = b"E\0\0\0\x18SFATAL\0C57P01\0Mbye\0\0";
    let ends: [(&[u8], ErrorKind, &str); 4] = [
        (error, ErrorKind::Transient, "bye (SQLSTATE 57P01)"),
        (b"c\0\0\0\x04", ErrorKind::Transient, "shutting down"),
        (b"d\0\0\0\x05?", ErrorKind::Corrupt, "broken frame"),
        (b"d\0\0\0\x00", ErrorKind::Corrupt, "impossible length"),
    ];
    for (bytes, error_kind, text) in ends {
        let (mut server, link) = begun(Duration::from_secs(60)).await;
        server
            .write_all(&[&data(1, b"change"), bytes].concat())
            .await
            .unwrap();
        let mut taken = 0;
        let failed = loop {
            match link.take() {
                Some(Err(DisconnectReason::Failed(error))) => break error,
                Some(Err(DisconnectReason::Oversize { .. })) => panic!("no frame is too large"),
                Some(Ok(frames)) => taken += frames.len(),
                None => link.tail_woken().await,
            }
        };
        assert_eq!(
            (failed.kind(), taken),
            (error_kind, data(1, b"change").len()),
            "{failed}"
        );
        assert!(failed.to_string().contains(text), "{failed}");
        link.closed().await;
    }
}

#[tokio::test]
async fn closed_tail_ends_the_copy_and_reports_the_released_position() {
    let (mut server, link) = begun(Duration::from_secs(60)).await;
    link.release(Lsn(0x42));
    link.request_close();
    let mut last = Vec::new();
    let done = loop {
        let bytes = message(&mut server).await;
        if bytes[0] != b'd' {
            break bytes;
        }
        last = bytes;
    };
    assert_eq!(done, message_framing::COPY_DONE);
    assert_eq!(last[14..22], 0x42u64.to_be_bytes());
    // The receiver drops what the server still sends, until the server ends the copy.
    let rest = [&data(1, b"late")[..], b"c\0\0\0\x04"].concat();
    server.write_all(&rest).await.unwrap();
    assert!(message(&mut server).await.starts_with(b"X"));
    drop(server);
    link.closed().await;
}

#[tokio::test]
async fn oversized_change_is_refused_before_it_is_read() {
    let (mut server, link) = begun(Duration::from_secs(60)).await;
    let size = (1u32 << 20) + 500;
    let head = [
        &b"d"[..],
        &size.to_be_bytes(),
        b"w",
        &[0; 24],
        b"I\0\0\0\x07N and more of it",
    ]
    .concat();
    server.write_all(&head).await.unwrap();
    let DisconnectReason::Oversize { head, size: said } = end(&link).await else {
        panic!("the stream must end with an error")
    };
    assert_eq!(
        (pgoutput::table_of(&head, false), said),
        (Some(7), size as usize + 1)
    );
}
