//! Tests which schedules are accepted, and what the errors say about the others.

use super::*;

#[test]
fn an_error_names_the_field_and_gives_examples() {
    for (text, problem) in [
        ("", "the schedule is empty"),
        ("CRON_TZ=UTC", "the schedule is empty"),
        ("2", "found only one field; in a shell, put the schedule in quotes"),
        ("Mon", "unknown schedule"),
        ("@reboot", "unknown schedule \"@reboot\""),
        ("@every 6h", "unknown schedule \"@every 6h\""),
        ("0 2 * *", "found 4 fields"),
        ("0 0 2 * * *", "found 6 fields"),
        ("0 0 2 * * MON", "found 6 fields"),
        ("0 2 * * * UTC", "found 6 fields"),
        ("60 * * * *", "invalid minute \"60\": expected 0 to 59"),
        ("*/0 * * * *", "invalid minute \"*/0\""),
        ("ü ü ü ü ü", "invalid minute \"ü\""),
        ("0 24 * * *", "invalid hour \"24\": expected 0 to 23"),
        ("0 0 32 * *", "invalid day of the month \"32\""),
        ("0 0 * 13 *", "invalid month \"13\""),
        ("0 0 * * 8", "invalid weekday \"8\""),
        ("2am", "invalid time \"2am\""),
        ("24:00", "invalid hour \"24\""),
        ("+2:00", "invalid hour \"+2\""),
        (":15", "invalid hour \"\""),
        ("02:60", "invalid minute \"60\""),
        ("2:0", "invalid minute \"0\""),
        ("02:00:30", "invalid second \"30\""),
        ("02:00,14:00", "invalid time"),
        ("Mox 02:00", "invalid weekday \"Mox\""),
        ("Mox 02:00 UTC", "invalid weekday \"Mox\""),
        ("* 02:00", "invalid weekday \"*\""),
        ("Mon,, 02:00", "invalid weekday \"\""),
        ("Mon-Tue-Wed 02:00", "invalid weekday"),
        ("0 02:00", "invalid day of the month \"0\""),
        ("29 02:00", "invalid day of the month \"29\": expected 1 to 28"),
        ("1-5 02:00", "invalid day of the month"),
        ("*-*~03", "invalid day of the month"),
        ("*-13-01", "invalid month \"13\""),
        ("2027-01-01 02:00", "invalid year"),
    ] {
        let error = Expression::parse(text).unwrap_err();
        assert!(error.starts_with(problem) && error.ends_with(EXAMPLES), "{text}: {error}");
    }
    assert!(Expression::parse("0 0 30 2 *").unwrap_err().contains("never runs"));
}

#[test]
fn the_length_is_limited() {
    let padded = |bytes: usize| Expression::parse(&format!("{:bytes$}", "02:00"));
    assert_eq!(padded(MAX_BYTES).unwrap().text, "02:00");
    assert!(padded(MAX_BYTES + 1).unwrap_err().contains("longer than 4096 bytes"));
}

#[test]
fn an_expression_can_name_its_zone() {
    for text in [
        "CRON_TZ=Asia/Tokyo 0 2 * * *",
        "TZ=Asia/Tokyo\t@daily\r\n",
        "daily Asia/Tokyo",
        "*-*-* 02:00:00 Asia/Tokyo",
        "Mon, Tue, Wed 02:00 Asia/Tokyo",
    ] {
        assert_eq!(Expression::parse(text).unwrap().zone(), Some("Asia/Tokyo"));
    }
    assert_eq!(Expression::parse("0 2 * * MON").unwrap().zone(), None);
}

#[test]
fn two_daily_times_are_combined_if_cron_can_express_them() {
    let combined = |other| Expression::parse("Mon..Tue 14:00").unwrap().combined_with(other);
    assert_eq!(combined("02:00").as_deref(), Some("0 2,14 * * 1,2"));
    assert_eq!([combined("02:30"), combined("x")], [None, None]);
}
