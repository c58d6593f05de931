//! The harnesses with which `make fuzz` tests the configuration file, and the URIs of the command line.

use std::path::Path;

use driftless_core::endpoint::PipelineSide;
use driftless_core::error::{Error, Result};
use driftless_core::timing_settings::TimingSettings;
use driftless_core::yaml::yaml_tree::{self, YamlValue};
use driftless_core::yaml::{ConfigFileContext, ConfigSection, ExpansionEnvironment, yaml_writer};
use driftless_teleport::init::{UriEndpoint, side_of};

use super::{Config, ConfigCollector, backend_selection, generated, parse, read_tree};
use crate::registry::BackendRegistry;

/// An environment in which every file and nearly every variable has this value. Nothing is read from the machine.
struct ConstantEnvironment<'a>(&'a str);

impl ExpansionEnvironment for ConstantEnvironment<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        (!name.starts_with("DRIFTLESS_")).then(|| self.0.to_owned())
    }

    fn file(&self, _: &Path) -> Result<String, String> {
        Ok(self.0.to_owned())
    }
}

/// Reads a configuration file. What follows a zero byte is the value of each `${…}`.
///
/// # Errors
/// If the file is refused.
///
/// # Panics
/// That is a finding.
pub fn configuration(input: &[u8]) -> Result<()> {
    let text = utf8(input)?;
    let (file, value) = text.split_once('\0').unwrap_or((text, ""));

    let line = yaml_writer::line("key", &YamlValue::Text(value.to_owned()));
    let read = yaml_tree::parse("fuzz", &line).expect("a written line must be readable");
    assert_eq!(read.value.json()["key"], value);

    describe(&parse("fuzz", file, &ConstantEnvironment(value))?);
    Ok(())
}

/// Reads two lines as `run SRC DST` does, and the second one as `restore --to` does. One line stands for both.
///
/// # Errors
/// If a URI is refused.
///
/// # Panics
/// That is a finding.
pub fn uris(input: &[u8]) -> Result<()> {
    let text = utf8(input)?;
    let (src, to) = text.split_once('\n').unwrap_or((text, text));
    let context = ConfigFileContext {
        environment: &ConstantEnvironment("value"),
        ..generated("fuzz", TimingSettings::default())
    };

    let src = UriEndpoint::parse(src)?;
    let dataset = src.dataset()?.unwrap_or_default();
    if let Ok(keys) = side_of(to, dataset) {
        let section = ConfigSection::new(&context, "", &keys)?;
        drop(backend_selection::read(
            &section,
            PipelineSide::Sink,
            &BackendRegistry::default(),
            false,
        ));
    }

    let dst = UriEndpoint::parse(to)?;
    let name = UriEndpoint::pipeline_name(&src, &dst);
    let keys = super::uri_config::pipeline_keys(name, &src, &dst, dataset)?;
    describe(&read_tree(ConfigCollector::default(), &context, &keys, "")?);
    Ok(())
}

fn utf8(input: &[u8]) -> Result<&str> {
    str::from_utf8(input).map_err(|_| Error::config("it is not UTF-8"))
}

/// Asks what the commands ask of a configuration before they connect.
fn describe(config: &Config) {
    config.leaders();
    config.memory_of_one();
    for pipeline in &config.pipelines {
        pipeline.src.traits();
        pipeline.dst.lanes(&*pipeline.src);
        pipeline.dst.written_part(&*pipeline.src);
        pipeline.dst.storage();
        pipeline.dst.audit_uri();
    }
}

#[cfg(test)]
#[cfg(feature = "default")]
mod tests {
    use driftless_testkit::fuzz_corpus::replay;

    use super::*;

    #[test]
    fn no_file_of_the_corpus_causes_a_panic() {
        replay("configuration", "valid", configuration);
    }

    #[test]
    fn no_uri_of_the_corpus_causes_a_panic() {
        replay("connection_strings", "valid-uri", uris);
    }
}
