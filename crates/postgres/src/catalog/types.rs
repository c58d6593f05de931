//! Reads the types of columns, and the types of their elements and fields.

use std::collections::BTreeMap;

use driftless_core::error::Result;
use tokio_postgres::Client;

use super::super::name;
use super::super::shape::{UserType, UserTypeKind};
use super::read::{Selection, get, letter};

/// Object ids below this value are the same on every server; higher ones may differ.
const FIRST_UNSTABLE_OID: u32 = 10_000;
/// LIMIT: levels of nested types. Each level takes one query. Real types have far fewer levels.
const MAX_DEPTH: usize = 32;
/// The `reg*` types, such as `regclass`, whose values are object ids.
const NAMES_BY_OID: [u32; 11] = [24, 2202, 2203, 2204, 2205, 2206, 3734, 3769, 4089, 4096, 4191];

const SQL: &str = "
select t.oid, n.nspname::text, t.typname::text, t.typtype::text, t.typcategory::text, t.typelem, t.typbasetype,
  quote_ident(n.nspname) || '.' || quote_ident(t.typname), quote_ident(fn.nspname) || '.' || quote_ident(f.proname),
  format_type(t.typbasetype, t.typtypmod), t.typnotnull, t.typdefault,
  case when t.typtype = 'd' and t.typcollation <> b.typcollation
    then quote_ident(cn.nspname) || '.' || quote_ident(co.collname) end,
  coalesce((select r.rngsubtype from pg_range r where r.rngtypid = t.oid
    or to_jsonb(r)->>'rngmultitypid' = t.oid::text), 0::oid),
  (select e.extname::text from pg_depend d join pg_extension e on e.oid = d.refobjid
    where d.classid = 'pg_type'::regclass and d.objid = t.oid and d.deptype = 'e'
      and d.refclassid = 'pg_extension'::regclass limit 1),
  array(select e.enumlabel::text from pg_enum e where e.enumtypid = t.oid order by e.enumsortorder),
  array(select c.conname::text from pg_constraint c where c.contypid = t.oid and c.contype = 'c' order by c.conname),
  array(select pg_get_constraintdef(c.oid) from pg_constraint c
    where c.contypid = t.oid and c.contype = 'c' order by c.conname),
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
    where a.attrelid = t.typrelid and a.attnum > 0 and not a.attisdropped order by a.attnum)
from pg_type t
  join pg_namespace n on n.oid = t.typnamespace
  join pg_proc f on f.oid = t.typoutput
  join pg_namespace fn on fn.oid = f.pronamespace
  left join pg_type b on b.oid = t.typbasetype
  left join pg_collation co on co.oid = t.typcollation
  left join pg_namespace cn on cn.oid = co.collnamespace
where t.oid = any($2 || array(select atttypid from pg_attribute where attrelid = any($1) and attnum > 0))";

/// A type, as the catalog describes it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Type {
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
    pub extension: Option<String>,
    /// The subtype of a range or multirange.
    pub subtype: u32,
    pub fields: Vec<u32>,
    /// How to create the type; `None` if driftless cannot.
    pub definition: Option<UserTypeKind>,
}

/// Types by their oid, including the types that they consist of.
#[derive(Debug, Default)]
pub(crate) struct Types(BTreeMap<u32, Type>);

impl Types {
    /// Reads the types of the columns of `tables`, and the types that they consist of.
    pub(super) async fn read(client: &Client, mut tables: Selection<'_>) -> Result<Self> {
        let (mut types, mut unread) = (BTreeMap::new(), Vec::<u32>::new());
        for _ in 0..MAX_DEPTH {
            unread.retain(|oid| *oid != 0 && !types.contains_key(oid));
            if unread.is_empty() && matches!(tables, Selection::Oids([])) {
                break;
            }
            let rows = std::mem::replace(&mut tables, Selection::Oids(&[])).query(client, SQL, &unread).await?;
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
    /// instead. The description is `None` if [`Types::read`] has not read the type.
    pub(crate) fn base(&self, mut oid: u32) -> (u32, Option<&Type>) {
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
        let (oid, Some(one)) = self.base(oid) else { return false };
        let part = |oid: u32| oid < FIRST_UNSTABLE_OID && self.is_portable(oid);
        match one.kind {
            'c' => false,
            'r' | 'm' => part(one.subtype),
            // `name` and `point` also have elements, without being arrays.
            _ if one.category == 'A' && one.element != 0 => part(one.element),
            _ => !NAMES_BY_OID.contains(&oid),
        }
    }

    /// Adds the type `oid` to `types`, after the types that it depends on. Skips built-in types. If driftless cannot
    /// create a type, adds a description of that type to `unsupported` instead.
    pub(crate) fn add_needed(&self, oid: u32, types: &mut Vec<UserType>, unsupported: &mut Vec<String>) {
        let Some(one) = self.0.get(&oid) else { return };
        if one.schema == "pg_catalog" || one.schema == "information_schema" {
            return;
        }
        if one.category == 'A' && one.element != 0 && one.kind == 'b' {
            return self.add_needed(one.element, types, unsupported);
        }
        if types.iter().any(|known| known.schema == one.schema && known.name == one.name) {
            return;
        }
        let push = |kind, types: &mut Vec<UserType>| {
            types.push(UserType { oid, schema: one.schema.clone(), name: one.name.clone(), kind });
        };
        if let Some(extension) = &one.extension {
            return push(UserTypeKind::Extension(extension.clone()), types);
        }
        for part in one.fields.iter().chain([&one.base, &one.subtype]) {
            self.add_needed(*part, types, unsupported);
        }
        match &one.definition {
            Some(kind) => push(kind.clone(), types),
            None => {
                let what = match one.kind {
                    'r' | 'm' => "range type",
                    'c' => "row type of a table",
                    _ => "base type",
                };
                let description = format!("the {what} {}", name::text(&one.schema, &one.name));
                if !unsupported.contains(&description) {
                    unsupported.push(description);
                }
            }
        }
    }
}

fn of_row(row: &tokio_postgres::Row) -> Result<Type> {
    let kind = letter(row, 3)?;
    let zip = |names: Vec<String>, definitions: Vec<String>| names.into_iter().zip(definitions);
    let standalone: bool = get(row, 21)?;
    let definition = match kind {
        'e' => Some(UserTypeKind::Enum(get(row, 15)?)),
        'd' => Some(UserTypeKind::Domain {
            base: get(row, 9)?,
            collation: get(row, 12)?,
            not_null: get(row, 10)?,
            default: get(row, 11)?,
            checks: zip(get(row, 16)?, get(row, 17)?).collect(),
        }),
        'c' if standalone => {
            let collations: Vec<Option<String>> = get(row, 24)?;
            let fields = zip(get(row, 18)?, get(row, 19)?).zip(collations);
            Some(UserTypeKind::Composite(fields.map(|((name, kind), collation)| (name, kind, collation)).collect()))
        }
        _ => None,
    };
    Ok(Type {
        schema: get(row, 1)?,
        name: get(row, 2)?,
        kind,
        category: letter(row, 4)?,
        element: get(row, 5)?,
        base: get(row, 6)?,
        sql: get(row, 7)?,
        output: get(row, 8)?,
        send: get(row, 23)?,
        subtype: get(row, 13)?,
        extension: get(row, 14)?,
        fields: get(row, 20)?,
        array: get(row, 22)?,
        definition,
    })
}
