//! Service levels.

use std::fmt::{Display, Formatter, Result};

use super::table::write_with_clause;
use super::write_if;
use crate::ast::{ServiceLevelOption, ServiceLevelStatement};

impl Display for ServiceLevelStatement {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Create { if_not_exists, name, options } => {
                f.write_str("CREATE SERVICE LEVEL ")?;
                write_if(f, *if_not_exists, "IF NOT EXISTS ")?;
                name.fmt(f)?;
                write_with_clause(f, options)
            }
            Self::Alter { name, options } => {
                write!(f, "ALTER SERVICE LEVEL {name}")?;
                write_with_clause(f, options)
            }
            Self::Drop(drop) => {
                f.write_str("DROP SERVICE LEVEL ")?;
                write_if(f, drop.if_exists, "IF EXISTS ")?;
                drop.name.fmt(f)
            }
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
