//! A recording with every attribute of S3.

use driftless_testkit::s3::S3Server;
use serde_json::{Value, json};

const ATTRIBUTED: [(&str, usize); 3] = [("empty.tar", 0), ("small.tar", 9), ("large.tar", 9 << 20)];

pub fn attributes() -> Value {
    json!({"ContentType": "a/b", "ContentEncoding": "gzip", "CacheControl": "private", "Metadata": {"owner": "a b"}})
}

pub fn put_with_attributes(s3: &S3Server, bucket: &str) {
    for (key, size) in ATTRIBUTED {
        let mut put = attributes();
        put["Bucket"] = bucket.into();
        put["Key"] = key.into();
        put["Body"] = "x".repeat(size).into();
        put["Tagging"] = "legal%20hold=a%2Fb".into();
        s3.call("put_object", &put);
    }
}

pub fn assert_attributes(s3: &S3Server, bucket: &str) {
    for (key, _) in ATTRIBUTED {
        let [head, tags] = ["head_object", "get_object_tagging"]
            .map(|call| s3.call(call, &json!({"Bucket": bucket, "Key": key})));
        assert!(
            attributes()
                .as_object()
                .unwrap()
                .iter()
                .all(|(name, value)| head[name] == *value),
            "{key}: {head}"
        );
        assert_eq!(
            tags["TagSet"],
            json!([{"Key": "legal hold", "Value": "a/b"}]),
            "{key}"
        );
    }
}
