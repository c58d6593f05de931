//! A Teleport table in our simulator, read and written without any of our own clients.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::dynamodb::{DynamoService, simulator_at, teleport_key, teleport_table};

/// The table's name.
pub const TABLE: &str = "teleport";

/// A simulator with one table.
pub struct SimulatedDynamo {
    pub service: DynamoService,
}

impl SimulatedDynamo {
    /// Starts a simulator with these options, whose virtual time runs `speed` times as fast as real time.
    pub fn start(options: &Value, speed: u32) -> Self {
        let simulated = Self {
            service: simulator_at(speed, options),
        };
        simulated.create();
        simulated
    }

    fn create(&self) {
        let mut table = teleport_table(TABLE);
        table["StreamSpecification"] =
            json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"});
        self.insist("CreateTable", &table);
    }

    /// Writes an item, and retries while the simulator injects errors.
    pub fn put(&self, key: &str, value: &[u8], expires: Option<u64>) {
        let mut item = teleport_key(key);
        item["Value"] = json!({"B": STANDARD.encode(value)});
        if let Some(expires) = expires {
            item["Expires"] = json!({"N": expires.to_string()});
        }
        self.insist("PutItem", &json!({"TableName": TABLE, "Item": item}));
    }

    /// Deletes an item, with the same retries.
    pub fn delete(&self, key: &str) {
        self.insist(
            "DeleteItem",
            &json!({"TableName": TABLE, "Key": teleport_key(key)}),
        );
    }

    fn insist(&self, call: &str, body: &Value) {
        let mut said = None;
        for _ in 0..100 {
            let answer = self.service.try_call(call, body);
            match answer {
                Some(answer) if answer.status == 200 => return,
                // The table exists: an earlier call created it, but its response was lost.
                Some(answer) if answer.body["__type"].to_string().contains("ResourceInUse") => {
                    return;
                }
                Some(answer)
                    if answer.status == 400
                        && answer.body["__type"].to_string().contains("Validation") =>
                {
                    panic!("{call}: {}", answer.body)
                }
                answer => said = answer.map(|answer| answer.body),
            }
        }
        panic!("{call} does not succeed: {said:?}");
    }

    /// The value of `src:` or `dst:`.
    pub fn yaml(&self, more: &str) -> String {
        format!(
            "{{ type: dynamodb, region: us-east-1, table_name: {TABLE}, endpoint: '{}', access_key: test, secret_key: planted-8{more} }}",
            self.service.url()
        )
    }

    /// The value of `src:`. Shard listings and records are late by at most `settle`, and no other reader
    /// uses the stream.
    pub fn source(&self, settle: &str) -> String {
        self.yaml(&format!(", stream_settle: {settle}, reader_budget: 20"))
    }

    /// The simulator's internal state of the table and its streams.
    pub fn world(&self) -> Value {
        self.service
            .simulate("world", &json!({"table": TABLE, "items": true}))
    }

    /// The ids of all shards, including those that `DescribeStream` does not list yet.
    pub fn listed(&self) -> Vec<String> {
        let world = self.world();
        let shards = world["streams"][0]["shards"].as_array().unwrap();
        shards
            .iter()
            .map(|shard| shard["id"].as_str().unwrap().to_owned())
            .collect()
    }

    /// The ids of the open shards.
    pub fn open_shards(&self) -> Vec<String> {
        let world = self.world();
        let shards = world["streams"][0]["shards"].as_array().unwrap();
        let open = shards.iter().filter(|shard| shard["closed"].is_null());
        open.map(|shard| shard["id"].as_str().unwrap().to_owned())
            .collect()
    }

    /// All items in the simulator: key to value.
    pub fn items(&self) -> BTreeMap<String, Vec<u8>> {
        let world = self.world();
        let items = world["tables"][0]["content"].as_array().unwrap();
        let mut all = BTreeMap::new();
        for item in items {
            let key = item["FullPath"]["S"]
                .as_str()
                .unwrap()
                .strip_prefix("teleport")
                .unwrap()
                .to_owned();
            all.insert(
                key,
                STANDARD
                    .decode(item["Value"]["B"].as_str().unwrap())
                    .unwrap(),
            );
        }
        all
    }
}

/// Another reader of the stream's only shard, such as an auth server.
pub struct OtherReader<'a> {
    source: &'a SimulatedDynamo,
    iterator: Value,
}

impl<'a> OtherReader<'a> {
    pub fn of(source: &'a SimulatedDynamo) -> Self {
        let stream = &source.world()["streams"][0];
        let body = json!({"StreamArn": stream["arn"], "ShardId": stream["shards"][0]["id"], "ShardIteratorType": "LATEST"});
        Self {
            source,
            iterator: source.service.call("GetShardIterator", &body).body["ShardIterator"].take(),
        }
    }

    /// Requests a page, and returns whether it was served. A refusal ends an auth server's stream and empties its
    /// caches.
    pub fn is_served(&mut self) -> bool {
        let mut said = self
            .source
            .service
            .call("GetRecords", &json!({"ShardIterator": self.iterator}));
        if said.status == 200 {
            self.iterator = said.body["NextShardIterator"].take();
        } else {
            assert!(
                said.body["__type"].to_string().contains("LimitExceeded"),
                "{}",
                said.body
            );
        }
        said.status == 200
    }
}
