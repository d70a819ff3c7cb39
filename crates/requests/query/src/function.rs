//! Function resolution and invocation.
//!
//! Native functions live in cql-lite, except `token`, which depends on the table's partition key.

mod checked;
mod term;

use std::fmt::{self, Display, Write};
use std::sync::Arc;

use cql_lite::ast;
use cql_lite::types::error::ValueErrorKind;
use cql_lite::types::functions::{self, Argument, ScalarFunction, time};
use cql_lite::types::{CqlType, partition_key};
use helenus_platform::meter::Meter;
use helenus_platform::murmur3;
use helenus_platform::random::Random;

use helenus_request::error::{Error, ErrorKind, Result};

pub(crate) use checked::{ArithmeticMode, CheckedFunction};

/// Maximum length of an argument quoted in an error message.
const ARGUMENT_TEXT_BYTES_MAX: usize = 1000;

/// The cost of `token()`, apart from its arguments, in nanoseconds.
const TOKEN_COST: usize = 100;

/// Formats an argument for error messages, truncating it if long.
///
/// The bound matters because the argument is formatted once per enclosing call, even if no error
/// follows.
pub(crate) fn format_argument(argument: &dyn Display) -> String {
    struct TruncatingWriter(String);
    impl Write for TruncatingWriter {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let remaining = ARGUMENT_TEXT_BYTES_MAX.saturating_sub(self.0.len());
            if text.len() <= remaining {
                self.0.push_str(text);
                return Ok(());
            }
            self.0.push_str(text.get(..text.floor_char_boundary(remaining)).unwrap_or_default());
            Err(fmt::Error)
        }
    }
    let mut writer = TruncatingWriter(String::new());
    if write!(writer, "{argument}").is_err() {
        writer.0.push_str("...");
    }
    writer.0
}

/// The clock and randomness available to native functions.
pub(crate) struct FunctionContext<'a> {
    /// Microseconds since the Unix epoch.
    pub(crate) now: i64,
    /// Source of UUIDs.
    pub(crate) random: &'a dyn Random,
    /// Bounds the request.
    pub(crate) meter: &'a Meter,
}

impl functions::Environment for FunctionContext<'_> {
    fn now_micros(&self) -> i64 {
        self.now
    }

    fn timeuuid(&self) -> [u8; 16] {
        // The request time has microsecond precision. The 100 ns digit, clock sequence and node id
        // are random.
        let entropy = self.random.next_u64();
        let ticks = self.now.wrapping_mul(10).wrapping_add((entropy % 10) as i64);
        let mut low_bytes = [0; 8];
        self.random.fill(&mut low_bytes);
        // The multicast bit marks the node id as randomly generated.
        low_bytes[2] |= 0x01;
        time::timeuuid_at(ticks, low_bytes)
    }

    fn random_uuid(&self) -> [u8; 16] {
        self.random.uuid_v4()
    }

    fn meter(&self) -> &Meter {
        self.meter
    }
}

/// A resolved function.
#[derive(Debug, Clone)]
pub(crate) enum Function {
    /// A native function implemented in cql-lite.
    Scalar(Arc<ScalarFunction>),
    /// A native function that fails on an overflow.
    Checked(Arc<CheckedFunction>),
    /// `token()` over a partition key with these column types.
    Token(Vec<CqlType>),
}

impl Function {
    /// Returns the qualified name, as Cassandra prints it.
    pub(crate) fn name(&self) -> String {
        match self {
            Function::Scalar(function) => format!("system.{}", function.name),
            Function::Checked(checked) => format!("system.{}", checked.function.name),
            Function::Token(_) => "system.token".to_owned(),
        }
    }

    /// Returns the parameter types.
    pub(crate) fn parameter_types(&self) -> &[CqlType] {
        match self {
            Function::Scalar(function) => &function.arguments,
            Function::Checked(checked) => &checked.function.arguments,
            Function::Token(types) => types,
        }
    }

    /// Returns the result type.
    pub(crate) fn return_type(&self) -> &CqlType {
        match self {
            Function::Scalar(function) => &function.returns,
            Function::Checked(checked) => &checked.function.returns,
            Function::Token(_) => &CqlType::Bigint,
        }
    }

    /// Invokes the function. Its result remains allocated in `meter`.
    pub(crate) fn call(
        &self,
        arguments: &[Option<&[u8]>],
        now: i64,
        random: &dyn Random,
        meter: &Meter,
    ) -> Result<Option<Vec<u8>>> {
        let function = match self {
            Function::Scalar(function) => function,
            Function::Checked(checked) => &checked.function,
            Function::Token(_) => {
                let bytes: usize = arguments.iter().flatten().map(|value| value.len()).sum();
                meter.charge(TOKEN_COST + 2 * bytes)?;
                return token(arguments);
            }
        };
        let result = function.call(arguments, &FunctionContext { now, random, meter });
        meter.check()?;
        let result = result.map_err(|error| match error.kind {
            ValueErrorKind::Execution => function_failure(function, error.message),
            _ => Error::from(error),
        })?;
        if let Function::Checked(checked) = self {
            checked.check(arguments, result.as_deref())?;
        }
        Ok(result)
    }
}

fn function_failure(function: &ScalarFunction, message: String) -> Error {
    let kind = ErrorKind::FunctionFailure {
        keyspace: "system".to_owned(),
        function: function.name.clone(),
        arguments: function.arguments.iter().map(CqlType::to_string).collect(),
    };
    Error::new(kind, message)
}

fn token(arguments: &[Option<&[u8]>]) -> Result<Option<Vec<u8>>> {
    let Some(components) = arguments.iter().copied().collect::<Option<Vec<&[u8]>>>() else {
        return Ok(None);
    };
    let key =
        partition_key::compose(&components).map_err(|error| Error::invalid(error.to_string()))?;
    Ok(Some(murmur3::token(&key).to_be_bytes().to_vec()))
}

/// A function call with compiled arguments.
#[derive(Debug, Clone)]
pub(crate) struct Call<A> {
    /// The resolved function.
    pub(crate) function: Function,
    /// The compiled arguments.
    pub(crate) arguments: Vec<A>,
}

/// Returns the name of the function that implements a cast.
pub(crate) fn cast_function(target: ast::NativeType) -> String {
    format!("cast_as_{}", target.name())
}

/// Returns the current name of a cast that is called by its older one, such as `"castAsInt"`.
pub(crate) fn renamed_cast(name: &str) -> Option<String> {
    let (initial, rest) = name.strip_prefix("castAs")?.split_at_checked(1)?;
    let is_capitalized =
        initial.chars().all(char::is_uppercase) && rest.chars().all(char::is_lowercase);
    let ty = CqlType::from_native_name(&format!("{initial}{rest}")).filter(|_| is_capitalized)?;
    // The name of a type is in lower case, and is never the alias `varchar`.
    ty.to_string().ends_with(rest).then(|| format!("cast_as_{ty}"))
}

/// Returns the unqualified name of a native function. All of them are in the `system` keyspace.
pub(crate) fn native_name(name: &ast::QualifiedName) -> Result<&str> {
    match &name.keyspace {
        Some(keyspace) if keyspace.as_str() != "system" => {
            Err(Error::invalid(format!("Unknown function '{name}'")))
        }
        _ => Ok(name.name.as_str()),
    }
}

/// Resolves the overload of a scalar function. `receiver` is the expected result type, if known.
fn resolve_scalar(
    name: &str,
    arguments: &[Argument],
    receiver: Option<&CqlType>,
) -> Result<Function> {
    let renamed = renamed_cast(name);
    let name = renamed.as_deref().unwrap_or(name);
    match functions::resolve(name, arguments, receiver)? {
        Some(function) => Ok(Function::Scalar(Arc::new(function))),
        None => Err(Error::invalid(match (name.strip_prefix("cast_as_"), arguments) {
            (Some(ty), [argument]) => format!("{} cannot be cast to {ty}", argument.text),
            _ => format!("Unknown function '{name}'"),
        })),
    }
}

/// `partition_key` holds the types of the table's partition key columns.
fn resolve_token(arguments: &[Argument], partition_key: &[CqlType]) -> Result<Function> {
    let required = partition_key.len();
    let provided = arguments.len();
    if required != provided {
        return Err(Error::invalid(format!(
            "Invalid number of arguments in call to function system.token: {required} required \
             but {provided} provided"
        )));
    }
    for (index, (argument, ty)) in arguments.iter().zip(partition_key).enumerate() {
        if !argument.is_assignable_to(ty) {
            return Err(Error::invalid(format!(
                "Type error: {} cannot be passed as argument {index} of function system.token of \
                 type {ty}",
                argument.text
            )));
        }
    }
    Ok(Function::Token(partition_key.to_vec()))
}

/// Checks that the function's result is assignable to the receiver `name`.
pub(crate) fn check_result(function: &Function, name: &str, expected: &CqlType) -> Result<()> {
    if expected.is_value_compatible_with(function.return_type()) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "Type error: cannot assign result of function {} (type {}) to {name} (type {expected})",
        function.name(),
        function.return_type()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_argument_is_truncated() {
        assert_eq!(format_argument(&"[1, 2]"), "[1, 2]");
        let long_argument = format!("[{}]", "é, ".repeat(1000));
        let truncated = format_argument(&long_argument);
        assert!(long_argument.starts_with(truncated.strip_suffix("...").unwrap()));
        assert!((990..=1003).contains(&truncated.len()), "{}", truncated.len());
    }
}
