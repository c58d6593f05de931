//! Finds the commands that driftless prints, and chooses those that serve what the operator wants. Pure.

use serde_json::Value;

use crate::site::SITE_NAMES;

/// What the operator wants. Advice often names both ways out, and only the operator knows which site is right.
#[derive(Clone, Copy)]
pub enum OperatorGoal {
    /// This site is right, and the other one is to follow it.
    Keep(usize),
    /// This site is to become the primary, without the damage.
    Promote(usize),
    Restore,
    /// To see what the command does by itself.
    TakeNoAdvice,
}

impl OperatorGoal {
    fn is_served_by(self, line: &str) -> bool {
        let verb = line.split(' ').next().unwrap();
        let names = |site: usize| line.contains(&format!("--to {}", SITE_NAMES[site]));
        let allowed: &[&str] = match (self, verb) {
            (Self::Keep(_), "resume" | "failback") => &["--replace-copy"],
            (Self::Keep(_), "run") if line != "run" => &["--replace-copy"],
            (Self::Keep(_), "verify") if line.contains("--repair") => {
                &["--repair", "--replace-copy"]
            }
            (Self::Keep(site), "promote") if names(site) => &[
                "--to",
                "--source-lost",
                "--servers-stopped",
                "--accept-risk",
            ],
            (Self::Promote(site), "promote") if !names(1 - site) => &[
                "--to",
                "--source-lost",
                "--servers-stopped",
                "--at",
                "--identity",
                "--accept-risk",
            ],
            (Self::Restore, "restore") if line.contains("--to ") => &[
                "--to",
                "--at",
                "--timeline",
                "--from",
                "--files-to",
                "--production",
                "--identity",
                "--force",
                "--servers-stopped",
            ],
            _ => return false,
        };
        let is_placeholder = |word: &str| word.chars().all(|letter| letter.is_ascii_uppercase());
        let lacks_value = ["--at", "--to", "--identity"]
            .iter()
            .any(|option| line.ends_with(option));
        !lacks_value
            && line.split(' ').all(|word| {
                allowed.contains(&word) || !(word.starts_with("--") || is_placeholder(word))
            })
    }

    /// Returns the command lines that `said` advises for this goal, in its order. An option that stands alone is added
    /// to `typed`, the command that has said it.
    pub fn advice(self, said: &Value, typed: &str) -> Vec<String> {
        let mut lines = Vec::new();
        // An option overrides the refusal, so it comes after what the message itself advises.
        let mut commands = texts(&said["remedies"]);
        commands.retain(|text| text.starts_with("driftless "));

        for text in commands.into_iter().chain(texts(said)) {
            let quoted = text.split('`').skip(1).step_by(2);
            let last_columns = text.lines().filter_map(|line| line.rsplit("  ").next());
            for piece in quoted.chain(last_columns) {
                let piece = piece
                    .replace("--identity FILE", "--identity identity")
                    .replace(" --wait", "");
                if let Some(line) = piece.strip_prefix("driftless ") {
                    lines.push(line.to_owned());
                } else if piece.starts_with("--") {
                    lines.push(with_option(typed, &piece));
                }
            }
        }
        lines.retain(|line| self.is_served_by(line));

        // Many messages mention `run`, and only this one asks for anything.
        let asks_for_restart = |text: &&str| text.contains("restart `driftless run`");
        if texts(said).iter().any(asks_for_restart) {
            lines.push("run".to_owned());
        }
        lines
    }
}

/// Adds an option to a command line, in place of one with the same name.
fn with_option(line: &str, option: &str) -> String {
    let name = option.trim_start_matches('-').split(' ').next();
    let others: Vec<_> = line
        .split(" --")
        .filter(|part| part.split(' ').next() != name)
        .collect();
    format!("{} {option}", others.join(" --"))
}

fn texts(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(all) => all.iter().flat_map(texts).collect(),
        Value::Object(all) => all.values().flat_map(texts).collect(),
        _ => Vec::new(),
    }
}
