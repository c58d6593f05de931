//! Holds the statements that read the catalog, and converts the rows that they return.

use std::collections::BTreeMap;

use driftless_core::error::{Error, Result};
use tokio_postgres::{Client, Row};

use super::catalog_query::{CatalogQueryTables, get, letter, one, query};
use super::column_types::TypeCatalog;
use super::row_key_choice::{self, KeyIndexCandidate};
use super::table_pattern::{TablePattern, covers};
use super::{CatalogReadPurpose, DiscoveredTables, UnsupportedTable};
use crate::session::TypedQueries as _;
use crate::sql_name;
use crate::table_definition::{
    ColumnDefinition, ColumnSequence, GeneratedColumn, IndexDefinition, ReplicaIdentity,
    TableConstraint, TableDefinition,
};

/// `ATTACH PARTITION` updates the catalog's rows of a table's columns. So a table was created as a partition if one of
/// these is as old as that of a system column.
const TABLES: &str = "
select c.oid, n.nspname::text, c.relname::text, c.relkind::text, c.relreplident::text, c.relpersistence = 'u',
  case when c.relkind = 'p' then pg_get_partkeydef(c.oid) end,
  array(select concat(l.oid, '.', l.relfilenode, '.', i.xmin, case when l.relfilenode in (0, l.oid) and (
        p.isleaf and pg_relation_size(l.oid) = 0
        or exists (select from pg_attribute a join pg_attribute s on s.attrelid = l.oid and s.attname = 'tableoid'
          where a.attrelid = l.oid and a.attinhcount > 0 and a.xmin = s.xmin and a.cmin = s.cmin)) then '+' end)
    from pg_partition_tree(c.oid) p join pg_class l on l.oid = p.relid join pg_inherits i on i.inhrelid = l.oid
    where p.level > 0 order by l.oid),
  array(select format('alter table %s %s;', p.relid, case when l.relpersistence = 'u' then 'set logged'
      else 'replica identity ' || case c.relreplident when 'i' then concat('using index ', quote_ident(k.relname))
        when 'f' then 'full' else 'default' end end)
    from pg_partition_tree(c.oid) p join pg_class l on l.oid = p.relid
      left join lateral (select x.relname, i.indisreplident from pg_index i join pg_class x on x.oid = i.indexrelid
        where i.indrelid = l.oid and c.relreplident = 'i' and exists (select from pg_partition_ancestors(i.indexrelid) a
          join pg_index r on r.indexrelid = a.relid where r.indrelid = c.oid and r.indisreplident) limit 1) k on true
    where p.isleaf and p.level > 0 and (l.relpersistence = 'u' or l.relreplident <> c.relreplident
      or l.relreplident = 'i' and k.indisreplident is not true)),
  (select coalesce(string_agg(f.relfilenode::text, ' ' order by f.oid), '') from pg_class f
    where f.oid = any(array(select relid::oid from pg_partition_tree(c.oid)) || c.oid) and f.relfilenode not in (0, f.oid)),
  (select array[l.oid, l.relfilenode, l.reltoastrelid] from pg_class l where l.oid = coalesce(
    (select relid::oid from pg_partition_tree(c.oid) where isleaf order by 1 limit 1), c.oid))
from pg_class c join pg_namespace n on n.oid = c.relnamespace
where c.oid = any($1) order by 2, 3";

const COLUMNS: &str = "
with tab as materialized (
  select r.oid, coalesce((select relid::oid from pg_partition_tree(r.oid) where isleaf order by 1 limit 1), r.oid) as leaf
  from unnest($1::oid[]) r(oid))
select a.attrelid, a.attnum, a.attname::text, a.atttypid, a.atttypmod, format_type(a.atttypid, a.atttypmod),
  a.attnotnull, nullif(a.attidentity, '')::text, nullif(a.attgenerated, '')::text, pg_get_expr(d.adbin, d.adrelid),
  case when a.attcollation <> t.typcollation then quote_ident(cn.nspname) || '.' || quote_ident(co.collname) end,
  getdatabaseencoding() = 'UTF8' and coalesce(co.oid in (950, 951) or co.collname = 'ucs_basic'
    or co.collprovider = 'b' or co.oid = 100 and (
      coalesce(to_jsonb(db)->>'datlocprovider', 'c') = 'b'
      or coalesce(to_jsonb(db)->>'datlocprovider', 'c') = 'c' and db.datcollate in ('C', 'POSIX')), false),
  (select array_to_string(o.attmissingval, '') from pg_attribute o where o.atthasmissing and o.attname = a.attname
    and o.attrelid = tab.leaf),
  a.xmin::text::int8
from tab join pg_attribute a on a.attrelid = tab.oid
  join pg_type t on t.oid = a.atttypid
  join pg_database db on db.datname = current_database()
  left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
  left join pg_collation co on co.oid = a.attcollation
  left join pg_namespace cn on cn.oid = co.collnamespace
where a.attnum > 0 and not a.attisdropped order by a.attrelid, a.attnum";

const INDEXES: &str = "
select i.indrelid, c.relname::text, i.indisprimary, i.indisreplident, i.indisunique, i.indimmediate,
  i.indpred is not null, i.indisvalid, i.indkey::int2[], i.indnkeyatts::int4, pg_get_indexdef(i.indexrelid),
  exists(select from pg_constraint k where k.conindid = i.indexrelid and k.conrelid = i.indrelid
    and k.contype in ('p', 'u', 'x'))
from pg_index i join pg_class c on c.oid = i.indexrelid
where i.indrelid = any($1) order by i.indrelid, c.relname";

const CONSTRAINTS: &str = "
select conrelid, conname::text, contype::text, pg_get_constraintdef(oid)
from pg_constraint where conrelid = any($1) and contype in ('p', 'u', 'c', 'x') order by conrelid, contype <> 'p', conname";

/// Finds the sequences that the tables `$1` use, and whether this role may read each.
pub(crate) const SEQUENCES: &str = "
select a.attrelid, a.attname::text, n.nspname::text, c.relname::text, q.seqstart, q.seqincrement, q.seqmin, q.seqmax,
  coalesce(bool_and(has_schema_privilege(n.oid, 'usage') and has_sequence_privilege(c.oid, 'select')), false)
from (
    select refobjid as tab, refobjsubid as att, objid as seq from pg_depend
    where classid = 'pg_class'::regclass and refclassid = 'pg_class'::regclass and deptype in ('a', 'i')
  union all
    select ad.adrelid, ad.adnum, refobjid from pg_depend join pg_attrdef ad on ad.oid = objid
    where classid = 'pg_attrdef'::regclass and refclassid = 'pg_class'::regclass and deptype = 'n') d
  join pg_class c on c.oid = d.seq and c.relkind = 'S'
  join pg_namespace n on n.oid = c.relnamespace
  join pg_sequence q on q.seqrelid = c.oid
  join pg_attribute a on a.attrelid = d.tab and a.attnum = d.att
where d.tab = any($1)
group by a.attrelid, a.attnum, a.attname, n.nspname, c.relname, q.seqstart, q.seqincrement, q.seqmin, q.seqmax
order by a.attrelid, a.attnum";

const NAMES: &str = "
select c.oid, n.nspname::text, c.relname::text, c.relkind::text, c.relispartition,
  array(select inhparent from pg_inherits where inhrelid = c.oid and n.nspname !~ '^_timescaledb_')
from pg_class c join pg_namespace n on n.oid = c.relnamespace
where c.relkind in ('r', 'p', 'v', 'm', 'f') and c.relpersistence <> 't'
  and n.nspname !~ '^pg_' and n.nspname not in ('information_schema', 'driftless')
order by 2, 3";

/// Returns `server_version_num`.
pub(crate) async fn version(client: &Client) -> Result<u32> {
    let row = one(client, "select current_setting('server_version_num')::int4").await?;
    Ok(get::<i32>(&row, 0)?.unsigned_abs())
}

/// Returns the error for a database without Teleport's table.
pub(super) async fn no_kv(client: &Client) -> Result<Error> {
    let database: String = get(&one(client, "select current_database()::text").await?, 0)?;
    Ok(Error::refused(format!(
        "cannot read database {database:?}: no schema of the search path has a table kv, so this database holds \
         no Teleport backend; check the database and the search_path in the connection string, or use layout: raw"
    )))
}

/// Returns the object ids of the tables that the patterns cover, and of the tables that inherit from them. A
/// partitioned table counts as one table.
///
/// Also returns a refusal for each view, foreign table or table partition that a pattern names exactly. A table
/// partition that only matches a pattern is refused if no pattern covers its root table. So is a pattern that matches
/// nothing.
pub(super) async fn matching(
    client: &Client,
    patterns: &[TablePattern],
) -> Result<(Vec<u32>, Vec<UnsupportedTable>)> {
    let rows = query(client, NAMES, &[]).await?;
    let mut oids = Vec::new();
    let mut refused = Vec::new();
    let mut used = vec![false; patterns.len()];
    let mut excluded = Vec::new();
    for row in &rows {
        let schema: &str = get(row, 1)?;
        let name: &str = get(row, 2)?;
        let kind: char = letter(row, 3)?;
        let partition: bool = get(row, 4)?;
        let mut exact = false;
        for (pattern, used) in patterns.iter().zip(&mut used) {
            if pattern.matches(schema, name) {
                *used = true;
                exact = exact || pattern.is_exact();
            }
        }
        if patterns
            .iter()
            .any(|pattern| pattern.excludes() && pattern.matches(schema, name))
        {
            excluded.push(get(row, 0)?);
        }
        if !covers(patterns, schema, name) {
            continue;
        }
        let why = match kind {
            _ if partition => PARTITION,
            'r' | 'p' => "",
            'f' => "it is a foreign table, whose rows are stored elsewhere",
            _ => "it is a view",
        };
        match why {
            "" => oids.push(get(row, 0)?),
            why if exact => refused.push(UnsupportedTable {
                table: sql_name::text(schema, name),
                why: why.into(),
                exists: true,
            }),
            _ => {}
        }
    }
    // An exclusion may match nothing, because its table may have been dropped.
    for (pattern, _) in patterns
        .iter()
        .zip(&used)
        .filter(|(pattern, used)| !**used && !pattern.excludes())
    {
        let table = pattern.to_string();
        if oids.is_empty() {
            return Err(Error::refused(format!("{table:?} {NO_MATCH}"))
                .during("find the tables to replicate"));
        }
        // The other tables go on. A schema may hold only sequences or functions.
        let mut is_meant = patterns
            .iter()
            .any(|other| other.to_string() == format!("!{table}"));
        for row in query(client, OTHER_NAMES, &[]).await? {
            is_meant |= pattern.matches(get(&row, 0)?, get(&row, 1)?);
        }
        refused.extend((!is_meant).then(|| UnsupportedTable {
            table,
            why: format!("it {NO_MATCH}"),
            exists: false,
        }));
    }
    add_children(&rows, patterns, &mut oids)?;
    add_children(&rows, &[], &mut excluded)?;
    let mut tables = Vec::with_capacity(oids.len());
    for row in &rows {
        let oid: u32 = get(row, 0)?;
        let schema: &str = get(row, 1)?;
        let name: &str = get(row, 2)?;
        let is_table: bool = matches!(letter(row, 3)?, 'r' | 'p');
        let partition: bool = get(row, 4)?;
        let covered = oids.contains(&oid);
        let table = sql_name::text(schema, name);
        if covered && is_table && !partition {
            tables.push(oid);
        }
        // A partition is copied through its root table. If no pattern names the root, refuse the partition: otherwise
        // a `*` would silently skip its rows.
        let lacks_root =
            partition && !covered && !excluded.contains(&oid) && covers(patterns, schema, name);
        if lacks_root && !refused.iter().any(|known| known.table == table) {
            refused.push(UnsupportedTable {
                table,
                why: PARTITION.into(),
                exists: true,
            });
        }
    }
    Ok((tables, refused))
}

const NO_MATCH: &str = "matches no table that this role can see";

/// Lists the sequences, and each schema with the empty name, which only `*` matches.
const OTHER_NAMES: &str = "select nspname::text, '' from pg_namespace union all \
    select nspname::text, relname::text from pg_class join pg_namespace n on n.oid = relnamespace where relkind = 'S'";

const PARTITION: &str = "it is a partition; name its partitioned table instead";

/// Adds to `oids` all partitions and inheriting tables of the tables in `oids`, because a query of a table also returns
/// their rows. Skips tables that a pattern excludes.
fn add_children(rows: &[Row], patterns: &[TablePattern], oids: &mut Vec<u32>) -> Result<()> {
    loop {
        let before = oids.len();
        for row in rows {
            let oid: u32 = get(row, 0)?;
            let parents: Vec<u32> = get(row, 5)?;
            let schema: &str = get(row, 1)?;
            let name: &str = get(row, 2)?;
            if patterns
                .iter()
                .any(|pattern| pattern.excludes() && pattern.matches(schema, name))
            {
                continue;
            }
            if !oids.contains(&oid) && parents.iter().any(|parent| oids.contains(parent)) {
                oids.push(oid);
            }
        }
        if oids.len() == before {
            return Ok(());
        }
    }
}

/// Returns the object ids of the existing tables that have the same names as `shapes`.
pub(super) async fn named(client: &Client, shapes: &[TableDefinition]) -> Result<Vec<u32>> {
    let rows = query(client, NAMES, &[]).await?;
    let mut oids = Vec::new();
    for row in &rows {
        let schema: &str = get(row, 1)?;
        let name: &str = get(row, 2)?;
        let is_named = shapes
            .iter()
            .any(|shape| shape.schema == schema && shape.name == name);
        if matches!(letter(row, 3)?, 'r' | 'p') && is_named {
            oids.push(get(row, 0)?);
        }
    }
    Ok(oids)
}

/// Reads the definitions of `tables`, sorted by name. Empties the search path for the rest of the transaction.
pub(super) async fn tables(
    client: &Client,
    tables: CatalogQueryTables<'_>,
    need: CatalogReadPurpose,
) -> Result<DiscoveredTables> {
    client.send(
        "select set_config('driftless.kv', format('{%s}', to_regclass('kv')::oid), true); set local search_path to ''",
    );
    let ask = |sql| tables.query(client, sql, &[]);
    let (columns, indexes, constraints, sequences, tables, types) = tokio::join!(
        ask(COLUMNS),
        ask(INDEXES),
        ask(CONSTRAINTS),
        ask(SEQUENCES),
        ask(TABLES),
        TypeCatalog::read(client, tables)
    );
    let columns = columns?;
    let indexes = indexes?;
    let constraints = constraints?;
    let sequences = sequences?;
    let tables = tables?;
    let types = types?;
    let mut parts: BTreeMap<u32, PartialTableDefinition> = BTreeMap::new();
    let of = |row: &Row| get::<u32>(row, 0);
    for row in &columns {
        parts.entry(of(row)?).or_default().column(row, &types)?;
    }
    for row in &indexes {
        parts.entry(of(row)?).or_default().index(row)?;
    }
    for row in &constraints {
        let constraint = TableConstraint {
            name: get(row, 1)?,
            kind: letter(row, 2)?,
            definition: get(row, 3)?,
        };
        parts
            .entry(of(row)?)
            .or_default()
            .shape
            .constraints
            .push(constraint);
    }
    for row in &sequences {
        parts
            .entry(of(row)?)
            .or_default()
            .shape
            .sequences
            .push(sequence(row)?);
    }
    let mut found = DiscoveredTables::default();
    for row in &tables {
        match parts
            .remove(&of(row)?)
            .unwrap_or_default()
            .finish(row, need)?
        {
            Ok(shape) => found.tables.push(shape),
            Err(refusal) => found.refused.push(refusal),
        }
    }
    Ok(found)
}

/// The parts of a table's definition that are collected before its key is chosen.
#[derive(Default)]
struct PartialTableDefinition {
    shape: TableDefinition,
    /// The table's indexes, one of which may become its key.
    candidates: Vec<KeyIndexCandidate>,
    not_portable: bool,
}

impl PartialTableDefinition {
    fn column(&mut self, row: &Row, types: &TypeCatalog) -> Result<()> {
        let type_oid: u32 = get(row, 3)?;
        let (base_oid, base) = types.base(type_oid);
        let base = base.ok_or_else(|| {
            Error::corrupt("cannot read the catalog: a column's type does not exist")
        })?;
        let identity: Option<&str> = get(row, 7)?;
        let generated: Option<&str> = get(row, 8)?;
        let column = ColumnDefinition {
            name: get(row, 2)?,
            number: get(row, 1)?,
            type_oid,
            typmod: get(row, 4)?,
            type_name: get(row, 5)?,
            not_null: get(row, 6)?,
            identity: identity.and_then(|letter| letter.chars().next()),
            default: get(row, 9)?,
            older: get(row, 12)?,
            altered: u32::try_from(get::<i64>(row, 13)?).unwrap_or_default(),
            collation: get(row, 10)?,
            bytewise: get(row, 11)?,
            binary: false,
            sendable: base.send.is_some(),
            output: base.output.clone(),
            send: base.send.clone(),
            equality: base.equality.clone(),
            domain_over: (base_oid != type_oid).then(|| base.sql.clone()),
            category: base.category,
            base_oid,
            array_oid: base.array,
        };
        types.add_needed(type_oid, &mut self.shape.types);
        if let Some(generated) = generated {
            self.shape.generated.push(GeneratedColumn {
                column,
                is_virtual: generated == "v",
            });
        } else {
            self.not_portable |= !types.is_portable(type_oid);
            self.shape.columns.push(column);
        }
        Ok(())
    }

    fn index(&mut self, row: &Row) -> Result<()> {
        let mut columns: Vec<i16> = get(row, 8)?;
        columns.truncate(usize::try_from(get::<i32>(row, 9)?).unwrap_or_default());
        let candidate = KeyIndexCandidate {
            name: get(row, 1)?,
            primary: get(row, 2)?,
            identity: get(row, 3)?,
            unique: get(row, 4)?,
            immediate: get(row, 5)?,
            partial: get(row, 6)?,
            valid: get(row, 7)?,
            columns,
        };
        let belongs_to_constraint: bool = get(row, 11)?;
        if !candidate.valid {
            // The build of this index has failed or is still running, so the index may not cover all rows.
            self.shape.invalid.push(candidate.name.clone());
        } else if !belongs_to_constraint {
            let index = IndexDefinition {
                name: candidate.name.clone(),
                unique: candidate.unique,
                definition: get(row, 10)?,
            };
            self.shape.indexes.push(index);
        }
        if candidate.identity {
            self.shape.identity_index = Some(candidate.name.clone());
        }
        self.candidates.push(candidate);
        Ok(())
    }

    fn finish(
        self,
        row: &Row,
        need: CatalogReadPurpose,
    ) -> Result<Result<TableDefinition, UnsupportedTable>> {
        let Self {
            mut shape,
            candidates,
            not_portable,
        } = self;
        shape.oid = get(row, 0)?;
        shape.schema = get(row, 1)?;
        shape.name = get(row, 2)?;
        shape.identity = match letter(row, 4)? {
            'f' => ReplicaIdentity::Full,
            'i' => ReplicaIdentity::Index,
            'n' => ReplicaIdentity::Nothing,
            _ => ReplicaIdentity::Default,
        };
        shape.unlogged = get(row, 5)?;
        shape.partition_key = get(row, 6)?;
        shape.partitions = get(row, 7)?;
        shape.rewritten = get(row, 9)?;
        shape.heap = get::<Vec<u32>>(row, 10)?.try_into().unwrap_or_default();
        shape.portable = !not_portable;
        let partition_fixes: Vec<String> = get(row, 8)?;
        let key = match row_key_choice::choose(
            &shape,
            &candidates,
            &partition_fixes,
            need == CatalogReadPurpose::Tail,
        ) {
            Ok(key) => key,
            Err(_) if need == CatalogReadPurpose::Columns => return Ok(Ok(shape)),
            Err(why) => {
                return Ok(Err(UnsupportedTable {
                    table: shape.full_name(),
                    why,
                    exists: true,
                }));
            }
        };
        shape.key_index = key.name.clone();
        let index_of = |number: &i16| {
            shape
                .columns
                .iter()
                .position(|column| column.number == *number)
        };
        shape.key = key.columns.iter().filter_map(index_of).collect();
        Ok(Ok(shape))
    }
}

/// Converts a row of [`SEQUENCES`].
pub(crate) fn sequence(row: &Row) -> Result<ColumnSequence> {
    Ok(ColumnSequence {
        column: get(row, 1)?,
        schema: get(row, 2)?,
        name: get(row, 3)?,
        start: get(row, 4)?,
        increment: get(row, 5)?,
        min: get(row, 6)?,
        max: get(row, 7)?,
    })
}
