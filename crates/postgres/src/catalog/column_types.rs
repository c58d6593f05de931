//! Reads the types of columns, and the types of their elements and fields.

use std::collections::BTreeMap;

use driftless_core::error::Result;
use tokio_postgres::Client;

use super::catalog_query::{CatalogQueryTables, get, letter};
use crate::table_definition::{UserType, UserTypeKind};

/// Object ids below this value are the same on every server; higher ones may differ.
const FIRST_UNSTABLE_OID: u32 = 10_000;
/// LIMIT: levels of nested types. Each level takes one query. Real types have far fewer levels.
const MAX_DEPTH: usize = 32;
/// The `reg*` types, such as `regclass`, whose values are object ids.
const NAMES_BY_OID: [u32; 11] = [
    24, 2202, 2203, 2204, 2205, 2206, 3734, 3769, 4089, 4096, 4191,
];

const SQL: &str = concat!(
    "
select t.oid, n.nspname::text, t.typname::text, t.typtype::text, t.typcategory::text, t.typelem, t.typbasetype,
  quote_ident(n.nspname) || '.' || quote_ident(t.typname), quote_ident(fn.nspname) || '.' || quote_ident(f.proname),
  coalesce((select r.rngsubtype from pg_range r where r.rngtypid = t.oid
    or to_jsonb(r)->>'rngmultitypid' = t.oid::text), 0::oid),
  exists (select from pg_depend d where d.classid = 'pg_type'::regclass and d.objid = t.oid and d.deptype = 'e'),
  array(select e.enumlabel::text from pg_enum e where e.enumtypid = t.oid order by e.enumsortorder),
  array(select a.attname::text from pg_attribute a
    where a.attrelid = t.typrelid and a.attnum > 0 and not a.attisdropped order by a.attnum),
  array(select format_type(a.atttypid, a.atttypmod) from pg_attribute a
    where a.attrelid = t.typrelid and a.attnum > 0 and not a.attisdropped order by a.attnum),
  array(select a.atttypid from pg_attribute a
    where a.attrelid = t.typrelid and a.attnum > 0 and not a.attisdropped order by a.attnum),
  coalesce((select c.relkind = 'c' from pg_class c where c.oid = t.typrelid), false), t.typarray,
  (select quote_ident(sn.nspname) || '.' || quote_ident(s.proname)
    from pg_proc s join pg_namespace sn on sn.oid = s.pronamespace where s.oid = t.typsend),
  array(select case when a.attcollation <> ft.typcollation
      then quote_ident(an.nspname) || '.' || quote_ident(ac.collname) end
    from pg_attribute a join pg_type ft on ft.oid = a.atttypid
      left join pg_collation ac on ac.oid = a.attcollation left join pg_namespace an on an.oid = ac.collnamespace
    where a.attrelid = t.typrelid and a.attnum > 0 and not a.attisdropped order by a.attnum),",
    super::equality!("opcdefault and opcintype = t.oid"),
    "
from pg_type t
  join pg_namespace n on n.oid = t.typnamespace
  join pg_proc f on f.oid = t.typoutput
  join pg_namespace fn on fn.oid = f.pronamespace
where t.oid = any($2 || array(select atttypid from pg_attribute where attrelid = any($1) and attnum > 0))"
);

/// A type, as the catalog describes it.
#[derive(Clone, Debug, Default)]
pub(crate) struct CatalogType {
    pub schema: String,
    pub name: String,
    /// `pg_type.typtype`.
    pub kind: char,
    pub category: char,
    pub element: u32,
    pub base: u32,
    /// The array type whose elements have this type.
    pub array: u32,
    /// Schema and name, quoted.
    pub sql: String,
    /// The function that returns the text form.
    pub output: String,
    /// The function that returns the binary form, if there is one.
    pub send: Option<String>,
    /// The equality operator, unless it is the built-in `=`.
    pub equality: Option<String>,
    /// The subtype of a range or multirange.
    pub subtype: u32,
    pub fields: Vec<u32>,
    /// `None` unless it is an enum or a composite type outside of extensions.
    pub definition: Option<UserTypeKind>,
}

/// Types by their oid, including the types that they consist of.
#[derive(Debug, Default)]
pub(crate) struct TypeCatalog(BTreeMap<u32, CatalogType>);

impl TypeCatalog {
    /// Reads the types of the columns of `tables`, and the types that they consist of.
    pub(super) async fn read(client: &Client, mut tables: CatalogQueryTables<'_>) -> Result<Self> {
        let mut types = BTreeMap::new();
        let mut unread = Vec::<u32>::new();
        for _ in 0..MAX_DEPTH {
            unread.retain(|oid| *oid != 0 && !types.contains_key(oid));
            if unread.is_empty() && matches!(tables, CatalogQueryTables::Oids([])) {
                break;
            }
            let rows = std::mem::replace(&mut tables, CatalogQueryTables::Oids(&[]))
                .query(client, SQL, &unread)
                .await?;
            unread.clear();
            for row in &rows {
                let one = of_row(row)?;
                unread.extend([one.element, one.base, one.subtype]);
                unread.extend(&one.fields);
                types.insert(get(row, 0)?, one);
            }
        }
        Ok(Self(types))
    }

    /// Returns the object id and the description of the type `oid`. If `oid` is a domain, returns its base type
    /// instead. The description is `None` if [`TypeCatalog::read`] has not read the type.
    pub(crate) fn base(&self, mut oid: u32) -> (u32, Option<&CatalogType>) {
        for _ in 0..MAX_DEPTH {
            match self.0.get(&oid) {
                Some(domain) if domain.kind == 'd' => oid = domain.base,
                found => return (oid, found),
            }
        }
        (oid, None)
    }

    /// Whether another server can read the binary form of the type `oid`. The answer is no if the binary form holds
    /// object ids that can differ between servers.
    pub(crate) fn is_portable(&self, oid: u32) -> bool {
        let (oid, Some(one)) = self.base(oid) else {
            return false;
        };
        let part = |oid: u32| oid < FIRST_UNSTABLE_OID && self.is_portable(oid);
        match one.kind {
            'c' => false,
            'r' | 'm' => part(one.subtype),
            // `name` and `point` also have elements, without being arrays.
            _ if one.category == 'A' && one.element != 0 => part(one.element),
            _ => !NAMES_BY_OID.contains(&oid),
        }
    }

    /// Adds the enums and composite types of which the type `oid` consists to `types`, each after those that it needs.
    pub(crate) fn add_needed(&self, oid: u32, types: &mut Vec<UserType>) {
        let Some(one) = self
            .0
            .get(&oid)
            .filter(|one| !["pg_catalog", "information_schema"].contains(&&*one.schema))
        else {
            return;
        };
        if types.iter().any(|known| known.oid == oid) {
            return;
        }
        for part in one
            .fields
            .iter()
            .chain([&one.element, &one.base, &one.subtype])
        {
            self.add_needed(*part, types);
        }
        let schema = one.schema.clone();
        let name = one.name.clone();
        types.extend(one.definition.clone().map(|kind| UserType {
            oid,
            schema,
            name,
            kind,
        }));
    }
}

fn of_row(row: &tokio_postgres::Row) -> Result<CatalogType> {
    let kind = letter(row, 3)?;
    let is_of_extension = get(row, 10)?;
    let is_standalone = get(row, 15)?;
    let definition = match kind {
        _ if is_of_extension => None,
        'e' => Some(UserTypeKind::Enum(get(row, 11)?)),
        'c' if is_standalone => {
            let names: Vec<String> = get(row, 12)?;
            let kinds: Vec<String> = get(row, 13)?;
            let collations: Vec<_> = get(row, 18)?;
            let fields = names.into_iter().zip(kinds).zip(collations);
            Some(UserTypeKind::Composite(
                fields
                    .map(|((name, kind), collation)| (name, kind, collation))
                    .collect(),
            ))
        }
        _ => None,
    };
    Ok(CatalogType {
        schema: get(row, 1)?,
        name: get(row, 2)?,
        kind,
        category: letter(row, 4)?,
        element: get(row, 5)?,
        base: get(row, 6)?,
        sql: get(row, 7)?,
        output: get(row, 8)?,
        send: get(row, 17)?,
        equality: get(row, 19)?,
        subtype: get(row, 9)?,
        fields: get(row, 14)?,
        array: get(row, 16)?,
        definition,
    })
}
