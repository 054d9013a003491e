//! Tests the rules about the witnesses of a group.

use quorlock::seam::cli::{GroupSurvey, WitnessSurvey, WitnessView};

use super::*;

fn witness(number: usize) -> WitnessSurvey {
    let view = WitnessView {
        id: format!("id{number}"),
        knows: ["id0", "id1", "id2"].map(str::to_owned).into(),
        tenure: Some(("p".to_owned(), 1)),
        primary: Some("p:1".to_owned()),
        quorum: 2,
        detection: Some(Duration::from_secs(5)),
        ..WitnessView::default()
    };
    let (address, listed_as) = (format!("w{number}:1"), Some(view.id.clone()));
    WitnessSurvey { address, is_seed: true, is_announced: true, listed_as, answer: Ok(view) }
}

/// Returns the facts for a healthy Sentinel group that is the only node.
fn group() -> Facts {
    let mut facts = Facts { ttl: Duration::from_secs(30), ..cluster(1) };
    let (witnesses, primary) = ((0..3).map(witness).collect(), Some("p:1".to_owned()));
    facts.nodes[0].access.address = address("rediss+sentinel://w0:1/main".to_owned());
    facts.nodes[0].survey =
        Some(GroupSurvey { count: 3, needed: 2, primary, witnesses, ..GroupSurvey::default() });
    info(&[("connected_slaves", "2")])(&mut facts.nodes[0]);
    facts
}

/// Returns the findings other than the note that the group is the only node.
fn rules(facts: &Facts) -> Vec<(Severity, &'static str)> {
    let findings = evaluate(facts);
    for line in findings.iter().flat_map(|finding| finding.problem.fix.lines()) {
        assert!(line.len() <= 73, "too long for a terminal: {line}");
    }
    let all = findings.iter().map(|finding| (finding.problem.severity, finding.problem.rule));
    all.filter(|(_, rule)| *rule != "number").collect()
}

fn after(change: impl FnOnce(&mut GroupSurvey)) -> Vec<(Severity, &'static str)> {
    let mut facts = group();
    change(facts.nodes[0].survey.as_mut().unwrap());
    rules(&facts)
}

fn view(survey: &mut GroupSurvey, number: usize) -> &mut WitnessView {
    survey.witnesses[number].answer.as_mut().unwrap()
}

#[test]
fn a_healthy_group_has_no_findings_unless_a_failover_outlasts_the_ttl() {
    assert_eq!(rules(&group()), []);
    let short = Facts { ttl: Duration::from_secs(29), ..group() };
    assert_eq!(rules(&short), [(Warning, "failover-ttl")]);
    let among_three =
        Facts { nodes: [short.nodes.clone(), vec![node(2), node(3)]].concat(), ..short };
    assert_eq!(rules(&among_three), []);
}

#[test]
fn a_witness_that_fails_is_reported_according_to_the_cause() {
    let failing = |kind: NodeErrorKind| after(|it| it.witnesses[2].answer = Err(kind.into()));
    assert_eq!(failing(Down), [(Warning, "witness-down")]);
    assert_eq!(failing(Misconfigured), [(Error, "witness-rights")]);
    let announced = WitnessSurvey { is_seed: false, answer: Err(Down.into()), ..witness(2) };
    assert_eq!(after(|it| it.witnesses.push(announced.clone())), [], "one announcement works");
    let only_at_seed = |survey: &mut GroupSurvey| {
        survey.witnesses[2].is_announced = false;
        survey.witnesses.push(announced);
    };
    assert_eq!(after(only_at_seed), [(Error, "announced")]);
    assert_eq!(after(|it| drop(it.witnesses.pop())), [(Warning, "witness-down")], "no address");
}

#[test]
fn dead_sentinels_are_removed_only_if_enough_remain_and_never_raise_the_advised_quorum() {
    let advice = |running: usize, count: usize, quorum: usize| {
        let mut facts = group();
        let survey = facts.nodes[0].survey.as_mut().unwrap();
        (survey.count, survey.witnesses) = (count, (0..count).map(witness).collect());
        (0..running).for_each(|number| view(survey, number).quorum = quorum);
        survey.witnesses[running..].iter_mut().for_each(|it| it.answer = Err(Down.into()));
        survey.primary.take_if(|_| running < quorum.max(count / 2 + 1));
        rules(&facts);
        let findings = evaluate(&facts).into_iter().map(|finding| finding.problem);
        let relevant = findings.filter(|it| ["witness-down", "sentinel-quorum"].contains(&it.rule));
        relevant.map(|it| it.fix).collect::<String>()
    };
    assert!(advice(3, 6, 2).ends_with("\nSENTINEL RESET main"), "{}", advice(3, 6, 2));
    assert!(!advice(3, 6, 2).contains("`quorum`"));
    assert!(advice(2, 3, 2).contains("do not use `SENTINEL RESET`"));
    assert!(advice(3, 3, 4).ends_with("set the `quorum` of the group to 2 on every sentinel"));
    assert!(!advice(3, 6, 7).contains("`quorum`"));
}

#[test]
fn what_would_go_wrong_in_the_next_failover_is_reported() {
    let unreachable =
        |it: &mut GroupSurvey| it.unreachable_replicas.push(("r:1".into(), Down.into()));
    assert_eq!(after(unreachable), [(Warning, "replica-unreachable")]);
    let old = |it: &mut GroupSurvey| view(it, 1).old_version = Some("Redis 7.0.15".to_owned());
    assert_eq!(after(old), [(Error, "old-members")]);

    let mut facts = group();
    info(&[("min_slaves_good_slaves", "2")])(&mut facts.nodes[0]);
    assert_eq!(rules(&facts), []);
    facts.ttl -= Duration::from_millis(1);
    assert!(rules(&facts).contains(&(Warning, "min-replicas")));
    let findings = evaluate(&facts);
    let fix = &findings.iter().find(|it| it.problem.rule == "min-replicas").unwrap().problem.fix;
    assert!(fix.starts_with("set `ttl` to 30s\n"), "`max_ttl` must not be lowered: {fix}");
}

#[test]
fn full_coverage_is_a_warning_if_a_shard_has_no_replica() {
    let report = |setting: Option<&str>, shards| {
        let mut facts = group();
        let node = &mut facts.nodes[0];
        node.access.address = address("rediss+cluster://w0:1".to_owned());
        view(node.survey.as_mut().unwrap(), 0).unreplicated_shards = shards;
        let setting = setting.map(|it| ("cluster-require-full-coverage".to_owned(), it.to_owned()));
        node.server.as_mut().unwrap().config.extend(setting);
        let found = rules(&facts).into_iter().find(|(_, rule)| *rule == "full-coverage");
        found.map(|(severity, _)| severity)
    };
    assert_eq!([report(Some("yes"), 0), report(Some("yes"), 1)], [Some(Note), Some(Warning)]);
    assert_eq!([report(None, 0), report(None, 1)], [None, Some(Note)]);
    assert_eq!(report(Some("no"), 1), None);
}

#[test]
fn seeds_that_know_nothing_of_each_other_must_name_the_same_primary() {
    let isolate = |survey: &mut GroupSurvey| view(survey, 2).knows = ["x".to_owned()].into();
    let rename = |survey: &mut GroupSurvey| view(survey, 2).tenure = Some(("q".to_owned(), 1));
    assert_eq!(after(isolate), []);
    assert_eq!(after(rename), [(Warning, "disagreement")]);
    let both = after(|survey| {
        isolate(survey);
        rename(survey);
    });
    assert_eq!(both, [(Error, "seeds"), (Warning, "disagreement")]);
}

#[test]
fn risky_settings_and_states_of_a_group_are_warnings() {
    assert_eq!(after(|it| view(it, 1).quorum = 1), [(Warning, "sentinel-quorum")]);
    assert_eq!(after(|it| view(it, 1).is_migrating = true), [(Warning, "migration")]);
    let slow = |count| {
        after(|it| (0..count).for_each(|i| view(it, i).latency = Duration::from_millis(251)))
    };
    assert_eq!([slow(1), slow(2)], [vec![], vec![(Warning, "witness-slow")]]);
    let is_many = |count| after(|it| it.count = count).contains(&(Warning, "witnesses"));
    assert_eq!([is_many(16), is_many(17)], [false, true]);
}

#[test]
fn a_permission_that_the_witnesses_deny_is_not_fixed_on_the_primary() {
    let mut facts = group();
    unusable(Misconfigured, "misconfigured (w0:1: NOPERM may not run the 'x')")(
        &mut facts.nodes[0],
    );
    facts.nodes[0].survey = Some(GroupSurvey::default());
    assert_eq!(rules(&facts), [(Error, "unconfirmed")]);
}

#[test]
fn a_failed_survey_is_reported_even_if_the_node_works() {
    for (answer, expected) in [
        (Err(Down.into()), (Warning, "witness-down")),
        (Err(NodeErrorKind::Unconfirmed.into()), (Warning, "witness-down")),
        (Err(Misconfigured.into()), (Error, "witness-rights")),
        // This sentinel knows no others.
        (witness(0).answer, (Warning, "unconfirmed")),
    ] {
        let count = usize::from(answer.is_ok());
        let witnesses = vec![WitnessSurvey { answer, ..witness(0) }];
        let survey = GroupSurvey { count, witnesses, ..GroupSurvey::default() };
        assert_eq!(after(|it| *it = survey.clone()), [expected], "{survey:?}");
    }
}

/// Asserts that the fix for `rule` states the condition that makes `action` safe in a partition,
/// before it mentions that action.
#[track_caller]
fn assert_conditional(facts: &Facts, rule: &str, action: &str) {
    rules(facts);
    let finding = evaluate(facts).into_iter().find(|it| it.problem.rule == rule).expect(rule);
    let fix = finding.problem.fix.replace('\n', " ");
    let (before, _) = fix.split_once(action).expect(&fix);
    assert!(before.contains("stopped for good"), "{fix}");
}

#[test]
fn no_fix_changes_a_group_whose_missing_witnesses_may_be_running() {
    for (url, removal) in
        [("rediss+sentinel://w0:1/main", "SENTINEL RESET"), ("rediss+cluster://w0:1", "FORGET")]
    {
        let side_with = |running: usize, count: usize, quorum: usize| {
            let mut facts = group();
            facts.nodes[0].access.address = address(url.to_owned());
            let witnesses = (0..count).map(witness).collect();
            let mut survey = GroupSurvey { count, witnesses, ..GroupSurvey::default() };
            for number in 0..running {
                view(&mut survey, number).quorum = quorum;
            }
            for witness in &mut survey.witnesses[running..] {
                witness.answer = Err(Down.into());
            }
            facts.nodes[0].survey = Some(survey);
            let cause = (count < 3).then_some(Cause::TooFewWitnesses);
            let fault = Fault { cause, ..fault(NodeErrorKind::Unconfirmed, "") };
            facts.nodes[0].status = Status::Unusable(fault);
            facts
        };
        assert_conditional(&side_with(1, 3, 2), "witness-down", "add ");
        assert_conditional(&side_with(2, 5, 3), "witness-down", "add ");
        assert_conditional(&side_with(3, 7, 4), "witness-down", removal);
        // These witnesses have forgotten the ones on the other side.
        assert_conditional(&side_with(2, 2, 3), "unconfirmed", "add ");
        assert_conditional(&side_with(3, 3, 4), "sentinel-quorum", "set ");
    }
}

#[test]
fn no_fix_replaces_a_server_that_may_be_running() {
    let mut facts = cluster(3);
    unusable(Down, "not connected")(&mut facts.nodes[0]);
    assert_conditional(&facts, "unreachable", "replace ");
    unusable(Refused, "refused (NOREPLICAS Not enough good replicas)")(&mut facts.nodes[0]);
    assert_conditional(&facts, "needs-replicas", "add ");

    let mut facts = group();
    facts.nodes[0].access.address = address("rediss+cluster://w0:1".to_owned());
    view(facts.nodes[0].survey.as_mut().unwrap(), 0).unreplicated_shards = 1;
    assert_conditional(&facts, "full-coverage", "give ");
}

#[test]
fn an_unknown_detection_time_or_version_is_a_note() {
    let hide = |survey: &mut GroupSurvey| {
        for number in 0..3 {
            view(survey, number).detection = None;
        }
    };
    assert_eq!(after(hide), [(Note, "hidden")]);
    assert_eq!(after(|it| view(it, 1).hides_version = true), [(Note, "hidden")]);
}
