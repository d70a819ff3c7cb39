//! Transactions.

use std::fmt::{Display, Formatter, Result};

use super::{write_if, write_optional, write_separated};
use crate::ast::{OutputValue, Reference, Transaction, TransactionCondition, TransactionOutput};

impl Display for Transaction {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("BEGIN TRANSACTION")?;
        for variable in &self.variables {
            write!(f, " LET {} = ({});", variable.name, variable.select)?;
        }
        if let Some(output) = &self.output {
            write!(f, " {output};")?;
        }
        for (index, branch) in self.branches.iter().enumerate() {
            write_if(f, index > 0, " ELSE")?;
            if let Some(condition) = &branch.condition {
                write!(f, " IF {condition} THEN")?;
            }
            for statement in &branch.statements {
                write!(f, " {statement};")?;
            }
        }
        let is_conditional = self.branches.iter().any(|branch| branch.condition.is_some());
        write_if(f, is_conditional, " END IF")?;
        f.write_str(" COMMIT TRANSACTION")
    }
}

impl Display for TransactionOutput {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            TransactionOutput::Select(select) => select.fmt(f),
            TransactionOutput::Values(values) => {
                f.write_str("SELECT ")?;
                write_separated(f, values, ", ")
            }
        }
    }
}

impl Display for OutputValue {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            OutputValue::Reference(reference) => reference.fmt(f),
            OutputValue::Applied(_) => f.write_str("[applied]"),
        }
    }
}

impl Display for Reference {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        self.variable.fmt(f)?;
        write_optional(f, ".", &self.column)?;
        write_separated(f, &self.path, "")
    }
}

impl Display for TransactionCondition {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            TransactionCondition::Compare { left, operator, right } => {
                write!(f, "{left} {} {right}", operator.symbol())
            }
            TransactionCondition::IsNull(reference) => write!(f, "{reference} IS NULL"),
            TransactionCondition::IsNotNull(reference) => write!(f, "{reference} IS NOT NULL"),
        }
    }
}
