//! Which AWS credentials, region and endpoint the program uses. The environment holds the credentials of another
//! account.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, items};
use driftless_testkit::until::PATIENCE;

/// Starts a server that refuses every request. Returns its port and the `Authorization` header of each request.
fn doorman() -> (u16, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (told, heard) = channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut head = Vec::new();
            let mut part = [0; 4096];
            while !head.windows(4).any(|end| end == b"\r\n\r\n") {
                match stream.read(&mut part) {
                    Ok(read @ 1..) => head.extend_from_slice(&part[..read]),
                    _ => break,
                }
            }
            // The program has ended between a connection and its request.
            if head.is_empty() {
                continue;
            }
            let head = String::from_utf8_lossy(&head).to_lowercase();
            let signed = head
                .lines()
                .find_map(|line| line.strip_prefix("authorization:"));
            let body =
                r#"{"__type":"com.amazon.coral.service#AccessDeniedException","Message":"no"}"#;
            let answer = format!(
                "HTTP/1.1 400 Bad Request\r\ncontent-type: application/x-amz-json-1.0\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            drop(stream.write_all(answer.as_bytes()));
            if told.send(signed.unwrap_or_default().to_owned()).is_err() {
                return;
            }
        }
    });
    (port, heard)
}

/// One profile for another region than the environment's, and one that signs in through IAM Identity Center.
const CONFIG: &str = "[profile dr]\nregion = eu-west-1\n\n[profile people]\nsso_start_url = https://example.com/start\n\
                      sso_region = eu-west-1\nsso_account_id = 123456789012\nsso_role_name = reader\n";

/// A pipeline into a table, with `keys` added to its `dst`. The program finds no AWS settings except those given here.
fn site(hint: &str, keys: &str, environment: &[&str]) -> TestSite {
    let mut site = TestSite::new(&format!("dynamodb-access-{hint}"), "");
    SqliteDb::create(site.folder().join("src"), &items(3));
    let shared = site.folder().join("shared");
    let config = site.folder().join("config");
    std::fs::write(
        &shared,
        "[dr]\naws_access_key_id = theprofiles\naws_secret_access_key = planted-dr\n",
    )
    .unwrap();
    std::fs::write(&config, CONFIG).unwrap();
    site.configure(&format!(
        "src: {{type: sqlite, path: {}}}\ndst: {{type: dynamodb, table_name: copy{keys}}}\n",
        site.folder().join("src").display()
    ));
    let known = [
        "HOME=/nowhere",
        "AWS_EC2_METADATA_DISABLED=true",
        "AWS_REGION=us-east-1",
    ]
    .map(str::to_owned);
    let mut words: Vec<String> = ["env", "-i"].map(str::to_owned).to_vec();
    words.extend(known);
    words.push(format!("AWS_SHARED_CREDENTIALS_FILE={}", shared.display()));
    words.push(format!("AWS_CONFIG_FILE={}", config.display()));
    words.extend(environment.iter().map(|&word| word.to_owned()));
    site.start_within(words);
    site
}

const ANOTHERS: [&str; 2] = [
    "AWS_ACCESS_KEY_ID=anothers",
    "AWS_SECRET_ACCESS_KEY=planted-another",
];

#[test]
fn a_profile_takes_precedence_over_credentials_in_the_environment() {
    let (port, heard) = doorman();
    let keys = format!(", endpoint: 'http://127.0.0.1:{port}', profile: dr");
    let torn = site("torn", &keys, &ANOTHERS).run("run", &[]);
    assert_eq!(torn.code, Some(2), "{}", torn.stderr);
    assert!(
        torn.stderr
            .contains("names region eu-west-1, but the environment names us-east-1"),
        "{}",
        torn.stderr
    );
    let site = site(
        "profile",
        &keys,
        &[&ANOTHERS[..], &["AWS_REGION=eu-west-1"]].concat(),
    );
    let status = site.start("run", &[]).ended(PATIENCE);
    assert_eq!(status.code(), Some(2), "{}", site.log());
    let mut asked = 0;
    for signed in heard.try_iter() {
        assert!(signed.contains("credential=theprofiles/"), "{signed}");
        assert!(signed.contains("/eu-west-1/dynamodb/"), "{signed}");
        asked += 1;
    }
    assert!(asked > 0, "{}", site.log());
    let checked = site.run("check", &["-v"]);
    assert!(
        checked.stdout.contains("`region` is not set") && checked.stdout.contains("eu-west-1"),
        "{}",
        checked.stdout
    );
}

#[test]
fn a_configured_region_takes_precedence_over_the_profiles() {
    let (port, heard) = doorman();
    let keys = format!(", endpoint: 'http://127.0.0.1:{port}', profile: dr, region: ap-south-1");
    let site = site("named", &keys, &ANOTHERS);
    let status = site.start("run", &[]).ended(PATIENCE);
    assert_eq!(status.code(), Some(2), "{}", site.log());
    let signed = heard.try_iter().next().unwrap_or_default();
    assert!(
        signed.contains("/ap-south-1/dynamodb/"),
        "{signed}\n{}",
        site.log()
    );
}

#[test]
fn printed_iam_policies_use_the_environments_region() {
    let printed = site("policy", "", &["AWS_REGION=us-gov-west-1"]).run("check", &["--print-iam"]);
    assert_eq!(printed.code, Some(0), "{}", printed.stderr);
    assert!(
        printed
            .stdout
            .contains("arn:aws-us-gov:dynamodb:us-gov-west-1:*:table/copy"),
        "{}",
        printed.stdout
    );
}

#[test]
fn a_profile_that_needs_an_interactive_sign_in_is_refused() {
    let (port, heard) = doorman();
    let site = site(
        "people",
        &format!(", endpoint: 'http://127.0.0.1:{port}', profile: people"),
        &ANOTHERS,
    );
    let status = site.start("run", &[]).ended(PATIENCE);
    assert_eq!(status.code(), Some(2), "{}", site.log());
    assert!(
        site.log().contains("aws sso login --profile people"),
        "{}",
        site.log()
    );
    assert!(heard.try_iter().next().is_none(), "no request must be sent");
}

#[test]
fn a_missing_profile_does_not_fall_back_to_other_credentials() {
    let (port, heard) = doorman();
    let site = site(
        "mistyped",
        &format!(", endpoint: 'http://127.0.0.1:{port}', profile: dd"),
        &ANOTHERS,
    );
    let status = site.start("run", &[]).ended(PATIENCE);
    assert_eq!(status.code(), Some(2), "{}", site.log());
    assert!(
        site.log().contains("profile dd has no credentials"),
        "{}",
        site.log()
    );
    assert!(heard.try_iter().next().is_none(), "no request must be sent");
}

#[test]
fn missing_credentials_stop_the_program_with_an_error() {
    let (port, _heard) = doorman();
    let site = site(
        "none",
        &format!(", endpoint: 'http://127.0.0.1:{port}'"),
        &[],
    );
    let status = site.start("run", &[]).ended(PATIENCE);
    assert_eq!(status.code(), Some(2), "{}", site.log());
    assert!(
        site.log()
            .contains("find credentials for table copy: found none"),
        "{}",
        site.log()
    );
}

#[test]
fn an_endpoint_from_the_environment_must_use_tls() {
    // Reserved for documentation, so no machine has this address: <https://www.rfc-editor.org/rfc/rfc5737>.
    for variable in ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_DYNAMODB"] {
        let place = format!("{variable}=http://192.0.2.1:8000");
        let site = site("clear", "", &[ANOTHERS[0], ANOTHERS[1], &place]);
        let status = site.start("run", &[]).ended(PATIENCE);
        assert_eq!(status.code(), Some(2), "{}", site.log());
        assert!(
            site.log().contains("sends secrets unencrypted"),
            "{}",
            site.log()
        );
    }
}

/// One log line must tell an operator which machine the program contacted, and what the network reports about it.
#[test]
#[ignore = "make test-long"]
fn an_error_names_region_address_proxy_and_cause() {
    let proxy = "HTTP_PROXY=http://user:planted-proxy@127.0.0.1:2";
    let told = |hint: &str, keys: &str, more: &[&str]| {
        let checked = site(hint, keys, &[&ANOTHERS[..], more].concat()).run("check", &["-v"]);
        let all = format!("{}{}", checked.stdout, checked.stderr);
        assert!(!all.contains("planted-"), "{all}");
        (checked.stdout, all)
    };
    let here = ", endpoint: 'http://127.0.0.1:1', region: eu-west-1";
    let (told_here, all) = told("away", here, &[]);
    for part in [
        "table copy",
        "region eu-west-1",
        "http://127.0.0.1:1",
        "Connection refused",
    ] {
        assert!(told_here.contains(part), "{part}: {told_here}");
    }
    assert!(
        !told_here.contains("proxy") && all.contains("causes="),
        "{all}"
    );
    let (by_proxy, _) = told("proxy", here, &[proxy]);
    assert!(
        by_proxy.contains("through the proxy 127.0.0.1:2, which an environment variable sets"),
        "{by_proxy}"
    );
    let (around, _) = told("no-proxy", here, &[proxy, "NO_PROXY=127.0.0.1"]);
    assert!(!around.contains("proxy"), "{around}");
    let (nowhere, _) = told("nowhere", ", region: nowhere-1", &[]);
    assert!(
        nowhere.contains("https://dynamodb.nowhere-1.amazonaws.com"),
        "{nowhere}"
    );
}

#[test]
fn a_configured_region_needs_no_request_to_instance_metadata() {
    let (port, _refuses) = doorman();
    let (metadata, heard) = doorman();
    let place = format!("AWS_EC2_METADATA_SERVICE_ENDPOINT=http://127.0.0.1:{metadata}");
    let keys = format!(", endpoint: 'http://127.0.0.1:{port}', region: eu-west-1");
    let words = [
        ANOTHERS[0],
        ANOTHERS[1],
        &place,
        "AWS_EC2_METADATA_DISABLED=false",
        "env",
        "-u",
        "AWS_REGION",
    ];
    let checked = site("metadata", &keys, &words).run("check", &["-v"]);
    assert!(
        checked.stdout.contains("AWS does not allow this"),
        "{}{}",
        checked.stdout,
        checked.stderr
    );
    assert!(heard.try_iter().next().is_none(), "{}", checked.stderr);
}
