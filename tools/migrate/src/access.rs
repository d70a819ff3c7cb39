//! Service levels, which are copied, and roles, which are only named.
//!
//! Levels are read with `LIST`, because their tables differ between releases of ScyllaDB. They are
//! attached by `--finish`: the roles exist by then, and a level's timeout cannot fail the copy.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::types::names::maybe_quote;
use cql_lite::wire::ErrorKind;
use helenus_client::terminal::outln;

use super::schema::SchemaPlan;
use super::session::Session;
use super::{MigrateError, MigrateOptions, Result, Sessions};

/// From the newest location to the oldest, since an upgrade of ScyllaDB leaves the old table
/// behind. `LIST ROLES` is last, because it shows an unprivileged role only its own roles.
const ROLE_QUERIES: [&str; 4] = [
    "SELECT role FROM system.roles",
    "SELECT role FROM system_auth_v2.roles",
    "SELECT role FROM system_auth.roles",
    "LIST ROLES",
];
const DEFAULT_SUPERUSER: &str = "cassandra";
/// ScyllaDB creates this level for the control connections of drivers.
const DRIVER_LEVEL: &str = "driver";

/// The service levels of one cluster.
struct ServiceLevels {
    /// The options of each level that are set, as `name = value`.
    options: BTreeMap<String, Vec<String>>,
    /// The level of each role that has one.
    attached: BTreeMap<String, String>,
}

impl ServiceLevels {
    async fn load(session: &Session) -> Result<Self> {
        let columns = ["service_level", "timeout", "workload_type", "shares"];
        let rows = session.query_columns("LIST ALL SERVICE LEVELS", columns).await?;
        let mut options = BTreeMap::new();
        for [name, timeout, workload_type, shares] in rows {
            let mut set = Vec::new();
            if !timeout.is_empty() {
                set.push(format!("timeout = {timeout}"));
            }
            if !workload_type.is_empty() && workload_type != "unspecified" {
                set.push(format!("workload_type = '{}'", workload_type.replace('\'', "''")));
            }
            if !shares.is_empty() {
                set.push(format!("shares = {shares}"));
            }
            options.insert(name, set);
        }
        let columns = ["role", "service_level"];
        let rows = session.query_columns("LIST ALL ATTACHED SERVICE LEVELS", columns).await?;
        let attached = rows.into_iter().map(|[role, level]| (role, level));
        let attached = attached.filter(|(_, level)| options.contains_key(level)).collect();
        Ok(ServiceLevels { options, attached })
    }
}

/// Returns the names of a cluster's roles, or `None` if it does not reveal them.
async fn roles(session: &Session) -> Result<Option<BTreeSet<String>>> {
    for query in ROLE_QUERIES {
        match session.query_text::<1>(query).await {
            Ok(rows) if !rows.is_empty() => return Ok(Some(rows.into_iter().flatten().collect())),
            Err(error) if error.rejection().is_none() => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

impl SchemaPlan {
    /// Notes the roles that the target lacks.
    pub(super) async fn add_roles(&mut self, sessions: &Sessions) -> Result<()> {
        let subject = "roles, passwords and permissions are not copied";
        let Some(mut missing) = roles(&sessions.source).await? else {
            self.notes.push(format!("{subject}, and the source did not list its roles"));
            return Ok(());
        };
        let existing = roles(&sessions.target).await?.unwrap_or_default();
        missing.retain(|role| role != DEFAULT_SUPERUSER && !existing.contains(role));
        if !missing.is_empty() {
            let names: Vec<String> = missing.iter().map(|role| maybe_quote(role)).collect();
            self.notes.push(format!(
                "{subject}; create these roles in the target: {}. HASHED PASSWORD accepts bcrypt \
                 hashes, but not ScyllaDB's SHA-512 hashes",
                names.join(", ")
            ));
        }
        Ok(())
    }

    /// Includes the service levels and attachments that the target lacks.
    pub(super) async fn add_service_levels(
        &mut self,
        Sessions { source, target }: &Sessions,
        options: &MigrateOptions,
    ) -> Result<()> {
        let mut levels = match ServiceLevels::load(source).await {
            Ok(levels) => levels,
            Err(error) => {
                match error.rejection() {
                    // Cassandra has no service levels.
                    Some(ErrorKind::Syntax) => {}
                    Some(ErrorKind::Unauthorized) if self.is_to_cassandra => {}
                    Some(ErrorKind::Unauthorized | ErrorKind::Invalid) => self.notes.push(format!(
                        "service levels are not copied ({error}); if the source has any, pass a \
                         superuser as --from-username"
                    )),
                    _ => return Err(error),
                }
                return Ok(());
            }
        };
        let is_driver_attached = levels.attached.values().any(|level| level == DRIVER_LEVEL);
        if !is_driver_attached && levels.options.remove(DRIVER_LEVEL).is_some() {
            self.notes
                .push(format!("service level {DRIVER_LEVEL} is skipped: it is ScyllaDB's own"));
        }
        if levels.options.is_empty() {
            return Ok(());
        }
        if self.is_to_cassandra {
            let list =
                if options.names.is_empty() { &mut self.unsupported } else { &mut self.notes };
            for name in levels.options.keys() {
                list.push(format!("service level {name}: Cassandra has no service levels"));
            }
            return Ok(());
        }
        if !options.names.is_empty() {
            let names: Vec<String> = levels.options.keys().map(|name| maybe_quote(name)).collect();
            self.notes.push(format!(
                "these service levels are copied only if no keyspace or table is named: {}",
                names.join(", ")
            ));
            return Ok(());
        }
        match ServiceLevels::load(target).await {
            Ok(existing) => self.add_missing_levels(levels, &existing),
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => {
                for name in levels.options.keys() {
                    self.unsupported.push(format!(
                        "service level {name}: {error}; turn on authentication in the target, and \
                         pass a superuser as --username"
                    ));
                }
            }
        }
        Ok(())
    }

    fn add_missing_levels(&mut self, levels: ServiceLevels, existing: &ServiceLevels) {
        for (name, options) in &levels.options {
            let label = format!("service level {name}");
            if let Some(current) = existing.options.get(name) {
                if !options.iter().all(|option| current.contains(option)) {
                    self.notes.push(format!("{label} keeps its other options in the target"));
                }
                continue;
            }
            let mut statement = format!("CREATE SERVICE LEVEL {}", maybe_quote(name));
            if !options.is_empty() {
                statement = format!("{statement} WITH {}", options.join(" AND "));
            }
            self.missing_levels.push((label, statement));
        }
        for (role, level) in levels.attached {
            match existing.attached.get(&role) {
                Some(current) if *current == level => {}
                Some(current) => self.notes.push(format!(
                    "role {role} keeps service level {current} in the target, instead of {level}"
                )),
                None => {
                    self.notes.push(format!("--finish attaches service level {level} to {role}"));
                    self.missing_attachments.push((role, level));
                }
            }
        }
    }

    /// Attaches the service levels.
    ///
    /// # Errors
    ///
    /// Names the attachments that the target has rejected, after trying all of them.
    pub(super) async fn attach_service_levels(&self, target: &Session) -> Result<()> {
        let mut failures = Vec::new();
        for (role, level) in &self.missing_attachments {
            let statement =
                format!("ATTACH SERVICE LEVEL {} TO {}", maybe_quote(level), maybe_quote(role));
            match target.query(&statement).await {
                Ok(()) => outln!("Attached service level {level} to {role}."),
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => failures.push(format!("{level} to {role} ({error})")),
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(MigrateError::Attach(failures)) }
    }
}
