//! Conditions and filters, as trees that are applied to items.

use std::cmp::Ordering;

use super::path::AttributePath;
use crate::error::{Error, Result};
use crate::number::DecimalNumber;
use crate::value::{AttributeMap, SimulatedValue};

/// An operand of a comparison.
#[derive(Clone, Debug, PartialEq)]
pub enum ComparisonOperand {
    /// The value at a path.
    Path(AttributePath),
    /// A value from the request.
    Value(SimulatedValue),
    /// The size of the value at a path.
    Size(AttributePath),
}

impl ComparisonOperand {
    fn of(&self, item: &AttributeMap) -> Option<SimulatedValue> {
        match self {
            Self::Path(path) => path.find(item).cloned(),
            Self::Value(value) => Some(value.clone()),
            Self::Size(path) => {
                let length = path.find(item)?.length()?;
                Some(SimulatedValue::N(
                    DecimalNumber::parse(&length.to_string()).expect("a length is a number"),
                ))
            }
        }
    }
}

/// How two operands are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparator {
    /// `=`
    Equal,
    /// `<>`
    Different,
    /// `<`
    Less,
    /// `<=`
    AtMost,
    /// `>`
    Greater,
    /// `>=`
    AtLeast,
}

impl Comparator {
    /// Returns the comparator with this `sign`.
    pub fn of(sign: &str) -> Option<Self> {
        Some(match sign {
            "=" => Self::Equal,
            "<>" => Self::Different,
            "<" => Self::Less,
            "<=" => Self::AtMost,
            ">" => Self::Greater,
            ">=" => Self::AtLeast,
            _ => return None,
        })
    }

    /// Returns the comparator's sign.
    pub fn sign(self) -> &'static str {
        match self {
            Self::Equal => "=",
            Self::Different => "<>",
            Self::Less => "<",
            Self::AtMost => "<=",
            Self::Greater => ">",
            Self::AtLeast => ">=",
        }
    }

    /// Whether the comparator is `<`, `<=`, `>` or `>=`, which take only scalars.
    pub fn orders(self) -> bool {
        !matches!(self, Self::Equal | Self::Different)
    }

    /// Whether the comparison of `a` with `b` holds.
    pub fn holds(self, a: Option<&SimulatedValue>, b: Option<&SimulatedValue>) -> bool {
        match self {
            Self::Equal => a.is_some() && a == b,
            Self::Different => a != b,
            Self::Less => order(a, b) == Some(Ordering::Less),
            Self::AtMost => order(a, b).is_some_and(Ordering::is_le),
            Self::Greater => order(a, b) == Some(Ordering::Greater),
            Self::AtLeast => order(a, b).is_some_and(Ordering::is_ge),
        }
    }
}

/// Returns the order of two values; `None` unless they are scalars of the same type.
fn order(a: Option<&SimulatedValue>, b: Option<&SimulatedValue>) -> Option<Ordering> {
    match (a?, b?) {
        (SimulatedValue::S(a), SimulatedValue::S(b)) => Some(a.cmp(b)),
        (SimulatedValue::N(a), SimulatedValue::N(b)) => Some(a.cmp(b)),
        (SimulatedValue::B(a), SimulatedValue::B(b)) => Some(a.cmp(b)),
        _ => None,
    }
}

/// A condition on an item.
#[derive(Clone, Debug, PartialEq)]
pub enum ConditionExpression {
    /// At least one of the two conditions holds.
    Or(Box<ConditionExpression>, Box<ConditionExpression>),
    /// Both conditions hold.
    And(Box<ConditionExpression>, Box<ConditionExpression>),
    /// The condition does not hold.
    Not(Box<ConditionExpression>),
    /// The comparison of two operands holds.
    Compare(Comparator, ComparisonOperand, ComparisonOperand),
    /// The first operand is between the two others, both included.
    Between(ComparisonOperand, ComparisonOperand, ComparisonOperand),
    /// The operand equals one in the list.
    In(ComparisonOperand, Vec<ComparisonOperand>),
    /// The item has a value at the path.
    Exists(AttributePath),
    /// The item has no value at the path.
    Absent(AttributePath),
    /// The value at the path has this type.
    HasType(AttributePath, String),
    /// The first value begins with the second.
    BeginsWith(ComparisonOperand, ComparisonOperand),
    /// The first value contains the second.
    Contains(ComparisonOperand, ComparisonOperand),
}

impl ConditionExpression {
    /// Whether an item meets the condition. An item that does not exist counts as an empty one.
    pub fn holds(&self, item: &AttributeMap) -> bool {
        match self {
            Self::Or(a, b) => a.holds(item) || b.holds(item),
            Self::And(a, b) => a.holds(item) && b.holds(item),
            Self::Not(a) => !a.holds(item),
            Self::Compare(how, a, b) => how.holds(a.of(item).as_ref(), b.of(item).as_ref()),
            Self::Between(value, low, high) => {
                let value = value.of(item);
                Comparator::AtLeast.holds(value.as_ref(), low.of(item).as_ref())
                    && Comparator::AtMost.holds(value.as_ref(), high.of(item).as_ref())
            }
            Self::In(value, list) => {
                let value = value.of(item);
                value.is_some() && list.iter().any(|one| one.of(item) == value)
            }
            Self::Exists(path) => path.find(item).is_some(),
            Self::Absent(path) => path.find(item).is_none(),
            Self::HasType(path, kind) => path.find(item).is_some_and(|value| value.kind() == kind),
            Self::BeginsWith(value, start) => {
                begins_with(value.of(item).as_ref(), start.of(item).as_ref())
            }
            Self::Contains(value, part) => {
                contains(value.of(item).as_ref(), part.of(item).as_ref())
            }
        }
    }

    /// Whether the condition names an attribute for which `wanted` returns true.
    pub fn mentions(&self, wanted: &dyn Fn(&str) -> bool) -> bool {
        let operand = |operand: &ComparisonOperand| match operand {
            ComparisonOperand::Path(path) | ComparisonOperand::Size(path) => {
                wanted(&path.attribute)
            }
            ComparisonOperand::Value(_) => false,
        };
        match self {
            Self::Or(a, b) | Self::And(a, b) => a.mentions(wanted) || b.mentions(wanted),
            Self::Not(a) => a.mentions(wanted),
            Self::Compare(_, a, b) | Self::BeginsWith(a, b) | Self::Contains(a, b) => {
                operand(a) || operand(b)
            }
            Self::Between(a, b, c) => operand(a) || operand(b) || operand(c),
            Self::In(a, list) => operand(a) || list.iter().any(operand),
            Self::Exists(path) | Self::Absent(path) | Self::HasType(path, _) => {
                wanted(&path.attribute)
            }
        }
    }
}

/// Whether a text begins with the text `start`, or bytes begin with the bytes `start`.
pub fn begins_with(whole: Option<&SimulatedValue>, start: Option<&SimulatedValue>) -> bool {
    match (whole, start) {
        (Some(SimulatedValue::S(whole)), Some(SimulatedValue::S(start))) => {
            whole.starts_with(start)
        }
        (Some(SimulatedValue::B(whole)), Some(SimulatedValue::B(start))) => {
            whole.starts_with(start)
        }
        _ => false,
    }
}

fn contains(whole: Option<&SimulatedValue>, part: Option<&SimulatedValue>) -> bool {
    match (whole, part) {
        (Some(SimulatedValue::S(whole)), Some(SimulatedValue::S(part))) => {
            whole.contains(part.as_str())
        }
        (Some(SimulatedValue::B(whole)), Some(SimulatedValue::B(part))) => {
            part.is_empty()
                || whole
                    .windows(part.len())
                    .any(|window| window == part.as_slice())
        }
        (Some(SimulatedValue::Ss(set)), Some(SimulatedValue::S(part))) => set.contains(part),
        (Some(SimulatedValue::Ns(set)), Some(SimulatedValue::N(part))) => set.contains(part),
        (Some(SimulatedValue::Bs(set)), Some(SimulatedValue::B(part))) => set.contains(part),
        (Some(SimulatedValue::L(list)), Some(part)) => list.contains(part),
        _ => false,
    }
}

/// Checks the parts of a condition that do not depend on an item. `what` names the request's parameter in errors.
pub fn checked(condition: ConditionExpression, what: &str) -> Result<ConditionExpression> {
    let wrong_type = |operator: &str, value: &SimulatedValue, word: &str| {
        Error::invalid(format!(
            "Invalid {what}: Incorrect operand type for operator or function; {word}: {operator}, operand type: {}",
            value.kind()
        ))
    };
    let first = match &condition {
        ConditionExpression::Compare(how, a, b) if a == b => Some((how.sign(), a)),
        ConditionExpression::Between(a, low, high) if a == low || a == high => Some(("BETWEEN", a)),
        ConditionExpression::In(a, list) if list.contains(a) => Some(("IN", a)),
        _ => None,
    };
    if let Some((sign, ComparisonOperand::Path(path))) = first {
        return Err(Error::invalid(format!(
            "Invalid {what}: The first operand must be distinct from the remaining operands for this operator or function; \
             operator: {sign}, first operand: {path}"
        )));
    }
    match &condition {
        ConditionExpression::Compare(how, a, b) if how.orders() => {
            for operand in [a, b] {
                if let ComparisonOperand::Value(value) = operand
                    && !value.is_scalar()
                {
                    return Err(wrong_type(how.sign(), value, "operator"));
                }
            }
        }
        ConditionExpression::Between(
            _,
            ComparisonOperand::Value(low),
            ComparisonOperand::Value(high),
        ) => {
            if low.kind() != high.kind() {
                return Err(Error::invalid(format!(
                    "Invalid {what}: The BETWEEN operator requires same data type for lower and upper bounds; lower \
                     bound operand: AttributeValue: {{{}}}, upper bound operand: AttributeValue: {{{}}}",
                    low.kind(),
                    high.kind()
                )));
            }
            match order(Some(low), Some(high)) {
                None => return Err(wrong_type("BETWEEN", low, "operator")),
                Some(Ordering::Greater) => {
                    return Err(Error::invalid(format!(
                        "Invalid {what}: The BETWEEN operator requires upper bound to be greater than or equal to lower \
                         bound"
                    )));
                }
                Some(_) => {}
            }
        }
        ConditionExpression::BeginsWith(_, ComparisonOperand::Value(value))
            if !matches!(value, SimulatedValue::S(_) | SimulatedValue::B(_)) =>
        {
            return Err(wrong_type("begins_with", value, "operator or function"));
        }
        _ => {}
    }
    Ok(condition)
}
