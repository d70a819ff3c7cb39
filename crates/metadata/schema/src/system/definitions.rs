//! System table definitions. They match Cassandra 5.0, because drivers depend on column names and
//! types.
//!
//! Each table is one string: `keyspace.name (partition key) (clustering key) other columns`. A
//! column is a name and a type. Its position determines its id, so only append new columns.

/// The system keyspaces and whether each is virtual, in id order starting at 1.
pub(super) const KEYSPACES: &[(&str, bool)] = &[
    ("system", false),
    ("system_schema", false),
    ("system_auth", false),
    ("system_distributed", false),
    ("system_traces", false),
    ("system_virtual_schema", true),
    ("system_views", true),
];

/// Columns shared by `system_schema.tables` and `system_schema.views`.
const OPTION_COLUMNS: &str = "additional_write_policy text, allow_auto_snapshot boolean, \
    bloom_filter_fp_chance double, caching frozen<map<text,text>>, cdc boolean, comment text, \
    compaction frozen<map<text,text>>, compression frozen<map<text,text>>, \
    crc_check_chance double, dclocal_read_repair_chance double, default_time_to_live int, \
    extensions frozen<map<text,blob>>, gc_grace_seconds int, id uuid, \
    incremental_backups boolean, max_index_interval int, memtable text, \
    memtable_flush_period_in_ms int, min_index_interval int, read_repair text, \
    read_repair_chance double, speculative_retry text";

/// Columns shared by the latency tables.
const LATENCY_COLUMNS: &str = "count bigint, max_ms double, p50th_ms double, p99th_ms double, \
    per_second double";

/// Expands to [`LATENCY_COLUMNS`] in a definition.
const LATENCY_PLACEHOLDER: &str = "$LATENCY";

/// Expands to [`OPTION_COLUMNS`] in a definition.
const OPTIONS_PLACEHOLDER: &str = "$OPTIONS";

/// The tables in id order, starting at 1. Append only.
const TABLES: &[&str] = &[
    "system.local (key text) () bootstrapped text, broadcast_address inet, broadcast_port int, \
     cluster_name text, cql_version text, data_center text, gossip_generation int, host_id uuid, \
     listen_address inet, listen_port int, native_protocol_version text, partitioner text, \
     rack text, release_version text, rpc_address inet, rpc_port int, schema_version uuid, \
     tokens set<text>, truncated_at map<uuid,blob>",
    "system.peers (peer inet) () data_center text, host_id uuid, preferred_ip inet, rack text, \
     release_version text, rpc_address inet, schema_version uuid, tokens set<text>",
    "system.peers_v2 (peer inet) (peer_port int) data_center text, host_id uuid, \
     native_address inet, native_port int, preferred_ip inet, preferred_port int, rack text, \
     release_version text, schema_version uuid, tokens set<text>",
    "system.peer_events (peer inet) () hints_dropped map<timeuuid,int>",
    "system.peer_events_v2 (peer inet) (peer_port int) hints_dropped map<timeuuid,int>",
    "system.IndexInfo (table_name text) (index_name text) value blob",
    "system.available_ranges_v2 (keyspace_name text) () full_ranges set<blob>, \
     transient_ranges set<blob>",
    "system.batches (id timeuuid) () mutations list<blob>, version int",
    "system.built_views (keyspace_name text) (view_name text) status_replicated boolean",
    "system.compaction_history (id timeuuid) () bytes_in bigint, bytes_out bigint, \
     columnfamily_name text, compacted_at timestamp, compaction_properties \
     frozen<map<text,text>>, keyspace_name text, rows_merged map<int,bigint>",
    "system.paxos (row_key blob) (cf_id uuid) in_progress_ballot timeuuid, \
     in_progress_read_ballot timeuuid, most_recent_commit blob, most_recent_commit_at timeuuid, \
     most_recent_commit_version int, proposal blob, proposal_ballot timeuuid, \
     proposal_version int",
    "system.prepared_statements (prepared_id blob) () logged_keyspace text, query_string text",
    "system.repairs (parent_id timeuuid) () cfids set<uuid>, coordinator inet, \
     coordinator_port int, last_update timestamp, participants set<inet>, \
     participants_wp set<text>, ranges set<blob>, repaired_at timestamp, started_at timestamp, \
     state int",
    "system.size_estimates (keyspace_name text) (table_name text, range_start text, \
     range_end text) mean_partition_size bigint, partitions_count bigint",
    "system.sstable_activity_v2 (keyspace_name text, table_name text, id text) () \
     rate_120m double, rate_15m double",
    "system.table_estimates (keyspace_name text) (table_name text, range_type text, \
     range_start text, range_end text) mean_partition_size bigint, partitions_count bigint",
    "system.top_partitions (keyspace_name text) (table_name text, top_type text) \
     last_update timestamp, top frozen<list<frozen<tuple<text,bigint>>>>",
    "system.transferred_ranges_v2 (operation text, keyspace_name text) (peer inet, peer_port int) \
     ranges set<blob>",
    "system.view_builds_in_progress (keyspace_name text) (view_name text, start_token text, \
     end_token text) keys_built bigint, last_token text",
    "system_schema.keyspaces (keyspace_name text) () durable_writes boolean, \
     replication frozen<map<text,text>>",
    "system_schema.tables (keyspace_name text) (table_name text) flags frozen<set<text>>, \
     $OPTIONS",
    "system_schema.columns (keyspace_name text) (table_name text, column_name text) \
     clustering_order text, column_name_bytes blob, kind text, position int, type text",
    "system_schema.column_masks (keyspace_name text) (table_name text, column_name text) \
     function_argument_nulls frozen<list<boolean>>, function_argument_types frozen<list<text>>, \
     function_argument_values frozen<list<text>>, function_keyspace text, function_name text",
    "system_schema.dropped_columns (keyspace_name text) (table_name text, column_name text) \
     dropped_time timestamp, kind text, type text",
    "system_schema.triggers (keyspace_name text) (table_name text, trigger_name text) \
     options frozen<map<text,text>>",
    "system_schema.views (keyspace_name text) (view_name text) base_table_id uuid, \
     base_table_name text, include_all_columns boolean, where_clause text, $OPTIONS",
    "system_schema.indexes (keyspace_name text) (table_name text, index_name text) kind text, \
     options frozen<map<text,text>>",
    "system_schema.types (keyspace_name text) (type_name text) field_names frozen<list<text>>, \
     field_types frozen<list<text>>",
    "system_schema.functions (keyspace_name text) (function_name text, argument_types \
     frozen<list<text>>) argument_names frozen<list<text>>, body text, \
     called_on_null_input boolean, language text, return_type text",
    "system_schema.aggregates (keyspace_name text) (aggregate_name text, argument_types \
     frozen<list<text>>) final_func text, initcond text, return_type text, state_func text, \
     state_type text",
    "system_auth.roles (role text) () can_login boolean, is_superuser boolean, \
     member_of set<text>, salted_hash text",
    "system_auth.role_members (role text) (member text)",
    "system_auth.role_permissions (role text) (resource text) permissions set<text>",
    "system_auth.network_permissions (role text) () dcs frozen<set<text>>",
    "system_distributed.view_build_status (keyspace_name text, view_name text) (host_id uuid) \
     status text",
    "system_traces.sessions (session_id uuid) () client inet, command text, coordinator inet, \
     coordinator_port int, duration int, parameters map<text,text>, request text, \
     started_at timestamp",
    "system_traces.events (session_id uuid) (event_id timeuuid) activity text, source inet, \
     source_elapsed int, source_port int, thread text",
    "system_virtual_schema.keyspaces (keyspace_name text) ()",
    "system_virtual_schema.tables (keyspace_name text) (table_name text) comment text",
    "system_virtual_schema.columns (keyspace_name text) (table_name text, column_name text) \
     clustering_order text, column_name_bytes blob, kind text, position int, type text",
    "system_views.clients (address inet) (port int) connection_stage text, driver_name text, \
     driver_version text, hostname text, protocol_version int, request_count bigint, \
     ssl_cipher_suite text, ssl_enabled boolean, ssl_protocol text, username text, \
     client_options frozen<map<text,text>>, keyspace_name text",
    "system_views.settings (name text) () value text",
    "system_views.system_properties (name text) () value text",
    "system_views.caches (name text) () capacity_bytes bigint, entry_count int, hit_count bigint, \
     hit_ratio double, recent_hit_rate_per_second bigint, recent_request_rate_per_second bigint, \
     request_count bigint, size_bytes bigint",
    "system_views.disk_usage (keyspace_name text, table_name text) () mebibytes bigint",
    "system_views.helenus (name text) () value text",
    "system_views.thread_pools (name text) () active_tasks int, active_tasks_limit int, \
     blocked_tasks bigint, blocked_tasks_all_time bigint, completed_tasks bigint, \
     pending_tasks int",
    "system_views.sstable_tasks (keyspace_name text) (table_name text, task_id timeuuid) \
     completion_ratio double, kind text, progress bigint, sstables int, target_directory text, \
     total bigint, unit text, total_compressed bigint",
    "system_views.tasks (id bigint) () activity text, bytes bigint, completed bigint, \
     description text, elapsed_millis bigint, error text, kind text, started_at timestamp, \
     state text, total bigint, unit text, waiting text",
    "system_views.queries (thread_id text) () queued_micros bigint, running_micros bigint, \
     task text",
    "system_views.max_partition_size (keyspace_name text, table_name text) () mebibytes bigint",
    "system_views.local_read_latency (keyspace_name text, table_name text) () $LATENCY",
    "system_views.local_scan_latency (keyspace_name text, table_name text) () $LATENCY",
    "system_views.local_write_latency (keyspace_name text, table_name text) () $LATENCY",
    "system_views.coordinator_read_latency (keyspace_name text, table_name text) () $LATENCY",
    "system_views.coordinator_scan_latency (keyspace_name text, table_name text) () $LATENCY",
    "system_views.coordinator_write_latency (keyspace_name text, table_name text) () $LATENCY",
    "system_views.gossip_info (address inet) (port int) dc text, dc_version int, disk_usage \
     text, disk_usage_version int, generation int, heartbeat int, host_id text, \
     host_id_version int, hostname text, index_status text, index_status_version int, \
     internal_address_and_port text, internal_address_and_port_version int, internal_ip text, \
     internal_ip_version int, load text, load_version int, native_address_and_port text, \
     native_address_and_port_version int, net_version text, net_version_version int, rack \
     text, rack_version int, release_version text, release_version_version int, \
     removal_coordinator text, removal_coordinator_version int, rpc_address text, \
     rpc_address_version int, rpc_ready text, rpc_ready_version int, schema text, \
     schema_version int, severity text, severity_version int, sstable_versions text, \
     sstable_versions_version int, status text, status_version int, status_with_port text, \
     status_with_port_version int, tokens_version int, x1 text, x10 text, x10_version int, \
     x1_version int, x2 text, x2_version int, x3 text, x3_version int, x4 text, x4_version \
     int, x5 text, x5_version int, x6 text, x6_version int, x7 text, x7_version int, x8 text, \
     x8_version int, x9 text, x9_version int, x_11_padding text, x_11_padding_version int",
    "system_views.sai_column_indexes (keyspace_name text) (index_name text) analyzer text, \
     column_name text, is_building boolean, is_queryable boolean, is_string boolean, \
     table_name text",
    "system_views.indexes (keyspace_name text) (index_name text) column_name text, \
     completion_ratio double, indexed_sstable_count bigint, is_building boolean, \
     is_queryable boolean, per_table_disk_size bigint, per_table_memory_size bigint, \
     sstable_count bigint, table_name text",
    "system_auth.resource_role_permissons_index (resource text) (role text)",
    "system_auth.identity_to_role (identity text) () role text",
    "system_auth.cidr_groups (cidr_group text) () cidrs frozen<set<frozen<tuple<inet,smallint>>>>",
    "system_auth.cidr_permissions (role text) () cidr_groups frozen<set<text>>",
    "system_views.statement_stats (keyspace_name text) (table_name text, id text) calls bigint, \
     errors bigint, max_micros bigint, p50_micros bigint, p95_micros bigint, p99_micros bigint, \
     rows_read bigint, rows_returned bigint, statement text, tombstones bigint, \
     total_micros bigint, trace_id uuid",
    "system_views.schema_comments (object_type text, keyspace_name text) (table_name text, \
     column_name text, udt_name text, field_name text) comment text",
    "system_views.schema_security_labels (object_type text, keyspace_name text) (table_name text, \
     column_name text, udt_name text, field_name text) security_label text",
    "system_views.snapshots (name text) (keyspace_name text, table_name text) \
     created_at timestamp, ephemeral boolean, expires_at timestamp, size_on_disk bigint, \
     true_size bigint",
    "system_views.pending_hints (host_id uuid) () address inet, dc text, files int, \
     newest timestamp, oldest timestamp, port int, rack text, status text",
    "system_views.streaming (id timeuuid) () bytes_received bigint, bytes_sent bigint, \
     bytes_to_receive bigint, bytes_to_send bigint, duration_millis bigint, failure_cause text, \
     files_received bigint, files_sent bigint, files_to_receive bigint, files_to_send bigint, \
     follower boolean, last_updated_at timestamp, operation text, peers frozen<list<text>>, \
     progress_percentage float, status text, status_failure_timestamp timestamp, \
     status_init_timestamp timestamp, status_start_timestamp timestamp, \
     status_success_timestamp timestamp, success_message text",
    "system_views.repairs (id timeuuid) () command_id int, completed boolean, \
     duration_millis bigint, failure_cause text, keyspace_name text, last_updated_at timestamp, \
     options_column_families frozen<set<text>>, options_data_centers frozen<set<text>>, \
     options_force_repair boolean, options_hosts frozen<set<text>>, \
     options_ignore_unreplicated_keyspaces boolean, options_incremental boolean, \
     options_job_threads int, options_optimise_streams boolean, options_parallelism text, \
     options_preview_kind text, options_primary_range boolean, options_pull_repair boolean, \
     options_ranges frozen<set<text>>, options_subrange_repair boolean, options_trace boolean, \
     participants frozen<list<text>>, ranges frozen<list<frozen<list<text>>>>, \
     sessions frozen<set<timeuuid>>, state_failure_timestamp timestamp, \
     state_init_timestamp timestamp, state_prepare_complete_timestamp timestamp, \
     state_prepare_start_timestamp timestamp, state_repair_complete_timestamp timestamp, \
     state_repair_start_timestamp timestamp, state_setup_timestamp timestamp, \
     state_skipped_timestamp timestamp, state_start_timestamp timestamp, \
     state_success_timestamp timestamp, status text, success_message text, \
     table_names frozen<list<text>>, type text, \
     unfiltered_ranges frozen<list<frozen<list<text>>>>",
    "system_views.repair_sessions (id timeuuid) () completed boolean, duration_millis bigint, \
     failure_cause text, jobs frozen<set<uuid>>, keyspace_name text, last_updated_at timestamp, \
     participants frozen<list<text>>, ranges frozen<list<text>>, repair_id timeuuid, \
     state_failure_timestamp timestamp, state_init_timestamp timestamp, \
     state_jobs_start_timestamp timestamp, state_skipped_timestamp timestamp, \
     state_start_timestamp timestamp, state_success_timestamp timestamp, status text, \
     success_message text, table_names frozen<list<text>>",
    "system_views.rows_per_read (keyspace_name text, table_name text) () count bigint, \
     max double, p50th double, p99th double",
    "system_views.tombstones_per_read (keyspace_name text, table_name text) () count bigint, \
     max double, p50th double, p99th double",
    "system_views.max_sstable_size (keyspace_name text, table_name text) () mebibytes bigint",
    "system_views.internode_inbound (address inet, port int) (dc text, rack text) \
     corrupt_frames_recovered bigint, corrupt_frames_unrecovered bigint, error_bytes bigint, \
     error_count bigint, expired_bytes bigint, expired_count bigint, processed_bytes bigint, \
     processed_count bigint, received_bytes bigint, received_count bigint, \
     scheduled_bytes bigint, scheduled_count bigint, throttled_count bigint, \
     throttled_nanos bigint, using_bytes bigint, using_reserve_bytes bigint",
    "system_views.internode_outbound (address inet, port int) (dc text, rack text) \
     active_connections bigint, connection_attempts bigint, error_bytes bigint, \
     error_count bigint, expired_bytes bigint, expired_count bigint, overload_bytes bigint, \
     overload_count bigint, pending_bytes bigint, pending_count bigint, sent_bytes bigint, \
     sent_count bigint, successful_connection_attempts bigint, using_bytes bigint, \
     using_reserve_bytes bigint",
    "system_views.cql_metrics (name text) () value double",
];

/// A parsed table definition.
#[derive(Debug)]
pub(super) struct TableDefinition {
    pub(super) keyspace: &'static str,
    pub(super) name: &'static str,
    pub(super) partition_key: Vec<(&'static str, &'static str)>,
    pub(super) clustering: Vec<(&'static str, &'static str)>,
    pub(super) regulars: Vec<(&'static str, &'static str)>,
}

/// Returns all table definitions in id order.
pub(super) fn all() -> impl Iterator<Item = TableDefinition> {
    TABLES.iter().filter_map(|line| parse(line))
}

fn parse(line: &'static str) -> Option<TableDefinition> {
    let (name, rest) = line.split_once(" (")?;
    let (keyspace, name) = name.split_once('.')?;
    let (partition_key, rest) = rest.split_once(") (")?;
    let (clustering, regulars) = rest.split_once(')')?;
    Some(TableDefinition {
        keyspace,
        name,
        partition_key: parse_columns(partition_key),
        clustering: parse_columns(clustering),
        regulars: parse_columns(regulars),
    })
}

/// Splits a column list into names and types. No space follows a comma within a type.
fn parse_columns(list: &str) -> Vec<(&str, &str)> {
    let mut columns = Vec::new();
    for column in list.trim().split(", ") {
        match column {
            OPTIONS_PLACEHOLDER => columns.extend(parse_columns(OPTION_COLUMNS)),
            LATENCY_PLACEHOLDER => columns.extend(parse_columns(LATENCY_COLUMNS)),
            _ => columns.extend(column.split_once(' ')),
        }
    }
    columns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_definitions_parse() {
        let definitions: Vec<_> = all().collect();
        assert_eq!(definitions.len(), TABLES.len());
        for table in &definitions {
            assert!(
                KEYSPACES.iter().any(|(name, _)| *name == table.keyspace),
                "{}",
                table.keyspace
            );
            assert!(!table.partition_key.is_empty(), "{}", table.name);
        }
        let tables =
            definitions.iter().find(|t| t.name == "tables" && t.keyspace == "system_schema");
        assert_eq!(tables.unwrap().regulars.len(), 23);
    }
}
