//! A real S3 server (versitygw), with boto3 and rclone as clients that share no code with driftless.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::boto::BotoClient;
use crate::program::TestSite;
use crate::until::until;

const SECRET: &str = "planted-aws-secret";

/// A server with a folder of its own. Killed when dropped.
pub struct S3Server {
    child: Child,
    folder: tempfile::TempDir,
    pub port: u16,
    region: &'static str,
    boto: BotoClient,
}

/// Returns a session id that looks random.
pub fn session(n: u64) -> String {
    uuid::Uuid::new_v5(&uuid::Uuid::NAMESPACE_OID, &n.to_be_bytes()).to_string()
}

/// Returns `size` bytes that depend on `seed`, and that differ from part to part.
pub fn contents(seed: u64, size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size.next_multiple_of(8)];
    for (index, word) in (1_u64..).zip(bytes.as_chunks_mut::<8>().0) {
        *word = (index ^ seed.rotate_left(32))
            .wrapping_mul(0x9E37_79B9_7F4A_7C15)
            .to_le_bytes();
    }
    bytes.truncate(size);
    bytes
}

/// Creates a site whose programs have the server's credentials, and the variables `more`, in their environment.
pub fn site(name: &str, yaml: &str, more: &[String]) -> TestSite {
    let mut site = TestSite::new(name, yaml);
    let words = [
        "env",
        "AWS_ACCESS_KEY_ID=test",
        &format!("AWS_SECRET_ACCESS_KEY={SECRET}"),
    ]
    .map(str::to_owned);
    site.start_within([&words[..], more].concat());
    site
}

/// Returns the keys of a pipeline between two URIs.
pub fn pipeline(layout: &str, from: &str, to: &str) -> String {
    let side = |uri: &str| format!("{{ type: objects, layout: {layout}, uri: '{uri}' }}");
    format!("src: {}\ndst: {}\n", side(from), side(to))
}

/// Runs rclone, and returns what it prints.
pub fn rclone(arguments: &[&str]) -> String {
    let mut command = Command::new("rclone");
    let output = command
        .args(["--config", "", "-q"])
        .args(arguments)
        .env_remove("AWS_CA_BUNDLE")
        .output();
    let output = output.expect("rclone is installed: run `make servers`");
    assert!(
        output.status.success(),
        "rclone {arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Fails unless two places of rclone have the same names and the same bytes.
pub fn assert_same(one: &str, other: &str) {
    rclone(&["check", "--download", "--checkers", "16", one, other]);
}

/// Starts `odd_bucket.py`, which ends with this thread. Returns its URIs as a bucket of S3 and of GCS.
#[allow(clippy::zombie_processes)] // Nothing is left to wait for it.
pub fn odd_bucket(objects: &Value) -> [String; 2] {
    let port = crate::port::free();
    let mut server = Command::new("setpriv");
    server.args([
        "--pdeathsig=KILL",
        crate::dynamodb::python(),
        "-c",
        include_str!("odd_bucket.py"),
    ]);
    server
        .args([port.to_string(), objects.to_string()])
        .spawn()
        .unwrap();
    until("the odd bucket listens", || {
        TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
    ["s3", "gs"]
        .map(|scheme| format!("{scheme}://odd?region=us-east-1&endpoint=http://127.0.0.1:{port}"))
}

fn serve(folder: &Path, port: u16, region: &str) -> Child {
    let module = include_str!("../fixtures/s3/go.mod");
    let version = module
        .lines()
        .find_map(|line| line.strip_prefix("require github.com/versity/versitygw v"))
        .unwrap();
    let program = crate::paths::target()
        .join("fixtures")
        .join(format!("s3-{version}"));
    assert!(
        program.is_file(),
        "{} is missing: run `make servers`",
        program.display()
    );
    let mut server = Command::new("setpriv");
    server
        .arg("--pdeathsig=KILL")
        .arg(program)
        .args(["--quiet", "--region", region, "--port"]);
    server
        .arg(format!("127.0.0.1:{port}"))
        .args(["posix", "--versioning-dir"]);
    server
        .args([folder.join("versions"), folder.join("buckets")])
        .stdout(Stdio::null());
    let child = server
        .env("ROOT_ACCESS_KEY", "test")
        .env("ROOT_SECRET_KEY", SECRET)
        .spawn()
        .unwrap();
    until("the S3 server listens", || {
        TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
    child
}

impl S3Server {
    /// Starts a server of the region `us-east-1`.
    pub fn start() -> Self {
        Self::start_in("us-east-1")
    }

    /// Starts a server that refuses requests for other regions. boto3 reaches only one of `us-east-1`.
    pub fn start_in(region: &'static str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let port = crate::port::free();
        ["versions", "buckets"]
            .iter()
            .for_each(|name| std::fs::create_dir(folder.path().join(name)).unwrap());
        let boto = BotoClient::of("s3", &format!("http://127.0.0.1:{port}"));
        Self {
            child: serve(folder.path(), port, region),
            folder,
            port,
            region,
            boto,
        }
    }

    /// Starts a proxy through which this server answers the client of GCS. Returns the proxy and its port.
    pub fn as_gcs(&self) -> (Child, u16) {
        let port = crate::port::free();
        let mut proxy = Command::new("setpriv");
        proxy.args([
            "--pdeathsig=KILL",
            crate::dynamodb::python(),
            "-c",
            include_str!("gcs.py"),
        ]);
        let child = proxy
            .args([&port.to_string(), &self.port.to_string(), SECRET])
            .spawn()
            .unwrap();
        until("the stand-in for GCS listens", || {
            TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        (child, port)
    }

    /// Kills the server.
    pub fn kill(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }

    /// Starts the killed server again, at the same address.
    pub fn restart(&mut self) {
        self.child = serve(self.folder.path(), self.port, self.region);
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Teleport's URI of a bucket, or of a path in it.
    pub fn uri(&self, path: &str) -> String {
        self.uri_by(self.port, path)
    }

    /// The same through a proxy at `port`.
    pub fn uri_by(&self, port: u16, path: &str) -> String {
        let region = self.region;
        format!("s3://{path}?region={region}&endpoint=http://127.0.0.1:{port}")
    }

    /// rclone's name of a bucket, or of a path in it.
    pub fn remote(&self, path: &str) -> String {
        let url = self.url();
        let region = self.region;
        format!(
            ":s3,provider=Other,access_key_id=test,secret_access_key={SECRET},region={region},endpoint='{url}':{path}"
        )
    }

    /// The folder in which the server keeps a bucket. A file there is an object.
    pub fn folder(&self, bucket: &str) -> PathBuf {
        self.folder.path().join("buckets").join(bucket)
    }

    pub fn call(&self, name: &str, with: &Value) -> Value {
        self.boto.call(name, with)
    }

    /// Creates a bucket with versioning, as Teleport does.
    pub fn create(&self, bucket: &str) {
        self.call("create_bucket", &json!({"Bucket": bucket}));
        self.call(
            "put_bucket_versioning",
            &json!({"Bucket": bucket, "VersioningConfiguration": {"Status": "Enabled"}}),
        );
    }

    pub fn put(&self, bucket: &str, key: &str, bytes: &[u8]) {
        self.call(
            "put_object",
            &json!({"Bucket": bucket, "Key": key, "Body": {"bytes": BASE64_STANDARD.encode(bytes)}}),
        );
    }

    /// Returns the newest version of an object.
    pub fn text(&self, bucket: &str, key: &str) -> String {
        rclone(&["cat", &self.remote(&format!("{bucket}/{key}"))])
    }

    /// Returns the key of each version in a bucket.
    pub fn versions(&self, bucket: &str) -> Vec<String> {
        let listed = self.call("list_object_versions", &json!({"Bucket": bucket}));
        let versions = listed["Versions"].as_array().into_iter().flatten();
        versions
            .map(|version| version["Key"].as_str().unwrap().to_owned())
            .collect()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.kill();
    }
}
