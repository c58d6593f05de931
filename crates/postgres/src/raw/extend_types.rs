//! Adds new parts of the source's types to the destination's types: labels of an enum, attributes of a composite type.
//!
//! The stream does not report such changes. When the destination refuses a row that uses a new label or attribute,
//! driftless reads the source's catalog again. Invariant: driftless only adds labels and attributes. If a label or an
//! attribute may have been renamed at the source, an operator must decide, because existing rows use the old name.

use std::collections::HashSet;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::ChangeSelection;

use crate::destination::DestinationDatabase;
use crate::destination::destination_session::DestinationSession;
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::sql_name::{collate, literal, qualified, quoted};
use crate::table_definition::{TableDefinition, UserTypeKind};

/// Name, type and collation of an attribute of a composite type.
type CompositeField = (String, String, Option<String>);

const LABELS: &str = "\
    select array(select enumlabel::text from pg_catalog.pg_enum where enumtypid = pg_catalog.to_regtype($1) order by enumsortorder)";

const ATTRIBUTES: &str = "\
    select array(select a.attname::text from pg_catalog.pg_attribute a join pg_catalog.pg_class c on c.oid = a.attrelid \
        where c.reltype = pg_catalog.to_regtype($1) and a.attnum > 0 and not a.attisdropped order by a.attnum)";

/// Adds the labels and attributes that only the source's types have, for all tables of `changes`. Returns whether any
/// was missing.
///
/// # Errors
/// Refused if the role may not add them, Config if one of them may have been renamed; also errors of the source.
pub(crate) async fn add_missing(
    destination: &DestinationDatabase,
    changes: &ChangeSelection,
) -> Result<bool> {
    let Some(source) = destination.source() else {
        return Ok(false);
    };
    let tables = changes
        .iter()
        .map(|row| row.table)
        .filter(|table| !table.is_pseudo());
    let written: HashSet<&str> = tables.map(|table| table.name.as_str()).collect();
    // Use a separate session: a new label is usable only after the transaction that adds it has ended.
    let session = DestinationSession::open(destination).await?;
    let mut any = false;
    for table in source
        .tables()
        .await?
        .iter()
        .filter(|table| written.contains(table.name.as_str()))
    {
        any |= extend(&session, &*TableDefinition::of(table)?)
            .await
            .map_err(|error| error.in_tables([&table.name]))?;
    }
    Ok(any)
}

/// The same for the types of one table.
pub(crate) async fn extend(session: &DestinationSession, shape: &TableDefinition) -> Result<bool> {
    let mut any = false;
    for one in &shape.types {
        let parts = match &one.kind {
            UserTypeKind::Enum(_) => LABELS,
            UserTypeKind::Composite(_) => ATTRIBUTES,
        };
        let name = qualified(&one.schema, &one.name);
        let attempt = format!(
            "write to table {:?} of the destination: its type {name}",
            shape.full_name()
        );
        let failed = |error| translate(&error, format!("look up type {name} at the destination"));
        let there: Vec<String> = session
            .client
            .value(parts, &[&name])
            .await
            .map_err(failed)?;
        let statements = match &one.kind {
            UserTypeKind::Enum(labels) => additions(&name, labels, &there),
            UserTypeKind::Composite(fields) => attributes(&name, fields, &there),
        };
        for statement in
            statements.map_err(|why| Error::config(format!("cannot {attempt}{why}")))?
        {
            if let Err(error) = session.client.batch_execute(&statement).await {
                let error = translate(&error, format!("{attempt} lacks a label or an attribute"));
                let by_hand = format!(
                    "cannot {attempt} lacks a label or an attribute that this role may not add; run `{statement}` \
                         there as the type's owner"
                );
                return Err(if error.kind() == ErrorKind::Refused {
                    Error::refused(by_hand)
                } else {
                    error
                });
            }
            tracing::info!(
                %statement,
                "added the source's enum label or composite attribute to the destination's type"
            );
            any = true;
        }
    }
    Ok(any)
}

/// Returns the statements that add the source's `labels` to the enum `name`, which has the labels `there`.
pub(crate) fn additions(
    name: &str,
    labels: &[String],
    there: &[String],
) -> Result<Vec<String>, String> {
    let missing: Vec<&String> = labels
        .iter()
        .filter(|label| !there.contains(label))
        .collect();
    let left = there.iter().find(|label| !labels.contains(label));
    if let (Some(new), Some(old)) = (missing.first(), left) {
        let new = literal(new);
        let old = literal(old);
        return Err(format!(
            " has no label {new}, and the source has no label {old}: if the label was renamed at the source, run \
             `alter type {name} rename value {old} to {new}` at the destination; if not, run `alter type {name} add \
             value {new}`"
        ));
    }
    let add = |label: &&String| {
        let before = labels.iter().take_while(|other| other != label).last();
        let position = match (before, there.first()) {
            (Some(before), _) => format!(" after {}", literal(before)),
            (None, Some(first)) => format!(" before {}", literal(first)),
            (None, None) => String::new(),
        };
        format!(
            "alter type {name} add value if not exists {}{position}",
            literal(label)
        )
    };
    Ok(missing.iter().map(add).collect())
}

/// Returns the statements that add the source's attributes `fields` to the composite type `name`, which has the
/// attributes `there`. New ones must come last: a composite value stores its attributes in order, without names.
fn attributes(
    name: &str,
    fields: &[CompositeField],
    there: &[String],
) -> Result<Vec<String>, String> {
    let ours: Vec<&str> = fields.iter().map(|(field, ..)| field.as_str()).collect();
    if !ours.iter().take(there.len()).eq(there) {
        let lost: Vec<_> = there
            .iter()
            .filter(|field| !ours.contains(&field.as_str()))
            .map(|field| quoted(field))
            .collect();
        let new: Vec<_> = ours
            .iter()
            .filter(|field| there.iter().all(|other| other != *field))
            .collect();
        let action = match (&lost[..], &new[..]) {
            ([old], [new]) if ours.len() == there.len() => {
                format!("rename attribute {old} to {}", quoted(new))
            }
            ([], _) => "…".to_owned(),
            _ => format!("drop attribute {}", lost.join(", drop attribute ")),
        };
        return Err(format!(
            " has the attributes ({}), but the source has ({}): make the same change at the destination, such as `alter \
             type {name} {action}`",
            there.join(", "),
            ours.join(", ")
        ));
    }
    let add = |(field, kind, collation): &CompositeField| {
        format!(
            "alter type {name} add attribute {} {kind}{}",
            quoted(field),
            collate(collation.as_deref())
        )
    };
    Ok(fields[there.len()..].iter().map(add).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enum_labels_are_added_in_source_order_unless_ambiguous() {
        let texts = |labels: &[&str]| {
            labels
                .iter()
                .map(|label| (*label).to_owned())
                .collect::<Vec<_>>()
        };
        let found = additions("m", &texts(&["a", "b", "c", "d"]), &texts(&["b"])).unwrap();
        let add = |rest: &str| format!("alter type m add value if not exists {rest}");
        assert_eq!(
            found,
            [
                add("'a' before 'b'"),
                add("'c' after 'b'"),
                add("'d' after 'c'")
            ]
        );
        assert_eq!(
            additions("m", &texts(&["a"]), &texts(&["a", "own"])).unwrap(),
            [""; 0]
        );
        let why = additions("m", &texts(&["new"]), &texts(&["old"])).unwrap_err();
        assert!(why.contains("rename value 'old' to 'new'"), "{why}");
    }
}
