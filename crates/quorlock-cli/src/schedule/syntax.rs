//! Parses cron expressions, systemd's `OnCalendar` forms and `[DAYS ]HH:MM`.
//!
//! Every spelling is first translated into five cron fields, so that equivalent schedules have the
//! same run IDs.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::civil::date;

const EXAMPLES: &str = "expected five cron fields such as \"0 2,14 * * *\", an OnCalendar value such as \"Mon..Fri 02:00\", or a time such as 02:00";

/// The named schedules of cron and systemd. Their weeks start on different days.
const NAMED: [(&[&str], &str); 9] = [
    (&["minutely"], "* * * * *"),
    (&["@hourly", "hourly"], "0 * * * *"),
    (&["@daily", "@midnight", "daily"], "0 0 * * *"),
    (&["@weekly"], "0 0 * * 0"),
    (&["weekly"], "0 0 * * 1"),
    (&["@monthly", "monthly"], "0 0 1 * *"),
    (&["quarterly"], "0 0 1 1,4,7,10 *"),
    (&["semiannually"], "0 0 1 1,7 *"),
    (&["@yearly", "@annually", "yearly", "annually"], "0 0 1 1 *"),
];
/// The weekdays, in the order of their numbers in cron.
const WEEKDAYS: [&str; 7] =
    ["sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"];
/// The last day that every month has.
const LAST_COMMON_DAY: u8 = 28;

/// A valid schedule that has at least one run.
#[derive(Debug)]
pub(crate) struct Expression {
    pub(super) cron: Cron,
    /// The time of day as `HH:MM`, if the schedule has at most one run a day.
    pub(super) daily_time: Option<String>,
    /// The time zone that the expression names.
    pub(super) zone: Option<String>,
    /// The cron fields for the day of the month, the month and the weekday.
    days: String,
}

impl Expression {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut words: Vec<_> = text.split_whitespace().collect();
        let prefix = words
            .first()
            .and_then(|first| first.strip_prefix("CRON_TZ=").or_else(|| first.strip_prefix("TZ=")));
        if prefix.is_some() {
            words.remove(0);
        }
        let (fields, zone) = match (to_cron(&words), words.split_last()) {
            (Some(fields), _) => (fields, prefix),
            // An `OnCalendar` value can end with a time zone.
            (None, Some((zone, rest)))
                if prefix.is_none() && zone.starts_with(char::is_alphabetic) && !is_cron(rest) =>
            {
                (to_cron(rest).ok_or(EXAMPLES)?, Some(*zone))
            }
            _ => return Err(EXAMPLES.to_owned()),
        };
        Self::from_cron(&fields, zone)
    }

    fn from_cron(fields: &str, zone: Option<&str>) -> Result<Self, String> {
        let [minute, hour, day, month, weekday] = fields.split(' ').collect::<Vec<_>>()[..] else {
            return Err(EXAMPLES.to_owned());
        };
        // As in Vixie cron, the first character of a field decides whether it is a wildcard.
        let is_wildcard = |field: &str| field.starts_with(['*', '?']);
        let parse = |rule| {
            let parser = CronParser::builder().sloppy_ranges(true).fixed_time_rule(rule);
            let parser = parser.dom_and_dow(is_wildcard(day) || is_wildcard(weekday));
            parser.build().parse(fields).map_err(|error| format!("{EXAMPLES} ({error})"))
        };
        // `FixedTimeRule::NoWildcard` alone would treat `0-23/2` as a wildcard.
        let fixed = parse(FixedTimeRule::All)?;
        if fixed.find_next_occurrence(&date(2000, 1, 1).at(0, 0, 0, 0), true).is_err() {
            return Err("the schedule never runs, because no date matches it".to_owned());
        }
        let daily_time = daily_time(&fixed);
        let is_interval = daily_time.is_none() && (is_wildcard(minute) || is_wildcard(hour));
        Ok(Self {
            cron: if is_interval { parse(FixedTimeRule::NoWildcard)? } else { fixed },
            daily_time,
            zone: zone.map(str::to_owned),
            days: format!("{day} {month} {weekday}"),
        })
    }

    /// Returns the time of day as `HH:MM`, if the schedule has at most one run a day.
    pub(crate) fn daily_time(&self) -> Option<&str> {
        self.daily_time.as_deref()
    }

    /// Returns a cron expression for this daily schedule with a second run at `other`, which is
    /// `HH:MM`. Returns `None` if the minutes differ, because cron cannot express that.
    pub(crate) fn combined_with(&self, other: &str) -> Option<String> {
        let read = |time: &str| {
            let (hour, minute) = time.split_once(':')?;
            Some((hour.parse::<u8>().ok()?, minute.parse::<u8>().ok()?))
        };
        let own = read(self.daily_time.as_ref()?)?;
        let other = read(other)?;
        let ((first, minute), (second, _)) = (own.min(other), own.max(other));
        let zone = self.zone.as_ref().map(|zone| format!("CRON_TZ={zone} ")).unwrap_or_default();
        (own.1 == other.1).then(|| format!("{zone}{minute} {first},{second} {}", self.days))
    }
}

fn daily_time(cron: &Cron) -> Option<String> {
    let hours = (0..24).filter(|hour| cron.pattern.hour_match(*hour).unwrap_or(false));
    let minutes = (0..60).filter(|minute| cron.pattern.minute_match(*minute).unwrap_or(false));
    match (&hours.collect::<Vec<_>>()[..], &minutes.collect::<Vec<_>>()[..]) {
        ([hour], [minute]) => Some(format!("{hour:02}:{minute:02}")),
        _ => None,
    }
}

fn is_cron(words: &[&str]) -> bool {
    words.len() == 5 && !words.iter().any(|word| word.contains(':'))
}

/// Translates a schedule without a time zone into five cron fields. croner checks their values.
fn to_cron(words: &[&str]) -> Option<String> {
    if is_cron(words) {
        return Some(words.join(" "));
    }
    if let [word] = words
        && let Some((_, fields)) = NAMED.iter().find(|it| it.0.contains(&&*word.to_lowercase()))
    {
        return Some((*fields).to_owned());
    }
    let is_date = |word: &str| word.starts_with("*-");
    let (time, rest) = match words.split_last()? {
        (last, _) if is_date(last) => ("0 0".to_owned(), words),
        (last, rest) => (time_fields(last)?, rest),
    };
    let days = match rest.split_last() {
        Some((last, weekdays)) if is_date(last) => date_fields(last, &weekdays.join(" "))?,
        // systemd reads `02:00,14:00` as 02:00 and 02:14, but the user surely means 14:00.
        _ if words.last()?.split(',').filter(|part| part.contains(':')).count() > 1 => return None,
        _ => day_list_fields(&rest.join(" "))?,
    };
    Some(format!("{time} {days}"))
}

/// Translates `HH:MM` or `HH:MM:00` into the minute and hour fields.
fn time_fields(time: &str) -> Option<String> {
    let ([hour, minute] | [hour, minute, "00" | "0"]) = time.split(':').collect::<Vec<_>>()[..]
    else {
        return None;
    };
    // `2:5` could be a typo for either 02:05 or 02:50.
    if hour.parse::<u8>().is_ok() && minute.len() == 1 && minute != "*" {
        return None;
    }
    Some(format!("{} {}", numeric_field(minute)?, numeric_field(hour)?))
}

/// Translates `*-MM-DD` and a list of weekdays into the three day fields.
fn date_fields(date: &str, weekdays: &str) -> Option<String> {
    let (month, day) = match date.strip_prefix("*-")?.split_once('~') {
        Some((month, "1" | "01")) => (month, "L".to_owned()),
        Some(_) => return None,
        None => {
            let (month, day) = date.strip_prefix("*-")?.split_once('-')?;
            (month, numeric_field(day)?)
        }
    };
    let month = numeric_field(month)?;
    if weekdays.is_empty() {
        return Some(format!("{day} {month} *"));
    }
    let weekdays = weekdays.split(',').map(weekday_range).collect::<Option<Vec<_>>>()?;
    // systemd requires both the date and the weekday to match, which croner writes as `+`.
    Some(format!("{day} {month} +{}", weekdays.join(",")))
}

/// Translates a list of weekdays and days of the month, any of which may match, into the three day
/// fields.
fn day_list_fields(list: &str) -> Option<String> {
    let mut days = Vec::new();
    let mut weekdays = Vec::new();
    for item in list.split(',').filter(|_| !list.is_empty()) {
        match item.trim().parse::<u8>() {
            Ok(day @ 1..=LAST_COMMON_DAY) => days.push(day.to_string()),
            _ => weekdays.push(weekday_range(item)?),
        }
    }
    let field = |items: Vec<String>| if items.is_empty() { "*".into() } else { items.join(",") };
    Some(format!("{} * {}", field(days), field(weekdays)))
}

/// Translates a number, list, range or repetition in an `OnCalendar` value.
fn numeric_field(text: &str) -> Option<String> {
    let is_valid = text.chars().all(|char| char.is_ascii_digit() || "*,./".contains(char));
    (is_valid && !text.is_empty()).then(|| text.replace("..", "-"))
}

/// Translates `Mon`, `Mon-Fri` or `Sat..Mon` into a list of weekday numbers.
fn weekday_range(text: &str) -> Option<String> {
    let number = |name: &str| {
        let name = name.trim().to_lowercase();
        WEEKDAYS.iter().position(|full| name == *full || name == full[..3])
    };
    let range = text.split_once("..").or_else(|| text.split_once('-'));
    let (first, last) = range.unwrap_or((text, text));
    let first = number(first)?;
    let last = number(last)?;
    let days = (first..=first + (last + 7 - first) % 7).map(|day| (day % 7).to_string());
    Some(days.collect::<Vec<_>>().join(","))
}
