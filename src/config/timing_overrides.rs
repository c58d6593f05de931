//! Reads overrides of the [`TimingSettings`] from the environment. They are meant for tests, so the file has no key for
//! them.

use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::timing_settings::{TimingSettings, VARIABLE};
use driftless_core::yaml::{ExpansionEnvironment, unit_parsing};

/// LIMIT: the longest override. Deadlines are sums and multiples of these times, and must not overflow.
const LONGEST: Duration = Duration::from_secs(86_400);

/// Returns the default timing with the overrides of [`VARIABLE`]: `name=duration,…`. A later entry wins.
///
/// # Errors
/// Config, for an unknown name or a bad duration.
pub(super) fn read(environment: &dyn ExpansionEnvironment) -> Result<TimingSettings> {
    let mut timing = TimingSettings::default();
    let text = environment.variable(VARIABLE).unwrap_or_default();
    let wrong = |what: String| {
        Error::config(format!(
            "cannot read {VARIABLE}: {what}; correct or unset the variable"
        ))
    };
    for entry in text
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
    {
        let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
        let field = timing
            .fields()
            .into_iter()
            .find(|(known, _)| *known == name);
        let (_, field) =
            field.ok_or_else(|| wrong(format!("no period or limit is called `{name}`")))?;
        let value =
            unit_parsing::duration(value).filter(|value| !value.is_zero() && *value <= LONGEST);
        *field =
            value.ok_or_else(|| wrong(format!("`{name}` must be a duration from 1ms to 1d")))?;
    }
    Ok(timing)
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;

    use super::*;

    struct Set(&'static str);

    impl ExpansionEnvironment for Set {
        fn variable(&self, name: &str) -> Option<String> {
            (name == VARIABLE).then(|| self.0.to_owned())
        }

        fn file(&self, _: &std::path::Path) -> Result<String, String> {
            Err("no files".into())
        }
    }

    #[test]
    fn later_overrides_win_and_the_rest_keeps_its_default() {
        let mut expected = TimingSettings::default();
        assert_eq!(read(&Set("")).unwrap(), expected);
        expected.periods.tick = Duration::from_millis(100);
        expected.limits.answer = Duration::from_secs(120);
        assert_eq!(
            read(&Set("answer=1s,tick=100ms, answer=2m,")).unwrap(),
            expected
        );
    }

    #[test]
    fn unknown_name_or_bad_duration_is_a_config_error() {
        let bad = "`tick` must be a duration";
        for (text, what) in [
            ("tock=1s", "is called `tock`"),
            ("tick=1", bad),
            ("tick", bad),
            ("tick=0s", bad),
        ] {
            let error = read(&Set(text)).unwrap_err();
            assert!(
                error.kind() == ErrorKind::Config && error.to_string().contains(what),
                "{error}"
            );
        }
    }
}
