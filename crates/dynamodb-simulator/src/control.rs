//! Answers the simulator's own calls. They control time, faults, options and shards, and show the whole state.
//!
//! Clients send these calls to the service's port, under `/_simulator/`, without a signature. Bodies are JSON.

use serde::Deserialize;
use serde_json::{Map, Value as Json, json};

use crate::faults::FaultRule;
use crate::stream::{StreamRecord, StreamShard, TableStream};
use crate::value::SimulatedValue;
use crate::wire;
use crate::world::SimulatedService;

/// The body of `POST /_simulator/advance`: how far to move virtual time.
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct AdvanceRequest {
    seconds: u64,
    milliseconds: u64,
}

/// The body of `POST /_simulator/script`: rules that say which calls fail.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScriptRequest {
    rules: Vec<FaultRule>,
    #[serde(default)]
    clear: bool,
}

/// The body of `POST /_simulator/rotate` and `/_simulator/split`: the table whose shards to end.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EndShardsRequest {
    table: String,
}

/// The body of `POST /_simulator/world`: what to show.
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct InspectRequest {
    table: Option<String>,
    items: bool,
    records: bool,
    /// Leaves out the records of which no key attribute is a string that begins so.
    key_prefix: Option<String>,
}

impl InspectRequest {
    fn shows(&self, record: &StreamRecord) -> bool {
        let Some(prefix) = &self.key_prefix else {
            return true;
        };
        record
            .keys
            .values()
            .any(|key| matches!(key, SimulatedValue::S(text) if text.starts_with(prefix)))
    }
}

fn parse<T: serde::de::DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    let body = if body.iter().all(u8::is_ascii_whitespace) {
        b"{}".as_slice()
    } else {
        body
    };
    serde_json::from_slice(body).map_err(|error| format!("read the request: {error}"))
}

impl SimulatedService {
    /// Answers one of the simulator's own calls. `name` is the last part of its path.
    ///
    /// # Errors
    /// If there is no such call, or if its JSON is wrong. The error is one sentence.
    pub fn control(&mut self, now: u64, name: &str, body: &[u8]) -> Result<Json, String> {
        self.tick(now);
        match name {
            "advance" => {
                let step: AdvanceRequest = parse(body)?;
                self.advanced += step.seconds * 1000 + step.milliseconds;
                self.control(now, "clock", b"")
            }
            "clock" => Ok(json!({ "now_milliseconds": self.now })),
            "script" => {
                let asked: ScriptRequest = parse(body)?;
                if asked.clear {
                    self.script.rules.clear();
                }
                self.script.rules.extend(asked.rules);
                Ok(json!({ "rules": self.script.rules.len() }))
            }
            "options" => {
                let changes: Map<String, Json> = parse(body)?;
                self.options = self
                    .options
                    .with(&changes)
                    .map_err(|error| format!("change an option: {error}"))?;
                Ok(json!(self.options))
            }
            "rotate" | "split" => self.end_shards(&parse(body)?, name == "split"),
            "world" => Ok(self.look(&parse(body)?)),
            _ => Err(format!(
                "there is no call {name}: use advance, clock, script, options, rotate, split or world"
            )),
        }
    }

    /// Ends all open shards of a table. Each gets two children if `split` is set, otherwise one.
    fn end_shards(&mut self, which: &EndShardsRequest, split: bool) -> Result<Json, String> {
        let off = || "end shards: the table does not exist, or its stream is off".to_owned();
        let arn = self
            .tables
            .get(&which.table)
            .and_then(|table| table.stream.as_ref())
            .ok_or_else(off)?;
        let stream = self.streams.get_mut(arn).ok_or_else(off)?;
        let ids: Vec<String> = stream
            .shards
            .iter()
            .filter(|s| s.is_open())
            .map(|s| s.id.clone())
            .collect();
        for id in &ids {
            stream.end_shard(id, split, self.now, &self.options, &mut self.rng);
        }
        Ok(json!({ "ended": ids }))
    }

    /// Returns the state of tables and streams, including what their readers cannot see yet.
    fn look(&self, look: &InspectRequest) -> Json {
        let wanted = |name: &str| look.table.as_deref().is_none_or(|table| table == name);
        let tables = self.tables.values().filter(|table| wanted(&table.name)).map(|table| {
            let mut json = json!({
                "name": table.name, "items": table.len(), "bytes": table.bytes, "stream": table.stream, "ttl": table.ttl,
            });
            if look.items {
                json["content"] = table.items().map(|(_, item)| wire::item_json(item)).collect();
            }
            json
        });
        let streams = self
            .streams
            .values()
            .filter(|stream| wanted(&stream.table))
            .map(|s| stream(s, look));
        let calls: Map<String, Json> = self
            .counts
            .iter()
            .map(|(name, (all, refused))| (name.clone(), json!({ "all": all, "refused": refused })))
            .collect();
        json!({
            "now_milliseconds": self.now,
            "tables": tables.collect::<Vec<_>>(),
            "streams": streams.collect::<Vec<_>>(),
            "calls": calls,
            "read_units": self.units[0],
            "write_units": self.units[1],
            "rules": self.script.rules.len(),
        })
    }
}

fn stream(stream: &TableStream, look: &InspectRequest) -> Json {
    json!({
        "arn": stream.arn, "table": stream.table, "view": stream.view, "ended": stream.ended, "written": stream.written,
        "shards": stream.shards.iter().map(|one| shard(one, look)).collect::<Vec<_>>(),
    })
}

fn shard(shard: &StreamShard, look: &InspectRequest) -> Json {
    let mut json = json!({
        "id": shard.id, "parent": shard.parent, "opened": shard.opened,
        "closed": shard.closed.map(|closed| closed.at), "start": shard.start.to_string(),
        "end": shard.closed.map(|closed| closed.sequence.to_string()),
        "records": shard.records.len(), "trimmed": shard.trimmed.map(|sequence| sequence.to_string()),
    });
    if look.records {
        let one = |record: &StreamRecord| {
            json!({
                "sequence": record.sequence.to_string(), "at": record.at, "visible": record.visible, "event": record.event,
                "keys": wire::item_json(&record.keys),
            })
        };
        let shown = shard.records.iter().filter(|record| look.shows(record));
        json["content"] = shown.map(one).collect();
    }
    json
}
