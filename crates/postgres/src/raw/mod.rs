//! What only arbitrary schemas need (`layout: raw`). Teleport's tables have a fixed definition, and no sequences.
//!
//! - `schema` copies a whole schema to another server, with `pg_dump` and `pg_restore`. `schema_follower` says whether a
//!   destination does so, and `align_schema` keeps a consistent replica like its source.
//! - `add_columns` adds new columns of the source's tables, and `extend_types` adds new enum labels and attributes of
//!   composite types.
//! - `index_names` and `index_differences` deal with the indexes that a destination already has.
//! - [`sequences`] replicates the values of sequences.
//! - `schema_objects` and `unverified_data` find what a comparison of rows would not notice.
//!
//! The sink, the writer, the store and the stream call these modules. These modules call none of them.

pub(crate) mod add_columns;
pub(crate) mod align_schema;
pub(crate) mod extend_types;
pub(crate) mod index_differences;
pub(crate) mod index_names;
pub(crate) mod schema;
pub(crate) mod schema_follower;
pub(crate) mod schema_objects;
pub mod sequences;
pub(crate) mod unverified_data;
