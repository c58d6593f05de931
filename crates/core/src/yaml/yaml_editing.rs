//! Changes single values in the text of a YAML file. All other lines stay as they are, with their comments.

use serde_json::Value as Json;

use super::yaml_tree::{self, YamlKey, YamlNode, YamlValue};
use super::yaml_writer::quoted;
use crate::error::{Error, Result};

/// Returns `text` with `value` under the keys in `path`. Null removes the last key. `file` is for errors.
///
/// Rewrites the smallest block that holds the value, and reads the result back to prove that nothing else has changed.
///
/// # Errors
/// Config, if other values would change too, because they refer to this one.
pub fn set(file: &str, text: &str, path: &[&str], value: &Json) -> Result<String> {
    let top = yaml_tree::parse(file, text)?.value;
    let mut expected = top.json();
    if path.iter().fold(&expected, |outer, key| child(outer, key)) == value {
        return Ok(text.to_owned());
    }
    put(&mut expected, path, value);
    let mut candidates = Vec::from_iter(
        text.trim_start()
            .starts_with('{')
            .then(|| format!("{expected:#}\n")),
    );
    let mut map = &top;
    let mut wanted = &expected;
    for key in path {
        wanted = child(wanted, key);
        if let YamlValue::List(nodes) = map {
            match key.parse().ok().and_then(|index: usize| nodes.get(index)) {
                Some(node) => map = &node.value,
                None => candidates.extend(appended(text, nodes, wanted)),
            }
            continue;
        }
        let YamlValue::Map(entries) = map else { break };
        candidates.extend(rewritten(text, entries, key, wanted));
        let Some((_, node)) = entries.iter().find(|(name, _)| name.name == *key) else {
            break;
        };
        map = &node.value;
    }
    let is_right = |text: &String| {
        yaml_tree::parse(file, text).is_ok_and(|read| read.value.json() == expected)
    };
    candidates.into_iter().rfind(is_right).ok_or_else(|| {
        Error::config(format!(
            "cannot change `{}` in a copy of {file}: other keys refer to it; write its YAML anchor out",
            path.join(".")
        ))
    })
}

/// Returns a file with these `entries`, in block style.
pub fn document(entries: &serde_json::Map<String, Json>) -> String {
    entries
        .iter()
        .map(|(key, value)| block(0, key, value) + "\n")
        .collect()
}

/// Returns the value under `key`, which in a list is an index.
fn child<'j>(outer: &'j Json, key: &str) -> &'j Json {
    match key.parse::<usize>() {
        Ok(index) if outer.is_array() => &outer[index],
        _ => &outer[key],
    }
}

fn put(target: &mut Json, path: &[&str], value: &Json) {
    match (path, &mut *target) {
        ([], _) => target.clone_from(value),
        ([key], Json::Object(map)) if value.is_null() => drop(map.remove(*key)),
        ([key, rest @ ..], Json::Array(all)) if let Ok(index) = key.parse::<usize>() => {
            all.resize(all.len().max(index + 1), Json::Null);
            put(&mut all[index], rest, value);
        }
        ([key, rest @ ..], Json::Object(_) | Json::Null) => put(&mut target[key], rest, value),
        _ => {
            *target = Json::Null;
            put(target, path, value);
        }
    }
}

/// Adds the map `value` after the last of `nodes`. Assumes that these are a block.
fn appended(text: &str, nodes: &[YamlNode], value: &Json) -> Option<String> {
    let mut lines: Vec<_> = text.lines().collect();
    let first = usize::try_from(nodes.last()?.line).ok()?.checked_sub(1)?;
    let indent = lines.get(first)?.find('-')?;
    let is_blank = |line: &str| matches!(line.trim_start().chars().next(), None | Some('#'));
    let below = lines
        .iter()
        .enumerate()
        .skip(first + 1)
        .filter(|(_, line)| !is_blank(line));
    let inside = below.take_while(|(_, line)| line.len() - line.trim_start().len() > indent);
    let end = inside.last().map_or(first, |(index, _)| index) + 1;

    let entries = value
        .as_object()?
        .iter()
        .map(|(key, value)| block(indent + 2, key, value));
    let item = format!(
        "{:indent$}- {}",
        "",
        Vec::from_iter(entries).join("\n").trim_start()
    );
    lines.insert(end, &item);
    Some(lines.join("\n") + "\n")
}

/// Replaces the lines of `key`, or adds them after the last of `entries`. Assumes that these are a block.
fn rewritten(
    text: &str,
    entries: &[(YamlKey, YamlNode)],
    key: &str,
    value: &Json,
) -> Option<String> {
    let lines: Vec<_> = text.lines().collect();
    let known = entries.iter().find(|(name, _)| name.name == key);
    let first = usize::try_from(known.or(entries.last())?.0.line)
        .ok()?
        .checked_sub(1)?;
    let depth = |line: &str| line.len() - line.trim_start().len();
    let indent = depth(lines.get(first)?);
    let below = lines
        .iter()
        .enumerate()
        .skip(first + 1)
        .filter(|(_, line)| !matches!(line.trim_start().chars().next(), None | Some('#')));
    let inside = below.take_while(|(_, line)| {
        depth(line) > indent
            || (depth(line) == indent && line[indent..].starts_with(['-', ']', '}']))
    });
    let end = inside.last().map_or(first, |(index, _)| index) + 1;
    let new = (!value.is_null()).then(|| block(indent, key, value));
    let kept = &lines[..if known.is_some() { first } else { end }];
    Some(
        kept.iter()
            .copied()
            .chain(new.as_deref())
            .chain(lines[end..].iter().copied())
            .flat_map(|line| [line, "\n"])
            .collect(),
    )
}

fn block(indent: usize, key: &str, value: &Json) -> String {
    let rest = match value {
        Json::Object(map) if !map.is_empty() => map
            .iter()
            .map(|(key, value)| "\n".to_owned() + &block(indent + 2, key, value))
            .collect(),
        Json::Array(all) if !all.is_empty() => all
            .iter()
            .map(|one| format!("\n{:indent$}  - {one}", ""))
            .collect(),
        Json::String(text) => format!(" {}", quoted(text)),
        other => format!(" {other}"),
    };
    let key = if yaml_tree::shown(key) == key {
        key.to_owned()
    } else {
        quoted(key)
    };
    format!("{:indent$}{key}:{rest}", "")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_lines_of_the_value_change() {
        for (before, value, after) in [
            (
                "a:\n  b: old\n  # stays\n  c: off\n",
                json!("new"),
                "a:\n  b: \"new\"\n  # stays\n  c: off\n",
            ),
            (
                "a:\n  b:\n  - 1\n\n  - 2\nc: 17.10",
                json!([3]),
                "a:\n  b:\n    - 3\nc: 17.10\n",
            ),
            ("a:\n  b: 1\n  c: 2\n", json!(null), "a:\n  c: 2\n"),
            (
                "a: { b: 1, c: 2 }\nd: on\n",
                json!(3),
                "a:\n  b: 3\n  c: 2\nd: on\n",
            ),
            ("# top\nc: off\n", json!(1), "# top\nc: off\na:\n  b: 1\n"),
            (
                "{\"a\": {}, \"c\": 2}",
                json!(1),
                "{\n  \"a\": {\n    \"b\": 1\n  },\n  \"c\": 2\n}\n",
            ),
        ] {
            assert_eq!(set("f", before, &["a", "b"], &value).unwrap(), after);
        }
        assert!(set("f", "a:\n  b: &x 1\nc: *x\n", &["a", "b"], &json!(2)).is_err());
    }
}
