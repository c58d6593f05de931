//! Builds queries. None of them needs a composite index, because each filters and sorts by one field.

use crate::api::structured_query::field_filter::Operator;
use crate::api::structured_query::filter::FilterType;
use crate::api::structured_query::{
    CollectionSelector, CompositeFilter, Direction, FieldFilter, FieldReference, Filter, Order,
    composite_filter,
};
use crate::api::value::ValueType::{self, IntegerValue, StringValue};
use crate::api::{Cursor, StructuredQuery, Value};
use crate::config_keys::FirestoreOptions;
use crate::row_body::{CREATED, KEY};

/// The field that stands for a document's name.
pub(crate) const NAME: &str = "__name__";

#[derive(Clone)]
pub(crate) struct FirestoreQuery(pub(crate) StructuredQuery);

impl FirestoreQuery {
    /// Selects all documents of a collection.
    pub(crate) fn of(collection: &str) -> Self {
        let from = vec![CollectionSelector {
            collection_id: collection.to_owned(),
            all_descendants: false,
        }];
        Self(StructuredQuery {
            from,
            ..StructuredQuery::default()
        })
    }

    /// Selects the documents of a side. Teleport's listener has the same filter, which takes keys of any type.
    pub(crate) fn rows(options: &FirestoreOptions) -> Self {
        let state = || {
            Self::of(&options.collection).filter(
                KEY,
                Operator::NotEqual,
                StringValue(String::new()),
            )
        };
        if options.is_audit {
            Self::events_since(options, i64::MIN)
        } else {
            state()
        }
    }

    /// Selects the events of this Unix `second` and later.
    pub(crate) fn events_since(options: &FirestoreOptions, second: i64) -> Self {
        Self::of(&options.collection).filter(
            CREATED,
            Operator::GreaterThanOrEqual,
            IntegerValue(second),
        )
    }

    /// Adds a condition. `<` and `>` hold only for fields of the same type as `value`.
    pub(crate) fn filter(mut self, name: &str, operator: Operator, value: ValueType) -> Self {
        let filter = FieldFilter {
            field: field(name),
            op: operator.into(),
            value: Some(Value {
                value_type: Some(value),
            }),
        };
        let mut filter = Filter {
            filter_type: Some(FilterType::FieldFilter(filter)),
        };
        if let Some(earlier) = self.0.r#where {
            let both = CompositeFilter {
                op: composite_filter::Operator::And.into(),
                filters: vec![earlier, filter],
            };
            filter = Filter {
                filter_type: Some(FilterType::CompositeFilter(both)),
            };
        }
        self.0.r#where = Some(filter);
        self
    }

    /// Sorts by these fields, and returns at most `limit` documents.
    pub(crate) fn page(self, names: &[&str], limit: i32) -> Self {
        let order_by = names.iter().map(|name| Order {
            field: field(name),
            direction: Direction::Ascending.into(),
        });
        Self(StructuredQuery {
            order_by: order_by.collect(),
            limit: Some(limit),
            ..self.0
        })
    }

    /// Begins after these values of the fields by which the query sorts.
    pub(crate) fn after(self, values: Vec<Value>) -> Self {
        Self(StructuredQuery {
            start_at: Some(Cursor {
                values,
                before: false,
            }),
            ..self.0
        })
    }
}

fn field(name: &str) -> Option<FieldReference> {
    Some(FieldReference {
        field_path: name.to_owned(),
    })
}
