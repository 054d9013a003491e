//! Tests the Kubernetes manifest `docs/locks.yaml`, as far as that is possible without a cluster.

use quorlock::seam::DEFAULT_MAX_TTL;
use quorlock_testkit::manual_page;
use yaml_rust2::{Yaml, YamlLoader};

use super::server::{Server, quorlock, report, text};

fn object(kind: &str) -> Yaml {
    let objects = YamlLoader::load_from_str(manual_page("locks.yaml")).unwrap();
    objects.into_iter().find(|it| it["kind"].as_str() == Some(kind)).expect(kind)
}

fn container() -> Yaml {
    object("StatefulSet")["spec"]["template"]["spec"]["containers"][0].clone()
}

/// Returns the name and value of each option in the server's arguments.
fn options() -> Vec<(String, String)> {
    let container = container();
    let args = container["args"].as_vec().unwrap();
    let args: Vec<_> = args.iter().map(|it| it.as_str().unwrap()).collect();
    assert_eq!(args[0], "redis-server");
    let option = |pair: &[&str]| (pair[0].strip_prefix("--").unwrap().into(), pair[1].into());
    args[1..].chunks(2).map(option).collect()
}

#[test]
fn the_manifest_restarts_one_server_at_a_time_and_waits_for_its_quarantine() {
    let servers = &object("StatefulSet")["spec"];
    let labels = &servers["template"]["metadata"]["labels"];
    assert_eq!(servers["podManagementPolicy"].as_str(), Some("Parallel"));
    assert!(servers["updateStrategy"].is_badvalue(), "the default updates one pod at a time");
    let delay = container()["readinessProbe"]["initialDelaySeconds"].as_i64().unwrap();
    assert!(u64::try_from(delay).unwrap() >= DEFAULT_MAX_TTL.as_secs() + 60);

    let budget = &object("PodDisruptionBudget")["spec"];
    assert_eq!(budget["maxUnavailable"].as_i64(), Some(1));
    assert_eq!(&budget["selector"]["matchLabels"], labels);

    let rules = &servers["template"]["spec"]["affinity"]["podAntiAffinity"];
    let rule = &rules["requiredDuringSchedulingIgnoredDuringExecution"][0];
    assert_eq!(rule["topologyKey"].as_str(), Some("kubernetes.io/hostname"));
    assert_eq!(&rule["labelSelector"]["matchLabels"], labels);
}

#[test]
fn the_manifest_gives_each_server_a_volume_and_the_documented_name() {
    let servers = object("StatefulSet");
    let service = object("Service");
    assert_eq!(service["spec"]["clusterIP"].as_str(), Some("None"));
    assert_eq!(service["spec"]["publishNotReadyAddresses"].as_bool(), Some(true));
    assert_eq!(service["spec"]["selector"], servers["spec"]["template"]["metadata"]["labels"]);
    assert_eq!(service["metadata"]["name"], servers["spec"]["serviceName"]);

    let namespace = servers["metadata"]["namespace"].as_str().unwrap();
    for kind in ["Service", "PodDisruptionBudget"] {
        assert_eq!(object(kind)["metadata"]["namespace"].as_str(), Some(namespace), "{kind}");
    }
    let pod = servers["metadata"]["name"].as_str().unwrap();
    let domain = service["metadata"]["name"].as_str().unwrap();
    let indices = 0..servers["spec"]["replicas"].as_i64().unwrap();
    let urls: Vec<_> =
        indices.map(|it| format!("redis://{pod}-{it}.{domain}.{namespace}")).collect();
    assert!(manual_page("kubernetes.md").contains(&format!("QUORLOCK_NODES={} ", urls.join(","))));

    let mount = &container()["volumeMounts"][0];
    assert_eq!(mount["name"], servers["spec"]["volumeClaimTemplates"][0]["metadata"]["name"]);
    assert!(options().contains(&("dir".into(), mount["mountPath"].as_str().unwrap().into())));
}

#[test]
fn the_manifest_makes_its_volumes_writable_and_meets_the_restricted_standard() {
    let servers = object("StatefulSet");
    let pod = &servers["spec"]["template"]["spec"]["securityContext"];
    // The image's user has these IDs, and owns the files on existing volumes.
    for field in ["runAsUser", "runAsGroup", "fsGroup"] {
        assert_eq!(pod[field].as_i64(), Some(999), "{field}");
    }
    assert_eq!(pod["runAsNonRoot"].as_bool(), Some(true));
    assert_eq!(pod["seccompProfile"]["type"].as_str(), Some("RuntimeDefault"));

    let container = container();
    let context = &container["securityContext"];
    assert_eq!(context["allowPrivilegeEscalation"].as_bool(), Some(false));
    assert_eq!(context["capabilities"]["drop"][0].as_str(), Some("ALL"));
    assert!(container["volumeMounts"][0]["subPath"].is_badvalue(), "it would hide existing data");
}

#[test]
fn a_server_with_the_manifests_arguments_satisfies_doctor_and_keeps_its_records() {
    let reference = format!("$({})", container()["env"][0]["name"].as_str().unwrap());
    let mut config = String::new();
    for (name, value) in options().into_iter().filter(|(name, _)| name != "dir") {
        config += &format!("{name} {:?}\n", value.replace(&reference, "secret"));
    }
    let Some(mut server) = Server::start(&config) else { return };
    assert!(server.query::<String>(&["PING"]).is_err(), "the server should require a password");
    let url = server.url();
    let cli = |args: &[&str]| {
        let mut command = quorlock(&url, args);
        command.env("QUORLOCK_PASSWORD", "secret").env("QUORLOCK_TIME_LIMIT", "3s");
        command
    };
    let job = || text(&cli(&["run", "--once", "1", "a", "--", "echo", "ran"]).output().unwrap());
    assert!(cli(&["bootstrap", "--yes"]).output().unwrap().status.success());
    assert_eq!(job(), "ran\n");

    let report = report(&mut cli(&[]));
    for finding in report["findings"].as_array().unwrap() {
        assert_eq!(finding["weight"], "note", "{finding}");
    }
    server.restart();
    assert_eq!(job(), "");
}
