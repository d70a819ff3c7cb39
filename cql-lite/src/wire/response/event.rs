//! Events (§4.2.6) and schema changes, which are both events and results (§4.2.5.5).
//!
//! The protocol identifies their kinds by name, and never sends the numeric codes.

use std::net::SocketAddr;

use helenus_platform::codec::{Put, Reader};

use crate::wire::consistency::coded;
use crate::wire::error::Result;
use crate::wire::notation::{PutNotation, ReadNotation, read_name};
use crate::wire::version::ProtocolVersion;

coded! {
    /// An event type that clients can register for.
    EventKind: u8 {
        /// A node joined, left or moved.
        TopologyChange = 0, "TOPOLOGY_CHANGE";
        /// A node went up or down.
        StatusChange = 1, "STATUS_CHANGE";
        /// The schema changed.
        SchemaChange = 2, "SCHEMA_CHANGE";
    }
}

coded! {
    /// The type of a topology change.
    TopologyChangeKind: u8 {
        /// A node joined.
        NewNode = 0, "NEW_NODE";
        /// A node left.
        RemovedNode = 1, "REMOVED_NODE";
        /// A node's tokens changed.
        MovedNode = 2, "MOVED_NODE";
    }
}

coded! {
    /// The type of a node status change.
    StatusChangeKind: u8 {
        /// The node accepts client connections.
        Up = 0, "UP";
        /// The node no longer accepts client connections.
        Down = 1, "DOWN";
    }
}

coded! {
    /// The type of a schema change.
    SchemaChangeKind: u8 {
        /// The object was created.
        Created = 0, "CREATED";
        /// The object was altered.
        Updated = 1, "UPDATED";
        /// The object was dropped.
        Dropped = 2, "DROPPED";
    }
}

coded! {
    /// The type of the changed schema object. Indexes and views count as tables.
    SchemaTarget: u8 {
        /// A keyspace.
        Keyspace = 0, "KEYSPACE";
        /// A table, materialized view or index.
        Table = 1, "TABLE";
        /// A user-defined type.
        Type = 2, "TYPE";
        /// A function.
        Function = 3, "FUNCTION";
        /// An aggregate.
        Aggregate = 4, "AGGREGATE";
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
        let change = read_name(reader, "SchemaChangeKind", SchemaChangeKind::from_name)?;
        let target = read_name(reader, "SchemaTarget", SchemaTarget::from_name)?;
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
        Ok(match read_name(reader, "EventKind", EventKind::from_name)? {
            EventKind::TopologyChange => Event::Topology(
                read_name(reader, "TopologyChangeKind", TopologyChangeKind::from_name)?,
                reader.inet()?,
            ),
            EventKind::StatusChange => Event::Status(
                read_name(reader, "StatusChangeKind", StatusChangeKind::from_name)?,
                reader.inet()?,
            ),
            EventKind::SchemaChange => Event::Schema(SchemaChange::read(reader)?),
        })
    }
}
