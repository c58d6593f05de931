//! `init --reverse`: writes the configuration that copies a promoted store back into the old one.
//!
//! Source and destination are swapped. The old store still holds most of the data, so the reversed pipeline begins with
//! a comparison. It copies the whole cluster, so it has no filters. All other settings stay as they are in the file:
//! references to secrets remain references.

use std::path::Path;

use driftless_core::error::{Error, Result};
use driftless_core::yaml::ProcessEnvironment;
use driftless_core::yaml::variable_expansion::read_text;
use driftless_core::yaml::yaml_tree::{YamlKey, YamlNode, YamlValue, parse};
use driftless_core::yaml::yaml_writer::{line, map};

use crate::config::{self, BackupMemberConfig, Config, ObjectPipelineConfig, PipelineConfig};
use crate::sites::replication_direction;

/// Settings that are valid only in `src`. They stay in `src` when the two sides are swapped.
const OF_SOURCE: [&str; 1] = ["tables"];

/// Returns the reversed configuration for the pipelines in `names`, or for all pipelines if `names` is empty.
///
/// # Errors
/// Config, if the file is invalid, if it lacks a pipeline of `names`, or if a pipeline cannot be reversed.
pub(crate) fn reverse(file: &Path, names: &[String]) -> Result<String> {
    let shown = file.display().to_string();
    let text = read_text(file)
        .map_err(|why| Error::config(format!("cannot read configuration {shown}: {why}")))?;
    let config = config::parse(&shown, &text, &ProcessEnvironment)?;
    let is_chosen = |name: &str| names.is_empty() || names.iter().any(|chosen| chosen == name);
    let backups = config
        .pipelines
        .iter()
        .filter_map(|one| one.backup.as_ref());
    let members = backups
        .flat_map(|backup| &backup.members)
        .map(BackupMemberConfig::name);
    let has_replica = |name: &str| {
        config.pipelines.iter().any(|one| one.name == name)
            || config.object_pipelines.iter().any(|one| one.name == name)
    };
    let mut all = config.names().into_iter().chain(members);
    if let Some(name) = all.find(|name| is_chosen(name) && !has_replica(name)) {
        return Err(Error::config(format!(
            "cannot reverse {name}: it has only a backup, so driftless does not know where the promoted cluster keeps that data; \
             choose the other pipelines with `-p`, and add this one with its new `src`"
        )));
    }
    let chosen = chosen(&config, names)?;
    let tree = parse(&shown, &text)?;
    let YamlValue::Map(top) = &tree.value else {
        return Err(Error::config(format!(
            "cannot read {shown}: the file is not a YAML map"
        )));
    };
    let mut out = format!("# The reverse of {shown}, written by `driftless init --reverse`.\n");
    let mut rows = config.pipelines.iter();
    let mut objects = config.object_pipelines.iter();
    // Both lists have the order of the file.
    let mut reversed = |keys: &[(YamlKey, YamlNode)]| match holds_objects(keys) {
        _ if get(keys, "dst").is_none() => None,
        true => objects
            .next()
            .filter(|one| is_chosen(&one.name))
            .map(|one| object_pipeline(keys, one, &is_chosen)),
        false => rows
            .next()
            .filter(|one| is_chosen(&one.name))
            .map(|one| pipeline(keys, one)),
    };
    if let Some(YamlNode {
        value: YamlValue::List(nodes),
        ..
    }) = get(top, "pipelines")
    {
        out += &rest(top, chosen.iter().any(|one| has_one_lane(one)));
        out += "pipelines:\n";
        for node in nodes {
            let YamlValue::Map(keys) = &node.value else {
                continue;
            };
            out.extend(
                reversed(keys)
                    .map(|text| format!("  - {}\n", text.trim_end().replace('\n', "\n    "))),
            );
        }
    } else {
        out.extend(reversed(top));
    }
    config::check_generated(&format!("the reverse of {shown}"), &out)?;
    Ok(out)
}

/// Returns the pipelines in `names`, or all pipelines if `names` is empty. Fails if one of them cannot be reversed.
fn chosen<'c>(config: &'c Config, names: &[String]) -> Result<Vec<&'c PipelineConfig>> {
    if let Some(name) = names
        .iter()
        .find(|name| !config.names().contains(&name.as_str()))
    {
        return Err(Error::config(format!(
            "cannot reverse {name}: the file has no such pipeline"
        )));
    }
    let chosen = config
        .pipelines
        .iter()
        .filter(|one| names.is_empty() || names.contains(&one.name));
    let chosen: Vec<&PipelineConfig> = chosen.collect();
    for one in &chosen {
        replication_direction::refuse_one_way(one)?;
        let refused =
            |why: String| Err(Error::config(format!("cannot reverse {}: {why}", one.name)));
        if one.has_topic() {
            return refused("a topic has one direction".to_owned()).map_err(|error| {
                error.with_remedy("Turn it with this file", "driftless failback")
            });
        }
        let is_other =
            |name: &&String| **name != one.name && chosen.iter().any(|other| other.name == **name);
        if let Some(other) = one.shares.iter().find(is_other) {
            return refused(format!(
                "{other} has the same source, so both replicas would overwrite it; choose the promoted one with `-p`"
            ));
        }
    }
    Ok(chosen)
}

/// Whether the pipeline's destination, which becomes the source of the reversed pipeline, allows only one lane.
fn has_one_lane(pipeline: &PipelineConfig) -> bool {
    pipeline.dst.traits().one_lane.is_some()
}

/// Returns the reversed pipeline as YAML, one key per line. `keys` are the pipeline's keys in the original file.
fn pipeline(keys: &[(YamlKey, YamlNode)], pipeline: &PipelineConfig) -> String {
    let src = side(keys, "src");
    let dst = side(keys, "dst");
    let is_of_source = |(key, _): &&(YamlKey, YamlNode)| OF_SOURCE.contains(&key.name.as_str());
    // A raw etcd destination without a `prefix` uses the prefix of the source. As the new source, it must name that
    // prefix.
    let prefix = src
        .iter()
        .filter(|(key, _)| key.name == "prefix" && get(dst, "prefix").is_none());
    let is_set = |key, text| {
        [src, dst]
            .iter()
            .all(|side| get(side, key).is_some_and(|value| value.is_text(text)))
    };
    let is_etcd = is_set("type", "etcd") && is_set("layout", "raw");
    let new_src = dst
        .iter()
        .chain(src.iter().filter(is_of_source))
        .chain(prefix.filter(|_| is_etcd));
    let new_dst = src.iter().filter(|one| !is_of_source(one));
    let mut out = line("name", &back_name(&pipeline.name));
    out += &format!("src: {}\n", map(new_src));
    out += &format!("dst: {}\n", map(new_dst));
    // The old store holds an older state of the same data: compare, and copy only what differs.
    out += "snapshot: diff\n";
    out + &rest(keys, has_one_lane(pipeline))
}

/// Returns a reversed pipeline that copies objects, like [`pipeline`].
fn object_pipeline(
    keys: &[(YamlKey, YamlNode)],
    pipeline: &ObjectPipelineConfig,
    is_chosen: &dyn Fn(&str) -> bool,
) -> String {
    let mut out = line("name", &back_name(&pipeline.name));
    out += &format!(
        "src: {}\ndst: {}\n",
        map(side(keys, "dst").iter()),
        map(side(keys, "src").iter())
    );
    out.extend(
        pipeline
            .announced_by
            .iter()
            .filter(|name| is_chosen(name))
            .map(|name| line("announced_by", &back_name(name))),
    );
    out + &rest(keys, true)
}

fn holds_objects(keys: &[(YamlKey, YamlNode)]) -> bool {
    get(side(keys, "src"), "uri").is_some()
}

/// Returns the keys of `src` or `dst`.
fn side<'t>(keys: &'t [(YamlKey, YamlNode)], name: &str) -> &'t [(YamlKey, YamlNode)] {
    match get(keys, name) {
        Some(YamlNode {
            value: YamlValue::Map(side),
            ..
        }) => side,
        _ => &[],
    }
}

/// Returns the name of a pipeline's reverse. The new file has a journal and a slot of its own.
fn back_name(name: &str) -> YamlValue {
    const BACK: &str = "-back";
    /// LIMIT: a pipeline's name has at most 50 characters.
    const KEPT: usize = 45;

    YamlValue::Text(
        name.strip_suffix(BACK)
            .map_or_else(|| format!("{name:.KEPT$}{BACK}"), str::to_owned),
    )
}

/// Returns the settings that a reversed pipeline keeps, one per line. `keys` are those of a pipeline, or the defaults
/// for all pipelines.
fn rest(keys: &[(YamlKey, YamlNode)], has_one_lane: bool) -> String {
    let stays = |name: &str| match name {
        "pipelines" | "name" | "reader" | "src" | "dst" | "snapshot" | "announced_by" => false,
        // These describe the place that the cluster now leaves.
        "standby" | "on_promote" => false,
        // The reversed pipeline copies the whole cluster, and `replaced.jsonl` saves what only the old store has.
        "include" | "exclude" | "drop" | "profile" | "rename" | "replace" | "force" | "prune" => {
            false
        }
        "lanes" => !has_one_lane,
        _ => true,
    };
    keys.iter()
        .filter(|(key, _)| stays(&key.name))
        .map(|(key, node)| line(&key.name, &node.value))
        .collect()
}

fn get<'t>(keys: &'t [(YamlKey, YamlNode)], name: &str) -> Option<&'t YamlNode> {
    keys.iter()
        .find(|(key, _)| key.name == name)
        .map(|(_, node)| node)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn back(text: &str, names: &[&str]) -> Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        reverse(file.path(), &names).map(|text| {
            text.lines()
                .skip(1)
                .map(|line| format!("{line}\n"))
                .collect()
        })
    }

    fn refused(text: &str, names: &[&str]) -> String {
        back(text, names).unwrap_err().to_string()
    }

    /// A pipeline between two SQLite files, as an item of `pipelines`.
    fn files(name: &str, src: &str, dst: &str) -> String {
        format!(
            "- {{name: {name}, src: {{type: sqlite, path: /{src}}}, dst: {{type: sqlite, path: /{dst}}}}}\n"
        )
    }

    #[test]
    fn sides_change_places_and_secrets_stay_references() {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(secret.path(), "postgresql://h/d").unwrap();
        let secret = format!("\"${{file:{}}}\"", secret.path().display());
        let there = format!(
            "name: one\nsrc: {{type: sqlite, path: /a}}\ndst:\n  type: postgresql\n  conn_string: {secret}\n\
             force: true\ndrop: [presence]\nlag_budget: 9s\nlanes: 4\n"
        );
        let text = back(&there, &[]).unwrap();
        let expected = format!(
            "name: \"one-back\"\nsrc: {{ type: \"postgresql\", conn_string: {secret} }}\n\
             dst: {{ type: \"sqlite\", path: \"/a\" }}\nsnapshot: diff\nlag_budget: \"9s\"\n"
        );
        assert_eq!(text, expected);
        assert!(
            back(&text, &["one-back"])
                .unwrap()
                .starts_with("name: \"one\"\nsrc: { type: \"sqlite\"")
        );
    }

    #[test]
    fn tables_stay_with_the_source_and_each_pipeline_is_reversed() {
        let raw = "layout: raw, conn_string";
        let there = format!(
            "state_dir: /s\npipelines:\n- {{name: a, src: {{type: postgresql, {raw}: x, tables: [\"public.*\"]}}, dst: \
             {{type: postgresql, {raw}: z}}}}\n{}",
            files("b", "c", "d")
        );
        let text = back(&there, &[]).unwrap();
        assert!(
            text.starts_with("state_dir: \"/s\"\npipelines:\n  - name: \"a-back\"\n    src: "),
            "{text}"
        );
        assert!(
            text.contains("conn_string: \"z\", tables: [\"public.*\"] }\n    dst: "),
            "{text}"
        );
        assert!(
            text.contains("conn_string: \"x\" }\n") && text.contains("  - name: \"b-back\"\n"),
            "{text}"
        );
    }

    #[test]
    fn prefix_of_a_raw_etcd_source_is_kept() {
        let etcd = |rest: &str| format!("{{type: etcd, peers: ['h:1'], {rest}}}");
        let there = |rest: &str, dst: &str| format!("src: {}\ndst: {dst}\n", etcd(rest));
        let raw = back(
            &there(
                "layout: raw, prefix: /a/",
                "{type: etcd, peers: ['g:1'], layout: raw}",
            ),
            &[],
        )
        .unwrap();
        assert!(
            raw.contains("layout: \"raw\", prefix: \"/a/\" }\ndst: "),
            "{raw}"
        );
        let text = back(&there("prefix: /a/", "{type: sqlite, path: /b}"), &[]).unwrap();
        assert!(
            text.contains("src: { type: \"sqlite\", path: \"/b\" }\n"),
            "{text}"
        );
    }

    #[test]
    fn defaults_for_all_pipelines_are_reversed_too() {
        let all = format!(
            "pipelines:\n- {{name: a, src: {{type: sqlite, path: /a}}, dst: {{type: postgresql, conn_string: x}}}}\n{}",
            files("b", "c", "d")
        );
        let there = format!("force: true\nprune: true\nsnapshot: copy\nlanes: 4\n{all}");
        let text = back(&there, &[]).unwrap();
        assert!(
            text.starts_with("pipelines:\n  - name: \"a-back\"\n"),
            "a PostgreSQL source has one lane: {text}"
        );
        let text = back(&there, &["b"]).unwrap();
        assert!(
            text.starts_with("lanes: 4\npipelines:\n  - name: \"b-back\"\n")
                && !text.contains("a-back"),
            "{text}"
        );
        assert!(
            refused(&format!("exclude: [/a/]\n{all}"), &[])
                .contains("kept items out of the replica")
        );
        for rule in ["profile: test-cluster", "rename: {from: /a/, to: /b/}"] {
            let why = refused(&format!("{rule}\n{all}"), &[]);
            assert!(
                why.starts_with("cannot reverse a: `") && why.contains("changes the replica"),
                "{why}"
            );
        }
    }

    #[test]
    fn only_one_copy_of_a_source_goes_back() {
        let there = format!(
            "reader: a\npipelines:\n{}{}",
            files("a", "c", "d"),
            files("b", "c", "e")
        );
        assert!(refused(&there, &[]).starts_with("cannot reverse a: b has the same source"));
        assert!(
            back(&there, &["b"])
                .unwrap()
                .contains("src: { type: \"sqlite\", path: \"/e\" }")
        );
        assert!(refused(&there, &["c"]).contains("no such pipeline"));
    }

    #[test]
    fn longest_name_is_shortened() {
        let name = "n".repeat(50);
        let there = format!(
            "name: {name}\nsrc: {{type: sqlite, path: /a}}\ndst: {{type: sqlite, path: /b}}\n"
        );
        assert!(
            back(&there, &[])
                .unwrap()
                .starts_with(&format!("name: \"{}-back\"\n", &name[..45]))
        );
    }
}
