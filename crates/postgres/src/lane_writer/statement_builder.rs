//! Builds the text of the statements that a writer sends. Sends nothing itself.
//!
//! A statement over several rows reads them from a *feed* `s`. The feed is either a set of array parameters (`$1`,
//! `$2`, … one per column), or a temporary table that COPY has filled. Column `i` of a feed is called `c<i>`.
//!
//! Invariant: a row's value reaches the server only as a parameter or as COPY data, never inside a statement's text.
//!
//! The engine compares keys as bytes, so it takes two spellings of one key for two rows. It writes one and removes the
//! other, in any order. Therefore [`upsert`] also writes the key's spelling, and [`delete_exact`] spares another one.

use std::ops::Range;

use crate::column_arrays::ValueEncoding;

/// One column of a feed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StatementInputColumn<'a> {
    /// Name of the destination's column, quoted.
    pub name: &'a str,
    /// The column's type without modifier, as `format_type` prints it.
    pub type_sql: &'a str,
    /// See [`crate::destination::destination_table::DestinationColumn::to_enum`].
    pub to_enum: &'a str,
    /// The type's equality operator.
    pub equality: &'a str,
    /// See [`crate::destination::destination_table::DestinationColumn::has_spellings`].
    pub has_spellings: bool,
    /// The form of the values. Text values have type text in the feed; the statement casts them.
    pub form: ValueEncoding,
}

/// Rows as the input of a statement.
#[derive(Clone, Debug)]
pub(crate) struct StatementInput<'a> {
    /// The columns of the rows.
    pub columns: Vec<StatementInputColumn<'a>>,
    /// The temporary table that holds the rows, quoted; `None` for array parameters.
    pub temporary: Option<&'a str>,
    /// Extra columns for inserts: the quoted name, and the SQL value that every row gets.
    pub constants: &'a [(String, String)],
}

impl StatementInput<'_> {
    /// Returns the SQL that names the feed in a FROM clause. For a feed of arrays, `numbered` adds the row number as
    /// the column `ord`.
    fn relation(&self, numbered: bool) -> String {
        if let Some(table) = self.temporary {
            return format!("{table} s");
        }
        let arrays = list(0..self.columns.len(), |i| match self.columns[i].form {
            ValueEncoding::Binary => format!("${}::{}[]", i + 1, self.columns[i].type_sql),
            ValueEncoding::Text => format!("${}::text[]", i + 1),
        });
        let names = list(0..self.columns.len(), |i| format!("c{i}"));
        let end = if numbered {
            format!("with ordinality as s({names}, ord)")
        } else {
            format!("as s({names})")
        };
        format!("unnest({arrays}) {end}")
    }

    /// Returns column `i` of the feed, cast to the type of the destination's column.
    fn value(&self, i: usize) -> String {
        match self.columns[i].form {
            ValueEncoding::Text => format!("s.c{i}::{}", self.columns[i].type_sql),
            _ => format!("s.c{i}"),
        }
    }

    fn join(&self, columns: Range<usize>) -> String {
        let equal = |i: usize| {
            let StatementInputColumn {
                name,
                to_enum,
                equality,
                ..
            } = self.columns[i];
            format!("t.{name}{to_enum} {equality} {}{to_enum}", self.value(i))
        };
        columns.map(equal).collect::<Vec<_>>().join(" and ")
    }
}

fn list(items: impl IntoIterator<Item = usize>, one: impl Fn(usize) -> String) -> String {
    items.into_iter().map(one).collect::<Vec<_>>().join(", ")
}

/// Returns the statement that inserts all rows of the feed. Their keys must not exist yet.
pub(crate) fn insert(table: &str, feed: &StatementInput<'_>, overriding: bool) -> String {
    let all = || 0..feed.columns.len();
    let mut names = list(all(), |i| feed.columns[i].name.to_owned());
    let mut values = list(all(), |i| feed.value(i));
    for (name, value) in feed.constants {
        names.push_str(&format!(", {name}"));
        values.push_str(&format!(", {value}"));
    }
    let overriding = if overriding {
        "overriding system value "
    } else {
        ""
    };
    format!(
        "insert into {table} as t ({names}) {overriding}select {values} from {}",
        feed.relation(false)
    )
}

/// Returns the statement that inserts the rows of the feed, and updates all columns of a row whose key exists. With
/// `skip_equal`, the statement does not write rows that are already equal.
pub(crate) fn upsert(
    table: &str,
    feed: &StatementInput<'_>,
    key: &[usize],
    overriding: bool,
    skip_equal: bool,
) -> String {
    let name = |i: usize| feed.columns[i].name.to_owned();
    let insert = format!(
        "{} on conflict ({})",
        insert(table, feed, overriding),
        list(key.iter().copied(), name)
    );
    let may_differ = |i: &usize| !key.contains(i) || feed.columns[*i].has_spellings;
    let rest = || (0..feed.columns.len()).filter(may_differ);
    if rest().next().is_none() {
        return format!("{insert} do nothing");
    }
    let sets = list(rest(), |i| format!("{0} = excluded.{0}", name(i)));
    let row = |alias: &str| list(rest(), |i| format!("{alias}.{}", name(i)));
    match skip_equal {
        true => format!(
            "{insert} do update set {sets} where ({}) is distinct from ({})",
            row("t"),
            row("excluded")
        ),
        false => format!("{insert} do update set {sets}"),
    }
}

/// Returns the statement that deletes the rows that match a row of the feed in all its columns.
pub(crate) fn delete(table: &str, feed: &StatementInput<'_>) -> String {
    format!(
        "delete from {table} t using {} where {}",
        feed.relation(false),
        feed.join(0..feed.columns.len())
    )
}

/// Like [`delete`], but keeps a row whose values are equal and spelled differently.
pub(crate) fn delete_exact(table: &str, feed: &StatementInput<'_>) -> String {
    let mut statement = delete(table, feed);
    for (i, column) in feed.columns.iter().enumerate() {
        if column.has_spellings {
            statement.push_str(&format!(
                " and pg_catalog.format('%s', t.{}) collate pg_catalog.\"C\" = pg_catalog.format('%s', {})",
                column.name,
                feed.value(i)
            ));
        }
    }
    statement
}

/// Returns the statement that updates rows. The first `key` columns of the feed identify a row, and the other columns
/// hold its new values. The last parameter is the expected number of rows. If the statement updates another number of
/// rows, it fails with a division by zero. Only an error can stop the COMMIT, which the writer has already sent.
pub(crate) fn update(table: &str, feed: &StatementInput<'_>, key: usize) -> String {
    let sets = list(key..feed.columns.len(), |i| {
        format!("{} = {}", feed.columns[i].name, feed.value(i))
    });
    let count = if feed.temporary.is_some() {
        1
    } else {
        feed.columns.len() + 1
    };
    format!(
        "with u as (update {table} t set {sets} from {} where {} returning 1) \
         select 1 / ((select count(*) from u) = ${count}::bigint)::int",
        feed.relation(false),
        feed.join(0..key)
    )
}

/// Returns the statement that reads `columns` of the rows whose keys are in the feed. Its result has the row's number
/// in the feed, then the columns, each in the requested form.
pub(crate) fn read(
    table: &str,
    feed: &StatementInput<'_>,
    columns: &[(&str, ValueEncoding)],
) -> String {
    let all = 0..feed.columns.len();
    format!(
        "select s.ord{} from {} join {table} t on {}",
        select_list(columns),
        feed.relation(true),
        feed.join(all)
    )
}

/// Returns `columns` of table `t` as the end of a select list, such as `, t.a, t.b`. Converts a column to the text form
/// with SQL's `format`, because a cast to text changes the values of some types.
fn select_list(columns: &[(&str, ValueEncoding)]) -> String {
    columns
        .iter()
        .fold(String::new(), |out, (name, form)| match form {
            ValueEncoding::Binary => format!("{out}, t.{name}"),
            ValueEncoding::Text => format!(
                "{out}, case when t.{name} is not null then pg_catalog.format('%s', t.{name}) end"
            ),
        })
}

/// Returns the statement that finds the existing rows that conflict with rows of the feed on a constraint. Each result
/// row has the number of the feed's row, then `columns` of the existing row. `elements` are the constraint's
/// expressions, each with its operator. `within` is the constraint's WHERE condition, if it has one.
pub(crate) fn conflicts(
    table: &str,
    feed: &StatementInput<'_>,
    elements: &[(String, String)],
    within: Option<&str>,
    columns: &[(&str, ValueEncoding)],
) -> String {
    // The subquery computes the constraint's values for the incoming rows. So in the rest of the statement, column
    // names can only mean those of the table.
    let values = list(0..feed.columns.len(), |i| {
        format!("{} as {}", feed.value(i), feed.columns[i].name)
    });
    let own = list(0..elements.len(), |i| {
        format!("({}) as driftless_{i}", elements[i].0)
    });
    let other = |(i, (expression, operator)): (usize, &(String, String))| {
        format!("({expression}) {operator} driftless_{i}")
    };
    let mut joined: Vec<String> = elements.iter().enumerate().map(other).collect();
    joined.extend(within.map(|within| format!("({within})")));
    format!(
        "select driftless_ord{} from (select driftless_ord, {own} from (select s.ord as driftless_ord, {values} from \
         {}) r{}) n join {table} t on {}",
        select_list(columns),
        feed.relation(true),
        within
            .map(|within| format!(" where {within}"))
            .unwrap_or_default(),
        joined.join(" and ")
    )
}

/// Returns the statement that writes rows into `columns` of a table by COPY.
pub(crate) fn copy(table: &str, columns: &[&str], form: ValueEncoding) -> String {
    let format = match form {
        ValueEncoding::Binary => "binary",
        ValueEncoding::Text => "text",
    };
    format!(
        "copy {table} ({}) from stdin (format {format})",
        columns.join(", ")
    )
}

/// Raises the commit number in the lane's record by compare-and-set, and writes the lane's positions. Returns one row
/// if the record has this epoch and the previous commit number; otherwise fails with a division by zero. Parameters:
/// pipeline, lane, epoch, number, partitions to forget, partitions to write, and their positions.
pub(crate) const ADVANCE: &str = "\
    with cas as (update driftless.lane set number = $4::bigint, refreshed = now() \
        where pipeline = $1::text and lane = $2::int and epoch = $3::bigint and number = $4::bigint - 1 returning 1), \
    gone as (delete from driftless.position \
        where pipeline = $1::text and lane = $2::int and partition = any($5::text[]) and partition <> all($6::text[]) and exists (select from cas)), \
    moved as (insert into driftless.position (pipeline, lane, partition, position) \
        select $1::text, $2::int, p, q from unnest($6::text[], $7::text[]) as u(p, q) where exists (select from cas) \
        on conflict (pipeline, lane, partition) do update set position = excluded.position) \
    select 1 / (select count(*) from cas)";

/// Fails with a division by zero if the lane does not have this epoch. Parameters: pipeline, lane, epoch.
pub(crate) const OWNED: &str = "select 1 / (select count(*) from driftless.lane where pipeline = $1::text and lane = $2::int and epoch = $3::bigint)";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql_name;

    fn feed(temporary: Option<&str>) -> StatementInput<'_> {
        let column = |name, type_sql, form| StatementInputColumn {
            name,
            type_sql,
            to_enum: "",
            equality: "=",
            has_spellings: false,
            form,
        };
        let columns = vec![
            column("\"k\"", "bigint", ValueEncoding::Binary),
            column("\"v\"", "jsonb", ValueEncoding::Text),
        ];
        StatementInput {
            columns,
            temporary,
            constants: &[],
        }
    }

    #[test]
    fn names_are_quoted_safely() {
        assert_eq!(
            sql_name::qualified("a\"; drop", "b"),
            "\"a\"\"; drop\".\"b\""
        );
    }

    #[test]
    fn an_upsert_sets_everything_but_the_key() {
        assert_eq!(
            upsert("x", &feed(None), &[0], true, true),
            "insert into x as t (\"k\", \"v\") overriding system value select s.c0, s.c1::jsonb \
             from unnest($1::bigint[], $2::text[]) as s(c0, c1) \
             on conflict (\"k\") do update set \"v\" = excluded.\"v\" where (t.\"v\") is distinct from (excluded.\"v\")"
        );
        assert!(upsert("x", &feed(None), &[0, 1], false, false).ends_with("do nothing"));
    }

    #[test]
    fn a_constant_is_for_new_rows_only() {
        let constants = [("\"w\"".to_owned(), "'5'::integer".to_owned())];
        assert_eq!(
            upsert(
                "x",
                &StatementInput {
                    constants: &constants,
                    ..feed(None)
                },
                &[0],
                false,
                false
            ),
            "insert into x as t (\"k\", \"v\", \"w\") select s.c0, s.c1::jsonb, '5'::integer from unnest($1::bigint[], \
             $2::text[]) as s(c0, c1) on conflict (\"k\") do update set \"v\" = excluded.\"v\""
        );
    }

    #[test]
    fn text_from_a_temporary_table_is_cast() {
        assert_eq!(
            delete("x", &feed(Some("p.t"))),
            "delete from x t using p.t s where t.\"k\" = s.c0 and t.\"v\" = s.c1::jsonb"
        );
    }

    #[test]
    fn conflict_query_evaluates_incoming_and_existing_rows() {
        let elements = [("lower(k)".to_owned(), "=".to_owned())];
        assert_eq!(
            conflicts(
                "only x",
                &feed(None),
                &elements,
                Some("v > 0"),
                &[("\"k\"", ValueEncoding::Binary)]
            ),
            "select driftless_ord, t.\"k\" from (select driftless_ord, (lower(k)) as driftless_0 \
             from (select s.ord as driftless_ord, s.c0 as \"k\", s.c1::jsonb as \"v\" \
             from unnest($1::bigint[], $2::text[]) with ordinality as s(c0, c1, ord)) r where v > 0) n \
             join only x t on (lower(k)) = driftless_0 and (v > 0)"
        );
    }

    #[test]
    fn patch_without_its_row_fails_on_the_server() {
        assert_eq!(
            update("x", &feed(None), 1),
            "with u as (update x t set \"v\" = s.c1::jsonb from unnest($1::bigint[], $2::text[]) as s(c0, c1) \
             where t.\"k\" = s.c0 returning 1) select 1 / ((select count(*) from u) = $3::bigint)::int"
        );
    }
}
