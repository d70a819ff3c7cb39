//! The Rust client of `test_routing.py`, which describes its arguments and output.

use std::error::Error;
use std::sync::Arc;

use scylla::client::execution_profile::ExecutionProfile;
use scylla::client::session_builder::SessionBuilder;
use scylla::policies::retry::FallthroughRetryPolicy;
use scylla::statement::Consistency;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, address, port, table, key_count] = arguments.as_slice() else {
        return Err("usage: routing ADDRESS PORT TABLE KEYS".into());
    };
    let key_count: i32 = key_count.parse()?;
    let profile = ExecutionProfile::builder()
        .consistency(Consistency::Quorum)
        .retry_policy(Arc::new(FallthroughRetryPolicy::new()))
        .build();
    let session = SessionBuilder::new()
        .known_node(format!("{address}:{port}"))
        .default_execution_profile_handle(profile.into_handle())
        .build()
        .await?;
    let write = session.prepare(format!("UPDATE routing.{table} SET v = ? WHERE k = ?")).await?;
    let read = session.prepare(format!("SELECT v FROM routing.{table} WHERE k = ?")).await?;
    for pass in 0..i32::MAX {
        for key in 0..key_count {
            session.execute_unpaged(&write, (pass, key)).await?;
        }
        let mut coordinators = Vec::new();
        for key in 0..key_count {
            let result = session.execute_unpaged(&read, (key,)).await?;
            coordinators.push(result.request_coordinator().connection_address().ip().to_string());
            let (value,) = result.into_rows_result()?.single_row::<(i32,)>()?;
            assert_eq!(value, pass, "key {key}");
        }
        println!("{}", coordinators.join(" "));
    }
    Ok(())
}
