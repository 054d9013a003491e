//! The words of the command for each request.

use std::time::Duration;

use crate::resources::Keys;
use crate::scripted::request;

use super::*;

fn ask(verb: Verb, resources: &[&str]) -> NodeRequest {
    let keys = Keys::parse(resources.into(), "").unwrap();
    NodeRequest { keys, ttl: Duration::from_secs(10), ..request(verb) }
}

fn packed(request: &NodeRequest, form: Form) -> String {
    let mut packed = Vec::new();
    pack(request, form, None, &mut packed);
    String::from_utf8(packed).unwrap()
}

fn words(request: &NodeRequest, form: Form) -> Vec<String> {
    packed(request, form).split("\r\n").skip(2).step_by(2).map(str::to_owned).collect()
}

#[test]
fn one_resource_is_taken_by_the_published_command() {
    let request = ask(Verb::Acquire, &["a"]);
    let lock_value = request.lock_value.text();
    assert_eq!(words(&request, Form::SetOrEvalsha), ["SET", "a", &lock_value, "NX", "PX", "10000"]);
}

#[test]
fn several_resources_are_acquired_by_one_script_call() {
    let words = words(&ask(Verb::Acquire, &["b", "a"]), Form::SetOrEvalsha);
    assert_eq!(words[0], "EVALSHA");
    assert_eq!(words[2..5], ["2", "a", "b"]);
    assert_eq!(words.last().unwrap(), "10000");
}

#[test]
fn a_release_carries_no_ttl() {
    let request = ask(Verb::Release, &["a"]);
    assert_eq!(words(&request, Form::SetOrEvalsha).last().unwrap(), &request.lock_value.text());
}

#[test]
fn the_fence_counters_stand_behind_the_keys() {
    let fenced = |verb, fence| NodeRequest { fence: Some(fence), ..ask(verb, &["a", "b"]) };
    let counters = ["quorlock:fence:a", "quorlock:fence:b"];
    let acquire = words(&fenced(Verb::Acquire, Fence::Count(7)), Form::SetOrEvalsha);
    assert_eq!(acquire[2..7], ["4", "a", "b", counters[0], counters[1]]);
    assert_eq!(acquire[8..], ["10000", "7", "86400000"]);
    let certify =
        words(&fenced(Verb::Certify, Fence::Raise { granted: 7, to: 9 }), Form::SetOrEvalsha);
    assert_eq!(certify[8..], ["7", "9", "86400000"]);
    let extend = words(&fenced(Verb::Extend, Fence::Lift(9)), Form::SetOrEvalsha);
    assert_eq!(extend[8..], ["10000", "9", "86400000"]);
}

#[test]
fn a_held_lock_on_one_resource_is_released_natively_where_the_server_can() {
    let request = ask(Verb::Release, &["a"]);
    let lock_value = request.lock_value.text();
    let form = |delete| Form::first(&request, Form::plain_release(Some(delete)));
    assert_eq!(words(&request, form(NativeDelete::Delex)), ["DELEX", "a", "IFEQ", &lock_value]);
    assert_eq!(words(&request, form(NativeDelete::Delifeq)), ["DELIFEQ", "a", &lock_value]);
    assert_eq!(form(NativeDelete::Delex).fallback(), Form::SetOrEvalsha);
    assert_eq!(form(NativeDelete::Delex).after_refusal(), Form::Together);
    assert_eq!(Form::Together.after_refusal(), Form::SetOrEvalsha);
}

#[test]
fn a_release_is_cached_in_its_first_form_and_other_nodes_still_get_their_own() {
    let forms = [
        (Form::Native(NativeDelete::Delex), "DELEX"),
        (Form::Native(NativeDelete::Delifeq), "DELIFEQ"),
        (Form::SetOrEvalsha, "EVALSHA"),
    ];
    for (first, _) in forms {
        let mut request = ask(Verb::Release, &["a"]);
        let original = packed(&request, first);
        for (form, command) in forms {
            assert_eq!(words(&request, form)[0], command, "after {first:?}");
        }
        // Only a cached command can still name the old key.
        request.keys = ask(Verb::Release, &["b"]).keys;
        assert_eq!(packed(&request, first), original);
    }
}

#[test]
fn only_plain_releases_are_sent_together_and_one_alone_by_itself() {
    let plain = [Form::plain_release(None), Form::plain_release(Some(NativeDelete::Delex))];
    assert_eq!(plain, [Form::Together, Form::Native(NativeDelete::Delex)]);
    for plain in plain {
        assert_eq!(Form::first(&ask(Verb::Release, &["a"]), plain), plain);
        assert_eq!(Form::first(&ask(Verb::Release, &["a", "b"]), plain), Form::SetOrEvalsha);
        for verb in [Verb::Acquire, Verb::Extend, Verb::Repair, Verb::Undo] {
            assert_eq!(Form::first(&ask(verb, &["a"]), plain), Form::SetOrEvalsha);
        }
    }
    assert_eq!(Form::Together.for_one(), Form::SetOrEvalsha);
    assert_eq!(Form::Together.fallback(), Form::SetOrEvalsha);
}

#[test]
fn releases_together_name_their_keys_and_then_their_tokens() {
    let release = |number: u8| NodeRequest {
        lock_value: Arc::new(LockValue::new(uuid::Uuid::nil(), [number; 16])),
        ..ask(Verb::Release, &[["a", "b", "c"][usize::from(number)]])
    };
    let [a, b, c] = [0, 1, 2].map(release);
    let [ta, tb, tc] = [&a, &b, &c].map(|release| release.lock_value.text());
    let packed = |releases: &[&NodeRequest]| {
        let mut packed = b"before".to_vec();
        pack_together(releases.iter().copied(), &mut packed);
        let packed = String::from_utf8(packed).unwrap();
        assert!(packed.starts_with("before*"), "{packed}");
        let words = packed.split("\r\n").skip(2).step_by(2).skip(2);
        words.map(str::to_owned).collect::<Vec<_>>()
    };
    // The last command is used again only for the same releases in the same order.
    for _ in 0..2 {
        assert_eq!(packed(&[&a, &b]), ["2", "a", "b", &ta, &tb]);
    }
    assert_eq!(packed(&[&a, &c]), ["2", "a", "c", &ta, &tc]);
    assert_eq!(packed(&[&c, &a]), ["2", "c", "a", &tc, &ta]);
    assert_eq!(packed(&[&c, &a, &b]), ["3", "c", "a", "b", &tc, &ta, &tb]);
    assert_eq!(packed(&[&c, &a]), ["2", "c", "a", &tc, &ta]);
}

#[test]
fn a_node_that_does_not_know_a_script_is_sent_its_text() {
    let request = ask(Verb::Extend, &["a"]);
    let packed = packed(&request, Form::Eval);
    assert!(packed.contains("EVAL") && packed.contains("PEXPIRE"));
    assert!(!packed.contains("EVALSHA"));
}
