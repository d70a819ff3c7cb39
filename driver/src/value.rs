//! CQL values that have no equivalent in the standard library.

use std::cmp::Ordering;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use uuid::Uuid;

/// A value to bind that may leave its column unchanged, whereas `None` deletes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MaybeUnset<T> {
    /// Leaves the column unchanged.
    #[default]
    Unset,
    /// Writes the value.
    Set(T),
}

impl<T> MaybeUnset<T> {
    /// Converts `None` to [`Self::Unset`].
    pub fn from_option(value: Option<T>) -> Self {
        value.map_or(Self::Unset, Self::Set)
    }
}

/// The value of a `counter`, or an increment. An `i64` works too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Counter(pub i64);

/// A `date`, in days. 1970-01-01 is 2<sup>31</sup>.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CqlDate(pub u32);

/// A `time`, in nanoseconds since midnight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CqlTime(pub i64);

/// A `timestamp`, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CqlTimestamp(pub i64);

/// A `duration`. Its parts must not have opposite signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CqlDuration {
    /// Calendar months.
    pub months: i32,
    /// Calendar days.
    pub days: i32,
    /// The rest.
    pub nanoseconds: i64,
}

/// A `timeuuid`. Unlike a [`Uuid`], it sorts by time, as the database does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CqlTimeuuid(pub Uuid);

impl CqlTimeuuid {
    /// Like [`Uuid::from_u128`].
    #[must_use]
    pub fn from_u128(bits: u128) -> Self {
        Self(Uuid::from_u128(bits))
    }

    /// Cassandra compares the time, and then the other bytes as signed numbers.
    fn sort_key(&self) -> impl Ord {
        let (low, middle, high, rest) = self.0.as_fields();
        (high & 0x0fff, middle, low, rest.map(u8::cast_signed), self.0.get_version_num())
    }
}

impl Ord for CqlTimeuuid {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for CqlTimeuuid {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl From<Uuid> for CqlTimeuuid {
    fn from(uuid: Uuid) -> Self {
        Self(uuid)
    }
}

impl From<CqlTimeuuid> for Uuid {
    fn from(timeuuid: CqlTimeuuid) -> Self {
        timeuuid.0
    }
}

impl FromStr for CqlTimeuuid {
    type Err = uuid::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

impl fmt::Display for CqlTimeuuid {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// A `varint` of any size. An `i128` works for smaller ones.
///
/// It keeps its bytes as given and compares by them, because they identify a partition.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CqlVarint(Vec<u8>);

impl CqlVarint {
    /// Takes a number in big-endian two's complement.
    #[must_use]
    pub fn from_signed_bytes_be(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// Returns the number in big-endian two's complement.
    #[must_use]
    pub fn as_signed_bytes_be_slice(&self) -> &[u8] {
        &self.0
    }

    /// Returns the number, if it fits.
    #[must_use]
    pub fn to_i128(&self) -> Option<i128> {
        let (first, rest) = self.0.split_first()?;
        let mut number = i128::from(first.cast_signed());
        for &byte in rest {
            number = number.checked_mul(256)? | i128::from(byte);
        }
        Some(number)
    }
}

impl From<i128> for CqlVarint {
    fn from(number: i128) -> Self {
        let sign_bits = number.leading_zeros().max(number.leading_ones());
        let redundant_bytes = (sign_bits as usize - 1) / 8;
        Self(number.to_be_bytes()[redundant_bytes..].to_vec())
    }
}

/// A `decimal` of any size: `unscaled` / 10<sup>`scale`</sup>.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CqlDecimal {
    /// The digits.
    pub unscaled: CqlVarint,
    /// The number of digits after the decimal point.
    pub scale: i32,
}

/// A value of any type, for programs that learn the schema at run time.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the variants have the names of CQL's types")]
pub enum CqlValue {
    Ascii(String),
    BigInt(i64),
    Blob(Vec<u8>),
    Boolean(bool),
    Counter(Counter),
    Date(CqlDate),
    Decimal(CqlDecimal),
    Double(f64),
    Duration(CqlDuration),
    Float(f32),
    Inet(IpAddr),
    Int(i32),
    SmallInt(i16),
    Text(String),
    Time(CqlTime),
    Timestamp(CqlTimestamp),
    Timeuuid(CqlTimeuuid),
    TinyInt(i8),
    Uuid(Uuid),
    Varint(CqlVarint),
    List(Vec<CqlValue>),
    Set(Vec<CqlValue>),
    Map(Vec<(CqlValue, CqlValue)>),
    Tuple(Vec<Option<CqlValue>>),
    Vector(Vec<CqlValue>),
    /// The names and values of the fields.
    UserDefinedType(Vec<(String, Option<CqlValue>)>),
    /// A value of no bytes, such as `blob_as_int(0x)`, which is not null.
    Empty,
}

/// For messages: strings, numbers and ids appear as in CQL, and other values in their debug form.
impl fmt::Display for CqlValue {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ascii(text) | Self::Text(text) => {
                write!(formatter, "'{}'", text.replace('\'', "''"))
            }
            Self::Blob(bytes) => write!(formatter, "0x{}", helenus_platform::codec::hex(bytes)),
            Self::BigInt(value) | Self::Counter(Counter(value)) => value.fmt(formatter),
            Self::Boolean(value) => value.fmt(formatter),
            Self::Double(value) => value.fmt(formatter),
            Self::Float(value) => value.fmt(formatter),
            Self::Inet(value) => value.fmt(formatter),
            Self::Int(value) => value.fmt(formatter),
            Self::SmallInt(value) => value.fmt(formatter),
            Self::Timeuuid(value) => value.fmt(formatter),
            Self::TinyInt(value) => value.fmt(formatter),
            Self::Uuid(value) => value.fmt(formatter),
            other => write!(formatter, "{other:?}"),
        }
    }
}

/// A row with any columns.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Row {
    /// The values, in the order of [`Rows::columns`](crate::Rows::columns).
    pub columns: Vec<Option<CqlValue>>,
}
