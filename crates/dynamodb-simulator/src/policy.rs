//! Enforces an IAM policy whose statements allow actions on resources.
//!
//! A transaction needs the action of each of its parts; see "Using IAM with DynamoDB transactions" in AWS's developer
//! guide.

use serde_json::Value as Json;

use crate::error::{Error, ExceptionKind, Result};
use crate::options::SimulatorOptions;

/// Fails unless the policy of `options` allows `operation` with this `body`.
pub(crate) fn authorize(options: &SimulatorOptions, operation: &str, body: &Json) -> Result<()> {
    let Some(policy) = &options.policy else {
        return Ok(());
    };
    let table = |name: &str| {
        format!(
            "arn:aws:dynamodb:{}:{}:table/{name}",
            options.region, options.account
        )
    };
    let index = body["IndexName"]
        .as_str()
        .map(|name| format!("/index/{name}"))
        .unwrap_or_default();
    let stream = body["StreamArn"]
        .as_str()
        .or_else(|| body["ShardIterator"].as_str()?.split('|').next());
    let mut resources = Vec::from_iter(stream.map(str::to_owned));
    resources.extend(body["TableName"].as_str().map(|name| table(name) + &index));
    resources.extend(
        body["RequestItems"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, _)| table(name)),
    );
    let parts = list(&body["TransactItems"])
        .iter()
        .filter_map(Json::as_object)
        .flatten();
    let parts = parts.map(|(kind, part)| {
        (
            format!("dynamodb:{kind}Item"),
            table(part["TableName"].as_str().unwrap_or_default()),
        )
    });
    for (action, resource) in resources
        .into_iter()
        .map(|one| (format!("dynamodb:{operation}"), one))
        .chain(parts)
    {
        let names = |patterns: &Json, text: &str| {
            list(patterns)
                .iter()
                .filter_map(Json::as_str)
                .any(|one| matches(one, text))
        };
        let allows = |one: &Json| {
            one["Effect"] == "Allow"
                && names(&one["Action"], &action)
                && names(&one["Resource"], &resource)
        };
        if !list(&policy["Statement"]).iter().any(allows) {
            let message =
                format!("User is not authorized to perform: {action} on resource: {resource}");
            return Err(Error::new(ExceptionKind::AccessDenied, message));
        }
    }
    Ok(())
}

/// A policy may have one value in place of a list.
fn list(value: &Json) -> &[Json] {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    text.strip_prefix(head).is_some_and(|text| {
        (0..=text.len())
            .filter_map(|at| text.get(at..))
            .any(|tail| matches(rest, tail))
    })
}
