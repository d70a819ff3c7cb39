//! Text and vector searches on real nodes.

use std::time::Duration;

use helenus_launcher::{Node, TempDir};
use scylla::client::session::Session;
use scylla::statement::{Consistency, Statement};

use crate::admin::helenus_ok;
use crate::cluster::{TestCluster, await_status, await_voters, run, session};

fn at(consistency: Consistency, cql: &str) -> Statement {
    let mut statement = Statement::new(cql);
    statement.set_consistency(consistency);
    statement
}

async fn keys(session: &Session, select: Statement) -> Vec<i32> {
    let result = session.query_unpaged(select, ()).await.unwrap();
    let rows = result.into_rows_result().unwrap();
    rows.rows::<(i32,)>().unwrap().map(|row| row.unwrap().0).collect()
}

async fn create_keyspace(session: &Session, factor: usize) {
    let replication = format!("{{'class': 'SimpleStrategy', 'replication_factor': {factor}}}");
    run(session, &format!("CREATE KEYSPACE app WITH replication = {replication}")).await;
}

/// Returns the statement that gives row `key` a text and a vector. The lowest `rank` is the best.
fn set_rank(key: i32, rank: usize) -> String {
    let body = format!("kettle{}", " steel".repeat(rank));
    format!("UPDATE app.t SET body = '{body}', v = [1, {rank}] WHERE k = {key}")
}

#[tokio::test]
async fn searches_at_quorum_see_the_writes_that_their_coordinator_missed() {
    let cluster = TestCluster::new(&["repair.enabled=false"]);
    let mut nodes = cluster.start([0, 1, 2], Duration::ZERO);
    let writer = session(&nodes[0]).await;
    await_voters(&writer).await;
    create_keyspace(&writer, 3).await;
    for cql in [
        "CREATE TABLE app.t (k int PRIMARY KEY, public boolean, body text, v vector<float, 2>) \
         WITH read_repair = 'NONE'",
        "CREATE CUSTOM INDEX ON app.t (body) USING 'fulltext_index'",
        "CREATE CUSTOM INDEX ON app.t (v, public) USING 'vector_index'",
    ] {
        run(&writer, cql).await;
    }
    let publish = |key| format!("UPDATE app.t SET public = true WHERE k = {key}");
    for key in 1..10 {
        for cql in [set_rank(key, key as usize), publish(key)] {
            writer.query_unpaged(at(Consistency::All, &cql), ()).await.unwrap();
        }
    }
    helenus_ok(cluster.dirs[0].path(), &["disablehandoff"]);
    drop(nodes.pop());
    await_status(&cluster, 0, 2, 1);
    for cql in [
        "DELETE FROM app.t WHERE k = 1",
        "UPDATE app.t SET public = false WHERE k = 2",
        &set_rank(3, 20),
        &set_rank(10, 0),
        &publish(10),
    ] {
        writer.query_unpaged(at(Consistency::Quorum, cql), ()).await.unwrap();
    }
    let mut stale = cluster.spawn(2);
    stale.wait_until_ready();
    await_status(&cluster, 2, 3, 0);
    let reader = session(&stale).await;
    for level in [Consistency::Quorum, Consistency::LocalQuorum] {
        for order in ["BM25(body, 'kettle')", "v ANN OF [1, 0]"] {
            for (clause, expected) in [("WHERE public = true", [10, 4, 5]), ("", [10, 2, 4])] {
                let cql = format!("SELECT k FROM app.t {clause} ORDER BY {order} LIMIT 3");
                assert_eq!(keys(&reader, at(level, &cql)).await, expected, "{cql} at {level}");
            }
        }
    }
}

#[tokio::test]
async fn text_search_folds_case_and_accents() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let session = session(&node).await;
    create_keyspace(&session, 1).await;
    let cases = [
        ("'standard'", "İstanbul", "istanbul", true),
        ("'standard'", "Société", "societe", false),
        ("'french'", "Société générale", "societe generale", true),
        ("'portuguese'", "Manutenção", "manutencao", true),
        ("'standard', 'ascii': 'true'", "Łódź Straße", "lodz strasse", true),
        ("'whitespace', 'ascii': 'true'", "Crème", "Creme", true),
    ];
    for (number, (options, text, query, is_found)) in cases.into_iter().enumerate() {
        let table = format!("app.t{number}");
        let options = format!("{{'index_analyzer': {options}}}");
        for cql in [
            format!("CREATE TABLE {table} (k int PRIMARY KEY, body text)"),
            format!("CREATE INDEX ON {table} (body) USING 'sai' WITH OPTIONS = {options}"),
            format!("INSERT INTO {table} (k, body) VALUES (1, '{text}')"),
            format!("INSERT INTO {table} (k, body) VALUES (2, '{query}')"),
        ] {
            run(&session, &cql).await;
        }
        for words in [text, query] {
            let select = format!("SELECT k FROM {table} WHERE body : '{words}'");
            let found = keys(&session, select.into()).await;
            assert_eq!(found.len(), 1 + usize::from(is_found), "{words} with {options}");
        }
    }
}
