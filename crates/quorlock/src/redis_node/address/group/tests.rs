//! Tests the parsing of group URLs.

use super::*;
use crate::error::invalid_input::InvalidInput;
use crate::redis_node::address::{connections, parse_addresses};

fn parse(text: &str) -> Result<Vec<Address>, InvalidInput> {
    parse_addresses(&[text.to_owned()])
}

fn names(text: &str) -> Vec<String> {
    parse(text)
        .unwrap_or_else(|error| panic!("{text}: {error}"))
        .iter()
        .map(Address::name)
        .collect()
}

/// Returns the name of the group at `url` when there is another node, which includes the seeds.
fn full_name(url: &str) -> String {
    names(&format!("{url},redis://other")).remove(0)
}

#[test]
fn the_spellings_of_other_clients_mean_the_same_group() {
    for url in [
        "redis+sentinel://a,b:26380/main/2",
        "redis+sentinel://B:26380, a:26379,a/main?db=2",
        "Valkey-Sentinel://a,b:26380/main/2/",
        "redis-sentinel://a,b:26380/2?sentinelMasterId=main",
        "redis-sentinel://a/2?sentinelServiceName=main&node=b:26380",
        "redis-sentinel://a,b:26380/2#main",
        "redis+sentinel://a,b:26380/2?sentinel_master_name=main",
        "sentinel://a,b:26380/main/2",
        "sentinel://:p@a/2?master_name=main;sentinel://:p@b:26380/2?master_name=main",
        "redis+sentinel://a,b:26380/main/2?quarantine=on",
        "redis+sentinel://a/2?master_name=main&addr=b:26380&addr=a",
        "redis+sentinel://u:p,q@a,b:26380?mastername=main&db=2&timeout=5",
        #[cfg(feature = "_tls")]
        "rediss+sentinel://a,b:26380/main/2",
        #[cfg(feature = "_tls")]
        "valkeys-sentinel://a,b:26380/main/2",
    ] {
        assert_eq!(names(url), ["sentinel/main/2"], "{url}");
        assert_eq!(full_name(url), "sentinel/main/2/a:26379+b:26380", "{url}");
    }
    assert_eq!(full_name("redis+sentinel://[::1],[::2]:1/g"), "sentinel/g/0/[::1]:26379+[::2]:1");
    assert_eq!(names("redis+sentinel://a?master_name=a%2Bb"), ["sentinel/a+b/0"]);
}

#[test]
fn a_cluster_is_named_after_its_seeds_only_if_there_are_other_nodes() {
    for url in [
        "redis+cluster://a,b:7001",
        "redis-cluster://u:p@b:7001,a/0",
        "valkey+cluster://a:6379/?node=b:7001",
        "redis+cluster://a?addr=b:7001&db=0",
        #[cfg(feature = "_tls")]
        "rediss+cluster://a,b:7001",
    ] {
        assert_eq!(names(url), ["cluster"], "{url}");
        assert_eq!(full_name(url), "cluster/a:6379+b:7001", "{url}");
    }
    assert!(parse("redis+cluster://a,b redis+cluster://c").is_ok());
    let twice = parse("redis+cluster://a,b redis+cluster://b");
    assert!(matches!(twice, Err(InvalidInput::DuplicateNode { .. })), "{twice:?}");
}

#[test]
fn sentinels_have_their_own_login_only_if_the_url_gives_one() {
    let logins = |url: &str| {
        let Address { login: servers, group, .. } = parse(url).unwrap().remove(0);
        let GroupKind::Sentinel { login, .. } = &group.unwrap().kind else { panic!("{url}") };
        let show = |it: &RedisConnectionInfo| format!("{:?} {:?}", it.username(), it.password());
        (show(&servers), login.as_ref().map(show))
    };
    let servers = r#"Some("u") Some("p")"#.to_owned();
    assert_eq!(logins("redis+sentinel://u:p@a/g"), (servers.clone(), None));
    assert_eq!(logins("redis+sentinel://u:p@a/g?sentinel_password="), (servers.clone(), None));
    let sentinels = Some(r#"Some("s") Some("q&")"#.to_owned());
    let url = "redis+sentinel://u:p@a/g?sentinelUsername=s&sentinel_password=q%26";
    assert_eq!(logins(url), (servers, sentinels));
    assert!(parse("redis+sentinel://a/g?sentinel_password=q").unwrap()[0].has_password());
}

#[test]
#[cfg(feature = "_tls")]
fn certificates_must_match_the_announced_host_or_tls_server_name() {
    for (url, expected) in
        [("rediss+sentinel://a/g", "b"), ("rediss+sentinel://a/g?tls_server_name=c", "c")]
    {
        let group = parse(url).unwrap().remove(0).group.unwrap();
        let (host, name) = ("b".to_owned(), expected.to_owned());
        let server = group.server(&Endpoint::announced("B", "1").unwrap(), "b");
        assert_eq!(server, Server::Tls { host, port: 1, name, skips_verification: false });
    }
}

#[test]
fn an_invalid_group_url_is_rejected_without_revealing_a_password() {
    let many = format!("redis+sentinel://{}a/g", "a,".repeat(64));
    let long = format!("redis+sentinel://a?master_name={}", "g".repeat(201));
    for (url, expected) in [
        ("redis+sentinel://:S3cret@a", "the name of the group"),
        ("redis+sentinel://:S3cret@/g", "the host is missing"),
        ("redis+sentinel://a,,b/g", "the host is missing"),
        ("redis+sentinel://a;b/g", "separated by commas"),
        ("redis+sentinel://u:S3cret,x/g", "1 to 65535"),
        ("redis+sentinel://u:S3c/ret@a/g", "percent-encode the password"),
        ("redis+sentinel://:S3cret@a,:S3cret@b/g", "several nodes or a password"),
        ("redis+sentinel://a/${GROUP}", "the parameter `master_name`"),
        ("redis+sentinel://a/g&sentinel_password=S3cret", "the parameter `master_name`"),
        ("redis+sentinel://a/g/x", "the database is not a number"),
        ("redis+sentinel://a/g/1?db=2", "the database is given twice"),
        ("redis+sentinel://a?master_name=g&mastername=h", "is given twice"),
        ("redis+sentinel://a/g?sentinel_password=x&Scret=1", "one of the query parameters"),
        ("redis+sentinel://a/g;redis+sentinel://:S3cret@b/g", "a second URL"),
        ("redis-sentinel://a/0?sentinel_password=x#S3cret", "is not a group's name"),
        ("redis-sentinel://a/0?master_name=g#h", "is given twice"),
        ("redis+sentinel://:S3cret@a?master_name=g&password=Secret", "`sentinel_password`"),
        ("redis+sentinel://u:S3cret@a/g?username=v", "`sentinel_username`"),
        ("redis+cluster://a#main", "only to Sentinel"),
        ("redis+sentinel:a/g", SENTINEL_FORM),
        ("sentinel://:S3cret@a/g;sentinel://:x@b/g", "is given twice"),
        ("redis://:S3cret@a?master_name=g", SENTINEL_FORM),
        ("redis://a?sentinel_password=S3cret", SENTINEL_FORM),
        ("redis+cluster://:S3cret@a/1", "only database 0"),
        ("redis+cluster://a?db=1", "only database 0"),
        ("redis+cluster://a/main", CLUSTER_FORM),
        ("redis+cluster://a?sentinel_password=S3cret", "only to Sentinel"),
        ("redis://:S3cret@a?addr=b", CLUSTER_FORM),
        (&many, "more than 64 hosts"),
        (&long, "1 to 200"),
    ] {
        let message = parse(url).unwrap_err().to_string();
        assert!(message.contains(expected) && !message.contains("cret"), "{url}: {message}");
    }
    assert!(parse(&many.replacen("a,", "", 1)).is_ok() && parse(&long[..long.len() - 1]).is_ok());
}

#[test]
fn an_ambiguous_url_is_answered_with_the_urls_that_it_could_mean() {
    for (text, expected) in [
        ("redis-sentinel://a", "`redis+sentinel://a:26379/GROUP`"),
        ("sentinel://a:1;sentinel://b:2", "`redis+sentinel://a:1,b:2/GROUP`"),
        ("sentinel://:S3cret@a/3;sentinel://:S3cret@b/3;", "://:PASSWORD@a:26379,b:26379/GROUP/3`"),
        ("a:7000, b:7001", "`redis+cluster://a:7000,b:7001`"),
        ("a:7000,b:7001", "`redis://a:7000,redis://b:7001`"),
        ("a:7000,S3cret", "start the URL with `redis://`"),
    ] {
        let message = parse(text).unwrap_err().to_string();
        assert!(message.contains(expected) && !message.contains("cret"), "{text}: {message}");
    }
}

#[test]
fn the_quarantine_is_off_for_all_nodes_or_for_none_and_does_not_change_their_names() {
    let urls = [
        "redis://a?quarantine=off",
        "redis+sentinel://b/g?Quarantine=OFF",
        "redis+cluster://c?db=0&quarantine=false",
        #[cfg(unix)]
        "unix:///d?quarantine=0",
    ];
    assert!(parse(&urls.join(",")).unwrap().iter().all(Address::waives_quarantine));
    let plain = urls.map(|url| url.split('?').next().unwrap()).join(",");
    assert_eq!(names(&urls.join(",")), names(&plain));
    assert!(!parse(&plain).unwrap().iter().any(Address::waives_quarantine));
    let mixed = parse("redis://a?quarantine=off,redis://b").unwrap_err().to_string();
    assert!(mixed.contains("node 1") && mixed.contains("on all nodes or on none"), "{mixed}");
    assert!(parse("redis://a?quarantine=10s").unwrap_err().to_string().contains("`on` or `off`"));
}

#[test]
fn one_group_cannot_be_two_nodes_but_two_groups_can_share_sentinels() {
    assert!(parse("redis+sentinel://a,b/g,redis+sentinel://a,b/h,redis+sentinel://c/g").is_ok());
    let twice = parse("redis+sentinel://a,b/g redis+sentinel://b,c/g");
    assert!(matches!(twice, Err(InvalidInput::DuplicateNode { .. })), "{twice:?}");
    let databases = parse("redis+sentinel://a/g/1 redis+sentinel://a/g/2");
    assert!(matches!(databases, Err(InvalidInput::MixedDatabases { .. })), "{databases:?}");
}

#[test]
fn a_group_has_no_fixed_address_to_give_to_redis_rs() {
    let refused = connections(&["redis://a,redis+sentinel://b/g".to_owned()]);
    assert!(matches!(refused, Err(InvalidInput::BadUrl { index: 1, .. })));
}
