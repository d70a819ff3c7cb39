//! The demo's sample application: the schema, data and load of a small shop.
//!
//! The load has two deliberate faults for the user to find: one product receives 40% of the product
//! lookups, and `shipments` is a queue whose reader scans the tombstones of all past entries.
//! Every key comes from a fixed range and the change log expires, so the data volume is bounded.

use std::net::SocketAddr;
use std::time::Duration;

use cql_lite::wire::{
    BoundValue, Consistency, Prepared, QueryOptions, Response, ResponseBody, ValuesBuilder,
};
use helenus_client::{ClientError, ConnectOptions, Connection, Result, execute_request};
use helenus_platform::net::TokioNetwork;
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::Runtime;

use super::cluster::NODE_COUNT;

pub(super) const KEYSPACE: &str = "shop";

/// Statements for the user to paste into the shell. tests/server/end-to-end/demo.rs runs them.
pub(super) const SUGGESTIONS: &str = "  DESCRIBE TABLE shop.products;
  SELECT * FROM shop.orders WHERE customer_id = 42;

  -- Vector search: the products whose color is closest to that of copper
  SELECT name, color FROM shop.products ORDER BY color ANN OF [184, 115, 51] LIMIT 5;

  -- Text search: the products whose names fit these words best
  SELECT name FROM shop.products ORDER BY BM25(name, 'brass lamps') LIMIT 3;

  -- An aggregate, computed in parallel on the nodes. It reads every partition,
  -- so its warning about the partition key is expected
  SELECT category, count(*) AS products, sum(stock) AS in_stock FROM shop.products
    GROUP BY category ORDER BY in_stock DESC ALLOW FILTERING;

  -- A materialized view: the customers table, keyed by city instead of by id
  SELECT id, name FROM shop.customers_by_city WHERE city = 'Lisbon' LIMIT 3;

  -- A transaction across partitions: both balances change, or neither does
  BEGIN TRANSACTION
    LET card = (SELECT balance FROM shop.gift_cards WHERE id = 1)
    IF card.balance >= 30 THEN
      UPDATE shop.gift_cards SET balance -= 30 WHERE id = 1
      UPDATE shop.gift_cards SET balance += 30 WHERE id = 2
    END IF
  COMMIT TRANSACTION;
  SELECT * FROM shop.gift_cards WHERE id IN (1, 2);";

const SCHEMA: [&str; 12] = [
    "CREATE KEYSPACE shop WITH replication = \
     {'class': 'NetworkTopologyStrategy', 'replication_factor': 3}",
    "CREATE TABLE shop.products \
     (id int PRIMARY KEY, name text, category text, price_cents int, stock int, \
     color vector<float, 3>)",
    "CREATE INDEX ON shop.products (category)",
    "CREATE INDEX ON shop.products (color) USING 'sai' \
     WITH OPTIONS = {'similarity_function': 'euclidean'}",
    "CREATE CUSTOM INDEX ON shop.products (name) USING 'fulltext_index' \
     WITH OPTIONS = {'analyzer': 'english'}",
    "CREATE TABLE shop.product_views (product_id int PRIMARY KEY, views counter)",
    "CREATE TABLE shop.customers (id int PRIMARY KEY, name text, email text, city text)",
    "CREATE MATERIALIZED VIEW shop.customers_by_city AS SELECT * FROM shop.customers \
     WHERE city IS NOT NULL AND id IS NOT NULL PRIMARY KEY (city, id)",
    "CREATE TABLE shop.gift_cards (id int PRIMARY KEY, balance int) \
     WITH transactional_mode = 'full'",
    "CREATE TABLE shop.orders (customer_id int, order_id int, product_id int, quantity int, \
     placed_at timestamp, PRIMARY KEY (customer_id, order_id)) \
     WITH cdc = {'enabled': true, 'ttl': 600}",
    "CREATE TABLE shop.sessions (customer_id int PRIMARY KEY, last_seen timestamp) \
     WITH default_time_to_live = 1800",
    "CREATE TABLE shop.shipments (warehouse text, parcel_id int, customer_id int, \
     PRIMARY KEY (warehouse, parcel_id))",
];

/// Each material's name, and the red, green and blue components of its color.
const MATERIALS: [(&str, [u8; 3]); 8] = [
    ("Bamboo", [218, 196, 140]),
    ("Brass", [181, 166, 66]),
    ("Ceramic", [240, 236, 226]),
    ("Copper", [180, 111, 47]),
    ("Oak", [190, 152, 104]),
    ("Slate", [84, 96, 108]),
    ("Steel", [168, 172, 178]),
    ("Walnut", [92, 64, 44]),
];
const ITEMS: [(&str, &str); 10] = [
    ("bowl", "kitchen"),
    ("lamp", "living"),
    ("planter", "garden"),
    ("tray", "kitchen"),
    ("pen holder", "office"),
    ("clock", "living"),
    ("bird feeder", "garden"),
    ("pepper mill", "kitchen"),
    ("bookend", "office"),
    ("soap dish", "bath"),
];
const FIRST_NAMES: [&str; 10] =
    ["Ada", "Bruno", "Chen", "Dara", "Elif", "Farid", "Greta", "Hana", "Ivan", "Jade"];
const LAST_NAMES: [&str; 10] =
    ["Adams", "Berg", "Costa", "Diaz", "Ito", "Khan", "Meyer", "Novak", "Okafor", "Rossi"];
const CITIES: [&str; 7] = ["Austin", "Berlin", "Lagos", "Lisbon", "Osaka", "Pune", "Toronto"];

const PRODUCTS: u64 = (MATERIALS.len() * ITEMS.len()) as u64;
const CUSTOMERS: u64 = (FIRST_NAMES.len() * LAST_NAMES.len()) as u64;
const ORDERS: u64 = 20 * CUSTOMERS;
const GIFT_CARDS: u64 = 5;
const HOT_PRODUCT: u64 = 17;
/// Above the default `guardrails.tombstone_warn_threshold`.
const PARCELS: u64 = 1_200;
/// A multiple of [`NODE_COUNT`], so that the client that inserts a parcel also deletes it.
const PARCELS_WAITING: u64 = 6;

const TICKS_PER_SECOND: u64 = 10;
const PIPELINE_DEPTH: u64 = 100;
const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(50);
const VIEW_POLLS_MAX: u32 = 200;
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

struct Statement {
    text: &'static str,
    /// Executions that create the sample data.
    initial: u64,
    /// Approximate executions per second and node afterwards.
    rate: u64,
    /// Returns the serialized bound values for the execution with the given sequence number.
    values: fn(u64, &SeededRandom) -> Vec<Vec<u8>>,
}

const STATEMENTS: [Statement; 14] = [
    Statement {
        text: "INSERT INTO shop.products (id, name, category, price_cents, stock, color) \
               VALUES (?, ?, ?, ?, ?, ?)",
        initial: PRODUCTS,
        rate: 0,
        values: |id, random| {
            let (item, category) = pick(&ITEMS, id);
            let (material, color) = pick(&MATERIALS, id / ITEMS.len() as u64);
            let name = format!("{material} {item}");
            let price = 599 + 100 * random.below(80);
            let stock = random.below(500);
            let color = random_shade(color, random);
            vec![int(id), name.into(), category.into(), int(price), int(stock), color]
        },
    },
    Statement {
        text: "INSERT INTO shop.customers (id, name, email, city) VALUES (?, ?, ?, ?)",
        initial: CUSTOMERS,
        rate: 0,
        values: |id, _| {
            let first = pick(&FIRST_NAMES, id);
            let last = pick(&LAST_NAMES, id / FIRST_NAMES.len() as u64);
            let email = format!("{first}.{last}@example.com").to_lowercase();
            vec![int(id), format!("{first} {last}").into(), email.into(), pick(&CITIES, id).into()]
        },
    },
    Statement {
        text: "INSERT INTO shop.gift_cards (id, balance) VALUES (?, 50)",
        initial: GIFT_CARDS,
        rate: 0,
        values: |id, _| vec![int(id)],
    },
    Statement {
        text: "SELECT name, price_cents, stock FROM shop.products WHERE id = ?",
        initial: 0,
        rate: 20,
        values: |_, random| {
            vec![int(if random.below(100) < 40 { HOT_PRODUCT } else { random.below(PRODUCTS) })]
        },
    },
    Statement {
        text: "SELECT id, name FROM shop.products WHERE category = ? LIMIT 10",
        initial: 0,
        rate: 1,
        values: |_, random| vec![pick(&ITEMS, random.below(PRODUCTS)).1.into()],
    },
    Statement {
        text: "UPDATE shop.products SET stock = ? WHERE id = ? IF EXISTS",
        initial: 0,
        rate: 1,
        values: |_, random| vec![int(random.below(500)), int(random.below(PRODUCTS))],
    },
    Statement {
        text: "UPDATE shop.product_views SET views = views + 1 WHERE product_id = ?",
        initial: 0,
        rate: 4,
        values: |_, random| vec![int(random.below(PRODUCTS))],
    },
    Statement {
        text: "SELECT name, email FROM shop.customers WHERE id = ?",
        initial: 0,
        rate: 6,
        values: random_customer,
    },
    Statement {
        text: "UPDATE shop.sessions SET last_seen = toTimestamp(now()) WHERE customer_id = ?",
        initial: 0,
        rate: 8,
        values: random_customer,
    },
    Statement {
        text: "INSERT INTO shop.orders (customer_id, order_id, product_id, quantity, placed_at) \
               VALUES (?, ?, ?, ?, toTimestamp(now()))",
        initial: 3 * CUSTOMERS,
        rate: 2,
        values: |number, random| {
            let product = random.below(PRODUCTS);
            let quantity = 1 + random.below(3);
            vec![int(number % CUSTOMERS), int(number % ORDERS), int(product), int(quantity)]
        },
    },
    Statement {
        text: "SELECT * FROM shop.orders WHERE customer_id = ? LIMIT 10",
        initial: 0,
        rate: 3,
        values: random_customer,
    },
    Statement {
        text: "INSERT INTO shop.shipments (warehouse, parcel_id, customer_id) \
               VALUES ('central', ?, ?)",
        initial: 0,
        rate: 1,
        values: |number, random| {
            vec![int((number + PARCELS_WAITING) % PARCELS), int(random.below(CUSTOMERS))]
        },
    },
    Statement {
        text: "DELETE FROM shop.shipments WHERE warehouse = 'central' AND parcel_id = ?",
        initial: PARCELS,
        rate: 1,
        values: |number, _| vec![int(number % PARCELS)],
    },
    Statement {
        text: "SELECT parcel_id, customer_id FROM shop.shipments WHERE warehouse = ? LIMIT 20",
        initial: 0,
        rate: 1,
        values: |_, _| vec!["central".into()],
    },
];

fn int(value: u64) -> Vec<u8> {
    (value as i32).to_be_bytes().into()
}

fn pick<T: Copy>(items: &[T], number: u64) -> T {
    items[number as usize % items.len()]
}

/// Returns a serialized `vector<float, 3>` that is close to `color`.
fn random_shade(color: [u8; 3], random: &SeededRandom) -> Vec<u8> {
    let mut vector = Vec::new();
    for component in color {
        let value = f32::from(component) + random.below(10) as f32;
        vector.extend(value.to_be_bytes());
    }
    vector
}

fn random_customer(_: u64, random: &SeededRandom) -> Vec<Vec<u8>> {
    vec![int(random.below(CUSTOMERS))]
}

/// Prepares all [`STATEMENTS`].
async fn prepare(connection: &mut Connection) -> Result<Vec<(&'static Statement, Prepared)>> {
    let mut statements = Vec::new();
    for statement in &STATEMENTS {
        statements.push((statement, connection.prepare(statement.text).await?));
    }
    Ok(statements)
}

async fn connect(address: SocketAddr) -> Result<Connection> {
    Connection::open(&TokioNetwork, address, &ConnectOptions::default()).await
}

/// Pipelines one execution of a statement for each of `numbers`.
async fn execute(
    connection: &mut Connection,
    (statement, prepared): &(&Statement, Prepared),
    numbers: impl Iterator<Item = u64>,
    random: &SeededRandom,
) -> Result<()> {
    let mut in_flight = 0;
    for number in numbers {
        let mut builder = ValuesBuilder::positional();
        for value in (statement.values)(number, random) {
            builder.push(BoundValue::Bytes(&value))?;
        }
        let consistency = Consistency::Quorum;
        let values = builder.values();
        let options = QueryOptions { consistency, values, ..QueryOptions::default() };
        connection.queue(&execute_request(prepared, options), false);
        in_flight += 1;
    }
    connection.flush().await?;
    for _ in 0..in_flight {
        if let (_, ResponseBody { response: Response::Error(error), .. }) =
            connection.receive().await?
        {
            return Err(ClientError::Server(error));
        }
    }
    Ok(())
}

/// Creates the schema and the sample data, and waits until the view can be read.
pub(super) async fn create(runtime: &dyn Runtime, address: SocketAddr) -> Result<()> {
    let mut connection = connect(address).await?;
    for text in SCHEMA {
        connection.query(text, QueryOptions::default()).await?;
    }
    let statements = prepare(&mut connection).await?;
    let random = SeededRandom::new(0);
    for statement in &statements {
        let count = statement.0.initial;
        for start in (0..count).step_by(PIPELINE_DEPTH as usize) {
            let numbers = start..count.min(start + PIPELINE_DEPTH);
            execute(&mut connection, statement, numbers, &random).await?;
        }
    }
    let read_view = "SELECT id FROM shop.customers_by_city LIMIT 1";
    for _ in 0..VIEW_POLLS_MAX {
        if connection.query(read_view, QueryOptions::default()).await.is_ok() {
            return Ok(());
        }
        runtime.sleep(VIEW_POLL_INTERVAL).await;
    }
    connection.query(read_view, QueryOptions::default()).await?;
    Ok(())
}

/// Sends load to the node with the given index, forever.
pub(super) async fn run_load(runtime: &dyn Runtime, address: SocketAddr, index: u64) {
    let mut load = Load { index, tick: index, random: SeededRandom::new(index + 1) };
    loop {
        // Errors are expected, because the user may stop nodes or change the schema.
        drop(load.run(runtime, address).await);
        runtime.sleep(RECONNECT_DELAY).await;
    }
}

/// The load on one node.
struct Load {
    index: u64,
    tick: u64,
    random: SeededRandom,
}

impl Load {
    /// Runs until the first error.
    async fn run(&mut self, runtime: &dyn Runtime, address: SocketAddr) -> Result<()> {
        let mut connection = connect(address).await?;
        let statements = prepare(&mut connection).await?;
        loop {
            self.tick += 1;
            for statement in &statements {
                let Statement { initial, rate, .. } = statement.0;
                let count_at = |tick| tick * rate / TICKS_PER_SECOND;
                // The nodes take turns in one sequence.
                let numbers = (count_at(self.tick - 1)..count_at(self.tick))
                    .map(|count| initial + count * NODE_COUNT as u64 + self.index);
                execute(&mut connection, statement, numbers, &self.random).await?;
            }
            // The rate varies by 30% with a period of about two minutes.
            let speed = 1.0 + 0.3 * (self.tick as f64 / 200.0).sin();
            runtime.sleep(Duration::from_secs_f64(1.0 / (speed * TICKS_PER_SECOND as f64))).await;
        }
    }
}
