//! Native CQL functions that depend only on their arguments, the clock and randomness.
//!
//! A [`ScalarFunction`] has a name and a signature, and operates on serialized values.
//! [`resolve()`] selects the overload for a call. `token`, `writetime` and `ttl` are implemented
//! elsewhere because they need the table or row.

pub mod aggregates;
pub mod arithmetic;
mod blobs;
mod cast;
mod collections;
mod decimal_sum;
mod float_sum;
mod floor;
mod format;
mod json;
mod length;
mod masks;
mod math;
pub(super) mod number;
mod resolve;
mod shortcut;
pub mod time;
mod transcendental;
mod vectors;

use std::fmt;
use std::sync::Arc;

use helenus_platform::meter::Meter;

use super::error::Result;
use super::{CqlType, cost};

pub use cast::{cast, reinterpret};
pub use resolve::{Argument, ArgumentKind, common_type, is_ambiguous_in_cassandra, resolve};
pub use shortcut::{ShortValue, Shortcut};

const NUMERIC: [CqlType; 9] = {
    use CqlType::*;
    [Tinyint, Smallint, Int, Float, Bigint, Double, Varint, Decimal, Counter]
};

/// The cost of a call, apart from its arguments, in nanoseconds.
const CALL_COST: usize = 100;
/// The cost of a power series in arbitrary precision, in nanoseconds.
const SERIES_COST: usize = 200_000;
/// The temporary memory of a call per byte of its arguments. JSON functions account for theirs.
const BYTES_PER_ARGUMENT_BYTE: usize = 4;

/// The clock and randomness available to functions. The time is constant within a request.
pub trait Environment {
    /// Returns the current time in microseconds since the epoch.
    fn now_micros(&self) -> i64;
    /// Returns a unique version 1 UUID for the current time.
    fn timeuuid(&self) -> [u8; 16];
    /// Returns a random version 4 UUID.
    fn random_uuid(&self) -> [u8; 16];
    /// Returns the meter that bounds the request.
    fn meter(&self) -> &Meter;
}

/// A function implementation, which maps nullable serialized arguments to a serialized result.
pub type FunctionBody =
    dyn Fn(&[Option<&[u8]>], &dyn Environment) -> Result<Option<Vec<u8>>> + Send + Sync;

/// One overload of a scalar function.
#[derive(Clone)]
pub struct ScalarFunction {
    /// The canonical name, such as `totimestamp` or `to_timestamp`.
    pub name: String,
    /// The argument types.
    pub arguments: Vec<CqlType>,
    /// The return type.
    pub returns: CqlType,
    /// Whether the result depends only on the arguments.
    pub pure: bool,
    body: Arc<FunctionBody>,
    shortcut: Option<Arc<Shortcut>>,
}

impl ScalarFunction {
    /// Creates a pure function.
    fn new(
        name: &str,
        arguments: Vec<CqlType>,
        returns: CqlType,
        body: impl Fn(&[Option<&[u8]>]) -> Result<Option<Vec<u8>>> + Send + Sync + 'static,
    ) -> ScalarFunction {
        ScalarFunction::with_body(name, arguments, returns, Arc::new(move |values, _| body(values)))
    }

    /// Creates a pure unary function whose result can be far larger than its argument, so that it
    /// must charge for it as it goes.
    fn metered(
        name: &str,
        argument: CqlType,
        returns: CqlType,
        body: impl Fn(Option<&[u8]>, &Meter) -> Result<Option<Vec<u8>>> + Send + Sync + 'static,
    ) -> ScalarFunction {
        let body = Arc::new(move |values: &[Option<&[u8]>], environment: &dyn Environment| {
            body(values.first().copied().flatten(), environment.meter())
        });
        ScalarFunction::with_body(name, vec![argument], returns, body)
    }

    /// Creates a pure unary function that returns null for a null or empty argument.
    fn unary(
        name: &str,
        argument: CqlType,
        returns: CqlType,
        body: impl Fn(&[u8]) -> Result<Option<Vec<u8>>> + Send + Sync + 'static,
    ) -> ScalarFunction {
        ScalarFunction::new(name, vec![argument], returns, move |values| match values {
            [Some(bytes)] if !bytes.is_empty() => body(bytes),
            _ => Ok(None),
        })
    }

    /// Creates a function without arguments that reads the environment.
    fn impure(
        name: &str,
        returns: CqlType,
        body: impl Fn(&dyn Environment) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> ScalarFunction {
        let body: Arc<FunctionBody> = Arc::new(move |_, environment| Ok(body(environment)));
        ScalarFunction { pure: false, ..ScalarFunction::with_body(name, Vec::new(), returns, body) }
    }

    fn with_body(
        name: &str,
        arguments: Vec<CqlType>,
        returns: CqlType,
        body: Arc<FunctionBody>,
    ) -> ScalarFunction {
        let name = name.to_owned();
        ScalarFunction { name, arguments, returns, pure: true, body, shortcut: None }
    }

    fn with_shortcut(self, shortcut: Option<Arc<Shortcut>>) -> ScalarFunction {
        ScalarFunction { shortcut, ..self }
    }

    /// Returns a function that also fails if `check` rejects the arguments or the result of a call.
    pub fn with_check(
        &self,
        check: impl Fn(&[Option<&[u8]>], Option<&[u8]>) -> Result<()> + Send + Sync + 'static,
    ) -> ScalarFunction {
        let unchecked = Arc::clone(&self.body);
        let body = Arc::new(move |values: &[Option<&[u8]>], environment: &dyn Environment| {
            let result = unchecked(values, environment)?;
            check(values, result.as_deref())?;
            Ok(result)
        });
        ScalarFunction { body, shortcut: None, ..self.clone() }
    }

    /// Returns a faster way than [`ScalarFunction::call`] to compute most results. It takes at most
    /// three arguments, and a few tens of nanoseconds.
    pub fn shortcut(&self) -> Option<&Shortcut> {
        self.shortcut.as_deref()
    }

    /// Calls the function. `values` must match the argument types in number and be valid for them.
    ///
    /// The work is charged to the environment's meter, in which the result remains allocated.
    pub fn call(
        &self,
        values: &[Option<&[u8]>],
        environment: &dyn Environment,
    ) -> Result<Option<Vec<u8>>> {
        let meter = environment.meter();
        let mark = meter.allocated();
        meter.charge(CALL_COST)?;
        for (ty, value) in self.arguments.iter().zip(values) {
            let Some(value) = value else { continue };
            meter.allocate(BYTES_PER_ARGUMENT_BYTE * value.len())?;
            meter.charge(cost::argument(&self.name, ty, value))?;
            let is_big_number = matches!(ty, CqlType::Varint | CqlType::Decimal);
            if is_big_number && matches!(self.name.as_str(), "exp" | "log" | "log10") {
                meter.charge(SERIES_COST)?;
            }
        }
        let result = (self.body)(values, environment)?;
        meter.release_to(mark);
        meter.allocate(result.as_ref().map_or(0, Vec::capacity))?;
        Ok(result)
    }
}

impl fmt::Display for ScalarFunction {
    /// Formats the signature as Cassandra does: `system.totimestamp : (timeuuid) -> timestamp`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let arguments: Vec<_> = self.arguments.iter().map(CqlType::to_string).collect();
        write!(f, "system.{} : ({}) -> {}", self.name, arguments.join(", "), self.returns)
    }
}

impl fmt::Debug for ScalarFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
