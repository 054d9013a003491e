//! Tests the parsing of URL query parameters.

use super::*;

fn one(name: &str, value: &str, is_tls: bool) -> Result<Parameters, String> {
    let read = read_parameters([(name.into(), value.into())].into_iter(), is_tls);
    read.map_err(|reason| reason.text.into_owned())
}

#[test]
fn connection_tuning_parameters_are_ignored() {
    for name in [
        "timeout",
        "socket_connect_timeout",
        "client_name",
        "health_check_interval",
        "max_connections",
        "retry_on_error",
        "connMaxIdleTime",
        "pool-size",
    ] {
        assert!(one(name, "5", false).is_ok(), "{name}");
    }
}

#[test]
fn a_tls_parameter_must_agree_with_the_scheme() {
    for (name, value, with_tls, without) in [
        ("ssl", "true", true, false),
        ("tls", "False", false, true),
        ("ssl_cert_reqs", "required", true, false),
        ("ssl_cert_reqs", "none", cfg!(feature = "_tls-insecure"), false),
        ("insecure", "true", false, false),
    ] {
        assert_eq!(one(name, value, true).is_ok(), with_tls, "{name}={value} with TLS");
        assert_eq!(one(name, value, false).is_ok(), without, "{name}={value} without");
    }
}

#[test]
fn an_error_quotes_only_plausible_parameter_names() {
    let refused = |name: &str| one(name, "x", false).err().unwrap();
    assert!(refused("read_only").contains("`read_only`"));
    for secret in ["S3cret", "a b", &"a".repeat(33)] {
        assert!(!refused(secret).contains(secret), "{secret}");
    }
}
