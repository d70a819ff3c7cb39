//! The configuration key table: the name, description, valid range and parser of each key.
//!
//! `config/helenus.toml`, `helenus config`, `--set`, environment variables and
//! `system_views.settings` are all derived from it.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::{
    BackupUrl, Config, DurabilityMode, guardrail_key, memory, policies, security, seed, units,
};
use crate::suggest::edit_distance;

/// A configuration key.
#[derive(Clone, Copy)]
pub struct Key {
    /// `section.name`, or a bare name.
    pub name: &'static str,
    /// A description for operators.
    pub help: &'static str,
    /// The valid values.
    pub range: ValueRange,
    pub(super) set: fn(&mut Config, &str) -> Option<()>,
    pub(super) show: fn(&Config) -> String,
}

/// The valid values of a configuration key.
#[derive(Clone, Copy)]
pub enum ValueRange {
    /// 1 to 255 printable characters.
    Name,
    /// A file or directory path.
    Path,
    /// A file or directory path, or empty.
    OptionalPath,
    /// A password, or empty. Its value is never displayed.
    Secret,
    /// A [`BackupUrl`], or empty.
    BackupUrl,
    /// An HTTP or HTTPS URL without credentials, or empty.
    HttpUrl,
    /// A number from 0 to 1.
    Fraction,
    /// An IP address.
    Address,
    /// An IP address, or empty for the described fallback.
    AddressOr(&'static str),
    /// An IP address or host name, or empty for the described fallback.
    HostOr(&'static str),
    /// A member's address or host id, or empty.
    Member,
    /// An integer in an inclusive range.
    Number(u64, u64),
    /// A byte size in an inclusive range.
    Size(u64, u64),
    /// Bytes per second in an inclusive range.
    Rate(u64, u64),
    /// A duration in an inclusive range.
    Time(Duration, Duration),
    /// `true` or `false`.
    Switch,
    /// One of the listed values.
    Choice(&'static [&'static str]),
    /// A value in the inner range, or `-1` to disable.
    Optional(&'static ValueRange),
    /// A value in the inner range, or `auto`.
    Auto(&'static ValueRange),
    /// A comma-separated list of the described items, possibly empty.
    List(&'static str),
}

impl std::fmt::Display for ValueRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ValueRange::Name => write!(f, "1 to 255 printable characters"),
            ValueRange::Path => write!(f, "a path"),
            ValueRange::OptionalPath => write!(f, "a path, or empty"),
            ValueRange::Secret => write!(f, "a password, or empty"),
            ValueRange::BackupUrl => write!(f, "an absolute path, s3://BUCKET/PREFIX, or empty"),
            ValueRange::HttpUrl => {
                write!(f, "an http:// or https:// URL without credentials, or empty")
            }
            ValueRange::Fraction => write!(f, "a number from 0 to 1"),
            ValueRange::Address => write!(f, "an IP address"),
            ValueRange::AddressOr(description) => {
                write!(f, "an IP address, or empty for {description}")
            }
            ValueRange::HostOr(description) => {
                write!(f, "an IP address or a host name, or empty for {description}")
            }
            ValueRange::Member => {
                write!(f, "an IP address with an optional :port, a host id, or empty")
            }
            ValueRange::Number(min, max) => write!(f, "an integer from {min} to {max}"),
            ValueRange::Size(min, max) => {
                let min = units::format_size(*min);
                let max = units::format_size(*max);
                write!(f, "a size from {min} to {max} (B, KiB, MiB, GiB, TiB)")
            }
            ValueRange::Rate(min, max) => {
                write!(f, "a rate from {} to {}", format_rate(*min), format_rate(*max))
            }
            ValueRange::Time(min, max) => {
                let min = units::format_duration(*min);
                let max = units::format_duration(*max);
                write!(f, "a duration from {min} to {max} (ns, us, ms, s, m, h, d)")
            }
            ValueRange::Switch => write!(f, "true or false"),
            ValueRange::Choice(choices) => write!(f, "one of {}", choices.join(", ")),
            ValueRange::Optional(range) => write!(f, "{range}, or -1 to disable"),
            ValueRange::Auto(range) => write!(f, "{range}, or auto"),
            ValueRange::List(description) => {
                write!(f, "a comma-separated list of {description}, or empty")
            }
        }
    }
}

impl Key {
    /// Looks up a key by name. The error suggests the closest match.
    pub(super) fn by_name(name: &str) -> Result<&'static Key, String> {
        keys().find(|key| key.name == name).ok_or_else(|| {
            let nearest = keys().min_by_key(|key| edit_distance(key.name, name));
            let nearest = nearest.map_or("", |key| key.name);
            format!("unknown key '{name}'; the closest match is '{nearest}'")
        })
    }

    /// Parses `text` and stores the value in `config`.
    pub(super) fn set(&self, config: &mut Config, text: &str) -> Result<(), String> {
        let invalid = || format!("{}: '{text}' is not {}", self.name, self.range);
        (self.set)(config, text).ok_or_else(invalid)
    }

    /// Formats the key's current value in the syntax that `set` accepts.
    #[must_use]
    pub fn format_value(&self, config: &Config) -> String {
        (self.show)(config)
    }

    /// Returns whether `value` is written without quotes in TOML.
    pub(super) fn is_unquoted(&self, value: &str) -> bool {
        match self.range {
            ValueRange::Number(..) | ValueRange::Fraction | ValueRange::Switch => true,
            ValueRange::Optional(range) => matches!(range, ValueRange::Number(..)) || value == "-1",
            _ => false,
        }
    }
}

pub(super) fn number<T: TryFrom<u64>>(text: &str, min: u64, max: u64) -> Option<T> {
    let number = units::parse_number(text).filter(|n| (min..=max).contains(n))?;
    T::try_from(number).ok()
}

pub(super) fn size<T: TryFrom<u64>>(text: &str, min: u64, max: u64) -> Option<T> {
    let bytes = units::parse_size(text).filter(|n| (min..=max).contains(n))?;
    T::try_from(bytes).ok()
}

fn format_rate(bytes_per_second: u64) -> String {
    match bytes_per_second {
        0 => "0".to_owned(),
        bytes => format!("{}/s", units::format_size(bytes)),
    }
}

pub(super) fn name(text: &str) -> Option<String> {
    let is_name = !text.is_empty() && text.len() <= 255 && !text.chars().any(char::is_control);
    is_name.then(|| text.to_string())
}

macro_rules! name {
    ($name:literal, $field:ident, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Name,
            set: |config, text| {
                config.$field = name(text)?;
                Some(())
            },
            show: |config| config.$field.clone(),
        }
    };
}

macro_rules! address {
    ($name:literal, $field:ident, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Address,
            set: |config, text| {
                config.$field = text.parse::<IpAddr>().ok()?;
                Some(())
            },
            show: |config| config.$field.to_string(),
        }
    };
}

macro_rules! number {
    ($name:literal, $field:ident, $min:expr, $max:expr, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Number($min, $max),
            set: |config, text| {
                config.$field = number(text, $min, $max)?;
                Some(())
            },
            show: |config| config.$field.to_string(),
        }
    };
}

macro_rules! switch {
    ($name:literal, $field:ident, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Switch,
            set: |config, text| {
                config.$field = text.parse().ok()?;
                Some(())
            },
            show: |config| config.$field.to_string(),
        }
    };
}

macro_rules! size {
    ($name:literal, $field:ident, $min:expr, $max:expr, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Size($min, $max),
            set: |config, text| {
                config.$field = size(text, $min, $max)?;
                Some(())
            },
            show: |config| units::format_size(config.$field as u64),
        }
    };
}

/// Defines a throughput key. The `/s` suffix is optional.
macro_rules! rate {
    ($name:literal, $field:ident, $min:expr, $max:expr, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Rate($min, $max),
            set: |config, text| {
                config.$field = size(text.strip_suffix("/s").unwrap_or(text), $min, $max)?;
                Some(())
            },
            show: |config| format_rate(config.$field as u64),
        }
    };
}

macro_rules! time {
    ($name:literal, $field:ident, $min:expr, $max:expr, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Time($min, $max),
            set: |config, text| {
                let time = units::parse_duration(text)?;
                config.$field = ($min..=$max).contains(&time).then_some(time)?;
                Some(())
            },
            show: |config| units::format_duration(config.$field),
        }
    };
}

/// Defines a request timeout key, with Cassandra's name, default and lower bound.
macro_rules! request_timeout {
    ($name:literal, $field:ident, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Time(Duration::from_millis(10), HOUR),
            set: |config, text| {
                let time = units::parse_duration(text)?;
                let in_range = (Duration::from_millis(10)..=HOUR).contains(&time);
                config.timeouts.$field = in_range.then_some(time)?;
                Some(())
            },
            show: |config| units::format_duration(config.timeouts.$field),
        }
    };
}

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const HOUR: Duration = Duration::from_secs(3600);

/// Returns all keys, grouped by section.
pub fn keys() -> impl Iterator<Item = &'static Key> {
    NODE_KEYS.iter().chain(security::KEYS).chain(guardrail_key::ALL.iter().copied().flatten())
}

/// All keys outside the security sections and `[guardrails]`.
const NODE_KEYS: &[Key] = &[
    name!(
        "cluster_name",
        cluster_name,
        "Name of the cluster. Must be the same on every node; drivers verify it."
    ),
    Key {
        name: "data_dir",
        help: "Directory for this node's data, commit log and snapshots. Must not be shared. \
            Initialized if empty.",
        range: ValueRange::Path,
        set: |config, text| {
            config.data_dir = PathBuf::from(text);
            (!text.is_empty()).then_some(())
        },
        show: |config| config.data_dir.display().to_string(),
    },
    Key {
        name: "init_dir",
        help: "Directory of *.cql scripts. The node that initializes the cluster runs them once, in \
            name order, before it accepts clients.",
        range: ValueRange::OptionalPath,
        set: |config, text| {
            config.init_dir = (!text.is_empty()).then(|| PathBuf::from(text));
            Some(())
        },
        show: |config| config.init_dir.as_ref().map_or(String::new(), |d| d.display().to_string()),
    },
    name!("data_center", data_center, "Data center of this node, used by drivers for routing."),
    name!("rack", rack, "Rack of this node."),
    number!(
        "worker_threads",
        worker_threads,
        0,
        1024,
        "Number of request threads; 0 means one per core."
    ),
    time!(
        "shutdown_timeout",
        shutdown_timeout,
        Duration::from_millis(100),
        Duration::from_secs(3600),
        "Time allowed for a graceful shutdown. After it, the process exits with code 1, and the \
         next start replays the commit log. No acknowledged write is lost."
    ),
    policies::DISK_FAILURE_POLICY,
    policies::COMMIT_FAILURE_POLICY,
    Key {
        name: "cluster.seeds",
        help: "Nodes to contact at startup. Use the same list on every node; it may include the \
            node itself. A node with an empty data directory joins the seeds' cluster. If \
            there is none and a majority of the seeds is reachable, the seed with the lowest \
            address initializes it. A node without seeds initializes its own cluster, which \
            other nodes join by listing it as a seed.",
        range: ValueRange::List("up to 64 IP addresses or host names, each with an optional :port"),
        set: |config, text| {
            config.seeds = seed::parse_list(text)?;
            Some(())
        },
        show: |config| config.seeds.join(", "),
    },
    time!(
        "cluster.seed_timeout",
        seed_timeout,
        Duration::ZERO,
        HOUR,
        "If not 0, the reachable seed with the lowest address initializes the cluster after this time, \
         without a majority. Seeds can then start one after another, as in Cassandra, but a \
         network partition during the first start can create two clusters."
    ),
    Key {
        name: "cluster.broadcast_address",
        help: "Address advertised to other nodes and drivers. Required behind NAT. A node that \
            listens on 0.0.0.0 defaults to the address of its default route.",
        range: ValueRange::HostOr("the listen addresses"),
        set: |config, text| {
            config.advertise_address = match text {
                "" => None,
                host => Some(seed::is_host(host).then(|| host.to_owned())?),
            };
            Some(())
        },
        show: |config| config.advertise_address.clone().unwrap_or_default(),
    },
    Key {
        name: "cluster.broadcast_rpc_address",
        help: "Address advertised to drivers, with an optional :port, such as a port that a \
            container publishes. The port defaults to listen.native_transport_port.",
        range: ValueRange::HostOr("cluster.broadcast_address"),
        set: |config, text| {
            config.broadcast_rpc_address = match (text, seed::Seed::parse(text, 1)) {
                ("", _) => None,
                (_, Some(seed::Seed::Address(a))) if a.ip().is_unspecified() => return None,
                (_, parsed) => Some(parsed.map(|_| text.to_owned())?),
            };
            Some(())
        },
        show: |config| config.broadcast_rpc_address.clone().unwrap_or_default(),
    },
    Key {
        name: "cluster.internal_client_networks",
        help: "Drivers that connect from these networks are given each node's \
            cluster.broadcast_address instead of its cluster.broadcast_rpc_address. Requires the \
            same listen.native_transport_port on all nodes.",
        range: ValueRange::List("CIDR ranges such as 10.1.0.0/16"),
        set: |config, text| {
            let ranges = text.split(',').map(str::trim).filter(|range| !range.is_empty());
            config.internal_client_networks =
                ranges.map(|range| range.parse().ok()).collect::<Option<_>>()?;
            Some(())
        },
        show: |config| {
            let ranges = config.internal_client_networks.iter().map(ToString::to_string);
            ranges.collect::<Vec<_>>().join(", ")
        },
    },
    time!(
        "cluster.bootstrap_timeout",
        bootstrap_timeout,
        Duration::from_secs(1),
        Duration::from_secs(7 * 24 * 3600),
        "How long a joining or replacement node may be down before its join is aborted, and how \
         long streaming waits for a replica that is down before it uses the other replicas."
    ),
    Key {
        name: "cluster.replace_address",
        help: "The dead member that this node replaces if its data directory is empty. Not \
            needed at that member's own address, and ignored once the node has joined.",
        range: ValueRange::Member,
        set: |config, text| {
            config.replace_address = match text {
                "" => None,
                name => Some(seed::parse_member_name(name)?),
            };
            Some(())
        },
        show: |config| config.replace_address.clone().unwrap_or_default(),
    },
    time!(
        "cluster.replace_delay",
        replace_delay,
        Duration::ZERO,
        HOUR,
        "Time for which no member must be able to reach a node before this node replaces it. \
         Set it above the time that a node needs to restart at another address."
    ),
    number!(
        "cluster.num_tokens",
        num_tokens,
        1,
        super::NUM_TOKENS_MAX as u64,
        "Number of tokens of this node. Its share of the data is proportional to it. Cannot be \
         changed after the first start."
    ),
    number!(
        "cluster.allocate_tokens_for_local_replication_factor",
        allocate_tokens_for_local_replication_factor,
        1,
        super::ALLOCATION_FACTOR_MAX as u64,
        "Replication factor in this node's data center for which its tokens balance ownership. \
         Used only when the node joins."
    ),
    rate!(
        "cluster.stream_throughput",
        stream_throughput,
        0,
        TIB,
        "Maximum inbound streaming rate for topology changes and repair; 0 is unlimited. Lower \
         values leave more capacity for client requests."
    ),
    Key {
        name: "cluster.internode_compression",
        help: "Compress internode traffic with LZ4 if both nodes set this to all. Trades CPU time \
            for bandwidth on slow or expensive links.",
        range: ValueRange::Choice(&["all", "none"]),
        set: |config, text| {
            config.internode_compression = text == "all";
            matches!(text, "all" | "none").then_some(())
        },
        show: |config| if config.internode_compression { "all" } else { "none" }.to_owned(),
    },
    security::CLUSTER_SECRET,
    security::CLUSTER_SECRET_FILE,
    security::CLUSTER_PREVIOUS_SECRET,
    security::CLUSTER_PREVIOUS_SECRET_FILE,
    security::CLUSTER_REQUIRE_SECRET,
    memory::SEND_QUEUE,
    time!(
        "cluster.max_hint_window",
        max_hint_window,
        Duration::ZERO,
        Duration::from_secs(30 * 24 * 3600),
        "How long a node may be down before no more hints are stored for it. Later writes reach \
         it through repair. 0 disables hints."
    ),
    address!(
        "listen.address",
        listen_address,
        "IP address for client connections; 0.0.0.0 listens on all interfaces."
    ),
    number!(
        "listen.native_transport_port",
        cql_port,
        0,
        65_535,
        "Native protocol port; 0 lets the operating system choose a free port."
    ),
    Key {
        name: "listen.internode_address",
        help: "IP address for internode connections. Restrict access to cluster nodes.",
        range: ValueRange::AddressOr("listen.address"),
        set: |config, text| {
            config.internode_address = match text {
                "" => None,
                address => Some(address.parse().ok()?),
            };
            Some(())
        },
        show: |config| config.internode_address.map(|a| a.to_string()).unwrap_or_default(),
    },
    number!(
        "listen.storage_port",
        internode_port,
        0,
        65_535,
        "Port for internode connections; 0 disables it, for a standalone node."
    ),
    request_timeout!(
        "timeouts.read_request_timeout",
        read,
        "How long the coordinator waits for a partition read to reach its consistency level."
    ),
    request_timeout!(
        "timeouts.range_request_timeout",
        range,
        "How long the coordinator waits for a range read to complete."
    ),
    request_timeout!(
        "timeouts.write_request_timeout",
        write,
        "How long the coordinator waits for a write to reach its consistency level. \
         Replicas that miss the deadline are hinted. Abandoned logged batches are \
         replayed after twice this time."
    ),
    request_timeout!(
        "timeouts.counter_write_request_timeout",
        counter_write,
        "How long the coordinator waits for a counter write to complete."
    ),
    request_timeout!(
        "timeouts.truncate_request_timeout",
        truncate,
        "How long TRUNCATE waits to be committed to the metadata log, and then to be \
         applied, including its snapshot, by every live node."
    ),
    Key {
        name: "http.address",
        help: "IP address of the HTTP server.",
        range: ValueRange::AddressOr("listen.address if it is a loopback address, else 127.0.0.1"),
        set: |config, text| {
            config.http_address = match text {
                "" => None,
                address => Some(address.parse().ok()?),
            };
            Some(())
        },
        show: |config| config.http_address.map(|a| a.to_string()).unwrap_or_default(),
    },
    number!(
        "http.port",
        http_port,
        0,
        65_535,
        "Port of the HTTP server (the console, /metrics and /ready); 0 disables it."
    ),
    Key {
        name: "http.console",
        help: "Whether the HTTP server serves the web console.",
        range: ValueRange::Switch,
        set: |config, text| {
            config.http_console = text.parse().ok()?;
            Some(())
        },
        show: |config| config.http_console.to_string(),
    },
    Key {
        name: "http.allowed_hosts",
        help: "Names under which browsers may open the console, besides IP addresses, localhost \
            and the node's advertised name. A name may start with `*.`.",
        range: ValueRange::List("host names"),
        set: |config, text| {
            let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
            let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            let parse = |name: &str| {
                let is_valid = name.strip_prefix("*.").unwrap_or(name).bytes().all(is_name_byte);
                is_valid.then(|| name.to_ascii_lowercase())
            };
            config.http_allowed_hosts = names.map(parse).collect::<Option<_>>()?;
            Some(())
        },
        show: |config| config.http_allowed_hosts.join(","),
    },
    Key {
        name: "commit_log.sync",
        help: "When a write is acknowledged. group: after a sync shared with concurrent writes; \
            survives power loss. periodic: once written to the operating system, with a \
            sync every commit_log.sync_period; survives a process crash but not power loss. \
            batch: after a sync that starts immediately.",
        range: ValueRange::Choice(&["group", "periodic", "batch"]),
        set: |config, text| {
            config.durability = match text {
                "group" => DurabilityMode::Group,
                "periodic" => DurabilityMode::Periodic,
                "batch" => DurabilityMode::Batch,
                _ => return None,
            };
            Some(())
        },
        show: |config| format!("{:?}", config.durability).to_lowercase(),
    },
    time!(
        "commit_log.sync_period",
        sync_period,
        Duration::from_millis(1),
        HOUR,
        "Interval between syncs in periodic mode. Bounds the writes lost on power loss."
    ),
    size!(
        "commit_log.segment_size",
        segment_bytes,
        64 * KIB,
        GIB,
        "Size of a commit log segment. A mutation is limited to half of this, and to 16 MiB."
    ),
    size!(
        "commit_log.total_space",
        log_bytes_max,
        MIB,
        TIB,
        "Commit log size above which tables with unflushed data in the oldest segments \
         are flushed. Larger values mean fewer flushes but slower crash recovery."
    ),
    switch!(
        "commit_log.skip_corrupt",
        skip_corrupt_log,
        "Start even if the commit log is corrupt or incomplete, skipping unreadable \
         records. This loses acknowledged writes, and each loss is logged. Use it as a \
         last resort, for one start only."
    ),
    memory::MEMTABLE_FLUSH_SIZE,
    memory::MEMTABLE_HEAP_SPACE,
    number!(
        "compaction.concurrent_compactors",
        compaction_threads,
        0,
        64,
        "Number of concurrent compactions; 0 means one per four \
         cores, up to 8."
    ),
    rate!(
        "compaction.throughput",
        compaction_bytes_per_second,
        0,
        TIB,
        "Combined write rate limit for all compactions; 0 is \
         unlimited. Too low a limit slows down reads and fills the disk."
    ),
    memory::FILE_CACHE_SIZE,
    size!(
        "cache.prepared_statements_cache_size",
        prepared_statements_bytes,
        64 * KIB,
        GIB,
        "Size of the prepared statement cache. The least used statements are evicted, and \
         drivers prepare them again."
    ),
    size!(
        "limits.max_frame_size",
        frame_bytes_max,
        64 * KIB,
        256 * MIB,
        "Maximum request size. Larger \
         requests are rejected."
    ),
    size!(
        "limits.max_statement_size",
        statement_bytes_max,
        KIB,
        256 * MIB,
        "Maximum length of a statement, excluding bound values. Longer statements are \
         rejected."
    ),
    size!(
        "limits.max_page_size",
        page_bytes_max,
        4 * KIB,
        128 * MIB,
        "Size at which a page ends even if the client requested more rows. The last row \
         may exceed it."
    ),
    number!(
        "limits.max_concurrent_connections",
        connections_max,
        1,
        1 << 20,
        "Maximum number of client connections. Excess connections are closed."
    ),
    number!(
        "limits.max_concurrent_connections_per_ip",
        connections_per_address_max,
        0,
        1 << 20,
        "Maximum number of client connections per IP address. Excess connections are \
         closed. 0 means only limits.max_concurrent_connections applies."
    ),
    memory::BYTES_IN_FLIGHT,
    size!(
        "limits.bytes_in_flight_per_connection",
        connection_bytes_in_flight_max,
        MIB,
        GIB,
        "Memory for the responses of one connection. Above this, the client waits or \
         receives OVERLOADED, unless it has only one response. Backpressure starts earlier if \
         1 MiB of responses is unread or 4 MiB is held for the commit log."
    ),
    number!(
        "limits.requests",
        requests_max,
        1,
        1 << 20,
        "Maximum number of deferred requests (waiting for the disk, a worker or a lock) \
         across all connections. Above this, each connection is limited to one."
    ),
    number!(
        "limits.requests_per_connection",
        connection_requests_max,
        1,
        32_768,
        "Maximum number of deferred requests per connection. At the limit, the connection \
         pauses until one completes."
    ),
    time!(
        "limits.startup_timeout",
        startup_timeout,
        Duration::from_millis(100),
        HOUR,
        "Clients that do not complete STARTUP and login within this time are disconnected."
    ),
    time!(
        "limits.stall_timeout",
        stall_timeout,
        Duration::from_secs(1),
        HOUR,
        "While limits.bytes_in_flight is exhausted, a client that uses more than its \
         reserved 16 KiB is disconnected if it neither reads a response nor finishes \
         sending a request for this long."
    ),
    number!(
        "disk.fetch_threads",
        fetch_threads,
        1,
        256,
        "Number of threads that read uncached blocks, which bounds concurrent disk reads. \
         Two more pools of the same size read for scans and run long, CPU-bound requests."
    ),
    time!(
        "log.slow_query_log_timeout",
        slow_query_threshold,
        Duration::ZERO,
        HOUR,
        "Requests slower than this are logged, at most ten per ten seconds. Only the \
         statement without its literals and the sizes of its bound values are logged. 0 \
         disables the slow query log."
    ),
    Key {
        name: "tracing.probability",
        help: "Fraction of client requests that are traced. The traces are sent to \
            tracing.otlp_endpoint if that is set, and kept in system_traces otherwise.",
        range: ValueRange::Fraction,
        set: |config, text| {
            config.trace_probability = text.parse().ok().filter(|p| (0.0..=1.0).contains(p))?;
            Some(())
        },
        show: |config| config.trace_probability.to_string(),
    },
    Key {
        name: "tracing.otlp_endpoint",
        help: "Base URL of an OpenTelemetry collector that accepts OTLP over HTTP, such as \
            http://localhost:4318. `helenus serve` sends spans to its path /v1/traces, with the \
            headers in the environment variable OTEL_EXPORTER_OTLP_HEADERS.",
        range: ValueRange::HttpUrl,
        set: |config, text| {
            let location = text.strip_prefix("http://").or(text.strip_prefix("https://"));
            let is_valid = location.is_some_and(|rest| !rest.is_empty() && !rest.contains('@'));
            if !is_valid && !text.is_empty() {
                return None;
            }
            text.clone_into(&mut config.otlp_endpoint);
            Some(())
        },
        show: |config| config.otlp_endpoint.clone(),
    },
    switch!(
        "repair.enabled",
        repair_enabled,
        "Repairs the ranges for which this node is the primary replica, periodically and after a \
         replica has missed writes. If false, run `helenus repair` yourself: tombstones are purged \
         only after a repair."
    ),
    time!(
        "repair.interval",
        repair_interval,
        Duration::from_secs(5),
        Duration::from_secs(365 * 24 * 3600),
        "Maximum time between scheduled repairs of a range. A table with a short gc_grace_seconds \
         is repaired more often: three times per grace period."
    ),
    rate!(
        "repair.throughput",
        repair_throughput,
        MIB,
        TIB,
        "Maximum rate at which this node's scheduled repairs compare and transfer data. Does not \
         limit `helenus repair`."
    ),
    switch!(
        "repair.allow_stale_directory",
        repair_allow_stale_directory,
        "Starts a node whose data directory predates its last recorded repair, such as one \
         restored from a disk image. Deleted data may reappear. Prefer replacing the node."
    ),
    switch!(
        "snapshot.auto_snapshot",
        auto_snapshot,
        "Whether TRUNCATE and DROP first snapshot the affected tables under \
         <data_dir>/snapshots. The space is not freed until \
         `helenus clearsnapshot` is run."
    ),
    Key {
        name: "backup.url",
        help: "Repository for scheduled backups; empty disables them. Use the same value on every \
            node. A directory must be shared by all nodes. S3 credentials, region and endpoint \
            come from the AWS_* environment variables.",
        range: ValueRange::BackupUrl,
        set: |config, text| {
            let is_valid = text.is_empty() || BackupUrl::parse(text).is_ok();
            if !is_valid {
                return None;
            }
            text.clone_into(&mut config.backup_url);
            Some(())
        },
        show: |config| config.backup_url.clone(),
    },
    time!(
        "backup.interval",
        backup_interval,
        Duration::from_secs(1),
        Duration::from_secs(365 * 24 * 3600),
        "Time between the starts of scheduled backups."
    ),
    number!(
        "backup.keep",
        backup_keep,
        1,
        100_000,
        "Number of this cluster's backups, manual ones included, that remain at backup.url \
         after a scheduled backup. Also the default for `helenus backup prune`."
    ),
    rate!(
        "backup.throughput",
        backup_throughput,
        0,
        TIB,
        "Limit on the rate at which this node uploads backups; 0 means unlimited."
    ),
];
