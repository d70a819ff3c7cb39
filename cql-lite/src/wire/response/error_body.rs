//! The ERROR body (§9): a code, a message and code-specific details.
//!
//! As in Cassandra, codes that a protocol version lacks are downgraded. In v3, read and write
//! failures become timeouts and function failures become invalid requests. Before v5, an unknown
//! CAS outcome becomes a timeout.

use std::net::IpAddr;

use helenus_platform::codec::{Put, Reader};

use crate::wire::consistency::{Consistency, WriteType};
use crate::wire::error::{Result, WireError};
use crate::wire::notation::{PutNotation, ReadNotation, read_name};
use crate::wire::version::ProtocolVersion;

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorBody {
    /// The error message, matching Cassandra's where one exists.
    pub message: String,
    /// The error kind, with the details that drivers act on.
    pub kind: ErrorKind,
}

/// The error code and its details.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ErrorKind {
    /// 0x0000: an internal error or node failure.
    Server,
    /// 0x000A: the client violated the protocol.
    Protocol,
    /// 0x0100: authentication failed.
    BadCredentials,
    /// 0x1000: too few replicas are alive.
    Unavailable {
        /// The requested consistency level.
        consistency: Consistency,
        /// Number of replicas required.
        required: i32,
        /// Number of live replicas.
        alive: i32,
    },
    /// 0x1001: the node is overloaded.
    Overloaded,
    /// 0x1002: the node is bootstrapping.
    Bootstrapping,
    /// 0x1003: a truncation failed.
    Truncate,
    /// 0x1100: too few replicas acknowledged a write in time.
    WriteTimeout {
        /// Responses received and required.
        counts: ResponseCounts,
        /// The type of the write.
        write_type: WriteType,
        /// Number of contended Paxos rounds, for conditional writes (v5).
        contentions: Option<u16>,
    },
    /// 0x1200: too few replicas responded to a read in time.
    ReadTimeout {
        /// Responses received and required.
        counts: ResponseCounts,
        /// Whether the replica queried for data responded.
        data_present: bool,
    },
    /// 0x1300: a read failed on replicas (v4 and later).
    ReadFailure {
        /// Responses received and required.
        counts: ResponseCounts,
        /// The failed replicas.
        failures: Failures,
        /// Whether the replica queried for data responded.
        data_present: bool,
    },
    /// 0x1400: a function failed (v4 and later).
    FunctionFailure {
        /// The function's keyspace.
        keyspace: String,
        /// The function's name.
        function: String,
        /// The function's argument types.
        arguments: Vec<String>,
    },
    /// 0x1500: a write failed on replicas (v4 and later).
    WriteFailure {
        /// Responses received and required.
        counts: ResponseCounts,
        /// The failed replicas.
        failures: Failures,
        /// The type of the write.
        write_type: WriteType,
    },
    /// 0x1600: change data capture is out of space (v4 and later).
    CdcWriteFailure,
    /// 0x1700: the outcome of a conditional write is unknown (v5).
    CasWriteUnknown {
        /// Responses received and required.
        counts: ResponseCounts,
    },
    /// 0x2000: the statement has a syntax error.
    Syntax,
    /// 0x2100: the user lacks the required permission.
    Unauthorized,
    /// 0x2200: the statement is syntactically correct but invalid.
    Invalid,
    /// 0x2300: the statement has invalid configuration options.
    Config,
    /// 0x2400: the keyspace or table already exists.
    AlreadyExists {
        /// The keyspace name.
        keyspace: String,
        /// The table name; empty for a keyspace.
        table: String,
    },
    /// 0x2500: the prepared statement id is unknown.
    Unprepared {
        /// The unknown id.
        id: Vec<u8>,
    },
}

/// The replica responses received and required for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResponseCounts {
    /// The requested consistency level.
    pub consistency: Consistency,
    /// Number of responses received.
    pub received: i32,
    /// Number of responses required by the consistency level.
    pub block_for: i32,
}

/// The replicas that failed. Before v5, only their number is transmitted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Failures {
    /// Number of failed replicas.
    pub count: i32,
    /// Each replica's address and [`failure_reason`]. Empty when decoded from v4.
    pub reasons: Vec<(IpAddr, u16)>,
}

/// Replica failure reason codes (v5).
pub mod failure_reason {
    /// An unspecified failure.
    pub const UNKNOWN: u16 = 0;
    /// A read exceeded the tombstone limit.
    pub const READ_TOO_MANY_TOMBSTONES: u16 = 1;
    /// The replica timed out.
    pub const TIMEOUT: u16 = 2;
    /// The replica's schema is incompatible.
    pub const INCOMPATIBLE_SCHEMA: u16 = 3;
    /// A read result exceeded the size limit.
    pub const READ_SIZE: u16 = 4;
}

impl ErrorBody {
    const HINT_START: &str = " (Hint: ";

    /// Creates an error.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        ErrorBody { message: message.into(), kind }
    }

    /// Appends a suggested correction to the message. It stays on the same line, because the `.*` of
    /// a client's regular expression does not match a line break.
    pub fn push_hint(&mut self, hint: &str) {
        self.message.extend([Self::HINT_START, &hint.replace('\n', " "), ")"]);
    }

    /// Returns the original message, and the text that [`ErrorBody::push_hint`] appended to it.
    pub fn split_hint(&self) -> (&str, Option<&str>) {
        match self.message.strip_suffix(')').and_then(|text| text.rsplit_once(Self::HINT_START)) {
            Some((message, hint)) => (message, Some(hint)),
            None => (&self.message, None),
        }
    }

    /// Creates a server error (0x0000).
    pub fn server(message: impl Into<String>) -> Self {
        ErrorBody::new(ErrorKind::Server, message)
    }

    /// Creates a protocol error (0x000A).
    pub fn protocol(message: impl Into<String>) -> Self {
        ErrorBody::new(ErrorKind::Protocol, message)
    }

    /// Creates an invalid request error (0x2200).
    pub fn invalid(message: impl Into<String>) -> Self {
        ErrorBody::new(ErrorKind::Invalid, message)
    }

    /// Appends the encoded body, downgrading the kind if `version` lacks it.
    pub fn put(&self, version: ProtocolVersion, out: &mut impl Put) {
        let downgraded = self.kind.downgrade(version);
        let kind = downgraded.as_ref().unwrap_or(&self.kind);
        out.put_u32_be(kind.code());
        out.put_string(&self.message);
        kind.put_details(version, out);
    }

    /// Decodes an ERROR body.
    pub fn read(reader: &mut Reader<'_>, version: ProtocolVersion) -> Result<Self> {
        let code = reader.u32_be()?;
        let message = reader.string()?.to_owned();
        Ok(ErrorBody { message, kind: ErrorKind::read(reader, version, code)? })
    }
}

impl ErrorKind {
    /// Returns the wire code.
    pub fn code(&self) -> u32 {
        match self {
            ErrorKind::Server => 0x0000,
            ErrorKind::Protocol => 0x000A,
            ErrorKind::BadCredentials => 0x0100,
            ErrorKind::Unavailable { .. } => 0x1000,
            ErrorKind::Overloaded => 0x1001,
            ErrorKind::Bootstrapping => 0x1002,
            ErrorKind::Truncate => 0x1003,
            ErrorKind::WriteTimeout { .. } => 0x1100,
            ErrorKind::ReadTimeout { .. } => 0x1200,
            ErrorKind::ReadFailure { .. } => 0x1300,
            ErrorKind::FunctionFailure { .. } => 0x1400,
            ErrorKind::WriteFailure { .. } => 0x1500,
            ErrorKind::CdcWriteFailure => 0x1600,
            ErrorKind::CasWriteUnknown { .. } => 0x1700,
            ErrorKind::Syntax => 0x2000,
            ErrorKind::Unauthorized => 0x2100,
            ErrorKind::Invalid => 0x2200,
            ErrorKind::Config => 0x2300,
            ErrorKind::AlreadyExists { .. } => 0x2400,
            ErrorKind::Unprepared { .. } => 0x2500,
        }
    }

    /// Returns the substitute for this kind, or `None` if `version` supports it.
    fn downgrade(&self, version: ProtocolVersion) -> Option<ErrorKind> {
        let v3 = version < ProtocolVersion::V4;
        match *self {
            ErrorKind::CasWriteUnknown { counts } if version < ProtocolVersion::V5 => {
                let write_type = WriteType::Cas;
                Some(ErrorKind::WriteTimeout { counts, write_type, contentions: None })
            }
            ErrorKind::WriteFailure { counts, write_type, .. } if v3 => {
                Some(ErrorKind::WriteTimeout { counts, write_type, contentions: None })
            }
            ErrorKind::ReadFailure { counts, data_present, .. } if v3 => {
                Some(ErrorKind::ReadTimeout { counts, data_present })
            }
            ErrorKind::FunctionFailure { .. } | ErrorKind::CdcWriteFailure if v3 => {
                Some(ErrorKind::Invalid)
            }
            _ => None,
        }
    }

    fn put_details(&self, version: ProtocolVersion, out: &mut impl Put) {
        match self {
            ErrorKind::Unavailable { consistency, required, alive } => {
                out.put_u16_be(consistency.code());
                out.put_i32_be(*required);
                out.put_i32_be(*alive);
            }
            ErrorKind::WriteTimeout { counts, write_type, contentions } => {
                counts.put(out);
                out.put_string(write_type.name());
                if version >= ProtocolVersion::V5 && *write_type == WriteType::Cas {
                    out.put_u16_be(contentions.unwrap_or(0));
                }
            }
            ErrorKind::ReadTimeout { counts, data_present } => {
                counts.put(out);
                out.put_u8((*data_present).into());
            }
            ErrorKind::ReadFailure { counts, failures, data_present } => {
                counts.put(out);
                failures.put(version, out);
                out.put_u8((*data_present).into());
            }
            ErrorKind::WriteFailure { counts, failures, write_type } => {
                counts.put(out);
                failures.put(version, out);
                out.put_string(write_type.name());
            }
            ErrorKind::FunctionFailure { keyspace, function, arguments } => {
                out.put_string(keyspace);
                out.put_string(function);
                out.put_string_list(arguments);
            }
            ErrorKind::CasWriteUnknown { counts } => counts.put(out),
            ErrorKind::AlreadyExists { keyspace, table } => {
                out.put_string(keyspace);
                out.put_string(table);
            }
            ErrorKind::Unprepared { id } => out.put_short_bytes(id),
            _ => {}
        }
    }

    fn read(reader: &mut Reader<'_>, version: ProtocolVersion, code: u32) -> Result<Self> {
        Ok(match code {
            0x1000 => ErrorKind::Unavailable {
                consistency: Consistency::decode(reader.u16_be()?)?,
                required: reader.i32_be()?,
                alive: reader.i32_be()?,
            },
            0x1100 => {
                let counts = ResponseCounts::read(reader)?;
                let write_type = read_name(reader, "write type", WriteType::from_name)?;
                let has_contentions =
                    version >= ProtocolVersion::V5 && write_type == WriteType::Cas;
                let contentions = if has_contentions { Some(reader.u16_be()?) } else { None };
                ErrorKind::WriteTimeout { counts, write_type, contentions }
            }
            0x1200 => ErrorKind::ReadTimeout {
                counts: ResponseCounts::read(reader)?,
                data_present: reader.u8()? != 0,
            },
            0x1300 => ErrorKind::ReadFailure {
                counts: ResponseCounts::read(reader)?,
                failures: Failures::read(reader, version)?,
                data_present: reader.u8()? != 0,
            },
            0x1400 => ErrorKind::FunctionFailure {
                keyspace: reader.string()?.to_owned(),
                function: reader.string()?.to_owned(),
                arguments: reader.string_list()?,
            },
            0x1500 => ErrorKind::WriteFailure {
                counts: ResponseCounts::read(reader)?,
                failures: Failures::read(reader, version)?,
                write_type: read_name(reader, "write type", WriteType::from_name)?,
            },
            0x1700 => ErrorKind::CasWriteUnknown { counts: ResponseCounts::read(reader)? },
            0x2400 => ErrorKind::AlreadyExists {
                keyspace: reader.string()?.to_owned(),
                table: reader.string()?.to_owned(),
            },
            0x2500 => ErrorKind::Unprepared { id: reader.short_bytes()?.to_vec() },
            code => ErrorKind::from_plain_code(code)
                .ok_or_else(|| WireError::malformed(format!("unknown error code {code:#06x}")))?,
        })
    }

    /// Decodes the kinds that have no details.
    fn from_plain_code(code: u32) -> Option<Self> {
        [
            ErrorKind::Server,
            ErrorKind::Protocol,
            ErrorKind::BadCredentials,
            ErrorKind::Overloaded,
            ErrorKind::Bootstrapping,
            ErrorKind::Truncate,
            ErrorKind::CdcWriteFailure,
            ErrorKind::Syntax,
            ErrorKind::Unauthorized,
            ErrorKind::Invalid,
            ErrorKind::Config,
        ]
        .into_iter()
        .find(|kind| kind.code() == code)
    }
}

impl ResponseCounts {
    fn put(&self, out: &mut impl Put) {
        out.put_u16_be(self.consistency.code());
        out.put_i32_be(self.received);
        out.put_i32_be(self.block_for);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self> {
        Ok(ResponseCounts {
            consistency: Consistency::decode(reader.u16_be()?)?,
            received: reader.i32_be()?,
            block_for: reader.i32_be()?,
        })
    }
}

impl Failures {
    fn put(&self, version: ProtocolVersion, out: &mut impl Put) {
        if version < ProtocolVersion::V5 {
            out.put_i32_be(self.count);
            return;
        }
        out.put_i32_be(self.reasons.len() as i32);
        for (address, reason) in &self.reasons {
            out.put_inet_address(*address);
            out.put_u16_be(*reason);
        }
    }

    fn read(reader: &mut Reader<'_>, version: ProtocolVersion) -> Result<Self> {
        let count = reader.i32_be()?;
        let mut reasons = Vec::new();
        if version >= ProtocolVersion::V5 {
            for _ in 0..count {
                reasons.push((reader.inet_address()?, reader.u16_be()?));
            }
        }
        Ok(Failures { count, reasons })
    }
}
