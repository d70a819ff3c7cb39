//! Calls of functions: which one is meant, and calling it. The functions themselves are
//! cql-lite's; only `token` needs to know a table.

mod term;

use std::fmt::{self, Display, Write};
use std::sync::Arc;

use cql_lite::ast::{self, ArithmeticOperator};
use cql_lite::types::error::ValueErrorKind;
use cql_lite::types::functions::arithmetic::Operator;
use cql_lite::types::functions::{self, Argument, ScalarFunction, time};
use cql_lite::types::{CqlType, partition_key};
use helenus_platform::codec::Put;
use helenus_platform::murmur3;
use helenus_platform::random::Random;

use helenus_common::error::{Error, ErrorKind, Result};

/// The most bytes that a message quotes of an argument.
const QUOTED_BYTES_MAX: usize = 1000;

/// An argument as messages quote it: only its beginning, if it is long. It is written down anew for
/// each call that it is inside of, whether there will be a message or not.
pub(crate) fn quoted(argument: &dyn Display) -> String {
    struct Beginning(String);
    impl Write for Beginning {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let room = QUOTED_BYTES_MAX.saturating_sub(self.0.len());
            if text.len() <= room {
                self.0.push_str(text);
                return Ok(());
            }
            self.0.push_str(text.get(..text.floor_char_boundary(room)).unwrap_or_default());
            Err(fmt::Error)
        }
    }
    let mut beginning = Beginning(String::new());
    if write!(beginning, "{argument}").is_err() {
        beginning.0.push_str("...");
    }
    beginning.0
}

/// What functions may ask: the moment of the request, and chance.
pub(crate) struct World<'a> {
    /// Microseconds since the epoch.
    pub(crate) now: i64,
    /// Source of UUIDs.
    pub(crate) random: &'a dyn Random,
}

impl functions::Environment for World<'_> {
    fn now_micros(&self) -> i64 {
        self.now
    }

    fn timeuuid(&self) -> [u8; 16] {
        // The moment in microseconds; the tenth of one, the clock sequence and the node by chance.
        let chance = self.random.next_u64();
        let ticks = self.now.wrapping_mul(10).wrapping_add((chance % 10) as i64);
        let mut low = [0; 8];
        self.random.fill(&mut low);
        // The multicast bit marks a node id as made up.
        low[2] |= 0x01;
        time::timeuuid_at(ticks, low)
    }

    fn random_uuid(&self) -> [u8; 16] {
        self.random.uuid_v4()
    }
}

/// What is called.
#[derive(Debug, Clone)]
pub(crate) enum Function {
    /// A function of cql-lite.
    Scalar(Arc<ScalarFunction>),
    /// The token of a partition key of these types.
    Token(Vec<CqlType>),
}

impl Function {
    /// Its name as Cassandra shows it.
    pub(crate) fn name(&self) -> String {
        match self {
            Function::Scalar(function) => format!("system.{}", function.name),
            Function::Token(_) => "system.token".to_owned(),
        }
    }

    /// The types of its arguments.
    pub(crate) fn arguments(&self) -> &[CqlType] {
        match self {
            Function::Scalar(function) => &function.arguments,
            Function::Token(types) => types,
        }
    }

    /// The type of its result.
    pub(crate) fn returns(&self) -> &CqlType {
        match self {
            Function::Scalar(function) => &function.returns,
            Function::Token(_) => &CqlType::Bigint,
        }
    }

    /// Calls it.
    pub(crate) fn call(
        &self,
        arguments: &[Option<&[u8]>],
        now: i64,
        random: &dyn Random,
    ) -> Result<Option<Vec<u8>>> {
        match self {
            Function::Scalar(function) => {
                function.call(arguments, &World { now, random }).map_err(|error| match error.kind {
                    ValueErrorKind::Execution => failed(function, error.message),
                    _ => Error::from(error),
                })
            }
            Function::Token(_) => token(arguments),
        }
    }
}

/// A function that failed while it ran.
fn failed(function: &ScalarFunction, message: String) -> Error {
    let kind = ErrorKind::FunctionFailure {
        keyspace: "system".to_owned(),
        function: function.name.clone(),
        arguments: function.arguments.iter().map(CqlType::to_string).collect(),
    };
    Error::new(kind, message)
}

fn token(arguments: &[Option<&[u8]>]) -> Result<Option<Vec<u8>>> {
    let Some(parts) = arguments.iter().copied().collect::<Option<Vec<&[u8]>>>() else {
        return Ok(None);
    };
    let key = partition_key::compose(&parts).map_err(|error| Error::invalid(error.to_string()))?;
    let mut bytes = Vec::with_capacity(8);
    bytes.put_i64_be(murmur3::token(&key));
    Ok(Some(bytes))
}

/// A call of a function with compiled arguments.
#[derive(Debug, Clone)]
pub(crate) struct Call<A> {
    /// What is called.
    pub(crate) function: Function,
    /// Its arguments.
    pub(crate) arguments: Vec<A>,
}

/// Returns the name of the function that implements an operator.
pub(crate) fn operator_function(operator: ArithmeticOperator) -> &'static str {
    let operator = match operator {
        ArithmeticOperator::Add => Operator::Add,
        ArithmeticOperator::Subtract => Operator::Subtract,
        ArithmeticOperator::Multiply => Operator::Multiply,
        ArithmeticOperator::Divide => Operator::Divide,
        ArithmeticOperator::Modulo => Operator::Modulo,
    };
    operator.function()
}

/// Returns the name of the function that implements a cast.
pub(crate) fn cast_function(target: ast::NativeType) -> String {
    format!("cast_as_{}", target.name())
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

/// What a call of `name` means. `receiver`: the type that is wanted, if that is known;
/// `partition_key`: the types of the table's key.
pub(crate) fn resolve(
    name: &str,
    arguments: &[Argument],
    receiver: Option<&CqlType>,
    partition_key: &[CqlType],
) -> Result<Function> {
    if name == "token" {
        return resolve_token(arguments, partition_key);
    }
    match functions::resolve(name, arguments, receiver)? {
        Some(function) => Ok(Function::Scalar(Arc::new(function))),
        None => Err(Error::invalid(match (name.strip_prefix("cast_as_"), arguments) {
            (Some(ty), [argument]) => format!("{} cannot be cast to {ty}", argument.text),
            _ => format!("Unknown function '{name}'"),
        })),
    }
}

fn resolve_token(arguments: &[Argument], partition_key: &[CqlType]) -> Result<Function> {
    let (required, provided) = (partition_key.len(), arguments.len());
    if required != provided {
        return Err(Error::invalid(format!(
            "Invalid number of arguments in call to function system.token: {required} required \
             but {provided} provided"
        )));
    }
    for (index, (argument, ty)) in arguments.iter().zip(partition_key).enumerate() {
        if !argument.fits(ty) {
            return Err(Error::invalid(format!(
                "Type error: {} cannot be passed as argument {index} of function system.token of \
                 type {ty}",
                argument.text
            )));
        }
    }
    Ok(Function::Token(partition_key.to_vec()))
}

/// Refuses a result that what gets it cannot hold.
pub(crate) fn check_result(function: &Function, name: &str, wanted: &CqlType) -> Result<()> {
    if wanted.is_value_compatible_with(function.returns()) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "Type error: cannot assign result of function {} (type {}) to {name} (type {wanted})",
        function.name(),
        function.returns()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_beginning_of_a_long_argument_is_quoted() {
        assert_eq!(quoted(&"[1, 2]"), "[1, 2]");
        let long = format!("[{}]", "é, ".repeat(1000));
        let quote = quoted(&long);
        assert!(long.starts_with(quote.strip_suffix("...").unwrap()));
        assert!((990..=1003).contains(&quote.len()), "{}", quote.len());
    }
}
