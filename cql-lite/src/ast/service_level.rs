//! Service levels. Their names follow the rules for role names.

use super::{Drop, Identifier, Literal, RoleName};

/// A statement on service levels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceLevelStatement {
    /// `CREATE SERVICE LEVEL`
    Create {
        /// `IF NOT EXISTS`
        if_not_exists: bool,
        /// The level.
        name: RoleName,
        /// The `WITH` clause.
        options: Vec<ServiceLevelOption>,
    },
    /// `ALTER SERVICE LEVEL`
    Alter {
        /// The level.
        name: RoleName,
        /// The `WITH` clause.
        options: Vec<ServiceLevelOption>,
    },
    /// `DROP SERVICE LEVEL`
    Drop(Drop<RoleName>),
    /// `ATTACH SERVICE LEVEL name TO role`
    Attach {
        /// The level.
        name: RoleName,
        /// The role.
        role: RoleName,
    },
    /// `DETACH SERVICE LEVEL FROM role`
    Detach(RoleName),
    /// `LIST SERVICE LEVEL name`, or `LIST ALL SERVICE LEVELS`
    List(Option<RoleName>),
    /// `LIST ATTACHED SERVICE LEVEL OF role`, or `LIST ALL ATTACHED SERVICE LEVELS`
    ListAttached(Option<RoleName>),
    /// `LIST EFFECTIVE SERVICE LEVEL OF role`
    ListEffective(RoleName),
}

/// `name = value`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceLevelOption {
    /// The option's name.
    pub name: Identifier,
    /// `None` for `null`. Only the text is significant: `1` and `'1'` are equivalent.
    pub value: Option<Literal>,
}
