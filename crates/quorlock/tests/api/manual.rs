//! Tests the library guide's SQL statements, which cannot run as doctests.

use rusqlite::{Connection, params};

/// Returns the contents of a page's code blocks that start with `fence`.
pub(crate) fn blocks(page: &str, fence: &str) -> Vec<&'static str> {
    let page = std::fs::read_to_string(format!("{}/docs/{page}", env!("CARGO_MANIFEST_DIR")));
    let page: &str = page.expect("the page should be readable").leak();
    let blocks = page.split(fence).skip(1);
    blocks.map(|rest| rest.split("```").next().unwrap_or_default().trim()).collect()
}

fn statements() -> Vec<&'static str> {
    blocks("library.md", "```sql\n")
}

#[test]
fn a_fence_column_rejects_a_stale_token() {
    let store = Connection::open_in_memory().unwrap();
    store
        .execute_batch(
            "CREATE TABLE invoices (id INTEGER PRIMARY KEY, state TEXT, fence INTEGER NOT NULL DEFAULT 0);
             INSERT INTO invoices (id, state) VALUES (42, 'open');",
        )
        .unwrap();
    let statement = statements()[0];
    let write =
        |state: &str, token: i64| store.execute(statement, params![state, token, 42]).unwrap();
    assert_eq!([write("first", 33), write("again", 33), write("later", 34)], [1, 1, 1]);
    assert_eq!(write("late", 33), 0);
    let state: String =
        store.query_row("SELECT state FROM invoices", [], |row| row.get(0)).unwrap();
    assert_eq!(state, "later");
}

#[test]
fn a_fence_table_rejects_a_stale_token() {
    let store = Connection::open_in_memory().unwrap();
    store
        .execute_batch("CREATE TABLE fences (resource TEXT PRIMARY KEY, fence INTEGER NOT NULL);")
        .unwrap();
    let [_, statement] = statements()[..] else { panic!("{:?}", statements()) };
    let enter =
        |resource: &str, token: i64| store.execute(statement, params![resource, token]).unwrap();
    assert_eq!([enter("a", 33), enter("a", 33), enter("a", 34), enter("b", 1)], [1, 1, 1, 1]);
    assert_eq!([enter("a", 33), enter("b", 0)], [0, 0]);
}
