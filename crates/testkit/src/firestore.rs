//! Google's emulator of Firestore, and Google's Python client. Both end with the test run.
//!
//! A test that uses them must be in a module `emulator`, which the gate skips where the emulator is missing.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex};

use base64::prelude::{BASE64_URL_SAFE, Engine as _};
use serde_json::{Value, json};

use crate::cleanup::outliving;
use crate::etcd_backend::EtcdDump;
use crate::teleport::{TeleportItem, now_us};
use crate::{paths, port};

struct FirestoreEmulator {
    port: u16,
    _server: Child,
    client: Mutex<Child>,
}

static EMULATOR: LazyLock<FirestoreEmulator> = LazyLock::new(|| {
    let folder = paths::target().join("fixtures/firestore");
    let port = port::free();
    assert!(
        folder.join("emulator.jar").exists(),
        "install google-cloud-cli-firestore-emulator, and run `make servers`"
    );
    let [mut java, mut python] = ["setpriv"; 2].map(Command::new);
    java.args([
        "--pdeathsig=KILL",
        "java",
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "-Duser.language=en",
        "-cp",
    ]);
    java.arg(folder.join("emulator.jar"))
        .arg("com.google.cloud.datastore.emulator.firestore.CloudFirestore");
    let _server = outliving(
        java.args(["--host=127.0.0.1", &format!("--port={port}")])
            .stdout(Stdio::null())
            .stderr(Stdio::null()),
    );
    python
        .arg("--pdeathsig=KILL")
        .arg(folder.join("bin/python"))
        .args(["-c", include_str!("firestore.py")]);
    python
        .env("FIRESTORE_EMULATOR_HOST", format!("127.0.0.1:{port}"))
        .env("no_grpc_proxy", "127.0.0.1");
    let client = Mutex::new(outliving(
        python.stdin(Stdio::piped()).stdout(Stdio::piped()),
    ));
    crate::until::until("the emulator of Firestore listens", || {
        TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
    FirestoreEmulator {
        port,
        _server,
        client,
    }
});

/// The fields of documents, by their ids. Bytes are `{"bytes": "<hex>"}`.
pub type DocumentDump = BTreeMap<String, Value>;

/// The collection `teleport` of a project that no other test uses.
pub struct FirestoreDb {
    pub project: String,
    pub port: u16,
}

pub fn id(key: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE.encode(key)
}

pub fn bytes(bytes: impl AsRef<[u8]>) -> Value {
    json!({"bytes": hex::encode(bytes)})
}

/// Returns a field of bytes as text.
pub fn text(field: &Value) -> String {
    String::from_utf8(hex::decode(field["bytes"].as_str().unwrap()).unwrap()).unwrap()
}

/// Returns the id and the fields with which Teleport stores an item.
pub fn document(item: &TeleportItem) -> (String, Option<Value>) {
    let mut fields =
        json!({"key": bytes(&item.key), "value": item.value.as_ref().map(bytes), "timestamp": 1});
    if let Some(at) = item.expires {
        fields["expires"] = json!((at / 1_000_000_000) as i64);
    }
    if !item.revision.is_empty() {
        fields["revision"] = json!(format!("f2:{}", item.revision));
    }
    (id(&item.key), Some(fields))
}

impl FirestoreDb {
    pub fn create(items: &[TeleportItem]) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let db = Self {
            project: format!("test-{}", COUNT.fetch_add(1, Ordering::Relaxed)),
            port: EMULATOR.port,
        };
        items
            .chunks(500)
            .for_each(|items| db.write(items.iter().map(document)));
        db
    }

    /// The value of `src:` or `dst:`, through this `port`.
    pub fn yaml(&self, port: u16) -> String {
        format!(
            "{{ type: firestore, project_id: {}, collection_name: teleport, endpoint: '127.0.0.1:{port}' }}",
            self.project
        )
    }

    fn call(&self, function: &str, argument: &Value) -> String {
        let mut client = EMULATOR.client.lock().unwrap();
        let mut line = String::new();
        let request = format!(
            "{}\n",
            json!([function, self.project, "teleport", argument])
        );
        client
            .stdin
            .as_mut()
            .unwrap()
            .write_all(request.as_bytes())
            .unwrap();
        assert!(
            BufReader::new(client.stdout.as_mut().unwrap())
                .read_line(&mut line)
                .unwrap()
                > 0,
            "the client failed"
        );
        line
    }

    /// Sets and deletes documents in one commit.
    pub fn write(&self, documents: impl IntoIterator<Item = (String, Option<Value>)>) {
        self.call("write", &json!(Vec::from_iter(documents)));
    }

    /// Returns the items whose keys begin with `prefix`. If that is empty, returns all documents.
    pub fn read(&self, prefix: &str) -> DocumentDump {
        serde_json::from_str(&self.call("read", &json!(prefix))).unwrap()
    }

    /// Returns the states under `prefix` that a reader has seen since the first call. `None` ends that reader.
    pub fn history(&self, prefix: Option<&str>) -> Vec<DocumentDump> {
        serde_json::from_str(&self.call("history", &json!(prefix))).unwrap()
    }

    /// Returns the items that are neither expired nor locks. Fails if Teleport would misread one.
    pub fn dump(&self) -> EtcdDump {
        let line = |(name, fields): (String, Value)| {
            let key = text(fields.get("key")?);
            let revision = fields["revision"].as_str();
            assert!(
                name == id(&key)
                    && fields["expires"] != 0
                    && revision.is_none_or(|text| text.starts_with("f2:"))
            );
            let expires = fields["expires"]
                .as_i64()
                .map(|second| i128::from(second) * 1_000_000);
            let line = (
                fields["value"]["bytes"].as_str().unwrap_or_default().into(),
                expires,
                revision.unwrap_or_default().into(),
            );
            (!key.starts_with(".locks/") && expires.is_none_or(|at| at > now_us()))
                .then(|| (hex::encode(key), line))
        };
        self.read("").into_iter().filter_map(line).collect()
    }
}
