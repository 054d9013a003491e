//! Tests single rules of the Lua scripts, by calling the scripts directly on an embedded node.
//!
//! The cases are in the text files of this directory, whose format `transcript.rs` describes.

mod transcript;

use expect_test::expect_file;

macro_rules! transcripts {
    ($($name:ident)+) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            let file = expect_file![concat!(stringify!($name), ".txt")];
            file.assert_eq(&transcript::replay(&file.data()));
        }
    )+};
}

transcripts! {
    acquire fencing renew release readers batch copies copies_of_records bootstrap node_check
    node_check_start node_check_evictions node_check_sweep inspection queue history
}
