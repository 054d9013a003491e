//! Fails a test in which one of quorlock's scripts has raised a Lua error.
//!
//! A client tolerates a failed request, so such a bug would otherwise go unnoticed. The node's tasks cannot
//! fail the test, because tokio catches their panics. The test's own [`EmbeddedNode`] does, when it is dropped.

use quorlock::seam::scripts;

use super::EmbeddedNode;
use super::reply::Reply;

/// The prefixes of the interpreter's errors. Errors from a command or `redis.error_reply` have other prefixes.
const LUA_ERRORS: [&str; 2] = ["ERR user_script:", "ERR Lua redis lib "];

/// Returns the message if `reply` is a Lua error in one of quorlock's scripts. `client` is the name of the
/// connection, and `script` returns the script's source.
pub(super) fn own_error<'a>(
    reply: &Reply,
    client: &[u8],
    script: impl FnOnce() -> &'a [u8],
) -> Option<String> {
    let Reply::Error(message) = reply else { return None };
    let is_lua_error = LUA_ERRORS.iter().any(|start| message.starts_with(start));
    // A test or a connection without a name can run the library's scripts too.
    let is_own = || client.starts_with(b"quorlock:") || scripts::is_preloaded(script());
    (is_lua_error && is_own()).then(|| message.clone())
}

impl EmbeddedNode {
    /// Lets quorlock's scripts raise Lua errors, for a test that gives them invalid arguments.
    #[doc(hidden)]
    pub fn allow_script_errors(&self) {
        self.with(|server| server.allows_script_errors = true);
    }
}

impl Drop for EmbeddedNode {
    fn drop(&mut self) {
        if let Some(error) = self.0.script_error.get()
            && !std::thread::panicking()
        {
            panic!("one of quorlock's scripts has failed: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[should_panic(expected = "one of quorlock's scripts has failed: ERR user_script:")]
    async fn an_error_in_a_script_of_the_library_fails_the_test() {
        EmbeddedNode::pipe("node").run(&["EVAL", scripts::QUEUE, "0"]);
    }

    #[tokio::test]
    async fn an_error_in_another_script_is_only_a_reply() {
        let reply = EmbeddedNode::pipe("node").run(&["EVAL", "return nil + 1", "0"]);
        assert!(matches!(reply, Reply::Error(message) if message.starts_with(LUA_ERRORS[0])));
    }
}
