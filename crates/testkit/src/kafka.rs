//! A real Kafka broker, and kcat as a client that shares no code with driftless.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use rdkafka::admin::{
    AdminClient, AdminOptions, AlterConfig, NewPartitions, NewTopic, ResourceSpecifier,
    TopicReplication,
};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::message::{Header, Headers as _, Message as _, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use serde_json::{Value, json};

use crate::cleanup::outliving;
use crate::etcd::TestCertificates;
use crate::program::TestSite;
pub use crate::until::PATIENCE;
use crate::until::until;
use crate::{cleanup, port};

/// The password of the user `copier`, with every mechanism.
pub const PASSWORD: &str = "planted-kafka";

/// A cluster of one node. Killed when dropped.
pub struct KafkaServer {
    child: Mutex<Child>,
    folder: tempfile::TempDir,
    /// The port without TLS and login.
    pub port: u16,
    /// The port with TLS and SASL.
    pub sasl_port: u16,
    /// The port with TLS that asks for a client's certificate.
    pub mutual_port: u16,
    pub certificates: TestCertificates,
}

/// A record, as kcat shows it.
#[derive(Debug)]
pub struct KcatRecord {
    pub partition: i64,
    pub key: Value,
    /// Null for a tombstone.
    pub value: Value,
}

/// The bytes of a record. kcat cannot write a header that has a zero byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawRecord {
    pub partition: i32,
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
    /// The value of the header `__driftless`.
    pub header: Vec<u8>,
}

/// Returns the broker that tests share.
pub fn shared() -> &'static KafkaServer {
    static SHARED: OnceLock<KafkaServer> = OnceLock::new();
    SHARED.get_or_init(|| {
        // No test restarts it. With a short session, a busy machine would leave all partitions without a leader.
        let kafka = KafkaServer::with_session(Duration::from_secs(60));
        cleanup::with_this_process(kafka.folder.path());
        kafka
    })
}

/// Returns a name that no other test has.
pub fn name(hint: &str) -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!(
        "{hint}-{}-{}",
        std::process::id(),
        COUNT.fetch_add(1, Ordering::Relaxed)
    )
}

/// Returns the command that runs a class of the Java program `program`, whose fixture has this `pom`.
pub fn java(program: &str, pom: &str, class: &str) -> Command {
    let version = pom
        .lines()
        .find(|line| line.contains("<dependency>"))
        .unwrap()
        .split("version>")
        .nth(1)
        .unwrap();
    let jars = format!("fixtures/{program}-{}", version.trim_end_matches("</"));
    let jars = crate::paths::target().join(jars);
    assert!(
        jars.is_dir(),
        "{} is missing: run `make servers`",
        jars.display()
    );
    let mut java = Command::new("setpriv");
    java.args([
        "--pdeathsig=KILL",
        "java",
        "-Xmx1g",
        "-XX:+UseSerialGC",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    ]);
    // The simple compiler starts much faster, which matters more than speed in short tests.
    java.args((!crate::test_size::full()).then_some("-XX:TieredStopAtLevel=1"));
    java.arg("-cp")
        .arg(jars.join("*"))
        .arg(class)
        .stdin(Stdio::null());
    java
}

fn kafka(class: &str) -> Command {
    java("kafka", include_str!("../fixtures/kafka/pom.xml"), class)
}

fn serve(folder: &Path) -> Child {
    let log = || {
        std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(folder.join("broker.log"))
            .unwrap()
    };
    outliving(
        kafka("kafka.Kafka")
            .arg(folder.join("server.properties"))
            .stdout(log())
            .stderr(log()),
    )
}

impl KafkaServer {
    /// Starts a broker of its own.
    pub fn start() -> Self {
        // After a kill, the broker cannot register again until its session has ended.
        Self::with_session(Duration::from_secs(4))
    }

    /// Starts a broker that is fenced once it has sent no heartbeat for `session`.
    fn with_session(session: Duration) -> Self {
        let session_millis = session.as_millis();
        let folder = tempfile::tempdir().unwrap();
        let certificates = TestCertificates::generate();
        let [port, sasl_port, mutual_port, controller] = [(); 4].map(|()| port::free());
        let home = folder.path().display();
        let ca = certificates.file("ca.crt");
        let pem = ["server.key", "server.crt"]
            .map(|name| std::fs::read_to_string(certificates.file(name)).unwrap());
        std::fs::write(folder.path().join("server.pem"), pem.concat()).unwrap();
        let listeners = format!(
            "PLAINTEXT://127.0.0.1:{port},SASL_SSL://localhost:{sasl_port},SSL://localhost:{mutual_port}"
        );
        let own = format!(
            "controller.quorum.voters=1@127.0.0.1:{controller}\nlisteners={listeners},CONTROLLER://127.0.0.1:{controller}\n\
             advertised.listeners={listeners}\nlog.dirs={home}/data\nssl.keystore.location={home}/server.pem\n\
             ssl.truststore.location={ca}\nbroker.session.timeout.ms={session_millis}\n"
        );
        let properties = folder.path().join("server.properties");
        std::fs::write(
            &properties,
            own + include_str!("../fixtures/kafka/server.properties"),
        )
        .unwrap();
        let mut format = kafka("kafka.tools.StorageTool");
        format
            .args(["format", "-t", &format!("ZHJpZnRsZXNzLXRl{port:05}Q"), "-c"])
            .arg(properties);
        let output = format
            .args([
                "--add-scram",
                &format!("SCRAM-SHA-512=[name=copier,password={PASSWORD}]"),
            ])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let started = Self {
            child: Mutex::new(serve(folder.path())),
            folder,
            port,
            sasl_port,
            mutual_port,
            certificates,
        };
        started.wait();
        started
    }

    fn wait(&self) {
        until("the broker listens", || {
            let ended = self.child.lock().unwrap().try_wait().unwrap();
            assert!(
                ended.is_none(),
                "{}",
                std::fs::read_to_string(self.folder.path().join("broker.log")).unwrap()
            );
            TcpStream::connect(("127.0.0.1", self.port)).is_ok()
        });
        until("the broker answers", || {
            self.kcat(&["-L"]).status().unwrap().success()
        });
    }

    /// Kills the broker.
    pub fn kill(&self) {
        let mut child = self.child.lock().unwrap();
        drop((child.kill(), child.wait()));
    }

    /// Starts the killed broker again, with its data.
    pub fn restart(&self) {
        *self.child.lock().unwrap() = serve(self.folder.path());
        self.wait();
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The value of `src:` or `dst:`. `more` has further keys, each after a comma.
    pub fn yaml(&self, topic: &str, more: &str) -> String {
        format!(
            "{{ type: kafka, brokers: ['{}'], topic: {topic}{more} }}",
            self.address()
        )
    }

    pub fn kcat(&self, arguments: &[&str]) -> Command {
        let mut kcat = Command::new("kcat");
        kcat.args(["-q", "-b", &self.address()])
            .args(arguments)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        kcat
    }

    /// Reads all committed records of a topic in one of the JSON formats.
    pub fn records(&self, topic: &str) -> Vec<KcatRecord> {
        let mut kcat = self.kcat(&[
            "-C",
            "-e",
            "-Z",
            "-t",
            topic,
            "-X",
            "fetch.wait.max.ms=10",
            "-f",
            "%p\t%k\t%s\n",
        ]);
        let output = kcat.stdout(Stdio::piped()).output().unwrap();
        assert!(output.status.success(), "kcat cannot read {topic}");
        let parsed = |text| {
            if text == "NULL" {
                Value::Null
            } else {
                serde_json::from_str(text).unwrap()
            }
        };
        let text = String::from_utf8(output.stdout).unwrap();
        let fields = text
            .lines()
            .map(|line| line.splitn(3, '\t').collect::<Vec<_>>());
        fields
            .map(|of| KcatRecord {
                partition: of[0].parse().unwrap(),
                key: parsed(of[1]),
                value: parsed(of[2]),
            })
            .collect()
    }

    /// Reads all records of a partition, including those of aborted transactions.
    pub fn raw_records(&self, topic: &str, partition: i32) -> Vec<RawRecord> {
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", self.address())
            .set("group.id", "raw")
            .set("enable.auto.commit", "false");
        config
            .set("isolation.level", "read_uncommitted")
            .set("enable.partition.eof", "true");
        let consumer: BaseConsumer = config.set("fetch.wait.max.ms", "10").create().unwrap();
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(topic, partition, Offset::Beginning)
            .unwrap();
        consumer.assign(&list).unwrap();
        let mut records = Vec::new();
        loop {
            let record = match consumer.poll(PATIENCE).unwrap() {
                Err(KafkaError::PartitionEOF(_)) => return records,
                record => record.unwrap(),
            };
            let header = record
                .headers()
                .and_then(|headers| headers.get(0).value)
                .unwrap_or_default()
                .to_vec();
            let key = record.key().unwrap().to_vec();
            let value = record.payload().map(<[u8]>::to_vec);
            records.push(RawRecord {
                partition,
                key,
                value,
                header,
            });
        }
    }

    /// Writes records outside of any transaction.
    pub fn produce(&self, topic: &str, records: &[RawRecord]) {
        let producer: BaseProducer = ClientConfig::new()
            .set("bootstrap.servers", self.address())
            .create()
            .unwrap();
        for RawRecord {
            partition,
            key,
            value,
            header,
        } in records
        {
            let headers = OwnedHeaders::new().insert(Header {
                key: "__driftless",
                value: Some(header),
            });
            let record = BaseRecord::to(topic)
                .partition(*partition)
                .key(key)
                .headers(headers);
            producer
                .send(BaseRecord {
                    payload: value.as_ref(),
                    ..record
                })
                .unwrap();
        }
        producer.flush(PATIENCE).unwrap();
    }

    fn admin<T>(
        &self,
        work: impl AsyncFnOnce(&AdminClient<DefaultClientContext>, &AdminOptions) -> T,
    ) -> T {
        let client = ClientConfig::new()
            .set("bootstrap.servers", self.address())
            .create()
            .unwrap();
        let options = AdminOptions::new().operation_timeout(Some(Duration::from_secs(30)));
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(work(&client, &options))
    }

    /// Creates a topic with these settings.
    pub fn create(&self, topic: &str, partitions: i32, settings: &[(&str, &str)]) {
        let new = NewTopic::new(topic, partitions, TopicReplication::Fixed(1));
        let new = settings
            .iter()
            .fold(new, |new, (key, value)| new.set(key, value));
        self.admin(async |admin, options| admin.create_topics([&new], options).await)
            .unwrap()
            .remove(0)
            .unwrap();
    }

    /// Replaces all settings of a topic.
    pub fn configure(&self, topic: &str, settings: &[(&str, &str)]) {
        let new = AlterConfig::new(ResourceSpecifier::Topic(topic));
        let new = settings
            .iter()
            .fold(new, |new, (key, value)| new.set(key, value));
        self.admin(async |admin, options| admin.alter_configs([&new], options).await)
            .unwrap()
            .remove(0)
            .unwrap();
    }

    /// Raises the number of partitions.
    pub fn grow(&self, topic: &str, partitions: usize) {
        let new = NewPartitions::new(topic, partitions);
        self.admin(async |admin, options| admin.create_partitions([&new], options).await)
            .unwrap()
            .remove(0)
            .unwrap();
    }

    /// Deletes all records of a partition, as retention does. The topic's policy must allow that.
    pub fn truncate(&self, topic: &str, partition: i32) {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(topic, partition, Offset::End)
            .unwrap();
        until("the records are deleted", || {
            let answer =
                self.admin(async |admin, options| admin.delete_records(&list, options).await);
            answer.is_ok_and(|list| list.elements()[0].error().is_ok())
        });
    }

    pub fn delete(&self, topic: &str) {
        self.admin(async |admin, options| admin.delete_topics(&[topic], options).await)
            .unwrap()
            .remove(0)
            .unwrap();
    }
}

impl Drop for KafkaServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Starts an identity provider that issues unsigned tokens, which the broker accepts. Returns its `token_url`.
pub fn identity_provider() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/token", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut request = Vec::new();
            let mut byte = [0];
            while !request.ends_with(b"client_credentials") && client.read_exact(&mut byte).is_ok()
            {
                request.push(byte[0]);
            }
            let now = jiff::Timestamp::now().as_second();
            let parts = [
                json!({"alg": "none"}),
                json!({"sub": "copier", "iat": now - 60, "exp": now + 3600}),
            ];
            let token = parts
                .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))
                .join(".")
                + ".";
            let body = json!({ "access_token": token }).to_string();
            let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close";
            drop(write!(
                client,
                "{head}\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            ));
        }
    });
    url
}

/// Creates a site with one pipeline. `more` has further keys of the pipeline, each on a line.
pub fn site(name: &str, src: &str, dst: &str, more: &str) -> TestSite {
    TestSite::new(
        name,
        &format!("name: {name}\nsrc: {src}\ndst: {dst}\n{more}"),
    )
}

/// Returns the status of all streams of a site.
pub fn streams(site: &TestSite) -> Vec<Value> {
    let parts = |total: &Value| {
        total["partitions"]
            .as_array()
            .cloned()
            .unwrap_or_else(|| vec![total.clone()])
    };
    site.run("status", &["--json"]).json()["pipelines"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(parts)
        .collect()
}

/// Waits until all streams of an applier have everything that its topic has now.
pub fn until_applied(site: &TestSite) {
    let is_done =
        |stream: &Value| stream["consistent"] == true && stream["frontier"] == stream["head"];
    let heads: Vec<_> = streams(site)
        .iter()
        .map(|stream| stream["heads"].as_u64().unwrap())
        .collect();
    // A stream of another process has no count of heads, but `status` then reads the head itself.
    let is_fresh = |stream: &Value, before: u64| {
        stream["heads"] == 0 || stream["heads"].as_u64() >= Some(before + 2)
    };
    site.wait("all partitions are applied", PATIENCE, || {
        streams(site)
            .iter()
            .zip(&heads)
            .all(|(stream, before)| is_done(stream) && is_fresh(stream, *before))
    });
}
