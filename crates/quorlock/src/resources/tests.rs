//! Tests for lock names and keys.

use crate::error::invalid_input::RESERVED_PREFIX;

use super::*;

#[test]
fn two_sets_overlap_if_and_only_if_they_share_a_key() {
    let names: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    let sets: Vec<Keys> =
        names.windows(2).map(|two| Keys::parse(two.into(), "").unwrap()).collect();
    for (i, one) in sets.iter().enumerate() {
        for (j, other) in sets.iter().enumerate() {
            assert_eq!(one.overlaps(other), i.abs_diff(j) <= 1, "{one:?} {other:?}");
            assert!(!one.overlaps(other) || one.key_mask() & other.key_mask() != 0);
        }
    }
}

fn keys(resources: impl Into<Resources>) -> Result<Vec<String>, InvalidInput> {
    let keys = Keys::parse(resources.into(), "")?;
    Ok(keys.as_slice().iter().map(|key| key.as_str().to_owned()).collect())
}

#[test]
fn a_set_is_sorted_and_unique() {
    assert_eq!(keys(["b", "a", "b"]).unwrap(), ["a", "b"]);
    assert_eq!(Resources::from(vec!["x", "y"]), Resources::from(["y", "x"]));
}

#[test]
fn a_set_is_shown_as_its_names() {
    let set = Resources::from(["b", "a\n"]);
    assert_eq!(set.to_string(), "`a\\n`, `b`");
    assert_eq!(format!("{set:?}"), r#"{"a\n", "b"}"#);
}

#[test]
fn the_key_is_the_prefix_followed_by_the_name() {
    let keys = Keys::parse("invoice:42".into(), "shop/").unwrap();
    assert_eq!(keys.as_slice()[0].as_str(), "shop/invoice:42");
}

#[test]
fn invalid_names_are_rejected() {
    assert!(matches!(keys(Vec::<String>::new()), Err(InvalidInput::NoResources)));
    assert!(matches!(keys(""), Err(InvalidInput::EmptyKey)));
    assert!(matches!(keys(["a", ""]), Err(InvalidInput::EmptyKey)));
    assert!(keys("x".repeat(MAX_KEY_BYTES)).is_ok());
    assert!(matches!(keys("x".repeat(1025)), Err(InvalidInput::KeyTooLong { bytes: 1025 })));
    assert!(matches!(keys("quorlock:x"), Err(InvalidInput::ReservedPrefix { .. })));
    let many = |n: usize| (0..n).map(|i| i.to_string()).collect::<Vec<_>>();
    assert!(keys(many(MAX_RESOURCES)).is_ok());
    assert!(matches!(keys(many(65)), Err(InvalidInput::TooManyResources { count: 65 })));
}

#[test]
fn key_validation_includes_the_prefix() {
    let long = Keys::parse("x".repeat(1020).into(), "12345");
    assert!(matches!(long, Err(InvalidInput::KeyTooLong { bytes: 1025 })));
    let reserved = Keys::parse("lock:x".into(), "quor");
    assert!(matches!(reserved, Err(InvalidInput::ReservedPrefix { .. })));
}

#[test]
fn utf8_bytes_equal_the_same_string() {
    let [bytes, text] = [Name::from_bytes("Öl".as_bytes()), Name::from("Öl".to_owned())];
    assert_eq!(bytes, text);
    assert_eq!([&bytes, &text].map(Name::as_str), ["Öl"; 2]);
    assert!(bytes.is_text());
}

#[test]
fn binary_names_are_escaped_and_differ_from_their_escaped_form() {
    let [bytes, text] = [Name::from_bytes(b"a\xff\n"), Name::from(r"a\xff\n".to_owned())];
    assert_ne!(bytes, text);
    assert_eq!([&bytes, &text].map(Name::as_str), [r"a\xff\n"; 2]);
    assert_eq!([&bytes, &text].map(Name::to_string), [r"a\xff\n", r"a\\xff\\n"]);
    assert_eq!(format!("{:?}", [bytes, text]), r#"[b"a\xff\n", "a\\xff\\n"]"#);
}

#[test]
fn a_prefix_is_prepended_to_binary_and_utf8_names() {
    let key = Name::from_bytes(b"\xff").with_prefix("Öl:");
    assert_eq!((key.as_bytes(), key.as_str()), (&b"\xc3\x96l:\xff"[..], r"Öl:\xff"));
    assert_eq!(Name::from("a".to_owned()).with_prefix("b:").as_bytes(), b"b:a");
}

#[test]
fn a_name_is_the_size_of_a_string() {
    assert_eq!(size_of::<Name>(), size_of::<String>());
}

#[test]
fn internal_keys_use_the_reserved_prefix() {
    for keys in [
        FENCING_COUNTER_PREFIX,
        WRITER_INTENT_PREFIX,
        QUEUE_PREFIX,
        COMPLETION_RECORD_PREFIX,
        MEMBERSHIP_KEY_PREFIX,
    ] {
        assert!(keys.starts_with(RESERVED_PREFIX));
    }
}

#[test]
fn the_manual_grants_the_same_key_patterns() {
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/servers.md")).unwrap();
    assert!(manual.contains(&format!("`{}`", key_patterns("lock:").join(" "))));
}
