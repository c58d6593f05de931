//! Generates `packaging/clone.schema.json` from the keys that the code requests while it reads some samples, and from
//! the tables of the reference. `make schema` writes the file.

use std::collections::BTreeMap;

use driftless_core::yaml::config_section::ExpectedConfigType;
use serde_json::{Value, json};

use super::*;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/clone.schema.json");
const REFERENCE: &str = include_str!("../../docs/reference/configuration.md");

/// Configurations that together take every branch in which a key is read.
fn samples() -> Vec<Value> {
    let file = json!({"type": "sqlite", "path": "/a"});
    let s3 = |uri| json!({"uri": uri, "access_key": "a", "secret_key": "planted-b"});
    let mut backup = s3("s3://backup?region=r");
    let mut bucket = s3("s3://recordings?region=r");
    backup["recipients"] = json!(BackupKeyring::generate().1.reveal());
    bucket["type"] = json!("objects");
    let topic = json!({"type": "kafka", "brokers": "a:1", "topic": "t", "sasl_mechanism": "OAUTHBEARER",
        "username": "a", "password": "planted-b", "token_url": "https://a"});
    vec![
        json!({"name": "a", "src": file, "dst": {"type": "etcd", "peers": "a", "prefix": "/a"}, "backup": backup,
            "journal": {}, "brake": {}, "manage": {}, "standby": {}, "notify": {},
            "rename": {"from": "/a/", "to": "/b/"},
            "replace": [{"prefix": "/c/", "value": "a"}, {"prefix": "/d/", "field": "a", "value": []}]}),
        json!({"src": {"type": "postgresql", "conn_string": "host=a", "layout": "audit"},
            "dst": {"type": "dynamodb", "table": "events", "layout": "audit", "auto_scaling": true}}),
        json!({"src": {"type": "dynamodb", "table_name": "state"}, "dst": topic}),
        json!({"src": {"type": "firestore", "project_id": "p", "collection_name": "a", "layout": "audit"},
            "dst": {"type": "firestore", "project_id": "p", "collection_name": "b", "layout": "audit"}}),
        json!({"src": {"type": "files", "data_dir": "/a", "layout": "audit"},
            "dst": {"type": "files", "path": "/b", "layout": "audit"}}),
        json!({"src": bucket, "dst": {"type": "objects", "uri": "file:///a"}}),
    ]
}

/// The keys of each section. Those of `src` and `dst` are under the name of their `type`.
struct Requests(BTreeMap<String, BTreeMap<&'static str, Vec<ExpectedConfigType>>>);

impl Requests {
    fn record() -> Self {
        let mut all = Self(BTreeMap::new());
        for sample in samples() {
            let context = generated("a sample", TimingSettings::default());
            read(
                super::ConfigCollector::default(),
                &context,
                &sample.to_string(),
            )
            .unwrap();
            for (section, key, expected) in context.requests.take() {
                let section = sample[&section]["type"]
                    .as_str()
                    .unwrap_or(&section)
                    .to_owned();
                let known = all.0.entry(section).or_default().entry(key).or_default();
                known.extend(
                    Some(expected)
                        .filter(|one| *one != ExpectedConfigType::Any && !known.contains(one)),
                );
            }
        }
        all
    }

    fn section(&self, name: &str) -> Value {
        let described = documented();
        let property = |(key, expected): (&&str, &Vec<ExpectedConfigType>)| {
            let all: Vec<_> = expected
                .iter()
                .flat_map(|one| self.alternatives(key, one))
                .collect();
            let mut schema = match &all[..] {
                [] => json!({}),
                [only] => only.clone(),
                _ => json!({"anyOf": all}),
            };
            if let Some(text) = described.get(&(name, key)).or(described.get(&("src", key))) {
                schema["description"] = json!(text);
            }
            (key.to_string(), schema)
        };
        let properties: Value = self.0[name].iter().map(property).collect();
        json!({"type": ["object", "null"], "additionalProperties": false, "properties": properties})
    }

    fn alternatives(&self, key: &str, expected: &ExpectedConfigType) -> Vec<Value> {
        // A key without a value counts as missing, and a variable may stand for any value.
        let scalar = |kind, text| json!({"type": [kind, "string", "null"], "pattern": format!(r"\$\{{|^({text})$")});
        match expected {
            ExpectedConfigType::Any => vec![],
            ExpectedConfigType::Literal(value) => vec![json!({"const": value})],
            ExpectedConfigType::Text => vec![json!({"type": ["string", "null"]})],
            ExpectedConfigType::Boolean => vec![scalar("boolean", "true|false|yes|no|on|off")],
            ExpectedConfigType::Integer => vec![scalar("integer", "-?[0-9]+")],
            ExpectedConfigType::Number => vec![scalar("number", "[0-9.]+")],
            ExpectedConfigType::Size => vec![scalar("integer", "[0-9].*")],
            ExpectedConfigType::Choice(words) => {
                let cases = |c: char| match c.is_alphabetic() {
                    true => format!("[{}{}]", c.to_lowercase(), c.to_uppercase()),
                    false => c.to_string(),
                };
                vec![
                    json!({"enum": words}),
                    scalar(
                        "boolean",
                        &words.join("|").chars().map(cases).collect::<String>(),
                    ),
                ]
            }
            ExpectedConfigType::Texts => {
                vec![json!({"type": ["array", "string", "null"], "items": {"type": "string"}})]
            }
            ExpectedConfigType::Section if ["src", "dst"].contains(&key) => {
                vec![json!({"$ref": "#/definitions/backend"})]
            }
            ExpectedConfigType::Section => vec![self.section(key)],
            ExpectedConfigType::Sections => vec![
                json!({"type": "array", "items": self.section(key)}),
                self.section(key),
            ],
        }
    }

    fn schema(&self) -> Value {
        let registry = BackendRegistry::default();
        let with_aliases = |name| {
            [
                &[name][..],
                registry.find(name).map_or(&[][..], |one| one.aliases),
            ]
            .concat()
        };
        let types: Vec<_> = registry
            .names()
            .into_iter()
            .chain(["objects"])
            .map(with_aliases)
            .collect();
        let case = |names: &Vec<&str>| {
            json!({"if": {"required": ["type"], "properties": {"type": {"enum": names}}},
                "then": self.section(names[0])})
        };
        let kind =
            json!({"anyOf": [{"enum": types.concat()}, {"type": "string", "pattern": r"\$\{"}]});
        let mut top = self.section("");
        let inherited = self.0[""]
            .keys()
            .filter(|key| !["pipelines", "standby", "on_promote", "notify"].contains(key));
        let mut definitions: Value = inherited
            .clone()
            .map(|key| (*key, top["properties"][key].take()))
            .collect();
        let pipeline: Value = inherited
            .clone()
            .map(|key| (*key, json!({"$ref": format!("#/definitions/{key}")})))
            .collect();
        inherited.for_each(|key| top["properties"][key] = pipeline[key].clone());
        top["properties"]["pipelines"] = json!({"type": ["array", "null"],
            "items": {"type": "object", "additionalProperties": false, "properties": pipeline}});
        definitions["backend"] = json!({"type": ["object", "null"], "required": ["type"], "properties": {"type": kind},
            "allOf": types.iter().map(case).collect::<Value>()});
        top["$schema"] = json!("http://json-schema.org/draft-07/schema#");
        top["definitions"] = definitions;
        top
    }
}

/// Returns the meaning of each key in the reference's tables, by section and key.
fn documented() -> BTreeMap<(&'static str, &'static str), String> {
    let mut all = BTreeMap::new();
    let mut heading = "";
    let mut section = None;
    for line in REFERENCE.lines() {
        match line.split('|').map(str::trim).collect::<Vec<_>>()[..] {
            [_] if line.starts_with("##") => heading = line.trim_matches(['#', ' ', '`']),
            ["", first, "meaning", "default", ""] => {
                section = Some(match (heading, first) {
                    ("Pipeline" | "Process" | "Filters", _) | (_, "key of the pipeline") => "",
                    ("Source and destination", _) => "src",
                    ("Standby", _) => "standby",
                    ("Objects", _) => "objects",
                    ("Tuning", _) => first.split('`').nth(1).unwrap_or_default(),
                    _ => heading,
                });
            }
            ["", keys, meaning, default, ""] => {
                let text = if default.is_empty() {
                    meaning.to_owned()
                } else {
                    format!("{meaning} (default: {default})")
                };
                for key in keys
                    .split('`')
                    .skip(1)
                    .step_by(2)
                    .filter_map(|key| Some((section?, key)))
                {
                    let text = without_links(text.replace("default: required", "required"));
                    // Pipelines of objects have some of the keys too, and come earlier.
                    if heading == "Tuning" || !all.contains_key(&key) {
                        all.insert(key, text);
                    }
                }
            }
            _ => section = None,
        }
    }
    all
}

fn without_links(mut text: String) -> String {
    while let Some((before, after)) = text.split_once("](") {
        let (before, label) = before.rsplit_once('[').unwrap();
        text = [before, label, after.split_once(')').unwrap().1].concat();
    }
    text
}

#[test]
fn the_samples_reach_every_documented_key() {
    let requests = Requests::record();
    let documented = documented();
    assert!(
        documented.len() > 100,
        "the reference's tables are no longer found"
    );
    for (section, key) in documented.into_keys() {
        let section = if section == "src" {
            "postgresql"
        } else {
            section
        };
        assert!(
            requests.0[section].contains_key(key),
            "no sample reads `{key}` in `{section}`"
        );
    }
}

#[test]
fn the_schema_is_up_to_date() {
    let schema = format!("{:#}\n", Requests::record().schema());
    if std::env::var_os("DRIFTLESS_WRITE_SCHEMA").is_some() {
        return std::fs::write(FILE, &schema).unwrap();
    }
    assert!(
        std::fs::read_to_string(FILE).unwrap() == schema,
        "run `make schema`"
    );
    let chart = include_str!("../../packaging/chart/values.schema.json");
    let [own, chart] = [&schema, chart].map(|text| text.parse::<Value>().unwrap());
    let has = |(key, value): (&String, &Value)| chart["definitions"][key] == *value;
    assert!(
        own["definitions"].as_object().unwrap().iter().all(has),
        "run `make schema`"
    );
}
