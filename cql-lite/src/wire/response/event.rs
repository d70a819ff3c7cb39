//! Events (§4.2.6) and schema changes, which are both events and results (§4.2.5.5).

use std::net::SocketAddr;

use helenus_platform::codec::{Put, Reader};

use crate::wire::error::{Result, WireError};
use crate::wire::notation::{PutNotation, ReadNotation};
use crate::wire::version::ProtocolVersion;

macro_rules! named {
    ($(#[$head:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $text:literal;)* }) => {
        $(#[$head])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$doc])* $variant,)*
        }

        impl $name {
            /// Returns the wire name.
            pub fn name(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)*
                }
            }

            /// Parses a wire name.
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($text => Some($name::$variant),)*
                    _ => None,
                }
            }

            fn read(reader: &mut Reader<'_>) -> Result<Self> {
                let name = reader.string()?;
                Self::from_name(name).ok_or_else(|| {
                    WireError::malformed(format!("unknown {} {name}", stringify!($name)))
                })
            }
        }
    };
}

named! {
    /// An event type that clients can register for.
    EventKind {
        /// A node joined, left or moved.
        TopologyChange = "TOPOLOGY_CHANGE";
        /// A node went up or down.
        StatusChange = "STATUS_CHANGE";
        /// The schema changed.
        SchemaChange = "SCHEMA_CHANGE";
    }
}

named! {
    /// The type of a topology change.
    TopologyChangeKind {
        /// A node joined.
        NewNode = "NEW_NODE";
        /// A node left.
        RemovedNode = "REMOVED_NODE";
        /// A node's tokens changed.
        MovedNode = "MOVED_NODE";
    }
}

named! {
    /// The type of a node status change.
    StatusChangeKind {
        /// The node accepts client connections.
        Up = "UP";
        /// The node no longer accepts client connections.
        Down = "DOWN";
    }
}

named! {
    /// The type of a schema change.
    SchemaChangeKind {
        /// The object was created.
        Created = "CREATED";
        /// The object was altered.
        Updated = "UPDATED";
        /// The object was dropped.
        Dropped = "DROPPED";
    }
}

named! {
    /// The type of the changed schema object. Indexes and views count as tables.
    SchemaTarget {
        /// A keyspace.
        Keyspace = "KEYSPACE";
        /// A table, materialized view or index.
        Table = "TABLE";
        /// A user-defined type.
        Type = "TYPE";
        /// A function.
        Function = "FUNCTION";
        /// An aggregate.
        Aggregate = "AGGREGATE";
    }
}

/// A notification that the server pushes to registered clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A topology change, with the node's client address.
    Topology(TopologyChangeKind, SocketAddr),
    /// A status change, with the node's client address.
    Status(StatusChangeKind, SocketAddr),
    /// The schema changed.
    Schema(SchemaChange),
}

/// A change to one schema object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchemaChange {
    /// The type of the change.
    pub change: SchemaChangeKind,
    /// The type of the object.
    pub target: SchemaTarget,
    /// The object's keyspace.
    pub keyspace: String,
    /// The object's name; empty for a keyspace.
    pub name: String,
    /// The argument types of a function or aggregate.
    pub arguments: Vec<String>,
}

impl SchemaChange {
    /// Creates a keyspace change.
    pub fn keyspace(change: SchemaChangeKind, keyspace: impl Into<String>) -> Self {
        SchemaChange {
            change,
            target: SchemaTarget::Keyspace,
            keyspace: keyspace.into(),
            name: String::new(),
            arguments: Vec::new(),
        }
    }

    /// Creates a table or type change.
    pub fn object(
        change: SchemaChangeKind,
        target: SchemaTarget,
        keyspace: impl Into<String>,
        name: impl Into<String>,
    ) -> Self {
        SchemaChange { target, name: name.into(), ..SchemaChange::keyspace(change, keyspace) }
    }

    /// Appends the encoded change. Version 3 has no functions, so their changes are sent as
    /// keyspace updates.
    pub fn put(&self, version: ProtocolVersion, out: &mut impl Put) {
        let is_routine = matches!(self.target, SchemaTarget::Function | SchemaTarget::Aggregate);
        if is_routine && version < ProtocolVersion::V4 {
            out.put_string(SchemaChangeKind::Updated.name());
            out.put_string(SchemaTarget::Keyspace.name());
            out.put_string(&self.keyspace);
            return;
        }
        out.put_string(self.change.name());
        out.put_string(self.target.name());
        out.put_string(&self.keyspace);
        if self.target != SchemaTarget::Keyspace {
            out.put_string(&self.name);
        }
        if is_routine {
            out.put_string_list(&self.arguments);
        }
    }

    /// Decodes a change.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self> {
        let change = SchemaChangeKind::read(reader)?;
        let target = SchemaTarget::read(reader)?;
        let keyspace = reader.string()?.to_owned();
        let name = match target {
            SchemaTarget::Keyspace => String::new(),
            _ => reader.string()?.to_owned(),
        };
        let arguments = match target {
            SchemaTarget::Function | SchemaTarget::Aggregate => reader.string_list()?,
            _ => Vec::new(),
        };
        Ok(SchemaChange { change, target, keyspace, name, arguments })
    }
}

impl Event {
    /// Returns the event type that clients register for.
    pub fn kind(&self) -> EventKind {
        match self {
            Event::Topology(..) => EventKind::TopologyChange,
            Event::Status(..) => EventKind::StatusChange,
            Event::Schema(_) => EventKind::SchemaChange,
        }
    }

    /// Appends the body of an EVENT.
    pub fn put(&self, version: ProtocolVersion, out: &mut impl Put) {
        out.put_string(self.kind().name());
        match self {
            Event::Topology(change, address) => {
                out.put_string(change.name());
                out.put_inet(*address);
            }
            Event::Status(change, address) => {
                out.put_string(change.name());
                out.put_inet(*address);
            }
            Event::Schema(change) => change.put(version, out),
        }
    }

    /// Reads the body of an EVENT.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self> {
        Ok(match EventKind::read(reader)? {
            EventKind::TopologyChange => {
                Event::Topology(TopologyChangeKind::read(reader)?, reader.inet()?)
            }
            EventKind::StatusChange => {
                Event::Status(StatusChangeKind::read(reader)?, reader.inet()?)
            }
            EventKind::SchemaChange => Event::Schema(SchemaChange::read(reader)?),
        })
    }
}
