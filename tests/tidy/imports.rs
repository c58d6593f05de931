//! Checks that the modules of a crate do not import each other in a circle.
//!
//! Siblings are compared: the top-level modules, and the children of each module. A module stands for all files below
//! it. A child may use what its parent defines. A re-export counts as an import of the module that defines the item.

use std::collections::{BTreeMap, VecDeque};

use crate::lines::ScannedFile;
use crate::{report, rust};

/// The folders whose modules must be free of circles.
const LAYERED_CRATES: &[&str] = &["crates/postgres/src", "src"];

/// The segments of a path such as `connect::pool`. Those of a crate's root are empty.
type RustPath = Vec<String>;

/// For each module, the siblings that it imports, each with the first `file:line` that does so.
type ImportGraph = BTreeMap<RustPath, BTreeMap<RustPath, String>>;

/// The paths that the product code of one file names.
#[derive(Default)]
struct ModuleFile {
    file: String,
    /// Each path as it is written, with the number of its line.
    paths: Vec<(usize, RustPath)>,
    /// The names that `use` introduces, and what they stand for.
    aliases: BTreeMap<String, RustPath>,
}

impl ModuleFile {
    fn read(file: &str, source: &ScannedFile) -> Self {
        let mut module = Self {
            file: file.to_owned(),
            ..Self::default()
        };

        let mut tokens = tokens(source);
        while let Some((_, token)) = tokens.front() {
            let is_path = is_word(token) && tokens.get(1).is_some_and(|(_, next)| next == "::");
            if token == "use" {
                tokens.pop_front();
                module.read_path(&mut tokens, Vec::new(), true);
            } else if is_path {
                module.read_path(&mut tokens, Vec::new(), false);
            } else {
                tokens.pop_front();
            }
        }
        module
    }

    /// Reads the rest of `path`, which may branch as in `a::{b, c as d}`.
    fn read_path(&mut self, tokens: &mut Tokens, mut path: RustPath, is_use: bool) {
        let line = tokens.front().map_or(0, |(line, _)| *line);
        while let Some((_, word)) = tokens.pop_front_if(|(_, token)| is_word(token)) {
            if word != "self" || path.is_empty() {
                path.push(word);
            }
            if !skip(tokens, "::") {
                break;
            }
        }

        if is_use && skip(tokens, "{") {
            while !skip(tokens, "}") {
                self.read_path(tokens, path.clone(), true);
                skip(tokens, "*");
                skip(tokens, ",");
            }
            return;
        }

        if is_use {
            let name = if skip(tokens, "as") {
                tokens.pop_front().map(|(_, name)| name)
            } else {
                path.last().cloned()
            };
            self.aliases.extend(name.map(|name| (name, path.clone())));
        }
        self.paths.push((line, path));
    }
}

/// Words, `::` and single signs, each with the number of its line.
type Tokens = VecDeque<(usize, String)>;

fn tokens(source: &ScannedFile) -> Tokens {
    let mut tokens = Tokens::new();
    for (number, line) in source.product() {
        let mut rest = line.code.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = if is_word(rest) {
                rest.find(|c| !is_letter(c)).unwrap_or(rest.len())
            } else if rest.starts_with("::") {
                2
            } else {
                first.len_utf8()
            };
            tokens.push_back((number, rest[..length].to_owned()));
            rest = rest[length..].trim_start();
        }
    }
    tokens
}

fn is_letter(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn is_word(token: &str) -> bool {
    token.starts_with(is_letter)
}

/// Removes the next token if it is `expected`.
fn skip(tokens: &mut Tokens, expected: &str) -> bool {
    let skipped = tokens.pop_front_if(|(_, token)| token == expected);
    skipped.is_some()
}

/// The modules of one crate.
struct ModuleTree(BTreeMap<RustPath, ModuleFile>);

impl ModuleTree {
    /// Reads the `files` of a crate whose root is in `folder`.
    fn read<'a>(folder: &str, files: impl IntoIterator<Item = &'a (String, ScannedFile)>) -> Self {
        let mut modules = BTreeMap::new();
        for (file, source) in files {
            let segments = file[folder.len() + 1..].trim_end_matches(".rs").split('/');
            let path = segments
                .filter(|segment| !["lib", "mod"].contains(segment))
                .map(str::to_owned)
                .collect();
            modules.insert(path, ModuleFile::read(file, source));
        }
        Self(modules)
    }

    /// Returns the module that defines what `path` names in the module `from`. That is `from` itself for a path into
    /// another crate.
    fn resolve(&self, from: &[String], path: &[String]) -> RustPath {
        let Some((first, rest)) = path.split_first() else {
            return from.to_vec();
        };
        let child = [from, std::slice::from_ref(first)].concat();

        match first.as_str() {
            "crate" => self.resolve(&[], rest),
            "self" => self.resolve(from, rest),
            "super" => self.resolve(&from[..from.len() - 1], rest),
            _ if self.0.contains_key(&child) => self.resolve(&child, rest),
            _ => match self.0[from].aliases.get(first) {
                Some(meant) if meant.first() != Some(first) => {
                    self.resolve(from, &[meant, rest].concat())
                }
                _ => from.to_vec(),
            },
        }
    }

    fn imports(&self) -> ImportGraph {
        let mut graph = ImportGraph::new();
        for (from, module) in &self.0 {
            for (line, path) in &module.paths {
                let to = self.resolve(from, path);
                let Some(depth) = from.iter().zip(&to).position(|(a, b)| a != b) else {
                    continue;
                };
                graph
                    .entry(from[..=depth].to_vec())
                    .or_default()
                    .entry(to[..=depth].to_vec())
                    .or_insert_with(|| format!("{}:{line}", module.file));
            }
        }
        graph
    }

    /// Returns a finding for each import that is part of a circle.
    fn circles(&self) -> Vec<String> {
        let graph = self.imports();
        let mut findings = Vec::new();
        for (from, imported) in &graph {
            for (to, place) in imported {
                if let Some(way_back) = shortest_way(&graph, to, from) {
                    findings.push(format!(
                        "{place}: imports in a circle: {} -> {way_back}",
                        from.join("::")
                    ));
                }
            }
        }
        findings
    }
}

/// Returns the modules through which `from` imports `to`, as `from -> other -> to`.
fn shortest_way(graph: &ImportGraph, from: &RustPath, to: &RustPath) -> Option<String> {
    let mut seen = vec![from];
    let mut pending = VecDeque::from([(from, from.join("::"))]);
    while let Some((module, way)) = pending.pop_front() {
        if module == to {
            return Some(way);
        }
        for next in graph.get(module).into_iter().flat_map(BTreeMap::keys) {
            if !seen.contains(&next) {
                seen.push(next);
                pending.push_back((next, format!("{way} -> {}", next.join("::"))));
            }
        }
    }
    None
}

#[test]
fn modules_do_not_import_each_other_in_a_circle() {
    let mut findings = Vec::new();
    for folder in LAYERED_CRATES {
        let files = rust(&[folder]);
        assert!(!files.is_empty(), "{folder} has no files");
        findings.extend(ModuleTree::read(folder, files).circles());
    }
    report(findings);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn circles(files: &[(&str, &str)]) -> Vec<String> {
        let files: Vec<_> = files
            .iter()
            .map(|(name, text)| (format!("src/{name}"), ScannedFile::parse(text)))
            .collect();
        ModuleTree::read("src", &files).circles()
    }

    #[test]
    fn circle_is_found_behind_a_re_export_and_in_an_expression() {
        let found = circles(&[
            ("lib.rs", "pub use a::One as Renamed;"),
            ("a/mod.rs", "pub use self::inner::One;"),
            ("a/inner.rs", "fn f() { super::super::b::g() }"),
            ("b.rs", "use crate::{\n  Renamed,\n};"),
        ]);
        assert_eq!(
            found,
            [
                "src/a/inner.rs:1: imports in a circle: a -> b -> a",
                "src/b.rs:2: imports in a circle: b -> a -> b"
            ]
        );
    }

    #[test]
    fn circle_among_siblings_is_found_behind_their_parent() {
        let found = circles(&[
            ("lib.rs", ""),
            ("a.rs", "use one::One;"),
            ("a/one.rs", "use super::two::{self, *};"),
            ("a/two.rs", "use super::One;"),
        ]);
        assert_eq!(found.len(), 2, "{found:?}");
    }

    #[test]
    fn parents_tests_and_comments_make_no_circle() {
        let found = circles(&[
            ("lib.rs", ""),
            ("a.rs", "use one::One;\npub struct Parent;"),
            ("a/one.rs", "use super::{Parent, two};"),
            ("a/two.rs", "// super::one\n#[cfg(test)]\nuse super::one;"),
        ]);
        assert_eq!(found, [""; 0]);
    }
}
