//! Service levels.

use std::fmt::{Display, Formatter, Result};

use super::table::write_with_clause;
use super::{write_existing, write_new};
use crate::ast::{ServiceLevelOption, ServiceLevelStatement};

impl Display for ServiceLevelStatement {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Create { if_not_exists, name, options } => {
                write_new(f, "CREATE SERVICE LEVEL", *if_not_exists, name)?;
                write_with_clause(f, options)
            }
            Self::Alter { name, options } => {
                write!(f, "ALTER SERVICE LEVEL {name}")?;
                write_with_clause(f, options)
            }
            Self::Drop(drop) => write_existing(f, "DROP SERVICE LEVEL", drop.if_exists, &drop.name),
            Self::Attach { name, role } => write!(f, "ATTACH SERVICE LEVEL {name} TO {role}"),
            Self::Detach(role) => write!(f, "DETACH SERVICE LEVEL FROM {role}"),
            Self::List(Some(name)) => write!(f, "LIST SERVICE LEVEL {name}"),
            Self::List(None) => f.write_str("LIST ALL SERVICE LEVELS"),
            Self::ListAttached(Some(role)) => write!(f, "LIST ATTACHED SERVICE LEVEL OF {role}"),
            Self::ListAttached(None) => f.write_str("LIST ALL ATTACHED SERVICE LEVELS"),
            Self::ListEffective(role) => write!(f, "LIST EFFECTIVE SERVICE LEVEL OF {role}"),
        }
    }
}

impl Display for ServiceLevelOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match &self.value {
            Some(value) => write!(f, "{} = {value}", self.name),
            None => write!(f, "{} = null", self.name),
        }
    }
}
