//! Reads a page of records that the client cannot parse. Pure.
//!
//! DynamoDB Local writes an empty map into its stream as `{}`, where the service writes `{"M": {}}`. Because of that,
//! the client refuses the whole page. No other value is written that way.

use std::collections::HashMap;

use aws_sdk_dynamodb::primitives::{Blob, DateTime};
use aws_sdk_dynamodbstreams::operation::get_records::GetRecordsOutput;
use aws_sdk_dynamodbstreams::types::{AttributeValue, OperationType, Record, StreamRecord};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// Parses the answer to `GetRecords`; `None` if `answer` is not valid.
pub(crate) fn page(answer: &[u8]) -> Option<GetRecordsOutput> {
    let answer: Value = serde_json::from_slice(answer).ok()?;
    let records = answer["Records"]
        .as_array()?
        .iter()
        .map(record)
        .collect::<Option<_>>()?;
    let next = answer["NextShardIterator"].as_str().map(str::to_owned);
    Some(
        GetRecordsOutput::builder()
            .set_records(Some(records))
            .set_next_shard_iterator(next)
            .build(),
    )
}

fn record(record: &Value) -> Option<Record> {
    let change = &record["dynamodb"];
    let image = match &change["NewImage"] {
        Value::Null => None,
        image => Some(members(image)?),
    };
    let item = StreamRecord::builder()
        .set_approximate_creation_date_time(
            change["ApproximateCreationDateTime"]
                .as_f64()
                .map(DateTime::from_secs_f64),
        )
        .set_keys(Some(members(&change["Keys"])?))
        .set_new_image(image)
        .sequence_number(change["SequenceNumber"].as_str()?);
    Some(
        Record::builder()
            .event_name(OperationType::from(record["eventName"].as_str()?))
            .dynamodb(item.build())
            .build(),
    )
}

fn members(all: &Value) -> Option<HashMap<String, AttributeValue>> {
    all.as_object()?
        .iter()
        .map(|(name, value)| Some((name.clone(), attribute(value)?)))
        .collect()
}

fn attribute(value: &Value) -> Option<AttributeValue> {
    let Some((kind, value)) = value.as_object()?.iter().next() else {
        return Some(AttributeValue::M(HashMap::new()));
    };
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let bytes = |value: &Value| STANDARD.decode(value.as_str()?).ok().map(Blob::new);
    Some(match kind.as_str() {
        "S" => AttributeValue::S(text(value)?),
        "N" => AttributeValue::N(text(value)?),
        "B" => AttributeValue::B(bytes(value)?),
        "BOOL" => AttributeValue::Bool(value.as_bool()?),
        "NULL" => AttributeValue::Null(value.as_bool()?),
        "SS" => AttributeValue::Ss(value.as_array()?.iter().map(text).collect::<Option<_>>()?),
        "NS" => AttributeValue::Ns(value.as_array()?.iter().map(text).collect::<Option<_>>()?),
        "BS" => AttributeValue::Bs(value.as_array()?.iter().map(bytes).collect::<Option<_>>()?),
        "L" => AttributeValue::L(
            value
                .as_array()?
                .iter()
                .map(attribute)
                .collect::<Option<_>>()?,
        ),
        "M" => AttributeValue::M(members(value)?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_map_without_a_type_is_accepted() {
        let answer = br#"{"Records": [{"eventName": "INSERT", "dynamodb": {"ApproximateCreationDateTime": 1798061940.5,
            "Keys": {"id": {"S": "1"}}, "SequenceNumber": "000000000000000000001", "NewImage": {"id": {"S": "1"},
            "list": {"L": [{}, {"M": {"x": {}}}, {"L": []}, {"B": "AP8="}, {"NS": ["1.50"]}, {"BOOL": false}]}}}}],
            "NextShardIterator": "next"}"#;
        let page = page(answer).unwrap();
        assert_eq!(page.next_shard_iterator(), Some("next"));
        let change = page.records()[0].dynamodb().unwrap();
        let empty = || AttributeValue::M(HashMap::new());
        let list = vec![
            empty(),
            AttributeValue::M(HashMap::from([("x".to_owned(), empty())])),
            AttributeValue::L(Vec::new()),
            AttributeValue::B(Blob::new([0u8, 255])),
            AttributeValue::Ns(vec!["1.50".into()]),
            AttributeValue::Bool(false),
        ];
        assert_eq!(change.new_image().unwrap()["list"], AttributeValue::L(list));
        assert_eq!(
            change.approximate_creation_date_time().unwrap().as_nanos(),
            1_798_061_940_500_000_000
        );
    }

    #[test]
    fn invalid_page_is_refused() {
        for broken in [
            "",
            "<html>",
            "{}",
            r#"{"Records": [{}]}"#,
            r#"{"Records": [{"eventName": "INSERT", "dynamodb": {"SequenceNumber": "1", "Keys": {"k": {"X": 1}}}}]}"#,
        ] {
            assert!(page(broken.as_bytes()).is_none(), "{broken}");
        }
    }
}
