//! Tests connecting on a system that rejects `TCP_USER_TIMEOUT`, which a preloaded library imitates.

use tokio::process::Command;

use crate::support::other_process::OtherProcess;
use crate::support::plaintext_cluster;

/// Replaces `setsockopt` with a function that fails with `ERROR` for that option.
const SHIM: &str = "
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/syscall.h>
#include <unistd.h>

int setsockopt(int fd, int level, int name, const void *value, socklen_t length) {
    if (level == IPPROTO_TCP && name == TCP_USER_TIMEOUT) {
        errno = ERROR;
        return -1;
    }
    return syscall(SYS_setsockopt, fd, level, name, value, length);
}
";

#[tokio::test]
async fn only_a_lack_of_support_for_the_tcp_user_timeout_is_ignored() {
    let cluster = plaintext_cluster(1).await;
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    std::fs::write(directory.path().join("shim.c"), SHIM).unwrap();
    // `LD_PRELOAD` cannot name a path that contains a space.
    let search_path = format!("LD_LIBRARY_PATH={}", directory.path().display());
    let options = [("--resource", "a"), ("--ttl", "10000")];
    for (error, expected) in [("ENOPROTOOPT", "acquired"), ("EPERM", "error no quorum")] {
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", &format!("-DERROR={error}"), "-o", "shim.so", "shim.c"]);
        assert!(compiler.current_dir(&directory).status().await.unwrap().success());
        let wrapper = ["env", &search_path, "LD_PRELOAD=shim.so"];
        let mut client = OtherProcess::start_under(&wrapper, "hold", &cluster.urls(), &options);
        client.expect(expected).await;
        client.kill().await;
    }
}
