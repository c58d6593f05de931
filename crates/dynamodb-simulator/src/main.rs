//! The program `dynamodb-simulator`: serves until Ctrl-C or SIGTERM.

use std::io;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::SystemTime;

use clap::Parser;
use dynamodb_simulator::{SimulatorClock, SimulatorOptions, SimulatorServer};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

/// Serve a simulated DynamoDB with DynamoDB Streams, for tests of any program that uses them
#[derive(Debug, Parser)]
#[command(version, max_term_width = 110)]
#[command(after_help = "\
Speaks DynamoDB's own protocol, and keeps everything in memory. Injects the faults that you ask for: shards end and \
split, records come late or are trimmed, calls are throttled or lost. Virtual time runs at --speed; POST \
/_simulator/advance moves it on. README.md lists the rules that it follows, with their sources, and its own calls.")]
struct SimulatorArgs {
    /// Where to listen; port 0 takes a free port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8000")]
    listen: SocketAddr,
    /// Seed of all random decisions
    #[arg(long, value_name = "N", default_value_t = 0)]
    seed: u64,
    /// Speed of virtual time: 1x, 60x, …; with 0x only /_simulator/advance moves it
    #[arg(long, value_name = "FACTOR", default_value = "1x", value_parser = factor)]
    speed: u32,
    /// Start of virtual time, such as 2026-04-01T12:00:00Z; now by default
    #[arg(long, value_name = "TIME")]
    start: Option<Timestamp>,
    /// Open shards that a stream begins with
    #[arg(long, value_name = "N", default_value_t = 1)]
    shards: u32,
    /// How long a shard stays open: 4h, 90s, …; 0s means forever
    #[arg(long, value_name = "DURATION", default_value = "4h")]
    rotate_every: SignedDuration,
    /// How many of a thousand shards are split when they end
    #[arg(long, value_name = "N", default_value_t = 0)]
    split_permille: u32,
    /// Further options as JSON, as /_simulator/options takes them
    #[arg(
        long,
        value_name = "JSON",
        default_value = "{}",
        hide_default_value = true
    )]
    options: String,
    /// Print the address as JSON: {"event":"listening","address":…}
    #[arg(long)]
    json: bool,
}

/// Reads a factor such as `60x` or `60`.
fn factor(text: &str) -> Result<u32, String> {
    text.strip_suffix('x')
        .unwrap_or(text)
        .parse()
        .map_err(|_| "must be a whole number, such as 60x".to_owned())
}

impl SimulatorArgs {
    /// Returns the options that the flags set. Those in `--options` take precedence.
    fn options(&self) -> serde_json::Result<SimulatorOptions> {
        let flags = SimulatorOptions {
            seed: self.seed,
            shards: self.shards,
            rotate_every_seconds: self.rotate_every.unsigned_abs().as_secs(),
            split_permille: self.split_permille,
            ..SimulatorOptions::default()
        };
        flags.with(&serde_json::from_str(&self.options)?)
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(&SimulatorArgs::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("dynamodb-simulator: {error}");
            ExitCode::from(2)
        }
    }
}

async fn run(arguments: &SimulatorArgs) -> Result<(), String> {
    let options = arguments
        .options()
        .map_err(|error| format!("read --options: {error}"))?;
    let start = arguments
        .start
        .map_or_else(|| Ok(SystemTime::now()), SystemTime::try_from)
        .map_err(|error| format!("read --start: {error}"))?;
    let clock = SimulatorClock::new(start, arguments.speed);
    let occupied = |error: io::Error| {
        format!(
            "listen on {}: {error}; choose another address with --listen",
            arguments.listen
        )
    };
    let server = SimulatorServer::bind(arguments.listen, options, clock).map_err(occupied)?;
    let address = server.address().map_err(occupied)?;
    // A script may stop the program as soon as the address is printed. So catch signals first.
    let caught =
        |kind| signal(kind).map_err(|error: io::Error| format!("listen for signals: {error}"));
    let mut interrupt = caught(SignalKind::interrupt())?;
    let mut terminate = caught(SignalKind::terminate())?;
    if arguments.json {
        println!("{}", json!({ "event": "listening", "address": address }));
    } else {
        println!("listening on http://{address}");
    }
    tokio::select! {
        () = server.serve() => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(flags: &[&str]) -> serde_json::Result<SimulatorOptions> {
        SimulatorArgs::try_parse_from(["dynamodb-simulator"].iter().chain(flags))
            .unwrap()
            .options()
    }

    #[test]
    fn flags_and_json_options_are_combined() {
        let json = r#"{"faults":{"throttle":7},"shards":4}"#;
        let options =
            options(&["--rotate-every", "5m", "--shards", "2", "--options", json]).unwrap();
        assert_eq!(
            (
                options.rotate_every_seconds,
                options.shards,
                options.faults.throttle
            ),
            (300, 4, 7)
        );
    }

    #[test]
    fn unknown_option_is_refused() {
        let error = options(&["--options", r#"{"thottle":7}"#]).unwrap_err();
        assert!(error.to_string().contains("thottle"), "{error}");
    }
}
