//! Writes the result of a choice as one line, so that a row can state all of it.

use driftless_lifecycle::recovery_point::{Chosen, RecoveryObstacle, RecoveryRefusal};

pub type Outcome = Result<Chosen, Box<RecoveryRefusal>>;

/// Returns a line such as `Journal at 49, before damage, NewerCopy(Backup, 70)` or `OtherCluster: [TakeEnd]`.
pub fn describe(outcome: &Outcome) -> String {
    let line = match outcome {
        Ok(chosen) => describe_chosen(chosen),
        Err(refusal) => {
            let obstacle = describe_obstacle(&refusal.obstacle);
            format!("{obstacle}: {:?}", refusal.advice)
        }
    };
    replace_times_by_seconds(&line)
}

fn describe_chosen(chosen: &Chosen) -> String {
    let mut line = match chosen.at {
        Some(time) => format!("{:?} at {time}", chosen.from),
        None => format!("{:?} at its end", chosen.from),
    };
    if chosen.left_out.is_some() {
        line += ", before damage";
    }
    if let Some(risk) = chosen.at_risk {
        line += &format!(", {risk:?}");
    }
    line
}

fn describe_obstacle(obstacle: &RecoveryObstacle) -> String {
    match obstacle {
        RecoveryObstacle::Lacks(copy, moment) => match moment.time() {
            Some(time) => format!("{copy:?} lacks {time}"),
            None => format!("{copy:?} lacks the state"),
        },
        RecoveryObstacle::DamageBeforeJournal(_) => "DamageBeforeJournal".to_owned(),
        RecoveryObstacle::UndatedDamage(_) => "UndatedDamage".to_owned(),
        RecoveryObstacle::LaterTimeline(_) => "LaterTimeline".to_owned(),
        RecoveryObstacle::AfterDamage(time, _) => format!("{time} is too late"),
        other => format!("{other:?}"),
    }
}

fn replace_times_by_seconds(line: &str) -> String {
    const LENGTH: usize = "1970-01-01T00:00:00Z".len();

    let mut line = line.to_owned();
    while let Some(start) = line.find("1970-") {
        let time: jiff::Timestamp = line[start..start + LENGTH].parse().unwrap();
        line.replace_range(start..start + LENGTH, &time.as_second().to_string());
    }
    line
}
