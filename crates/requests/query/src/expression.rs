//! Expressions that a tool evaluates by itself, without a table or a node.

use cql_lite::ast::{InsertSource, Statement};
use cql_lite::types::CqlType;
use cql_lite::wire::BoundValue;
use helenus_platform::meter::Meter;
use helenus_platform::random::Random;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::Schema;

use crate::bindings::Bindings;
use crate::function::ArithmeticMode;
use crate::term::{Environment, Receiver, Term, TermCompiler};

/// A CQL term with bind markers, such as `to_date((timestamp)?)`. An overflow in it is an error.
#[derive(Debug)]
pub struct Expression {
    term: Term,
    ty: CqlType,
}

impl Expression {
    /// Compiles `text` as the value of `name`. If `ty` is `None`, the text decides the type.
    ///
    /// # Errors
    ///
    /// Fails if `text` is not one term of that type, or names a user-defined type.
    pub fn compile(name: &str, text: &str, ty: Option<&CqlType>) -> Result<Expression> {
        let statement = cql_lite::parse(&format!("INSERT INTO t (v) VALUES ({text}\n)"));
        let values = match &statement {
            Ok(Statement::Insert(insert))
                if let InsertSource::Values { values, .. } = &insert.source =>
            {
                values.clone()
            }
            _ => Vec::new(),
        };
        let [term] = values.as_slice() else {
            return Err(Error::invalid("it is not a CQL expression"));
        };
        let schema = Schema::new();
        let meter = Meter::unlimited();
        let mut compiler = TermCompiler::new(&schema, "", "", Dialect::default(), &meter);
        compiler.arithmetic = ArithmeticMode::Checked;
        let ty = match ty {
            Some(ty) => ty.clone(),
            None => compiler.describe_argument(term)?.inferred_type().ok_or_else(|| {
                Error::invalid("its type is unknown; put a type in parentheses before it")
            })?,
        };
        let term = compiler.compile(term, &Receiver::new(name, ty.clone()))?;
        Ok(Expression { term, ty })
    }

    /// Returns the type of the result.
    pub fn ty(&self) -> &CqlType {
        &self.ty
    }

    /// Returns the result for `arguments`, which are in the order of the markers. `now` is in
    /// microseconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Fails if a function does, or on an overflow.
    pub fn evaluate<'a>(
        &self,
        arguments: impl IntoIterator<Item = Option<&'a [u8]>>,
        now: i64,
        random: &dyn Random,
    ) -> Result<Option<Vec<u8>>> {
        let mut bindings = Bindings::EMPTY;
        for argument in arguments {
            bindings.push(argument.map_or(BoundValue::Null, BoundValue::Bytes));
        }
        let meter = Meter::unlimited();
        let environment = Environment::new(&bindings, now, random, &meter);
        Ok(self.term.evaluate(&environment)?.bytes().map(<[u8]>::to_vec))
    }
}
