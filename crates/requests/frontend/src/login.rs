//! Client login with a password or a certificate.
//!
//! Failed logins must neither slow down the node nor lock out clients that know their password:
//! - A password that was verified recently is recognized by a salted digest, without bcrypt. The
//!   rate of mismatches is limited, or the digest would allow fast guessing.
//! - Each address has one check in the [`HashPool`](helenus_auth::HashPool) at a time, and waits
//!   [`FAILURE_DELAY`] after a failed one.
//! - The pool bounds the CPU time of failures, and serves addresses with fewer failures first.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{ErrorBody, ErrorKind};
use helenus_auth::audit::{AuditEvent, Category, Outcome};
use helenus_auth::config::Authenticator as Mode;
use helenus_auth::{Role, RoleId, password};
use helenus_cluster::health::{Condition, Health};
use helenus_platform::runtime::{BoxFuture, Runtime};
use helenus_query::Services;
use helenus_request::identity::Identity;
use helenus_telemetry::{Counter, Registry};
use helenus_transport::{Authenticator, Refusal};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use sha2::{Digest, Sha256};

/// Minimum time from the start of a failed check to its response, and to the address's next check.
/// It also hides the cost of the role's hash.
pub const FAILURE_DELAY: Duration = Duration::from_millis(500);
/// An address's failures are forgotten after this long without another.
const FAILURE_MEMORY: Duration = Duration::from_secs(600);
/// A login whose check has not completed by then is throttled.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Shorter than the connect timeout of drivers, which must not fail in transitional mode.
const TRANSITIONAL_WAIT_MAX: Duration = Duration::from_secs(2);
/// A [`GuessLimit`] admits one mismatch per interval, after an initial burst.
const GUESS_INTERVAL: Duration = Duration::from_millis(200);
const GUESS_BURST: Duration = Duration::from_secs(4);
/// A role that needs bcrypt again this soon after a successful check ranks behind first logins.
const REVERIFICATION_INTERVAL: Duration = Duration::from_secs(10);
/// Capacity of each table of addresses or roles.
const ENTRIES_MAX: usize = 16_384;

/// The recent failures of a client address.
#[derive(Default)]
struct AddressHistory {
    failures: u32,
    /// The start of the latest check, unless it succeeded.
    failed_at: Option<Duration>,
    expires_at: Duration,
}

/// A token bucket for mismatches against a digest, stored as the time at which it is full again.
#[derive(Default)]
struct GuessLimit(Mutex<Duration>);

impl GuessLimit {
    /// Returns `is_match` if a guess is allowed, and `false` otherwise.
    fn guess(&self, is_match: bool, now: Duration) -> bool {
        let mut full_at = self.0.lock();
        let is_allowed = *full_at < now + GUESS_BURST;
        if is_allowed && !is_match {
            *full_at = now.max(*full_at) + GUESS_INTERVAL;
        }
        is_allowed && is_match
    }
}

/// A role's most recently verified password.
struct VerifiedPassword {
    digest: [u8; 32],
    verified_at: Duration,
    /// Shared by the addresses that have not logged in as the role.
    guesses: GuessLimit,
}

/// A password and the role that it must belong to.
struct Credentials {
    /// `None` if the role does not exist, may not log in or has no password.
    role: Option<Arc<Role>>,
    password: Vec<u8>,
    /// Covers the role's hash too, so a password change invalidates a [`VerifiedPassword`].
    digest: [u8; 32],
}

/// Why a login was rejected.
struct Rejection {
    outcome: Outcome,
    /// The cause for the audit log, which may reveal more than the response.
    cause: &'static str,
    error: ErrorBody,
}

impl Rejection {
    fn failed(cause: &'static str, message: impl Into<String>) -> Rejection {
        let error = ErrorBody::new(ErrorKind::BadCredentials, message);
        Rejection { outcome: Outcome::Failed, cause, error }
    }

    fn incorrect(cause: &'static str, name: &str) -> Rejection {
        Rejection::failed(cause, format!("Provided username {name} and/or password are incorrect"))
    }

    /// Drivers retry after Overloaded, whereas some give up after BadCredentials.
    fn throttled() -> Rejection {
        let message = "Too many login attempts; retry later";
        let error = ErrorBody::new(ErrorKind::Overloaded, message);
        Rejection { outcome: Outcome::Throttled, cause: "too many login attempts", error }
    }
}

/// Login counters by result.
/// Counts of logins by result.
pub struct LoginMetrics {
    succeeded: Arc<Counter>,
    failed: Arc<Counter>,
    throttled: Arc<Counter>,
    /// Logins whose client stopped waiting.
    pub abandoned: Arc<Counter>,
    /// Logins that needed bcrypt.
    pub checks: Arc<Counter>,
}

/// Authenticates a node's clients against the roles in the metadata log.
pub struct LoginService {
    services: Arc<Services>,
    runtime: Arc<dyn Runtime>,
    data_center: String,
    salt: [u8; 32],
    verified: Cache<RoleId, Arc<VerifiedPassword>>,
    /// The addresses that have logged in as each role. Guesses from elsewhere do not affect them.
    known_clients: Cache<(RoleId, IpAddr), Arc<GuessLimit>>,
    addresses: Cache<IpAddr, Arc<async_lock::Mutex<AddressHistory>>>,
    /// Exported as `helenus_logins_total` and `helenus_password_checks_total`.
    pub metrics: LoginMetrics,
}

/// Counts and audits a login when dropped, so that an abandoned one is recorded too.
struct Attempt<'a> {
    service: &'a LoginService,
    event: AuditEvent,
}

impl Attempt<'_> {
    fn finish(mut self, result: Result<Identity, Rejection>) -> Result<Identity, ErrorBody> {
        let rejection = result.as_ref().err();
        self.event.outcome = rejection.map_or(Outcome::Succeeded, |rejection| rejection.outcome);
        self.event.error = rejection.map(|rejection| rejection.cause.to_owned());
        result.map_err(|rejection| rejection.error)
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let LoginService { metrics, services, .. } = self.service;
        match self.event.outcome {
            Outcome::Succeeded => metrics.succeeded.increment(),
            Outcome::Throttled => metrics.throttled.increment(),
            Outcome::Abandoned => metrics.abandoned.increment(),
            _ => metrics.failed.increment(),
        }
        if let Some(audit) = services.audit.enabled() {
            audit.record(self.event.clone());
        }
    }
}

impl Authenticator for LoginService {
    fn login_with_certificate(&self, address: SocketAddr, uris: &[String]) -> Option<Identity> {
        let roles = self.services.metadata.roles();
        let (uri, role) =
            uris.iter().find_map(|uri| Some((uri, roles.role_of_certificate(uri)?)))?;
        let attempt = self.attempt(address, format!("certificate {uri}"), Some(role));
        attempt.finish(self.admit(role)).ok()
    }

    fn login_with_token(
        self: Arc<Self>,
        address: SocketAddr,
        token: Vec<u8>,
    ) -> BoxFuture<'static, Result<Identity, ErrorBody>> {
        Box::pin(async move {
            let result = match decode_plain(&token) {
                Ok((name, password)) => {
                    let role = self.services.metadata.roles().get(&name).cloned();
                    let attempt = self.attempt(address, "password".into(), role.as_deref());
                    attempt.finish(self.login(address.ip(), &name, role, password).await)
                }
                Err(message) => {
                    let attempt = self.attempt(address, "password".into(), None);
                    self.delay_failure(self.now() + FAILURE_DELAY).await;
                    attempt.finish(Err(Rejection::failed("malformed credentials", message)))
                }
            };
            if self.is_transitional() { Ok(result.unwrap_or_default()) } else { result }
        })
    }

    fn can_login(&self, identity: &Identity) -> bool {
        let Identity::Role { id, .. } = identity else { return true };
        // Transitional mode would admit the client anyway.
        self.is_transitional()
            || self
                .services
                .metadata
                .roles()
                .by_id(*id)
                .is_some_and(|role| self.admit(role).is_ok())
    }
}

impl LoginService {
    /// Creates the service, or returns `None` if authentication is disabled.
    pub fn new(
        services: &Arc<Services>,
        runtime: &Arc<dyn Runtime>,
        data_center: &str,
        registry: &Registry,
    ) -> Option<Arc<LoginService>> {
        if services.auth.authenticator == Mode::None {
            return None;
        }
        let logins = |result: &str| {
            let labels = vec![("result", result.to_owned())];
            registry.counter("helenus_logins_total", "Login attempts by result.", labels)
        };
        let metrics = LoginMetrics {
            succeeded: logins("succeeded"),
            failed: logins("failed"),
            throttled: logins("throttled"),
            abandoned: logins("abandoned"),
            checks: registry.counter(
                "helenus_password_checks_total",
                "Logins that needed bcrypt because their password was not verified recently.",
                Vec::new(),
            ),
        };
        let source = Arc::downgrade(services);
        registry.callback(
            "helenus_password_hash_queue_length",
            "Logins and role statements waiting for bcrypt.",
            move || {
                let pending = source.upgrade().map_or(0, |services| services.hash_pool.pending());
                vec![(Vec::new(), pending as f64)]
            },
        );
        let mut salt = [0; 32];
        services.random.fill(&mut salt);
        Some(Arc::new(LoginService {
            services: services.clone(),
            runtime: runtime.clone(),
            data_center: data_center.to_owned(),
            salt,
            verified: Cache::new(ENTRIES_MAX),
            known_clients: Cache::new(ENTRIES_MAX),
            addresses: Cache::new(ENTRIES_MAX),
            metrics,
        }))
    }

    fn is_transitional(&self) -> bool {
        self.services.auth.authenticator == Mode::Transitional
    }

    fn now(&self) -> Duration {
        self.services.clock.monotonic()
    }

    /// Waits until `deadline`, unless the client will be admitted despite its failure.
    async fn delay_failure(&self, deadline: Duration) {
        if !self.is_transitional() {
            self.runtime.sleep(deadline.saturating_sub(self.now())).await;
        }
    }

    /// Starts an attempt. The name of an unknown role is not recorded: it may be a password.
    fn attempt(&self, address: SocketAddr, method: String, role: Option<&Role>) -> Attempt<'_> {
        let event = AuditEvent {
            role: role.map(|role| role.name.to_string()),
            address: Some(address),
            ..AuditEvent::new(Category::Login, method, Outcome::Abandoned)
        };
        Attempt { service: self, event }
    }

    async fn login(
        self: &Arc<Self>,
        address: IpAddr,
        name: &str,
        role: Option<Arc<Role>>,
        password: &[u8],
    ) -> Result<Identity, Rejection> {
        let cause = match &role {
            None => "unknown role",
            Some(role) if !role.options.login => "role may not log in",
            Some(role) if role.options.password_hash.is_none() => "role has no password",
            Some(_) => "wrong password",
        };
        let role = role.filter(|role| role.options.login && role.options.password_hash.is_some());
        let hash = role
            .as_ref()
            .and_then(|role| role.options.password_hash.as_deref())
            .unwrap_or_default();
        // Otherwise each new suffix of a long password would miss the cache and pass bcrypt.
        let password = password.get(..password::SIGNIFICANT_BYTES).unwrap_or(password);
        let digest = Sha256::new_with_prefix(self.salt).chain_update(hash).chain_update(password);
        let digest = digest.finalize().into();
        let credentials = Arc::new(Credentials { role, password: password.to_vec(), digest });
        let address = rate_limit_key(address);
        if !self.is_recently_verified(&credentials, address) {
            let wait_max = if self.is_transitional() { TRANSITIONAL_WAIT_MAX } else { WAIT_MAX };
            let check = self.runtime.timeout(wait_max, self.check(&credentials, address)).await;
            if let Some(retry_at) = check.flatten().ok_or_else(Rejection::throttled)?.err() {
                self.delay_failure(retry_at).await;
                return Err(Rejection::incorrect(cause, name));
            }
        }
        // The role may have been dropped or altered during the check.
        let roles = self.services.metadata.roles();
        let role = credentials.role.as_ref().and_then(|checked| {
            roles
                .by_id(checked.id)
                .filter(|role| role.options.password_hash == checked.options.password_hash)
        });
        let role = role.ok_or_else(|| Rejection::incorrect("role changed during login", name))?;
        if self.known_clients.get(&(role.id, address)).is_none() {
            self.known_clients.insert((role.id, address), Arc::default());
        }
        self.admit(role)
    }

    fn is_recently_verified(&self, credentials: &Credentials, address: IpAddr) -> bool {
        let Some(role) = &credentials.role else { return false };
        let Some(verified) = self.verified.get(&role.id) else { return false };
        let known_client = self.known_clients.get(&(role.id, address));
        let guesses = known_client.as_deref().unwrap_or(&verified.guesses);
        guesses.guess(verified.digest == credentials.digest, self.now())
    }

    /// Checks a password on the hash pool. The error is the end of the failure delay. Returns `None`
    /// if the pool has no capacity.
    async fn check(
        self: &Arc<Self>,
        credentials: &Arc<Credentials>,
        address: IpAddr,
    ) -> Option<Result<(), Duration>> {
        let history = self.addresses.get_or_insert_with(&address, || Ok::<_, ()>(Arc::default()));
        let history = history.ok()?;
        let mut history = history.lock().await;
        if let Some(failed_at) = history.failed_at {
            self.runtime.sleep((failed_at + FAILURE_DELAY).saturating_sub(self.now())).await;
        }
        if self.now() >= history.expires_at {
            history.failures = 0;
        }
        let is_known = |role: &Arc<Role>| self.known_clients.contains_key(&(role.id, address));
        let is_trusted = history.failures == 0 && credentials.role.as_ref().is_some_and(is_known);
        // A role can force any number of successful checks by changing its own password.
        let verified = credentials.role.as_ref().and_then(|role| self.verified.get(&role.id));
        let is_repeated =
            verified.is_some_and(|last| self.now() < last.verified_at + REVERIFICATION_INTERVAL);
        let rank =
            history.failures.saturating_add(u32::from(!is_trusted) + 2 * u32::from(is_repeated));
        // Count the failure in advance, so that a check that is abandoned or times out counts too.
        history.failures = history.failures.saturating_add(1);
        history.failed_at = Some(self.now());
        let previous_expiry =
            std::mem::replace(&mut history.expires_at, self.now() + FAILURE_MEMORY);

        let started_at = Arc::new(Mutex::new(Duration::ZERO));
        let service = self.clone();
        let credentials = credentials.clone();
        let start = started_at.clone();
        let is_valid = move || {
            *start.lock() = service.now();
            service.verify(&credentials)
        };
        if self.services.hash_pool.check(rank, is_valid).await.ok()? {
            let failures = history.failures - 1;
            *history = AddressHistory { failures, failed_at: None, expires_at: previous_expiry };
            return Some(Ok(()));
        }
        let started_at = *started_at.lock();
        history.failed_at = Some(started_at);
        Some(Err(started_at + FAILURE_DELAY))
    }

    /// Blocks for the duration of one bcrypt hash, whether or not the role exists.
    fn verify(&self, Credentials { role, password, digest }: &Credentials) -> bool {
        // Another connection may have verified the same password while this one was queued.
        let verified = role.as_ref().and_then(|role| self.verified.get(&role.id));
        if verified.is_some_and(|verified| verified.digest == *digest) {
            return true;
        }
        self.metrics.checks.increment();
        let Some((id, hash)) =
            role.as_ref().and_then(|role| Some((role.id, role.options.password_hash.as_ref()?)))
        else {
            std::hint::black_box(password::hash(password, self.services.auth.bcrypt_cost, [0; 16]));
            return false;
        };
        let is_valid = password::verify(password, hash);
        if is_valid {
            let verified = VerifiedPassword {
                digest: *digest,
                verified_at: self.now(),
                guesses: GuessLimit::default(),
            };
            self.verified.insert(id, Arc::new(verified));
        }
        is_valid
    }

    /// Returns the identity of a role whose credentials are valid, if it may use this node.
    fn admit(&self, role: &Role) -> Result<Identity, Rejection> {
        let roles = self.services.metadata.roles();
        let Some(privileges) = roles.privileges(role.id).filter(|role| role.can_login()) else {
            return Err(Rejection::incorrect("role may not log in", &role.name));
        };
        if !privileges.can_access_datacenter(&self.data_center) {
            let message =
                format!("You do not have access to this datacenter ({})", self.data_center);
            return Err(Rejection::failed("no access to this datacenter", message));
        }
        Ok(Identity::Role { id: role.id, name: role.name.clone() })
    }
}

/// Returns the role name and password of a SASL PLAIN token, or Cassandra's error message. The
/// authorization id is ignored.
fn decode_plain(token: &[u8]) -> Result<(String, &[u8]), &'static str> {
    let fields: Vec<&[u8]> = token.splitn(4, |byte| *byte == 0).collect();
    match fields[..] {
        [] | [_] | [_, []] | [_, _, []] => Err("Password must not be null"),
        [_, _] | [_, [], _] => Err("Authentication ID must not be null"),
        [_, name, password] => Ok((String::from_utf8_lossy(name).into_owned(), password)),
        _ => Err(
            "Credential format error: username or password is empty or contains NUL(\\0) character",
        ),
    }
}

/// Returns an IPv4 address, or the /64 prefix of an IPv6 address, which one host may control.
fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// Returns the check that rejects requests while [`Condition::ClientsRefused`] is raised.
pub fn refusal(health: Arc<Health>) -> Refusal {
    Arc::new(move || {
        if !health.conditions().contains(Condition::ClientsRefused) {
            return None;
        }
        // This kind makes drivers try another node.
        let reason = health.reason(Condition::ClientsRefused)?;
        Some(ErrorBody::new(ErrorKind::Bootstrapping, reason))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_addresses_are_limited_by_prefix() {
        let key = |address: &str| rate_limit_key(address.parse().unwrap());
        assert_eq!(key("2001:db8:0:1::1"), key("2001:db8:0:1:ffff::2"));
        assert_ne!(key("2001:db8:0:1::1"), key("2001:db8:0:2::1"));
        assert_ne!(key("::ffff:10.0.0.1"), key("::ffff:10.0.0.2"));
    }
}
