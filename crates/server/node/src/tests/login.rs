//! Logins against a node with simulated time.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorBody, ErrorKind};
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use helenus_auth::config::{AuthConfig, Authenticator as Mode};
use helenus_auth::password;
use helenus_config::Secret;
use helenus_frontend::login::{FAILURE_DELAY, LoginService};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::MemoryDisk;
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::{BoxFuture, SimRuntime};
use helenus_request::identity::Identity;
use helenus_telemetry::Registry;
use helenus_transport::Authenticator;

use crate::config::Config;
use crate::tests::{run_at, use_runtime};
use crate::{Node, OpenError, Platform};

type Login = Result<Identity, ErrorBody>;

struct Fixture {
    node: Node,
    service: Arc<LoginService>,
    runtime: SimRuntime,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn open(auth: AuthConfig) -> Result<Fixture, OpenError> {
        let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
        let runtime = SimRuntime::new(1, clock.clone());
        use_runtime(&runtime);
        let platform = Platform {
            disk: Arc::new(MemoryDisk::default()),
            clock: clock.clone(),
            random: Arc::new(SeededRandom::new(1)),
            runtime: Arc::new(runtime.clone()),
        };
        let mut config = Config { data_dir: "/data".into(), auth, ..Config::default() };
        config.commit_log.segment_size = 1 << 16;
        let node = Node::open(platform, config)?;
        runtime.run_for(Duration::from_secs(1));
        let service = node.shared.login.clone().unwrap();
        Ok(Fixture { node, service, runtime, clock })
    }

    /// Opens a node with the superuser and the role `app`, whose password is `right`.
    fn new(authenticator: Mode) -> Fixture {
        let superuser_password = Some(Secret::new("super"));
        let auth =
            AuthConfig { authenticator, superuser_password, bcrypt_cost: 4, ..Default::default() };
        let fixture = Fixture::open(auth).unwrap();
        fixture.run("CREATE ROLE app WITH LOGIN = true AND PASSWORD = 'right'");
        fixture
    }

    fn run(&self, cql: &str) {
        run_at(&self.node, cql, Consistency::One).unwrap();
    }

    fn wait<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.block_on(10_000_000, future).unwrap()
    }

    fn start(&self, host: u32, name: &str, password: &str) -> BoxFuture<'static, Login> {
        let token = format!("\0{name}\0{password}").into_bytes();
        self.service.clone().login_with_token((host.to_be_bytes(), 1).into(), token)
    }

    fn login(&self, host: u32, name: &str, password: &str) -> Login {
        self.wait(self.start(host, name, password))
    }

    fn bcrypt_count(&self) -> u64 {
        self.service.metrics.checks.get()
    }

    /// Fails a check that takes `duration`.
    fn failed_check(&self, rank: u32, duration: Duration) -> BoxFuture<'static, ()> {
        let (services, clock) = (self.node.services().clone(), self.clock.clone());
        let is_valid = move || {
            clock.advance(duration);
            false
        };
        Box::pin(
            async move { assert_eq!(services.hash_pool.check(rank, is_valid).await, Ok(false)) },
        )
    }
}

#[test]
fn open_creates_the_first_superuser_or_names_the_missing_setting() {
    let fixture = Fixture::new(Mode::Password);
    assert_eq!(fixture.login(1, "cassandra", "super").unwrap().name(), "cassandra");
    assert!(fixture.login(1, "cassandra", "cassandra").is_err());
    assert!(fixture.node.metadata().roles().get("cassandra").unwrap().options.superuser);

    for authenticator in [Mode::Password, Mode::Transitional] {
        let auth = AuthConfig { authenticator, ..Default::default() };
        assert!(matches!(Fixture::open(auth.clone()), Err(OpenError::NoSuperuserPassword)));
        let auth = AuthConfig { superuser_password_file: Some("/missing".into()), ..auth };
        assert!(Fixture::open(auth).err().unwrap().to_string().contains("/missing"));
    }
}

#[test]
fn failures_are_indistinguishable() {
    let fixture = Fixture::new(Mode::Password);
    fixture.run("CREATE ROLE locked WITH PASSWORD = 'guess'");
    fixture.run("CREATE ROLE passwordless WITH LOGIN = true");
    fixture.login(9, "app", "right").unwrap();
    for (host, name) in (1..).zip(["app", "unknown", "locked", "passwordless"]) {
        let (started_at, bcrypt_count) = (fixture.clock.monotonic(), fixture.bcrypt_count());
        let message = format!("Provided username {name} and/or password are incorrect");
        let error = ErrorBody::new(ErrorKind::BadCredentials, message);
        assert_eq!(fixture.login(host, name, "guess"), Err(error));
        assert_eq!((fixture.clock.monotonic() - started_at).as_millis(), FAILURE_DELAY.as_millis());
        assert_eq!(fixture.bcrypt_count(), bcrypt_count + 1);
    }
}

#[test]
fn reconnect_storm_needs_one_hash_until_the_password_changes() {
    let fixture = Fixture::new(Mode::Password);
    let storm = (0..500).map(|connection| fixture.start(connection % 50, "app", "right"));
    assert!(fixture.wait(join_all(storm)).iter().all(Result::is_ok));
    assert_eq!(fixture.bcrypt_count(), 1);

    fixture.run("ALTER ROLE app WITH PASSWORD = 'new'");
    assert!(fixture.login(1, "app", "right").is_err());
    fixture.login(1, "app", "new").unwrap();
    fixture.run("ALTER ROLE app WITH LOGIN = false");
    assert!(fixture.login(1, "app", "new").is_err());
}

#[test]
fn role_is_checked_again_after_hashing() {
    for change in ["DROP ROLE app", "ALTER ROLE app WITH PASSWORD = 'new'"] {
        let fixture = Fixture::new(Mode::Password);
        let mut login = fixture.start(1, "app", "right");
        assert!((&mut login).now_or_never().is_none());
        fixture.run(change);
        assert_eq!(fixture.wait(login).unwrap_err().kind, ErrorKind::BadCredentials);
    }
}

#[test]
fn flood_from_one_address_is_throttled_and_spares_a_known_client_there() {
    let fixture = Fixture::new(Mode::Password);
    fixture.login(1, "app", "right").unwrap();
    let flood = join_all((0..200).map(|_| fixture.start(1, "cassandra", "guess")));
    let (flood, login) = fixture.wait(join(flood, fixture.start(1, "app", "right")));
    login.unwrap();
    let is_throttled = |login: &&Login| login.as_ref().unwrap_err().kind == ErrorKind::Overloaded;
    assert!(flood.iter().filter(is_throttled).count() >= 189);
    assert!(fixture.bcrypt_count() <= 12, "{}", fixture.bcrypt_count());
}

#[test]
fn flood_from_many_addresses_locks_out_neither_known_nor_new_clients() {
    let fixture = Fixture::new(Mode::Password);
    fixture.login(1, "app", "right").unwrap();
    // The pool pauses for nine seconds, so each wave overflows its queue.
    fixture.wait(join_all((0..5).map(|_| fixture.failed_check(0, Duration::from_millis(200)))));
    let wave = || join_all((100..1200).map(|host| fixture.start(host, "app", "guess")));
    let (first_wave, known) = fixture.wait(join(wave(), fixture.start(1, "app", "right")));
    known.unwrap();
    assert!(
        first_wave.iter().all(|login| login.as_ref().unwrap_err().kind == ErrorKind::Overloaded)
    );
    assert_eq!(fixture.bcrypt_count(), 1);

    let new = fixture.start(2, "cassandra", "super");
    fixture.wait(join(new, wave())).0.unwrap();
}

#[test]
fn one_costly_failure_does_not_delay_other_logins() {
    let fixture = Fixture::new(Mode::Password);
    fixture.wait(fixture.failed_check(1, Duration::from_secs(2)));
    let started_at = fixture.clock.monotonic();
    fixture.login(1, "app", "right").unwrap();
    assert!(fixture.clock.monotonic() - started_at < Duration::from_millis(100));
}

#[test]
fn insignificant_suffix_does_not_need_another_hash() {
    let fixture = Fixture::new(Mode::Password);
    let prefix = "a".repeat(password::SIGNIFICANT_BYTES);
    fixture.run(&format!("ALTER ROLE app WITH PASSWORD = '{prefix}'"));
    for suffix in 0..5 {
        fixture.login(1, "app", &format!("{prefix}{suffix}")).unwrap();
    }
    assert_eq!(fixture.bcrypt_count(), 1);
    assert!(fixture.login(1, "app", &prefix[1..]).is_err());
}

#[test]
fn role_that_keeps_changing_its_password_waits_for_first_logins() {
    let fixture = Fixture::new(Mode::Password);
    fixture.login(1, "app", "right").unwrap();
    fixture.run("ALTER ROLE app WITH PASSWORD = 'new'");
    // Pause the pool for three seconds, so that both logins are queued.
    fixture.wait(join_all((0..7).map(|_| fixture.failed_check(0, Duration::from_millis(100)))));
    let (first, repeated) =
        (fixture.start(2, "cassandra", "super"), fixture.start(1, "app", "new"));
    let logins: FuturesUnordered<_> = [first, repeated].into_iter().collect();
    let names = logins.map(|login| login.unwrap().name().to_owned()).collect::<Vec<_>>();
    assert_eq!(fixture.wait(names)[0], "cassandra");
}

#[test]
fn digest_does_not_allow_fast_guessing() {
    let fixture = Fixture::new(Mode::Password);
    fixture.login(1, "app", "right").unwrap();
    assert!(fixture.start(2, "app", "right").now_or_never().is_some());
    for host in 100..200 {
        assert!(fixture.start(host, "app", "guess").now_or_never().is_none());
    }
    assert!(fixture.start(3, "app", "right").now_or_never().is_none());
    assert!(fixture.start(1, "app", "right").now_or_never().is_some());
    assert_eq!(fixture.service.metrics.abandoned.get(), 101);
}

#[test]
fn failed_checks_use_a_twentieth_of_the_time_and_do_not_delay_role_statements() {
    let fixture = Fixture::new(Mode::Password);
    let started_at = fixture.clock.monotonic();
    let checks = join_all((0..100).map(|_| fixture.failed_check(1, Duration::from_millis(100))));
    let (services, clock) = (fixture.node.services().clone(), fixture.clock.clone());
    let pause = fixture.node.platform().runtime.sleep(Duration::from_secs(20));
    let hash_wait = async move {
        pause.await;
        let queued_at = clock.monotonic();
        services.hash_pool.hash("password").await.unwrap();
        clock.monotonic() - queued_at
    };
    assert!(fixture.wait(join(checks, hash_wait)).1 <= Duration::from_millis(100));
    // Ten seconds of work, less the initial burst.
    assert!(fixture.clock.monotonic() - started_at >= Duration::from_secs(185));
}

#[test]
fn transitional_mode_admits_failures_as_anonymous() {
    let fixture = Fixture::new(Mode::Transitional);
    assert_eq!(fixture.login(1, "app", "right").unwrap().name(), "app");
    assert_eq!(fixture.login(1, "app", "guess"), Ok(Identity::Anonymous));
    assert_eq!(fixture.login(1, "", ""), Ok(Identity::Anonymous));
}

#[test]
fn certificate_logs_in_as_its_role_while_that_may_log_in() {
    let fixture = Fixture::new(Mode::Password);
    fixture.run("ADD IDENTITY 'urn:app' TO ROLE 'app'");
    let login = |uri: &str| {
        let uris = ["urn:unmapped".to_owned(), uri.to_owned()];
        fixture.service.login_with_certificate(([10, 0, 0, 1], 1).into(), &uris)
    };
    assert_eq!(login("urn:other"), None);
    let identity = login("urn:app").unwrap();
    assert!(identity.name() == "app" && fixture.service.can_login(&identity));
    fixture.run("ALTER ROLE app WITH LOGIN = false");
    assert!(login("urn:app").is_none() && !fixture.service.can_login(&identity));
}

#[test]
fn role_needs_access_to_the_data_center() {
    let fixture = Fixture::new(Mode::Password);
    fixture.run("ALTER ROLE app WITH ACCESS TO DATACENTERS {'datacenter1'}");
    fixture.login(1, "app", "right").unwrap();
    let config = Config { data_center: "other".into(), ..fixture.node.config().clone() };
    let (services, runtime) = (fixture.node.services(), &fixture.node.platform().runtime);
    let service =
        LoginService::new(services, runtime, &config.data_center, &Registry::new()).unwrap();
    let login = service.login_with_token(([10, 0, 0, 1], 1).into(), b"\0app\0right".to_vec());
    let message = fixture.wait(login).unwrap_err().message;
    assert_eq!(message, "You do not have access to this datacenter (other)");
}

#[test]
fn malformed_credentials_get_delayed_errors_with_cassandras_messages() {
    let fixture = Fixture::new(Mode::Password);
    for (name, password, message) in [
        ("app", "", "Password must not be null"),
        ("", "right", "Authentication ID must not be null"),
        ("app", "right\0", "Credential format error"),
    ] {
        let started_at = fixture.clock.monotonic();
        assert!(fixture.login(1, name, password).unwrap_err().message.starts_with(message));
        assert!(fixture.clock.monotonic() - started_at >= FAILURE_DELAY);
    }
}
