//! Answers TransactWriteItems and TransactGetItems.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use super::read;
use super::write::{EvaluatedWrite, PreparedWrite, WriteAction, prepare, units};
use crate::error::{CancellationReason, Error, ExceptionKind, Result};
use crate::faults::InjectedFault;
use crate::input::CallParameters;
use crate::rng::hash;
use crate::value::item_size;
use crate::wire;
use crate::world::{SimulatedService, capacity};

/// LIMIT: actions in a transaction, as documented.
const ACTIONS: usize = 100;
/// LIMIT: bytes of all items of a transaction together, as documented.
const BYTES: usize = 4 << 20;
/// LIMIT: how many milliseconds a token is remembered with its request, as documented.
const TOKEN_LIFE: u64 = 10 * 60 * 1000;

/// Fails for a list that is empty or longer than `limit`.
pub fn sized(name: &str, length: usize, limit: usize) -> Result<()> {
    let side = match length {
        0 => "greater than or equal to 1".to_owned(),
        n if n > limit => format!("less than or equal to {limit}"),
        _ => return Ok(()),
    };
    Err(Error::invalid(format!(
        "1 validation error detected: Value at '{name}' failed to satisfy constraint: Member must have length {side}"
    )))
}

fn action(json: &Json) -> Result<(WriteAction, CallParameters<'_>)> {
    let whole = CallParameters::new(json)?;
    let known = [
        ("Put", WriteAction::Put),
        ("Update", WriteAction::Update),
        ("Delete", WriteAction::Delete),
        ("ConditionCheck", WriteAction::Check),
    ];
    let mut found = Vec::new();
    for (name, action) in known {
        found.extend(whole.part(name)?.map(|part| (action, part)));
    }
    match found.len() {
        1 => Ok(found.remove(0)),
        _ => Err(Error::invalid(
            "TransactItems can only contain one of Check, Put, Update or Delete",
        )),
    }
}

/// Returns whether a request with the same token has already succeeded. If not, also returns the token and the
/// request's hash, or `None` if the request has no token.
fn repeated(
    world: &mut SimulatedService,
    input: &CallParameters<'_>,
) -> Result<(bool, Option<(String, u64)>)> {
    let now = world.now;
    world.tokens.retain(|_, (_, at)| *at + TOKEN_LIFE > now);
    let Some(token) = input.text("ClientRequestToken")? else {
        return Ok((false, None));
    };
    if token.is_empty() || token.len() > 36 {
        return Err(Error::invalid(
            "1 validation error detected: Value at 'clientRequestToken' failed to satisfy constraint: Member must have length \
             between 1 and 36",
        ));
    }
    let print = hash(input.required("TransactItems")?.to_string().as_bytes());
    match world.tokens.get(token) {
        Some((known, _)) if *known != print => Err(Error::new(
            ExceptionKind::IdempotentParameterMismatch,
            "The request has the same client token and different parameters",
        )),
        Some(_) => Ok((true, None)),
        None => Ok((false, Some((token.to_owned(), print)))),
    }
}

/// Answers a TransactWriteItems request.
pub fn write(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    input.required("TransactItems")?;
    let list = input.list("TransactItems")?;
    sized("transactItems", list.len(), ACTIONS)?;
    let (done, token) = repeated(world, input)?;
    let mut prepared: Vec<PreparedWrite> = Vec::new();
    for (at, json) in list.iter().enumerate() {
        let (action, part) = action(json)?;
        let one =
            prepare(world, action, &part).map_err(|error| told_by_reason(error, at, list.len()))?;
        prepared.push(one);
    }
    let places: BTreeSet<_> = prepared.iter().map(|one| (&one.table, &one.key)).collect();
    if places.len() < prepared.len() {
        return Err(Error::invalid(
            "Transaction request cannot include multiple operations on one item",
        ));
    }
    if !done {
        disturbed(world, prepared.len())?;
        run(world, &prepared)?;
        if let Some((token, print)) = token {
            let now = world.now;
            world.tokens.insert(token, (print, now));
        }
    }
    let tables: BTreeSet<&str> = prepared.iter().map(|one| one.table.as_str()).collect();
    let used = |table: &str| 2.0 * prepared.iter().filter(|one| one.table == table).count() as f64;
    let consumed: Result<Option<Json>> = tables
        .into_iter()
        .map(|table| capacity(input, table, used(table)))
        .collect();
    Ok(wire::present([("ConsumedCapacity", consumed?)]))
}

/// Returns the error of a transaction whose action `at` is invalid. If a key of the table or of an index has the wrong
/// type, the service cancels the transaction and gives `error` as the action's reason. Any other error is returned
/// unchanged.
fn told_by_reason(error: Error, at: usize, count: usize) -> Error {
    if !["Type mismatch for key", "Type mismatch for Index Key"]
        .iter()
        .any(|said| error.message.contains(said))
    {
        return error;
    }
    let mut reasons = vec![CancellationReason::NONE; count];
    reasons[at] = CancellationReason {
        code: "ValidationError",
        message: Some(error.message),
        item: None,
    };
    Error::canceled(reasons)
}

/// Cancels the transaction if the call has a fault that the service reports as the reason of one action.
fn disturbed(world: &mut SimulatedService, count: usize) -> Result<()> {
    let (code, message) = match world.fault {
        Some(InjectedFault::TransactionConflict) => {
            ("TransactionConflict", "Transaction is ongoing for the item")
        }
        // The service reports throttling as the reason of one action, or as an error of the whole request.
        Some(InjectedFault::Throttle) if world.rng.below(2) == 0 => (
            "ThrottlingError",
            "Throughput exceeds the current capacity for one or more global secondary indexes or the table",
        ),
        _ => return Ok(()),
    };
    let at = usize::try_from(world.rng.below(count as u64)).unwrap_or(0);
    let mut reasons = vec![CancellationReason::NONE; count];
    reasons[at] = CancellationReason {
        code,
        message: Some(message.to_owned()),
        item: None,
    };
    Err(Error::canceled(reasons))
}

fn run(world: &mut SimulatedService, prepared: &[PreparedWrite]) -> Result<()> {
    let mut judged: Vec<EvaluatedWrite> = Vec::new();
    let mut reasons = Vec::new();
    for one in prepared {
        match one.judge(world) {
            Ok(fine) => {
                judged.push(fine);
                reasons.push(CancellationReason::NONE);
            }
            Err(error) => {
                let code = match error.kind {
                    ExceptionKind::ConditionalCheckFailed => "ConditionalCheckFailed",
                    _ => "ValidationError",
                };
                reasons.push(CancellationReason {
                    code,
                    message: Some(error.message),
                    item: error.item,
                });
            }
        }
    }
    if judged.len() < prepared.len() {
        return Err(Error::canceled(reasons));
    }
    let bytes: usize = judged
        .iter()
        .filter_map(|judged| judged.new.as_ref())
        .map(item_size)
        .sum();
    if bytes > BYTES {
        return Err(Error::invalid(
            "Member must have a total size of at most 4 MB: the transaction is too large",
        ));
    }
    for (one, judged) in prepared.iter().zip(&judged) {
        world.charge(&one.table, 2 * one.units(judged), true)?;
    }
    for (one, judged) in prepared.iter().zip(judged) {
        one.apply(world, judged);
    }
    Ok(())
}

/// Answers a TransactGetItems request.
pub fn get(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    input.required("TransactItems")?;
    let list = input.list("TransactItems")?;
    sized("transactItems", list.len(), ACTIONS)?;
    let mut prepared = Vec::new();
    for json in list {
        let part = CallParameters::new(CallParameters::new(json)?.required("Get")?)?;
        prepared.push(read::prepare(world, &part)?);
    }
    let places: BTreeSet<_> = prepared.iter().map(|one| (&one.table, &one.key)).collect();
    if places.len() < prepared.len() {
        return Err(Error::invalid(
            "Transaction request cannot include multiple operations on one item",
        ));
    }
    disturbed(world, prepared.len())?;
    let mut responses = Vec::new();
    for one in &prepared {
        let (item, size) = one.read(world);
        world.charge(&one.table, 2 * units(size, 4096), false)?;
        responses.push(item.map_or_else(
            || json!({}),
            |item| json!({ "Item": wire::item_json(&item) }),
        ));
    }
    Ok(json!({ "Responses": responses }))
}
