//! Moves money between two accounts with a transaction that is safe to repeat.
//!
//! ```text
//! cargo run -p helenus-driver --example transfer
//! cargo run -p helenus-driver --example transfer -- 127.0.0.1:9042
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use helenus_driver::{ErrorKind, Prepared, Result, Session};

const ATTEMPTS_MAX: u32 = 5;

/// The receipt is written with the balances, so a second attempt finds it and changes nothing.
const TRANSFER: &str = "
    BEGIN TRANSACTION
      LET receipt = (SELECT amount FROM bank.receipts WHERE id = ?)
      LET payer = (SELECT balance FROM bank.accounts WHERE name = ?)
      LET payee = (SELECT balance FROM bank.accounts WHERE name = ?)
      SELECT [applied], receipt.amount
      IF receipt IS NULL AND payee.balance IS NOT NULL AND payer.balance >= ? THEN
        UPDATE bank.accounts SET balance -= ? WHERE name = ?
        UPDATE bank.accounts SET balance += ? WHERE name = ?
        INSERT INTO bank.receipts (id, amount) VALUES (?, ?)
      END IF
    COMMIT TRANSACTION";

#[tokio::main]
async fn main() -> Result<()> {
    let session = match std::env::args().nth(1) {
        None => Session::memory().await?,
        Some(node) => Session::connect([node]).await?,
    };
    let bank = Bank::open(session).await?;
    for id in [1, 2] {
        println!("transfer {id}: {:?}", bank.transfer(id, "ada", "grace", 70).await?);
    }
    for (name, balance) in bank.balances().await? {
        println!("{balance:>5} {name}");
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Paid,
    Declined,
}

pub(crate) struct Bank {
    session: Session,
    transfer: Prepared,
}

impl Bank {
    /// Creates the tables and two accounts, unless they exist.
    pub(crate) async fn open(session: Session) -> Result<Bank> {
        for statement in [
            "CREATE KEYSPACE IF NOT EXISTS bank",
            "CREATE TABLE IF NOT EXISTS bank.accounts (name text PRIMARY KEY, balance int) \
             WITH transactional_mode = 'full'",
            "CREATE TABLE IF NOT EXISTS bank.receipts (id int PRIMARY KEY, amount int) \
             WITH transactional_mode = 'full'",
            "INSERT INTO bank.accounts (name, balance) VALUES ('ada', 100) IF NOT EXISTS",
            "INSERT INTO bank.accounts (name, balance) VALUES ('grace', 100) IF NOT EXISTS",
        ] {
            session.query(statement, ()).await?;
        }
        let transfer = session.prepare(TRANSFER).await?;
        Ok(Bank { session, transfer })
    }

    /// Moves `amount` between two different accounts, at most once for each `id`.
    pub(crate) async fn transfer(
        &self,
        id: i32,
        from: &str,
        to: &str,
        amount: i32,
    ) -> Result<Outcome> {
        // A negative amount would take money from the payee, whose balance is not checked.
        if amount <= 0 {
            return Ok(Outcome::Declined);
        }
        let values = (id, from, to, amount, amount, from, amount, to, id, amount);
        let mut attempts = 1;
        let rows = loop {
            match self.session.execute(&self.transfer, values).await {
                // The outcome is unknown, and only the receipt makes another attempt safe.
                Err(error) if error.kind() == ErrorKind::Timeout && attempts < ATTEMPTS_MAX => {
                    attempts += 1;
                }
                result => break result?,
            }
        };
        let (is_applied, paid_earlier) = rows.one::<(bool, Option<i32>)>()?;
        Ok(if is_applied || paid_earlier.is_some() { Outcome::Paid } else { Outcome::Declined })
    }

    /// Returns both balances as of one instant.
    pub(crate) async fn balances(&self) -> Result<Vec<(String, i32)>> {
        let select = "SELECT name, balance FROM bank.accounts WHERE name IN ('ada', 'grace')";
        self.session.query(select, ()).await?.to_vec()
    }
}
