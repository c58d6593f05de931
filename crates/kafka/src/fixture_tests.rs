//! Reads the records that each release has written, from `tests/fixtures` of the workspace.
//!
//! A broker cannot take them back, because a topic's state names its cluster and its offsets.

use std::path::Path;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_core::encryption_key;
use driftless_core::error::ErrorKind;
use driftless_core::model::PipelineId;
use serde_json::{Value, json};

use crate::capture_state::{RecordSequenceNumber, STATE, TopicCaptureState};
use crate::item_codec;
use crate::record_format::{KafkaRecordHeader, KafkaRecordOperation};
use crate::record_seal::{RecordSealer, TopicEncryptionKeys};

/// Returns each topic of each release.
fn topics() -> Vec<Value> {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures");
    let entries = std::fs::read_dir(fixtures).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());

    let mut all = Vec::new();
    for release in paths.filter(|path| path.join("SHA256SUMS").exists()) {
        for format in ["json", "binary", "encrypted"] {
            let bytes = std::fs::read(release.join(format!("topic-{format}.json"))).unwrap();
            all.push(serde_json::from_slice(&bytes).unwrap());
        }
    }
    assert!(!all.is_empty(), "the fixtures are missing");
    all
}

fn bytes(field: &Value) -> Vec<u8> {
    let text = field.as_str().unwrap_or_default();
    BASE64_STANDARD.decode(text).unwrap()
}

/// Returns the serial, the header and the value of a record, whose seal must be valid.
fn open(seal: &mut RecordSealer, record: &Value) -> (RecordSequenceNumber, Vec<u8>, Vec<u8>) {
    let [key, header, value] = ["key", "header", "value"].map(|field| bytes(&record[field]));
    let mut plain = Vec::new();
    let opened = seal.open((0, &key), &header, &value, &mut plain);
    let opened = opened.expect("the seal is valid");
    (opened.serial, opened.header.to_vec(), opened.value.to_vec())
}

fn sealer(topic: &Value, suffix: &str, identity: &str) -> RecordSealer {
    let key = topic["key"].as_str();
    let key = key.map(|text| {
        Arc::new(TopicEncryptionKeys::new(
            &encryption_key::decode(text).unwrap(),
        ))
    });
    let name = format!("{}{suffix}", topic["topic"].as_str().unwrap());
    RecordSealer::new(key, true, &name, identity)
}

fn state_of(topic: &Value) -> Vec<u8> {
    assert_eq!(bytes(&topic["state"]["key"]), STATE.as_bytes());
    let (_, _, state) = open(&mut sealer(topic, ".driftless", ""), &topic["state"]);
    state
}

fn change_of(header: &KafkaRecordHeader<'_>, value: &[u8]) -> Value {
    let key = str::from_utf8(header.key).unwrap();
    let mut scratch = Vec::new();
    let Some(body) = header.body(value, &mut scratch).unwrap() else {
        return json!({ "key": key });
    };

    let item = item_codec::item(body).unwrap();
    json!({
        "key": key,
        "value": BASE64_STANDARD.encode(item.value),
        "expires": item.expires.map(|nanoseconds| nanoseconds.to_string()),
        "revision": String::from_utf8(item.revision).unwrap(),
    })
}

#[test]
fn topics_of_each_release_give_their_state_and_changes() {
    for topic in topics() {
        let state = TopicCaptureState::decode(&state_of(&topic)).unwrap();
        assert_state_and_changes(&topic, &state);
    }
}

fn assert_state_and_changes(topic: &Value, state: &TopicCaptureState) {
    let record = state.record(&PipelineId::new("capture")).unwrap();
    assert!(state.is_whole && state.contents == "cluster", "{state:?}");
    assert!(!record.frontier().tail().is_empty(), "{record:?}");

    let mut seal = sealer(topic, "", &state.identity);
    let mut changes = Vec::new();
    let mut last = RecordSequenceNumber::default();
    for record in topic["records"].as_array().unwrap() {
        let (serial, header, value) = open(&mut seal, record);
        assert!(serial > last);
        last = serial;

        let header = KafkaRecordHeader::decode(&header).unwrap();
        if header.effect != KafkaRecordOperation::Tombstone {
            changes.push(change_of(&header, &value));
        }
    }
    assert_eq!(Value::from(changes), topic["changes"]);
    assert_eq!(last, state.ends[0].serial);
}

#[test]
fn topics_of_format_1_give_their_state_and_changes() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/unreleased");
    for format in ["json", "binary"] {
        let file = fixtures.join(format!("a6b13a37/topic-{format}.json"));
        let topic: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
        let state = bytes(&topic["state"]["value"]);

        assert!(crate::format_1::is_state_record(STATE, &state));
        assert_state_and_changes(&topic, &TopicCaptureState::decode(&state).unwrap());
    }
}

#[test]
fn a_newer_state_is_refused() {
    let mut state: Value = serde_json::from_slice(&state_of(&topics()[0])).unwrap();
    state["format"] = 3.into();

    let error = TopicCaptureState::decode(state.to_string().as_bytes()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config);
    assert!(error.to_string().contains("has format 3"), "{error}");
}
