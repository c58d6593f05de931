//! Expressions: conditions, filters, key conditions, updates, projections.
//!
//! An expression is parsed once into a tree, with its names and values filled in. The tree is then applied to items.
//! Grammar and semantics are those of the developer guide's chapters "Condition and filter expressions", "Update
//! expressions" and "Projection expressions". The older parameters (`Expected`, `AttributeUpdates`, `KeyConditions`,
//! …) are refused.

mod condition;
mod keys;
mod lexer;
mod parser;
mod path;
mod reserved;
mod update;

#[cfg(test)]
mod tests;

pub use condition::{Comparator, ConditionExpression};
pub use keys::{KeyCondition, SortCondition};
pub use parser::{ExpressionPlaceholders, condition, key_condition, projection, update};
pub use path::{AttributePath, project};
pub use update::UpdateExpression;
