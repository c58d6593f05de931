//! Parses expressions into trees, with names and values filled in.

use std::collections::{BTreeMap, BTreeSet};

use super::condition::{Comparator, ComparisonOperand, ConditionExpression, checked};
use super::keys::KeyCondition;
use super::lexer::{LexerToken, tokens};
use super::path::{AttributePath, PathSegment};
use super::reserved::is_reserved;
use super::update::{SetOperand, UpdateExpression};
use crate::error::{Error, Result};
use crate::value::SimulatedValue;

/// LIMIT: operators and functions in one expression, as documented. This limits the size of the tree, too.
const OPERATORS: usize = 300;
/// LIMIT: operands of one `IN`, as documented.
const IN_OPERANDS: usize = 100;

/// The placeholders that a request defines in `ExpressionAttributeNames` and `ExpressionAttributeValues`, and which of
/// them its expressions have used.
#[derive(Debug, Default)]
pub struct ExpressionPlaceholders {
    /// The attribute name for each placeholder, such as `#name`.
    pub names: BTreeMap<String, String>,
    /// The value for each placeholder, such as `:value`.
    pub values: BTreeMap<String, SimulatedValue>,
    used: BTreeSet<String>,
}

impl ExpressionPlaceholders {
    /// Takes the names and values of a request.
    pub fn new(names: BTreeMap<String, String>, values: BTreeMap<String, SimulatedValue>) -> Self {
        Self {
            names,
            values,
            used: BTreeSet::new(),
        }
    }

    /// Fails if a name or value was not used. Call it after every expression of a request was parsed.
    pub fn all_used(&self) -> Result<()> {
        let all: [(&str, Vec<&String>); 2] = [
            ("Names", self.names.keys().collect()),
            ("Values", self.values.keys().collect()),
        ];
        for (what, keys) in all {
            let unused: Vec<&str> = keys
                .into_iter()
                .map(String::as_str)
                .filter(|key| !self.used.contains(*key))
                .collect();
            if !unused.is_empty() {
                return Err(Error::invalid(format!(
                    "Value provided in ExpressionAttribute{what} unused in expressions: keys: {{{}}}",
                    unused.join(", ")
                )));
            }
        }
        Ok(())
    }
}

/// Parses a condition or a filter. `what` names the request's parameter in errors.
pub fn condition(
    text: &str,
    what: &str,
    names: &mut ExpressionPlaceholders,
) -> Result<ConditionExpression> {
    let mut parser = ExpressionParser::new(text, what, names)?;
    let condition = parser.or()?;
    parser.end()?;
    Ok(condition)
}

/// Parses a key condition for a table or an index with the key attributes `hash` and `range`.
pub fn key_condition(
    text: &str,
    hash: &str,
    range: Option<&str>,
    names: &mut ExpressionPlaceholders,
) -> Result<KeyCondition> {
    KeyCondition::of(
        &condition(text, "KeyConditionExpression", names)?,
        hash,
        range,
    )
}

/// Parses a projection, which is a list of paths that do not overlap.
pub fn projection(text: &str, names: &mut ExpressionPlaceholders) -> Result<Vec<AttributePath>> {
    let mut parser = ExpressionParser::new(text, "ProjectionExpression", names)?;
    let mut paths: Vec<AttributePath> = vec![parser.path()?];
    while parser.take(",") {
        let path = parser.path()?;
        if let Some(other) = paths.iter().find(|other| other.overlaps(&path)) {
            return Err(Error::invalid(format!(
                "Invalid ProjectionExpression: Two document paths overlap with each other; must remove or rewrite one of \
                 these paths; path one: {other}, path two: {path}"
            )));
        }
        paths.push(path);
    }
    parser.end()?;
    Ok(paths)
}

/// Parses an update.
pub fn update(text: &str, names: &mut ExpressionPlaceholders) -> Result<UpdateExpression> {
    let mut parser = ExpressionParser::new(text, "UpdateExpression", names)?;
    let update = parser.update()?;
    update.check()?;
    Ok(update)
}

struct ExpressionParser<'a> {
    tokens: Vec<LexerToken>,
    at: usize,
    operators: usize,
    what: &'a str,
    names: &'a mut ExpressionPlaceholders,
}

impl<'a> ExpressionParser<'a> {
    fn new(text: &str, what: &'a str, names: &'a mut ExpressionPlaceholders) -> Result<Self> {
        Ok(Self {
            tokens: tokens(text, what)?,
            at: 0,
            operators: 0,
            what,
            names,
        })
    }

    fn wrong(&self, text: &str) -> Error {
        Error::invalid(format!("Invalid {}: {text}", self.what))
    }

    /// Returns the syntax error for the token that comes next.
    fn unexpected(&self) -> Error {
        let token = self
            .tokens
            .get(self.at)
            .map_or_else(|| "<EOF>".to_owned(), LexerToken::text);
        let from = self.at.saturating_sub(1).min(self.tokens.len());
        let to = (self.at + 2).min(self.tokens.len());
        let near: Vec<String> = self.tokens[from..to].iter().map(LexerToken::text).collect();
        self.wrong(&format!(
            "Syntax error; token: \"{token}\", near: \"{}\"",
            near.join(" ")
        ))
    }

    fn end(&self) -> Result<()> {
        if self.at == self.tokens.len() {
            Ok(())
        } else {
            Err(self.unexpected())
        }
    }

    fn operator(&mut self) -> Result<()> {
        self.operators += 1;
        if self.operators > OPERATORS {
            return Err(self.wrong("The expression contains too many operators and functions"));
        }
        Ok(())
    }

    fn is_sign(&self, ahead: usize, sign: &str) -> bool {
        matches!(self.tokens.get(self.at + ahead), Some(LexerToken::Sign(found)) if *found == sign)
    }

    fn take(&mut self, sign: &str) -> bool {
        let found = self.is_sign(0, sign);
        self.at += usize::from(found);
        found
    }

    fn expect(&mut self, sign: &str) -> Result<()> {
        if self.take(sign) {
            Ok(())
        } else {
            Err(self.unexpected())
        }
    }

    fn is_word(&self, word: &str) -> bool {
        matches!(self.tokens.get(self.at), Some(LexerToken::Word(found)) if found.eq_ignore_ascii_case(word))
    }

    fn take_word(&mut self, word: &str) -> bool {
        let found = self.is_word(word);
        self.at += usize::from(found);
        found
    }

    fn or(&mut self) -> Result<ConditionExpression> {
        let mut left = self.and()?;
        while self.take_word("OR") {
            self.operator()?;
            left = ConditionExpression::Or(Box::new(left), Box::new(self.and()?));
        }
        Ok(left)
    }

    fn and(&mut self) -> Result<ConditionExpression> {
        let mut left = self.not()?;
        while self.take_word("AND") {
            self.operator()?;
            left = ConditionExpression::And(Box::new(left), Box::new(self.not()?));
        }
        Ok(left)
    }

    fn not(&mut self) -> Result<ConditionExpression> {
        if self.take_word("NOT") {
            self.operator()?;
            return Ok(ConditionExpression::Not(Box::new(self.not()?)));
        }
        if self.is_sign(0, "(") {
            self.operator()?;
            self.at += 1;
            let doubled = self.is_sign(0, "(");
            let inner = self.or()?;
            let closed_twice =
                self.at >= 1 && matches!(self.tokens.get(self.at - 1), Some(LexerToken::Sign(")")));
            if doubled && closed_twice && self.one_group() {
                return Err(self.wrong("The expression has redundant parentheses;"));
            }
            self.expect(")")?;
            return Ok(inner);
        }
        self.comparison()
    }

    /// Whether the group that was just read has two pairs of parentheses, as in `((a = b))`. The service refuses that.
    fn one_group(&self) -> bool {
        let mut depth = 0usize;
        for at in (0..self.at).rev() {
            match &self.tokens[at] {
                LexerToken::Sign(")") => depth += 1,
                LexerToken::Sign("(") => depth -= 1,
                _ => {}
            }
            if depth == 0 {
                return at > 0 && matches!(self.tokens[at - 1], LexerToken::Sign("("));
            }
        }
        false
    }

    fn comparison(&mut self) -> Result<ConditionExpression> {
        if let Some(condition) = self.function()? {
            return checked(condition, self.what);
        }
        let left = self.operand()?;
        self.operator()?;
        if self.take_word("BETWEEN") {
            let low = self.operand()?;
            if !self.take_word("AND") {
                return Err(self.unexpected());
            }
            let high = self.operand()?;
            return checked(ConditionExpression::Between(left, low, high), self.what);
        }
        if self.take_word("IN") {
            self.expect("(")?;
            let mut list = vec![self.operand()?];
            while self.take(",") {
                list.push(self.operand()?);
            }
            self.expect(")")?;
            if list.len() > IN_OPERANDS {
                return Err(self.wrong(&format!(
                    "The IN operator is provided with too many operands; number of operands: {}",
                    list.len()
                )));
            }
            return checked(ConditionExpression::In(left, list), self.what);
        }
        let how = match self.tokens.get(self.at) {
            Some(LexerToken::Sign(sign)) => Comparator::of(sign),
            _ => None,
        };
        let how = how.ok_or_else(|| self.unexpected())?;
        self.at += 1;
        let right = self.operand()?;
        checked(ConditionExpression::Compare(how, left, right), self.what)
    }

    /// Parses a function that is a condition by itself; `None` if no such function comes next.
    fn function(&mut self) -> Result<Option<ConditionExpression>> {
        let Some(LexerToken::Word(name)) = self.tokens.get(self.at) else {
            return Ok(None);
        };
        if !self.is_sign(1, "(") || name == "size" {
            return Ok(None);
        }
        let name = name.clone();
        self.operator()?;
        self.at += 2;
        let condition = match name.as_str() {
            "attribute_exists" => ConditionExpression::Exists(self.path()?),
            "attribute_not_exists" => ConditionExpression::Absent(self.path()?),
            "attribute_type" => {
                let path = self.path()?;
                self.expect(",")?;
                match self.operand()? {
                    ComparisonOperand::Value(SimulatedValue::S(kind))
                        if KINDS.contains(&kind.as_str()) =>
                    {
                        ConditionExpression::HasType(path, kind)
                    }
                    ComparisonOperand::Value(SimulatedValue::S(kind)) => {
                        return Err(self.wrong(&format!(
                            "Invalid attribute type name found; type: {kind}, valid types: {{B,NULL,SS,BOOL,L,BS,N,NS,S,M}}"
                        )));
                    }
                    _ => {
                        return Err(self.wrong(
                            "Incorrect operand type for operator or function; operator or function: attribute_type, \
                             operand type: not S",
                        ));
                    }
                }
            }
            "begins_with" | "contains" => {
                let value = self.operand()?;
                self.expect(",")?;
                let part = self.operand()?;
                if name == "contains" {
                    ConditionExpression::Contains(value, part)
                } else {
                    ConditionExpression::BeginsWith(value, part)
                }
            }
            _ => return Err(self.wrong(&format!("Invalid function name; function: {name}"))),
        };
        self.expect(")")?;
        Ok(Some(condition))
    }

    fn operand(&mut self) -> Result<ComparisonOperand> {
        match self.tokens.get(self.at) {
            Some(LexerToken::Value(_)) => Ok(ComparisonOperand::Value(self.value()?)),
            Some(LexerToken::Word(word)) if word == "size" && self.is_sign(1, "(") => {
                self.operator()?;
                self.at += 2;
                let path = self.path()?;
                self.expect(")")?;
                Ok(ComparisonOperand::Size(path))
            }
            _ => Ok(ComparisonOperand::Path(self.path()?)),
        }
    }

    fn value(&mut self) -> Result<SimulatedValue> {
        let Some(LexerToken::Value(name)) = self.tokens.get(self.at) else {
            return Err(self.unexpected());
        };
        let Some(value) = self.names.values.get(name) else {
            return Err(self.wrong(&format!(
                "An expression attribute value used in expression is not defined; attribute value: {name}"
            )));
        };
        let value = value.clone();
        self.names.used.insert(name.clone());
        self.at += 1;
        Ok(value)
    }

    fn path(&mut self) -> Result<AttributePath> {
        let attribute = self.name()?;
        let mut steps = Vec::new();
        loop {
            if self.take(".") {
                steps.push(PathSegment::Field(self.name()?));
            } else if self.take("[") {
                let Some(LexerToken::Index(index)) = self.tokens.get(self.at) else {
                    return Err(self.unexpected());
                };
                steps.push(PathSegment::Index(*index));
                self.at += 1;
                self.expect("]")?;
            } else {
                return Ok(AttributePath { attribute, steps });
            }
        }
    }

    fn name(&mut self) -> Result<String> {
        let name = match self.tokens.get(self.at) {
            Some(LexerToken::Name(name)) => {
                let Some(meant) = self.names.names.get(name) else {
                    return Err(self.wrong(&format!(
                        "An expression attribute name used in the document path is not defined; attribute name: {name}"
                    )));
                };
                self.names.used.insert(name.clone());
                meant.clone()
            }
            Some(LexerToken::Word(word)) if is_reserved(word) => {
                return Err(self.wrong(&format!(
                    "Attribute name is a reserved keyword; reserved keyword: {word}"
                )));
            }
            Some(LexerToken::Word(word)) => word.clone(),
            _ => return Err(self.unexpected()),
        };
        self.at += 1;
        Ok(name)
    }

    fn update(&mut self) -> Result<UpdateExpression> {
        let mut update = UpdateExpression::default();
        let mut seen = BTreeSet::new();
        while let Some(LexerToken::Word(word)) = self.tokens.get(self.at) {
            let clause = word.to_ascii_uppercase();
            if !["SET", "REMOVE", "ADD", "DELETE"].contains(&clause.as_str()) {
                return Err(self.unexpected());
            }
            self.at += 1;
            if !seen.insert(clause.clone()) {
                return Err(self.wrong(&format!(
                    "The \"{clause}\" section can only be used once in an update expression;"
                )));
            }
            loop {
                let path = self.path()?;
                match clause.as_str() {
                    "SET" => {
                        self.expect("=")?;
                        self.operator()?;
                        let term = self.sum()?;
                        update.sets.push((path, term));
                    }
                    "REMOVE" => update.removes.push(path),
                    "ADD" => update.adds.push((path, self.value()?)),
                    _ => update.deletes.push((path, self.value()?)),
                }
                if !self.take(",") {
                    break;
                }
            }
        }
        self.end()?;
        Ok(update)
    }

    fn sum(&mut self) -> Result<SetOperand> {
        let left = self.term()?;
        let plus = self.take("+");
        if plus || self.take("-") {
            self.operator()?;
            let left = Box::new(left);
            let right = Box::new(self.term()?);
            return Ok(if plus {
                SetOperand::Plus(left, right)
            } else {
                SetOperand::Minus(left, right)
            });
        }
        Ok(left)
    }

    fn term(&mut self) -> Result<SetOperand> {
        if self.take("(") {
            let inner = self.sum()?;
            self.expect(")")?;
            return Ok(inner);
        }
        match self.tokens.get(self.at) {
            Some(LexerToken::Value(_)) => Ok(SetOperand::Value(self.value()?)),
            Some(LexerToken::Word(word)) if self.is_sign(1, "(") => {
                let name = word.clone();
                self.operator()?;
                self.at += 2;
                let term = match name.as_str() {
                    "if_not_exists" => {
                        let path = self.path()?;
                        self.expect(",")?;
                        SetOperand::IfNotExists(path, Box::new(self.term()?))
                    }
                    "list_append" => {
                        let first = Box::new(self.term()?);
                        self.expect(",")?;
                        SetOperand::ListAppend(first, Box::new(self.term()?))
                    }
                    _ => {
                        return Err(self.wrong(&format!("Invalid function name; function: {name}")));
                    }
                };
                self.expect(")")?;
                Ok(term)
            }
            _ => Ok(SetOperand::Path(self.path()?)),
        }
    }
}

const KINDS: &[&str] = &["S", "SS", "N", "NS", "B", "BS", "BOOL", "NULL", "L", "M"];
