//! DynamoDB for tests: our simulator in this process, and Amazon's DynamoDB Local. Both end with the test run.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use aws_sdk_dynamodb::config::{BehaviorVersion, Credentials, Region};
use dynamodb_simulator::{SimulatorClock, SimulatorServer};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::AbortHandle;

use crate::cleanup::outliving;
use crate::test_size::pick;

/// A service that listens on the loopback interface. Killed when dropped.
pub struct DynamoService {
    /// The port on which it listens.
    pub port: u16,
    host: ServiceHost,
}

/// What runs a service.
enum ServiceHost {
    Task(AbortHandle),
    Process(Mutex<Child>),
}

impl Drop for DynamoService {
    fn drop(&mut self) {
        self.end();
    }
}

impl DynamoService {
    /// Kills the service.
    pub fn end(&self) {
        match &self.host {
            ServiceHost::Task(task) => task.abort(),
            ServiceHost::Process(process) => {
                let mut process = process.lock().unwrap_or_else(PoisonError::into_inner);
                drop(process.kill());
                drop(process.wait());
            }
        }
    }
}

/// Starts a simulator with these options, whose virtual time stands still.
pub fn simulator(options: &Value) -> DynamoService {
    simulator_at(0, options)
}

/// Starts a simulator with these options, whose virtual time runs `speed` times as fast as real time.
pub fn simulator_at(speed: u32, options: &Value) -> DynamoService {
    // A simulator may outlive the runtime of the test that starts it.
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    let _entered = RUNTIME.enter();
    let options = serde_json::from_value(options.clone()).unwrap();
    let server = SimulatorServer::bind(
        ([127, 0, 0, 1], 0).into(),
        options,
        SimulatorClock::new(SystemTime::now(), speed),
    )
    .unwrap();
    let port = server.address().unwrap().port();
    DynamoService {
        port,
        host: ServiceHost::Task(RUNTIME.spawn(server.serve()).abort_handle()),
    }
}

/// The arguments of `CreateTable` for Teleport's schema, without a stream.
pub fn teleport_table(name: &str) -> Value {
    json!({
        "TableName": name,
        "AttributeDefinitions": [
            {"AttributeName": "HashKey", "AttributeType": "S"}, {"AttributeName": "FullPath", "AttributeType": "S"}],
        "KeySchema": [
            {"AttributeName": "HashKey", "KeyType": "HASH"}, {"AttributeName": "FullPath", "KeyType": "RANGE"}],
        "BillingMode": "PAY_PER_REQUEST",
    })
}

/// The key attributes of a Teleport item.
pub fn teleport_key(key: &str) -> Value {
    json!({"HashKey": {"S": "teleport"}, "FullPath": {"S": format!("teleport{key}")}})
}

/// Whether the tests run without DynamoDB Local (`DYNAMODB_LOCAL=off`).
pub fn is_off() -> bool {
    std::env::var("DYNAMODB_LOCAL").is_ok_and(|wanted| wanted == "off")
}

/// Starts DynamoDB Local.
pub fn local() -> DynamoService {
    assert!(
        !is_off(),
        "this test compares with DynamoDB Local, but DYNAMODB_LOCAL=off: leave the test out"
    );
    let pom = include_str!("../fixtures/dynamodb/pom.xml");
    let version = pom
        .split("<artifactId>DynamoDBLocal</artifactId><version>")
        .nth(1)
        .unwrap()
        .split('<')
        .next()
        .unwrap();
    let target = crate::paths::target();
    let library: PathBuf = target
        .join("fixtures")
        .join(format!("dynamodb-local-{version}"));
    assert!(
        library.is_dir(),
        "{} is missing: run `make servers`",
        library.display()
    );
    let library = library.display();
    let port = crate::port::free();
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig=KILL", "java", pick("-Xmx512m", "-Xmx3g")]);
    // In a short run, the optimizing compiler and the parallel garbage collector take more time than they save.
    command.args(pick(
        &["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"][..],
        &[],
    ));
    command
        .arg(format!("-Djava.library.path={library}"))
        .arg(format!("-Dsqlite4java.library.path={library}"));
    command
        .arg("-cp")
        .arg(format!("{library}/*"))
        .arg("software.amazon.dynamodb.services.local.main.ServerRunner");
    command.args([
        "-port",
        &port.to_string(),
        "-disableTelemetry",
        "-inMemory",
        "-sharedDb",
    ]);
    let log = crate::paths::scratch().join(format!("dynamodb-{}-{port}.log", std::process::id()));
    let log = std::fs::File::create(&log).unwrap();
    command
        .env("DDB_LOCAL_TELEMETRY", "0")
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    let service = DynamoService {
        port,
        host: ServiceHost::Process(Mutex::new(outliving(&mut command))),
    };
    let is_listening = || TcpStream::connect(("127.0.0.1", port)).is_ok();
    assert!(
        crate::until::within(Duration::from_secs(180), is_listening),
        "DynamoDB Local does not listen"
    );
    service
}

/// The Python interpreter that has boto3.
pub fn python() -> &'static str {
    static PYTHON: LazyLock<String> = LazyLock::new(|| {
        let python = crate::paths::target().join("fixtures/boto3/bin/python");
        assert!(python.exists(), "boto3 is missing: run `make servers`");
        python.display().to_string()
    });
    &PYTHON
}

/// An HTTP response: status, headers in lower case, body.
pub struct HttpResponse {
    pub status: u16,
    pub head: String,
    pub body: Value,
}

impl DynamoService {
    /// The URL for clients.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Posts a text. `None` if the server closes the connection without a response.
    pub fn post(&self, path: &str, headers: &str, body: &str) -> Option<HttpResponse> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        let length = body.len();
        write!(
            stream,
            "POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
        )
        .unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).ok()?;
        let answer = String::from_utf8(answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n")?;
        let status = head.split(' ').nth(1)?.parse().unwrap();
        Some(HttpResponse {
            status,
            head: head.to_lowercase(),
            body: serde_json::from_str(body).unwrap_or(Value::Null),
        })
    }

    /// Makes a call of the DynamoDB protocol, without a client library.
    pub fn call(&self, operation: &str, body: &Value) -> HttpResponse {
        self.try_call(operation, body).unwrap()
    }

    /// As [`DynamoService::call`]. `None` if the server closes the connection without a response.
    pub fn try_call(&self, operation: &str, body: &Value) -> Option<HttpResponse> {
        let streams = [
            "DescribeStream",
            "GetRecords",
            "GetShardIterator",
            "ListStreams",
        ]
        .contains(&operation);
        let service = if streams {
            "DynamoDBStreams_20120810"
        } else {
            "DynamoDB_20120810"
        };
        let headers = format!(
            "Content-Type: application/x-amz-json-1.0\r\nX-Amz-Target: {service}.{operation}\r\nX-Amz-Date: 20260401T120000Z\r\n\
             Authorization: AWS4-HMAC-SHA256 Credential=test/20260401/us-east-1/dynamodb/aws4_request, \
             SignedHeaders=host, Signature=0\r\n"
        );
        self.post("/", &headers, &body.to_string())
    }

    /// Makes a call of the simulator's own API.
    pub fn simulate(&self, name: &str, body: &Value) -> Value {
        let said = self
            .post(&format!("/_simulator/{name}"), "", &body.to_string())
            .unwrap();
        assert_eq!(said.status, 200, "{name} {body}: {}", said.body);
        said.body
    }

    /// Advances virtual time.
    pub fn advance(&self, seconds: u64) {
        self.simulate("advance", &json!({ "seconds": seconds }));
    }

    /// The SDK's client for tables, without retries.
    pub fn tables(&self) -> aws_sdk_dynamodb::Client {
        let config = aws_sdk_dynamodb::Config::builder()
            .behavior_version(BehaviorVersion::v2026_12_14())
            .endpoint_url(self.url())
            .region(Region::new("us-east-1"))
            .credentials_provider(Credentials::new(
                "test",
                "planted-secret",
                None,
                None,
                "test",
            ))
            .retry_config(aws_sdk_dynamodb::config::retry::RetryConfig::disabled());
        aws_sdk_dynamodb::Client::from_conf(config.build())
    }

    /// The SDK's client for streams, without retries.
    pub fn streams(&self) -> aws_sdk_dynamodbstreams::Client {
        let config = aws_sdk_dynamodbstreams::Config::builder()
            .behavior_version(aws_sdk_dynamodbstreams::config::BehaviorVersion::v2026_12_14())
            .endpoint_url(self.url())
            .region(aws_sdk_dynamodbstreams::config::Region::new("us-east-1"))
            .credentials_provider(aws_sdk_dynamodbstreams::config::Credentials::new(
                "test",
                "planted-secret",
                None,
                None,
                "test",
            ))
            .retry_config(aws_sdk_dynamodbstreams::config::retry::RetryConfig::disabled());
        aws_sdk_dynamodbstreams::Client::from_conf(config.build())
    }
}
