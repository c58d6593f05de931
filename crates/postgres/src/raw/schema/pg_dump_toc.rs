//! The table of contents (TOC) of a schema's archive, and which of its entries belong to a pipeline. Pure.
//!
//! The format is that of `_printTocEntry` in `pg_backup_archiver.c`. Invariant: the SQL in here never goes through
//! `psql`, so no text of the source can become a command of this machine.

use std::collections::{BTreeSet, HashMap};

use driftless_core::error::{Error, Result};

use crate::catalog::{TablePattern, covers};

/// Precedes each entry in the output of `pg_restore --verbose`.
pub(super) const MARKER: &str = "\n--\n-- TOC entry ";

/// Kinds of entries that are part of a relation or a domain.
const PARTS: [&str; 14] = [
    "CHECK CONSTRAINT",
    "CONSTRAINT",
    "DEFAULT",
    "FK CONSTRAINT",
    "INDEX",
    "INDEX ATTACH",
    "POLICY",
    "ROW SECURITY",
    "RULE",
    "SEQUENCE",
    "SEQUENCE OWNED BY",
    "STATISTICS",
    "TABLE ATTACH",
    "TRIGGER",
];

/// One object, or its privileges or comment.
#[derive(Clone, Debug, Default)]
pub(super) struct PgDumpTocEntry {
    /// The number in its archive.
    pub id: u32,
    /// The object id at the server; 0 if it has none.
    pub oid: u32,
    /// Such as `TABLE` or `FK CONSTRAINT`.
    pub kind: String,
    /// `-` for an object outside of schemas.
    pub schema: String,
    pub name: String,
    pub owner: String,
    /// The numbers of the entries that it depends on.
    pub needs: Vec<u32>,
    pub sql: String,
}

impl PgDumpTocEntry {
    fn parse(text: &str) -> Option<Self> {
        let (head, body) = text.split_once("\n--\n")?;
        let (id, rest) = head.split_once(" (class ")?;
        let (oid, rest) = rest.split_once(" OID ")?.1.split_once(')')?;
        let (needs, rest) = rest.split_once("Name: ")?;
        let (name, rest) = rest.rsplit_once("; Type: ")?;
        let (kind, rest) = rest.split_once("; Schema: ")?;
        let (schema, owner) = rest.lines().next()?.split_once("; Owner: ")?;
        let body = body
            .rsplit_once("\n-- Completed on ")
            .map_or(body, |(body, _)| body);
        let sql = body
            .lines()
            .filter(|line| !line.starts_with("SET default_table"))
            .collect::<Vec<_>>()
            .join("\n");
        let [kind, schema, name, owner, sql] =
            [kind, schema, name, owner, sql.trim()].map(str::to_owned);
        let needs = needs.split_whitespace().flat_map(str::parse).collect();
        Some(Self {
            id: id.parse().ok()?,
            oid: oid.parse().ok()?,
            kind,
            schema,
            name,
            owner,
            needs,
            sql,
        })
    }

    /// What the same object has in the other side's archive.
    pub(super) fn key(&self) -> [&str; 4] {
        let overload = match &*self.kind {
            "DEFAULT ACL" => &self.owner,
            "OPERATOR" | "OPERATOR CLASS" | "OPERATOR FAMILY" => {
                self.sql.lines().last().unwrap_or_default()
            }
            _ => "",
        };
        [&self.kind, &self.schema, &self.name, overload]
    }

    pub(super) fn is(&self, kinds: &[&str]) -> bool {
        kinds.contains(&&*self.kind)
    }

    /// Whether it only says something about another entry, so that it can be restored again.
    pub(super) fn is_annotation(&self) -> bool {
        self.is(&["ACL", "COMMENT"])
    }

    pub(super) fn is_part(&self) -> bool {
        self.is(&PARTS)
    }

    /// Whether it would act on the rows that driftless writes. `is_replica` says whether that happens under
    /// `session_replication_role = replica`.
    pub(super) fn fires(&self, is_replica: bool) -> bool {
        let always = [" ENABLE ALWAYS ", " ENABLE REPLICA "]
            .iter()
            .any(|words| self.sql.contains(words));
        self.is(&["FK CONSTRAINT", "RULE", "TRIGGER"])
            && self.name.split(' ').next_back() != Some("_RETURN")
            && (always || !is_replica)
    }
}

impl std::fmt::Display for PgDumpTocEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {:?}", self.kind, self.name)?;
        if self.schema == "-" {
            Ok(())
        } else {
            write!(f, " in schema {}", self.schema)
        }
    }
}

/// Returns the entries of a script, each after those that it needs.
pub(super) fn parse(script: &str) -> Result<Vec<PgDumpTocEntry>> {
    let mut seen = BTreeSet::new();
    let all = script
        .split(MARKER)
        .skip(1)
        .map(|text| PgDumpTocEntry::parse(text).filter(|entry| seen.insert(entry.id)));
    let malformed =
        || Error::config("cannot read the output of pg_restore: the head of an entry is malformed");
    all.collect::<Option<_>>().ok_or_else(malformed)
}

/// Returns the numbers of the entries that `is_root` accepts, and of all that depend on them.
pub(super) fn with_dependents<'e>(
    all: impl IntoIterator<Item = &'e PgDumpTocEntry>,
    is_root: impl Fn(&PgDumpTocEntry) -> bool,
) -> BTreeSet<u32> {
    let mut found = BTreeSet::new();
    for entry in all {
        if is_root(entry) || entry.needs.iter().any(|id| found.contains(id)) {
            found.insert(entry.id);
        }
    }
    found
}

/// Keeps the tables, the other objects whose names `patterns` cover, their parts, and all that these need. Leaves out
/// what `is_left_out` accepts, and what depends on that. Returns the entries that it has removed.
pub(super) fn select(
    all: &mut Vec<PgDumpTocEntry>,
    patterns: &[TablePattern],
    is_left_out: impl Fn(&PgDumpTocEntry) -> bool,
) -> Vec<PgDumpTocEntry> {
    let left_out = with_dependents(&*all, is_left_out);
    let by_id: HashMap<_, _> = all.iter().map(|entry| (entry.id, entry)).collect();
    // Only `*` matches the empty name. The catalog does not know which extensions the bodies of functions need.
    let has_whole_schema = all.iter().any(|entry| covers(patterns, &entry.schema, ""));
    let mut chosen = BTreeSet::<u32>::new();
    let mut count = None;
    while count.replace(chosen.len()) != Some(chosen.len()) {
        for entry in all.iter().filter(|entry| !left_out.contains(&entry.id)) {
            let mut parents = entry
                .needs
                .iter()
                .filter(|id| chosen.contains(*id))
                .filter_map(|id| by_id.get(id));
            let is_named = || entry.schema != "-" && covers(patterns, &entry.schema, &entry.name);
            let is_chosen = match &*entry.kind {
                "TABLE" => true,
                "EXTENSION" | "CAST" => has_whole_schema,
                "SCHEMA" => covers(patterns, &entry.name, ""),
                "SEQUENCE" if is_named() => true,
                _ if entry.is_annotation() => match entry.name.strip_prefix("SCHEMA ") {
                    Some(schema) => {
                        parents.next().is_some() || covers(patterns, schema.trim_matches('"'), "")
                    }
                    None => parents.next().is_some(),
                },
                _ if entry.is_part() => parents.any(|one| {
                    one.is_part() || one.is(&["TABLE", "VIEW", "MATERIALIZED VIEW", "DOMAIN"])
                }),
                _ => is_named(),
            };
            if is_chosen || chosen.contains(&entry.id) {
                chosen.extend(entry.needs.iter().chain([&entry.id]));
            }
        }
    }
    all.extract_if(.., |entry| !chosen.contains(&entry.id))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_body_of_a_function_cannot_pose_as_another_entry() {
        let head = format!(
            "{MARKER}7 (class 1255 OID 9)\n-- Dependencies: 2 3\n-- Name: f(); Type: FUNCTION; Schema: s; Owner: o\n--\n"
        );
        let entry = &parse(&format!("{head}\nCREATE;\n")).unwrap()[0];
        assert_eq!(
            (entry.key(), &entry.needs[..], &*entry.sql),
            (["FUNCTION", "s", "f()", ""], &[2, 3][..], "CREATE;")
        );
        assert!(parse(&format!("{head}\nCREATE $${head}$$;\n")).is_err());
    }
}
