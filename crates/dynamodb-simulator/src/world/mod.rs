//! The whole state of the simulated service. Requests change it, and so does time.
//!
//! Invariant: the state and every answer depend only on the options, the seed, and the requests with their times. Time
//! never goes back: a request with an earlier time counts as sent at the latest time so far. Events can fall due
//! between two requests: the end of a shard, an item that has expired, a record that is too old. They happen in the
//! order of their times, before the second request is handled.

mod calls;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value as Json, json};

use crate::error::{Error, ExceptionKind, Result};
use crate::faults::{FaultScript, InjectedFault, RateLimitWindow};
use crate::input::CallParameters;
use crate::options::SimulatorOptions;
use crate::rng::Rng;
use crate::stream::{ItemChange, TableStream};
use crate::table::{PrimaryKey, ScanPosition, SimulatedTable};
use crate::value::AttributeMap;

/// A request of a client.
#[derive(Clone, Copy, Debug)]
pub struct ClientRequest<'a> {
    /// The header `X-Amz-Target`, which names the call.
    pub target: &'a str,
    /// The header `Authorization`. Its signature is not checked.
    pub authorization: Option<&'a str>,
    /// The request's body.
    pub body: &'a [u8],
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceResponse {
    /// An HTTP response.
    Response {
        /// The HTTP status.
        status: u16,
        /// The response's body, which is JSON.
        body: Vec<u8>,
        /// The request's id, for `x-amzn-RequestId`.
        id: String,
    },
    /// The connection closes without a response.
    Disconnect,
}

/// A simulated service.
#[derive(Debug)]
pub struct SimulatedService {
    pub(crate) options: SimulatorOptions,
    pub(crate) rng: Rng,
    pub(crate) now: u64,
    /// How far the call `/_simulator/advance` has moved time, in milliseconds.
    pub(crate) advanced: u64,
    pub(crate) tables: BTreeMap<String, SimulatedTable>,
    pub(crate) streams: BTreeMap<String, TableStream>,
    pub(crate) script: FaultScript,
    /// The fault of the current call. The call's own code simulates some of the faults.
    pub(crate) fault: Option<InjectedFault>,
    /// The tokens of finished transactions, each with the hash of its request and the time at which it finished.
    pub(crate) tokens: BTreeMap<String, (u64, u64)>,
    /// How much of each limit was used, by the limit's name.
    pub(crate) windows: BTreeMap<String, RateLimitWindow>,
    /// How many calls got an answer, and how many of the answers were errors, by the call's name.
    pub(crate) counts: BTreeMap<String, (u64, u64)>,
    /// The read units and the write units that all tables have given. Each read counts as a consistent one.
    pub(crate) units: [u64; 2],
}

impl SimulatedService {
    /// Creates a service without tables.
    pub fn new(options: SimulatorOptions) -> Self {
        Self {
            rng: Rng::new(options.seed),
            options,
            now: 0,
            advanced: 0,
            tables: BTreeMap::new(),
            streams: BTreeMap::new(),
            script: FaultScript::default(),
            fault: None,
            tokens: BTreeMap::new(),
            windows: BTreeMap::new(),
            counts: BTreeMap::new(),
            units: [0; 2],
        }
    }

    /// Answers a request that arrives at the time `now`, in milliseconds since 1970.
    pub fn handle(&mut self, now: u64, request: &ClientRequest<'_>) -> ServiceResponse {
        self.tick(now);
        let operation = request
            .target
            .rsplit('.')
            .next()
            .unwrap_or_default()
            .to_owned();
        let known = calls::find(request.target);
        let fault = known.and_then(|_| {
            self.script
                .fault(&operation, &self.options.faults, &mut self.rng)
        });
        self.fault = fault;
        let done = match (known, fault) {
            (None, _) => Err(Error::new(ExceptionKind::UnknownOperation, "")),
            (_, Some(InjectedFault::LostRequest)) => return ServiceResponse::Disconnect,
            (_, Some(InjectedFault::InternalError)) => Err(internal()),
            (_, Some(InjectedFault::NotFound)) => Err(Error::new(
                ExceptionKind::ResourceNotFound,
                "Requested resource not found",
            )),
            (Some(call), _) => self.run(call, request),
        };
        if fault == Some(InjectedFault::LostAnswer) {
            return ServiceResponse::Disconnect;
        }
        let done = if fault == Some(InjectedFault::InternalErrorDone) {
            Err(internal())
        } else {
            done
        };
        let count = self.counts.entry(operation).or_default();
        count.0 += 1;
        count.1 += u64::from(done.is_err());
        self.respond(done)
    }

    fn run(&mut self, call: calls::CallHandler, request: &ClientRequest<'_>) -> Result<Json> {
        let Some(authorization) = request.authorization else {
            return Err(Error::new(
                ExceptionKind::MissingAuthenticationToken,
                "Request must contain either a valid (registered) AWS access key ID or X.509 certificate.",
            ));
        };
        if self
            .options
            .revoked_keys
            .iter()
            .any(|key| authorization.contains(&format!("Credential={key}/")))
        {
            return Err(Error::new(
                ExceptionKind::UnrecognizedClient,
                "The security token included in the request is invalid.",
            ));
        }
        let json: Json = serde_json::from_slice(request.body).map_err(|error| {
            Error::new(
                ExceptionKind::Serialization,
                format!("The body is not JSON: {error}"),
            )
        })?;
        crate::policy::authorize(
            &self.options,
            request.target.rsplit('.').next().unwrap_or_default(),
            &json,
        )?;
        call(self, &CallParameters::new(&json)?)
    }

    fn respond(&mut self, done: Result<Json>) -> ServiceResponse {
        let id = format!("{:016X}{:016X}", self.rng.next(), self.rng.next());
        let (status, json) = match done {
            Ok(json) => (200, json),
            Err(error) => (error.kind.wire().1, error.body()),
        };
        ServiceResponse::Response {
            status,
            body: json.to_string().into_bytes(),
            id,
        }
    }

    /// Moves the time on to `now`, and handles every event that is due by then.
    pub fn tick(&mut self, now: u64) {
        let now = (now + self.advanced).max(self.now);
        loop {
            let end = self
                .streams
                .values()
                .filter(|stream| stream.ended.is_none())
                .filter_map(TableStream::next_end)
                .min();
            let expiry = self
                .tables
                .values()
                .filter_map(|t| Some((t.next_expiry()?.0, t.name.clone())))
                .min();
            match (end, expiry) {
                (Some(end), expiry)
                    if end <= now && expiry.as_ref().is_none_or(|(due, _)| end <= *due) =>
                {
                    self.now = self.now.max(end);
                    self.rotate();
                }
                (_, Some((due, table))) if due <= now => {
                    self.now = self.now.max(due);
                    self.expire(&table);
                }
                _ => break,
            }
        }
        self.now = now;
        for stream in self.streams.values_mut() {
            stream.trim(now, &self.options);
        }
        let options = &self.options;
        let tables = &self.tables;
        self.streams
            .retain(|_, stream| !stream.is_gone(now, options));
        debug_assert!(tables.values().all(|t| {
            t.stream
                .as_ref()
                .is_none_or(|arn| self.streams.contains_key(arn))
        }));
    }

    fn rotate(&mut self) {
        for stream in self
            .streams
            .values_mut()
            .filter(|stream| stream.ended.is_none())
        {
            stream.rotate_due(self.now, &self.options, &mut self.rng);
            // During a long jump in time, old shards and records must not pile up.
            stream.trim(self.now, &self.options);
        }
    }

    fn expire(&mut self, table: &str) {
        let Some(place) = self
            .tables
            .get_mut(table)
            .and_then(|table| table.expire_first(self.now))
        else {
            return;
        };
        self.write(table, &place, None, true);
    }

    /// Writes or deletes an item. If that changes anything, adds a record to the table's stream.
    pub(crate) fn write(
        &mut self,
        table: &str,
        place: &ScanPosition,
        new: Option<AttributeMap>,
        by_service: bool,
    ) {
        let table = self
            .tables
            .get_mut(table)
            .expect("the caller has looked up the table");
        if table.get(place).map(Arc::as_ref) == new.as_ref() {
            return;
        }
        let new = new.map(Arc::new);
        let old = table.store(place, new.clone());
        if let Some(arn) = &table.stream
            && let Some(stream) = self.streams.get_mut(arn)
        {
            let keys = table.schema.item(&place.key);
            let change = ItemChange {
                token: place.key.shard_token(),
                keys,
                old,
                new,
                by_service,
            };
            stream.append(change, self.now, &self.options, &mut self.rng);
        }
    }

    /// Returns the table that a request names, by its name or its ARN.
    pub(crate) fn table(&self, name: &str) -> Result<&SimulatedTable> {
        let short = name.rsplit_once(":table/").map_or(name, |(_, short)| short);
        let found = self
            .tables
            .get(short)
            .filter(|table| table.busy.1 != "CREATING" || table.busy.0 <= self.now);
        found.ok_or_else(|| {
            Error::new(
                ExceptionKind::ResourceNotFound,
                "Requested resource not found",
            )
        })
    }

    /// Returns the item with this `key`, if it exists.
    pub(crate) fn item(&self, table: &str, key: &PrimaryKey) -> Option<&Arc<AttributeMap>> {
        self.tables.get(table)?.get(&key.clone().place())
    }

    /// Takes `units` from the throughput of a table.
    ///
    /// # Errors
    /// If fewer units are left in this second, or if a fault throttles the call.
    pub(crate) fn charge(&mut self, table: &str, units: u64, write: bool) -> Result<()> {
        let limit = if write {
            self.options.write_units_per_second
        } else {
            self.options.read_units_per_second
        };
        let window = self.windows.entry(format!("{write} {table}")).or_default();
        if self.fault != Some(InjectedFault::Throttle) && window.take(units, limit, self.now) {
            self.units[usize::from(write)] += units;
            return Ok(());
        }
        Err(Error::new(
            ExceptionKind::ProvisionedThroughputExceeded,
            "The level of configured provisioned throughput for the table was exceeded. Consider increasing your \
             provisioning level with the UpdateTable API.",
        ))
    }

    /// Counts a call against the rate limit `what`, which allows `limit` calls a second.
    ///
    /// # Errors
    /// If no call is left in this second, or if a fault throttles the call.
    pub(crate) fn admit(&mut self, what: &str, limit: u32) -> Result<()> {
        let window = self.windows.entry(what.to_owned()).or_default();
        if self.fault != Some(InjectedFault::Throttle) && window.take(1, limit, self.now) {
            return Ok(());
        }
        Err(Error::new(ExceptionKind::Throttling, "Rate exceeded"))
    }
}

fn internal() -> Error {
    Error::new(
        ExceptionKind::InternalServerError,
        "The request processing has failed because of an unknown error, exception or failure.",
    )
}

/// Returns the capacity that a call used of one table, if the request asks for it.
pub(crate) fn capacity(
    input: &CallParameters<'_>,
    table: &str,
    units: f64,
) -> Result<Option<Json>> {
    let is_asked = !matches!(input.text("ReturnConsumedCapacity")?, None | Some("NONE"));
    Ok(is_asked.then(|| json!({ "TableName": table, "CapacityUnits": units })))
}
