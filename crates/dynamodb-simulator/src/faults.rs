//! Decides which calls fail, and in which way. A script can name the calls. Others may fail at random, at the
//! configured rates.

use std::collections::VecDeque;

use serde::Deserialize;

use crate::options::FaultRates;
use crate::rng::Rng;

/// A way in which a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InjectedFault {
    /// The call is refused, as if throughput or rate were used up.
    Throttle,
    /// The answer has status 500. The call has no effect.
    InternalError,
    /// The answer has status 500, but the call takes effect.
    InternalErrorDone,
    /// The answer says that the table does not exist, and the call has no effect.
    NotFound,
    /// The call has no effect and gets no answer.
    LostRequest,
    /// The call takes effect and gets no answer.
    LostAnswer,
    /// The call conflicts with another transaction on the same item.
    TransactionConflict,
    /// A part of a batch comes back unprocessed.
    Unprocessed,
    /// GetRecords returns no record although there are some.
    EmptyPage,
    /// A page of GetRecords, Query or Scan ends early.
    ShortPage,
    /// The iterator counts as expired.
    ExpiredIterator,
    /// The position counts as trimmed.
    TrimmedData,
}

/// Makes some calls fail.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FaultRule {
    /// The name of the calls (`PutItem`, `GetRecords`, …). `None` means every call.
    #[serde(default)]
    pub operation: Option<String>,
    /// How many of these calls succeed first.
    #[serde(default)]
    pub skip: u64,
    /// How many of these calls fail after that.
    #[serde(default = "once")]
    pub times: u64,
    /// How these calls fail.
    pub fault: InjectedFault,
}

fn once() -> u64 {
    1
}

/// Rules in the order in which they were added. The first rule that fits a call decides, until it is used up.
#[derive(Clone, Debug, Default)]
pub struct FaultScript {
    /// The rules that are not used up.
    pub rules: VecDeque<FaultRule>,
}

impl FaultScript {
    /// Returns the fault of the first rule that fits this call; `None` if no rule fits, or if that rule skips the call.
    fn next(&mut self, operation: &str) -> Option<InjectedFault> {
        let meant = |rule: &FaultRule| {
            rule.operation
                .as_deref()
                .is_none_or(|name| name == operation)
        };
        let at = self.rules.iter().position(meant)?;
        let rule = self.rules.get_mut(at)?;
        if rule.skip > 0 {
            rule.skip -= 1;
            return None;
        }
        let fault = rule.fault;
        rule.times = rule.times.saturating_sub(1);
        if rule.times == 0 {
            self.rules.remove(at);
        }
        Some(fault)
    }

    /// Returns how this call fails; `None` if it does not. The script decides first. If it does not make the call fail,
    /// the call may fail at random, at the given `rates`.
    pub fn fault(
        &mut self,
        operation: &str,
        rates: &FaultRates,
        rng: &mut Rng,
    ) -> Option<InjectedFault> {
        if let Some(fault) = self.next(operation) {
            return Some(fault);
        }
        let batch = matches!(operation, "BatchWriteItem" | "BatchGetItem");
        let transaction = matches!(operation, "TransactWriteItems" | "TransactGetItems");
        let records = operation == "GetRecords";
        let paged = matches!(operation, "GetRecords" | "Query" | "Scan");
        let half = if rng.below(2) == 0 {
            InjectedFault::InternalError
        } else {
            InjectedFault::InternalErrorDone
        };
        let rolls = [
            (true, rates.throttle, InjectedFault::Throttle),
            (true, rates.internal_error, half),
            (true, rates.lost_request, InjectedFault::LostRequest),
            (true, rates.lost_answer, InjectedFault::LostAnswer),
            (
                transaction,
                rates.transaction_conflict,
                InjectedFault::TransactionConflict,
            ),
            (batch, rates.unprocessed, InjectedFault::Unprocessed),
            (records, rates.empty_page, InjectedFault::EmptyPage),
            (paged, rates.short_page, InjectedFault::ShortPage),
        ];
        rolls
            .into_iter()
            .find(|(applies, rate, _)| *applies && rng.permille(*rate))
            .map(|(_, _, fault)| fault)
    }
}

/// How much of a limit was used in the present second.
#[derive(Clone, Copy, Debug, Default)]
pub struct RateLimitWindow {
    second: u64,
    used: u64,
}

impl RateLimitWindow {
    /// Takes `amount` from the limit for the present second. Returns false if less is left. The first amount of a
    /// second is always allowed, because otherwise a call that needs more than the limit would never succeed.
    pub fn take(&mut self, amount: u64, limit: u32, now: u64) -> bool {
        if limit == 0 {
            return true;
        }
        let second = now / 1000;
        if self.second != second {
            *self = Self { second, used: 0 };
        }
        if self.used > 0 && self.used + amount > u64::from(limit) {
            return false;
        }
        self.used += amount;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_skips_some_calls_and_then_fails_some() {
        let rule = FaultRule {
            operation: Some("PutItem".into()),
            skip: 1,
            times: 2,
            fault: InjectedFault::Throttle,
        };
        let mut script = FaultScript {
            rules: [rule].into(),
        };
        let mut next =
            |operation: &str| script.fault(operation, &FaultRates::default(), &mut Rng::new(1));
        assert_eq!(next("GetItem"), None);
        assert_eq!(next("PutItem"), None);
        assert_eq!(next("PutItem"), Some(InjectedFault::Throttle));
        assert_eq!(next("PutItem"), Some(InjectedFault::Throttle));
        assert_eq!(next("PutItem"), None);
    }

    #[test]
    fn rate_window_resets_every_second() {
        let mut window = RateLimitWindow::default();
        assert!(window.take(7, 5, 1000));
        assert!(!window.take(1, 5, 1999));
        assert!(window.take(5, 5, 2000));
        assert!(!window.take(1, 5, 2000));
    }
}
