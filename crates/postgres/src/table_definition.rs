//! The definition of a table: the contents of [`SourceTable::shape`] for PostgreSQL.
//!
//! A shape says how to read the rows of a table (columns, key). It also holds defaults, constraints and more, as
//! the source's server prints them, and may hold a [`CreateTableScript`] that creates the table elsewhere. It is
//! encoded as versioned JSON, so new fields do not break older records. Speed does not matter, because a shape is
//! decoded once per table, not once per row.
//!
//! Invariant: a body of the table (an encoded row, see `rowcodec`) has exactly one entry per element of
//! [`TableDefinition::columns`], in that order. Generated columns are not in bodies, because the stream does not carry
//! them. They are listed separately.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::SourceTable;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::sql_name::{self, TableName, quoted};

const VERSION: u32 = 1;

/// A table's definition: how to read its rows and how to create it again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TableDefinition {
    /// Schema, not quoted.
    pub schema: String,
    /// Name, not quoted.
    pub name: String,
    /// The table's object id at the server from which the shape was read; 0 if unknown.
    pub oid: u32,
    /// Whether encoded rows and keys are in binary form, not in text form. All tables of a source use the same form.
    pub binary: bool,
    /// Whether other servers can read the binary form of every column. False if a binary form holds object ids of
    /// user-defined types, because these ids differ between servers.
    pub portable: bool,
    /// Whether an encoded key is just the bytes of the one key column, without a length prefix (the Teleport layout).
    pub flat_key: bool,
    /// The replicated columns, in the order in which an encoded row has them. Generated columns are left out.
    pub columns: Vec<ColumnDefinition>,
    /// The key that identifies rows: indexes into `columns`, in key order.
    pub key: Vec<usize>,
    /// Name of the index to which `key` belongs.
    pub key_index: String,
    /// Columns that the server computes.
    pub generated: Vec<GeneratedColumn>,
    /// The partitions on all levels, each as `<object id>.<file number>.<transaction that attached it>`. A `+` follows
    /// if all its rows were written after it was attached. Not serialized.
    #[serde(skip)]
    pub partitions: Vec<String>,
    /// Which columns of the old row the stream carries (`pg_class.relreplident`).
    pub identity: ReplicaIdentity,
    /// The index that `REPLICA IDENTITY USING INDEX` names.
    pub identity_index: Option<String>,
    /// Whether the table is unlogged (`CREATE UNLOGGED TABLE`).
    pub unlogged: bool,
    /// The table's file numbers (`relfilenode`), which change when the server rewrites the table. Empty if the table
    /// was never rewritten; `None` if that is unknown. Rewrites matter because they
    /// move the value of [`ColumnDefinition::older`] from the catalog into the rows.
    pub rewritten: Option<String>,
    /// Fingerprint of the table's entry in the publication, see
    /// [`crate::admin::publication::PublicationState::fingerprint`]. Set only if a store reads the table for a stream
    /// that follows the source. Not serialized.
    #[serde(skip)]
    pub published: String,
    /// Object id and file number of the table, and object id of its TOAST table (0 for none). For a partitioned table,
    /// these are the numbers of one of its partitions. Not serialized.
    #[serde(skip)]
    pub heap: [u32; 3],
    /// The text after `PARTITION BY`; `None` for a table that is not partitioned. driftless reads and writes rows
    /// through the partitioned table, not through its partitions.
    pub partition_key: Option<String>,
    /// Primary key, unique, check and exclusion constraints; no foreign keys.
    pub constraints: Vec<TableConstraint>,
    /// Indexes that belong to no constraint.
    pub indexes: Vec<IndexDefinition>,
    /// Indexes whose build has failed (`pg_index.indisvalid`). They are not copied.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub invalid: Vec<String>,
    /// Sequences that columns own or use in their defaults, including those of identity columns.
    pub sequences: Vec<ColumnSequence>,
    /// The enums and composite types that the columns need. Each type comes after the types that it needs.
    pub types: Vec<UserType>,
    /// Empty unless the source is read into a topic or a journal.
    pub script: CreateTableScript,
}

/// The statements of `pg_dump` that create a table without its keys and indexes, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateTableScript {
    /// What the table needs, and may share with others: schemas, extensions, types, functions and parent tables.
    pub needs: Vec<String>,
    /// The table, its sequences and its defaults.
    pub table: Vec<String>,
}

/// A replicated column.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ColumnDefinition {
    /// Name, not quoted.
    pub name: String,
    /// `pg_attribute.attnum`, which gives the order of replicated and generated columns together. 0 if unknown.
    pub number: i16,
    /// Object id of the column's type.
    pub type_oid: u32,
    /// The type modifier, such as the length of a `varchar`; -1 for none.
    pub typmod: i32,
    /// The type as `format_type` prints it with an empty search path (quoted, and qualified if needed).
    pub type_name: String,
    /// Whether the column is declared NOT NULL, or part of the primary key.
    pub not_null: bool,
    /// For an identity column, `a` (GENERATED ALWAYS) or `d` (BY DEFAULT).
    pub identity: Option<char>,
    /// The column's default, as an SQL expression.
    pub default: Option<String>,
    /// The value, as text, that existing rows got when the column was added (`pg_attribute.attmissingval`). The value
    /// may differ from the column's current default. `None` if the catalog has no such value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub older: Option<String>,
    /// The last transaction that altered the column (`pg_attribute.xmin`). Not serialized.
    #[serde(skip)]
    pub altered: u32,
    /// The column's collation, qualified and quoted, if it differs from the type's default.
    pub collation: Option<String>,
    /// Whether the collation compares bytes (`C` in a UTF-8 database), so that an index returns rows in byte order.
    pub bytewise: bool,
    /// Whether encoded rows hold this column in binary form, not in text form. Always false for a type without a binary
    /// form.
    pub binary: bool,
    /// Whether the type has a binary form.
    pub sendable: bool,
    /// The type's output function, qualified and quoted. It returns the text form.
    pub output: String,
    /// The type's send function, qualified and quoted. It returns the binary form. Not serialized.
    #[serde(skip)]
    pub send: Option<String>,
    /// The type's equality operator, as `operator(x.=)`; `None` for the built-in `=`. Not serialized.
    #[serde(skip)]
    pub equality: Option<String>,
    /// For a domain, its base type, qualified and quoted. Not serialized.
    #[serde(skip)]
    pub domain_over: Option<String>,
    /// `pg_type.typcategory` of the type or, for a domain, of its base type.
    pub category: char,
    /// Object id of the type or, for a domain, of its base type.
    pub base_oid: u32,
    /// Object id of the array type for `base_oid`; 0 for none.
    pub array_oid: u32,
}

/// A column that the server computes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GeneratedColumn {
    /// The column's name, type and other properties. `column.default` is the expression that computes the value.
    pub column: ColumnDefinition,
    /// Whether the value is computed when the row is read, not when it is written (`VIRTUAL`, since version 18).
    pub is_virtual: bool,
}

/// The replica identity of a table (`pg_class.relreplident`): which columns of the old row the server logs for each
/// UPDATE and DELETE.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaIdentity {
    /// The primary key, if there is one.
    #[default]
    Default,
    /// All columns.
    Full,
    /// The columns of one unique index.
    Index,
    /// No columns. If such a table is published, its UPDATEs and DELETEs fail at the source.
    Nothing,
}

/// A table constraint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TableConstraint {
    /// Name, not quoted.
    pub name: String,
    /// `pg_constraint.contype`: `p` (primary key), `u` (unique), `c` (check) or `x` (exclusion).
    pub kind: char,
    /// The definition, as `pg_get_constraintdef` prints it.
    pub definition: String,
}

/// An index that belongs to no constraint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IndexDefinition {
    /// Name, not quoted.
    pub name: String,
    /// Whether the index is unique.
    pub unique: bool,
    /// The whole `CREATE INDEX` statement, as `pg_get_indexdef` prints it.
    pub definition: String,
}

/// A sequence that a column uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ColumnSequence {
    /// Schema, not quoted.
    pub schema: String,
    /// Name, not quoted.
    pub name: String,
    /// Name of the column that uses the sequence.
    pub column: String,
    /// First value (`START`).
    pub start: i64,
    /// Difference between two values (`INCREMENT`).
    pub increment: i64,
    /// Least value (`MINVALUE`).
    pub min: i64,
    /// Greatest value (`MAXVALUE`).
    pub max: i64,
}

/// A user-defined type that a column needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserType {
    /// Object id. Not serialized.
    #[serde(skip)]
    pub oid: u32,
    /// Schema, not quoted.
    pub schema: String,
    /// Name, not quoted.
    pub name: String,
    /// The kind of type, with its parts.
    pub kind: UserTypeKind,
}

/// A kind of type that can gain parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserTypeKind {
    /// An enum with these labels, in order.
    Enum(Vec<String>),
    /// A composite type: the name, type and collation of each field.
    Composite(Vec<(String, String, Option<String>)>),
}

impl Default for UserTypeKind {
    fn default() -> Self {
        Self::Enum(Vec::new())
    }
}

impl TableConstraint {
    /// Returns the statement that adds the constraint to `table`.
    pub(crate) fn addition(&self, table: &TableName) -> String {
        format!(
            "alter table {table} add constraint {} {}",
            quoted(&self.name),
            self.definition
        )
    }
}

impl GeneratedColumn {
    /// Returns the clause of `ALTER TABLE` that adds the column.
    pub(crate) fn addition(&self) -> String {
        let column = &self.column;
        let name = quoted(&column.name);
        let collation = sql_name::collate(column.collation.as_deref());
        let formula = column.default.as_deref().unwrap_or_default();
        let kind = if self.is_virtual { "virtual" } else { "stored" };
        let required = if column.not_null { " not null" } else { "" };
        format!(
            "add {name} {}{collation} generated always as ({formula}) {kind}{required}",
            column.type_name
        )
    }
}

impl ColumnDefinition {
    /// Creates a NOT NULL column of a built-in type, in binary form. `output` is the type's output function.
    pub(crate) fn built_in(
        number: i16,
        name: &str,
        type_oid: u32,
        type_name: &str,
        output: &str,
    ) -> Self {
        Self {
            name: name.into(),
            number,
            type_oid,
            typmod: -1,
            type_name: type_name.into(),
            not_null: true,
            binary: true,
            sendable: true,
            output: format!("pg_catalog.{output}"),
            base_oid: type_oid,
            ..Self::default()
        }
    }

    /// Returns an SQL expression for the column's text form, as the stream sends it. A plain cast to text would differ
    /// for some types: it writes a boolean as `true` instead of `t`, and removes the trailing blanks of a `char(n)`.
    pub(crate) fn as_text(&self) -> String {
        format!("pg_catalog.textin({}({}))", self.output, self.plain())
    }

    /// Returns an SQL expression for the column. If the column's type is a domain, casts it to the base type:
    /// `enum_out` and `enum_send` refuse a domain that is based on an enum.
    pub fn plain(&self) -> String {
        let base = self
            .domain_over
            .as_ref()
            .map(|base| format!("::{base}"))
            .unwrap_or_default();
        quoted(&self.name) + &base
    }
}

#[derive(Serialize, Deserialize)]
struct VersionedTableDefinition<S> {
    v: u32,
    shape: S,
}

impl TableDefinition {
    /// Encodes the shape as the contents of [`SourceTable::shape`].
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&VersionedTableDefinition {
            v: VERSION,
            shape: self,
        })
        .expect("a shape must have only text keys and finite numbers")
    }

    /// Decodes the contents of [`SourceTable::shape`].
    ///
    /// # Errors
    /// Corrupt for invalid bytes, an unknown version, or a key that names a missing column.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        // The parser's own message is left out: it could quote a default, which may be a user's value.
        let broken = |what: &str| {
            Error::corrupt(format!(
                "cannot read the stored definition of a table: {what}"
            ))
        };
        let VersionedTableDefinition { v, shape } =
            serde_json::from_slice::<VersionedTableDefinition<Self>>(bytes)
                .map_err(|_| broken("it is malformed"))?;
        if v != VERSION {
            return Err(broken(&format!(
                "it has version {v}, but this driftless knows only version {VERSION}"
            )));
        }
        if shape.columns.len() > usize::from(u16::MAX)
            || shape
                .key
                .iter()
                .any(|&column| column >= shape.columns.len())
        {
            return Err(broken("the key names a missing column"));
        }
        if shape.flat_key && shape.key.len() != 1 {
            return Err(broken("a key without lengths must have exactly one column"));
        }
        Ok(shape)
    }

    /// Decodes the shape of `table`. Each call decodes it again, so keep the result, or use [`TableDefinitionCache`].
    ///
    /// # Errors
    /// The errors of [`TableDefinition::decode`].
    pub fn of(table: &SourceTable) -> Result<Arc<Self>> {
        Self::decode(&table.shape)
            .map(Arc::new)
            .map_err(|error| error.about(format!("table {:?}", table.name)))
    }

    /// Decodes the shapes of `tables`, and leaves out the virtual ones.
    pub(crate) fn of_all(tables: &[Arc<SourceTable>]) -> Result<Vec<Arc<Self>>> {
        tables
            .iter()
            .filter(|table| !table.is_pseudo())
            .map(|table| Self::of(table))
            .collect()
    }

    /// Returns the [`SourceTable`] that has this shape. Its name is empty in the Teleport layout, otherwise
    /// `TableDefinition::full_name`.
    pub fn table(&self) -> Arc<SourceTable> {
        let name = if self.flat_key {
            String::new()
        } else {
            self.full_name()
        };
        Arc::new(SourceTable {
            name,
            shape: self.encode(),
        })
    }

    /// Returns the table's full name, as messages show it: see [`sql_name::text`].
    pub(crate) fn full_name(&self) -> String {
        sql_name::text(&self.schema, &self.name)
    }

    /// Returns the table's schema and name.
    pub fn table_name(&self) -> TableName {
        TableName::new(&self.schema, &self.name)
    }

    /// Whether the table `oid` is one of this table's [`TableDefinition::partitions`].
    pub(crate) fn has_partition(&self, oid: u32) -> bool {
        let prefix = format!("{oid}.");
        self.partitions.iter().any(|one| one.starts_with(&prefix))
    }

    /// Iterates over the replicated columns, and then over the generated ones.
    pub(crate) fn all_columns(&self) -> impl Iterator<Item = &ColumnDefinition> {
        self.columns
            .iter()
            .chain(self.generated.iter().map(|generated| &generated.column))
    }

    /// Returns the generated column `name`, if the table has one.
    pub(crate) fn generated_column(&self, name: &str) -> Option<&GeneratedColumn> {
        self.generated
            .iter()
            .find(|generated| generated.column.name == name)
    }

    /// Returns the index of the column `name` in [`TableDefinition::columns`].
    pub fn column(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }

    /// Whether the encoded rows of both shapes have the same columns in the same order and form.
    pub fn aligned(&self, other: &Self) -> bool {
        self.binary == other.binary
            && self.columns.len() == other.columns.len()
            && self
                .columns
                .iter()
                .zip(&other.columns)
                .all(|(a, b)| a.name == b.name)
    }
}

/// A cache of decoded shapes. Its key is the address of the table's `Arc`, not the table's name.
#[derive(Debug, Default)]
pub struct TableDefinitionCache(Mutex<Vec<(Arc<SourceTable>, Arc<TableDefinition>)>>);

impl TableDefinitionCache {
    /// LIMIT: number of cached shapes. A full cache drops its oldest shape, and decodes that shape again if needed.
    const KEPT: usize = 1024;

    /// Returns the shape of `table`. Cheap if the last call was for the same table.
    ///
    /// # Errors
    /// The errors of [`TableDefinition::decode`].
    pub fn get(&self, table: &Arc<SourceTable>) -> Result<Arc<TableDefinition>> {
        let mut cache = self.0.lock();
        if let Some(found) = cache.iter().rposition(|(held, _)| Arc::ptr_eq(held, table)) {
            let shape = Arc::clone(&cache[found].1);
            let last = cache.len() - 1;
            cache.swap(found, last);
            return Ok(shape);
        }
        let shape = TableDefinition::of(table)?;
        if cache.len() == Self::KEPT {
            cache.remove(0);
        }
        cache.push((Arc::clone(table), Arc::clone(&shape)));
        Ok(shape)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape() -> TableDefinition {
        TableDefinition {
            schema: "public".into(),
            name: "kv".into(),
            columns: vec![
                ColumnDefinition {
                    name: "key".into(),
                    type_oid: 17,
                    typmod: -1,
                    category: 'U',
                    ..ColumnDefinition::default()
                },
                ColumnDefinition {
                    name: "value".into(),
                    type_oid: 17,
                    identity: Some('a'),
                    category: 'U',
                    ..ColumnDefinition::default()
                },
            ],
            key: vec![0],
            flat_key: true,
            types: vec![UserType {
                name: "mood".into(),
                kind: UserTypeKind::Enum(vec!["sad".into()]),
                ..UserType::default()
            }],
            ..TableDefinition::default()
        }
    }

    #[test]
    fn shape_survives_a_round_trip() {
        assert_eq!(TableDefinition::decode(&shape().encode()).unwrap(), shape());
    }

    #[test]
    fn invalid_shape_is_corrupt() {
        for text in [
            "",
            "{",
            r#"{"v":9,"shape":{}}"#,
            r#"{"v":1,"shape":{"key":[3]}}"#,
            r#"{"v":1,"shape":{"flat_key":true}}"#,
        ] {
            let error = TableDefinition::decode(text.as_bytes()).unwrap_err();
            assert_eq!(
                error.kind(),
                driftless_core::error::ErrorKind::Corrupt,
                "{error}"
            );
        }
    }

    #[test]
    fn shape_cache_compares_tables_by_identity() {
        let shapes = TableDefinitionCache::default();
        let one = shape().table();
        let two = shape().table();
        let first = shapes.get(&one).unwrap();
        let second = shapes.get(&two).unwrap();
        assert!(Arc::ptr_eq(&first, &shapes.get(&one).unwrap()));
        assert!(Arc::ptr_eq(&second, &shapes.get(&two).unwrap()));
        assert!(!Arc::ptr_eq(&first, &second));
    }
}
