-- The changes after the backup, which only the commit log and its archive hold.
USE k;
ALTER TABLE types ADD added text;
INSERT INTO types (id, te, li, added) VALUES (2, 'unflushed', [1], 'new column');
UPDATE types SET li = li + [4], se = se - {'a'}, ma['z'] = 3, ud.zip = 2 WHERE id = 1;

INSERT INTO clustering JSON '{"p": 2, "q": "", "a": "", "bi": 0, "bl": "0x00", "bo": false,
    "da": "1970-01-01", "de": "0", "do": 0, "fl": 0, "ip": "0.0.0.0", "sm": 0, "ti": "00:00:00",
    "ts": 0, "tu": "50554d6e-29bb-11e5-b345-feff819cdc9f", "ty": 0,
    "uu": "00000000-0000-0000-0000-000000000000", "va": "0", "tp": [0, ""], "li": [0],
    "fu": {"street": "", "zip": 0}, "v": 3}';

DELETE FROM deletions WHERE p = 1 AND c = 2;
DELETE v FROM deletions WHERE p = 1 AND c = 3;
DELETE m[1] FROM deletions WHERE p = 1 AND c = 1;
DELETE FROM deletions WHERE p = 1 AND c >= 4 AND c < 9;
DELETE FROM deletions WHERE p = 2;
INSERT INTO deletions (p, c, v) VALUES (1, 9, 'kept');
INSERT INTO deletions (p, c, v) VALUES (3, 2, 'shadowed') USING TIMESTAMP 1;
INSERT INTO deletions (p, c, v) VALUES (3, 5, 'kept') USING TIMESTAMP 1;
INSERT INTO deletions (p, c, v) VALUES (3, 6, 'shadowed') USING TIMESTAMP 1;
INSERT INTO deletions (p, c, v) VALUES (4, 1, 'shadowed') USING TIMESTAMP 1;

UPDATE counters SET n = n + 2 WHERE id = 1;
DELETE FROM counters WHERE id = 2;
UPDATE counters SET n = n - 5 WHERE id = 3;

UPDATE transactions SET v = 2 WHERE id = 1 IF v = 1;
INSERT INTO transactions (id, v) VALUES (2, 1) IF NOT EXISTS;

INSERT INTO indexed (id, name, price) VALUES (4, 'b', 40);
UPDATE viewed SET price = 30 WHERE id = 2;
INSERT INTO texts (id, about, price, embedding) VALUES (4, 'Boiled sweets', 15, [0, 1]);

BEGIN TRANSACTION
    LET payer = (SELECT balance FROM accounts WHERE id = 1)
    IF payer.balance >= 30 THEN
        UPDATE accounts SET balance -= 30 WHERE id = 1
        UPDATE accounts SET balance += 30 WHERE id = 2
    END IF
COMMIT TRANSACTION;
