//! A held lock as data, and its serialized form.

use std::fmt;
use std::time::{Duration, SystemTime};

use crate::quorum::fencing::FencingToken;
use crate::quorum::lock_value::LockValue;
use crate::resources::Resources;

/// A held lock as data, on its way from one process to another.
///
/// Made by [`Guard::into_lease`](crate::Guard::into_lease), resumed by
/// [`Redlock::resume_lease`](crate::Redlock::resume_lease), or released by
/// [`Redlock::release_lease`](crate::Redlock::release_lease). With the feature `serde` it can be
/// serialized.
///
/// It contains the secret of the lock: who reads it can hold the lock or release it. Resume it
/// once. With a second copy another process would hold the same lock as well, which nothing can
/// detect.
///
/// Its deadline is a time of day, so the clocks of both machines should agree. Whether the lock is
/// still held is decided by the nodes. A request that the first process had sent may still set a
/// key after the second one has released the lock; such a key expires after one TTL.
#[must_use = "the lock is not extended any more: resume the lease with `take_up`, release it with `give_back`, or let it expire"]
pub struct Lease {
    pub(crate) resources: Resources,
    pub(crate) lock_value: LockValue,
    pub(crate) ttl: Duration,
    pub(crate) until: SystemTime,
    /// The longest TTL that any of its keys was set to: a release is sent again for as long as a
    /// key may exist.
    pub(crate) lasts: Duration,
    /// The end of its maximum hold time.
    pub(crate) hold_until: Option<SystemTime>,
    /// Before this moment a release leaves the keys to expire.
    pub(crate) free_at: Option<SystemTime>,
    /// How long that was from when the lease was made. It counts anew for whoever resumes the
    /// lease: no clock tells how much has passed, and the lock must not be free too early.
    pub(crate) free_in: Option<Duration>,
    /// Whether the lock is extended in the background.
    pub(crate) is_kept: bool,
    pub(crate) fencing: Option<FencingToken>,
}

impl Lease {
    /// The locked names.
    pub fn resources(&self) -> &Resources {
        &self.resources
    }

    /// The TTL with which the lock is resumed.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The deadline if no process resumes the lease, by the clock of the machine that made it.
    pub fn valid_until(&self) -> SystemTime {
        self.until
    }

    /// Caps what is left of the lease's `hold_at_least` time at `limit`. This is for the `quorlock`
    /// command and is not part of the stable API.
    #[doc(hidden)]
    pub fn cap_hold_at_least(self, limit: Duration) -> Self {
        Self { free_in: self.free_in.map(|left| left.min(limit)), free_at: None, ..self }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resources, ttl, until, .. } = self;
        f.debug_struct("Lease")
            .field("resources", resources)
            .field("ttl", ttl)
            .field("until", until)
            .finish_non_exhaustive()
    }
}

/// The serialized form.
#[cfg(feature = "serde")]
mod written {
    use std::time::{Duration, SystemTime};

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    use super::Lease;
    use crate::quorum::fencing::FencingToken;
    use crate::quorum::lock_value::LockValue;
    use crate::resources::Resources;
    use crate::runtime::clock::millis;

    /// Grows with every change that an older reader would misread.
    const VERSION: u32 = 1;
    /// The version of a lease with names that are no text: each character of `resources` stands for
    /// one byte.
    const BYTES: u32 = 2;

    #[derive(Deserialize, Serialize)]
    struct Written {
        version: u32,
        resources: Vec<String>,
        token: String,
        ttl_ms: u64,
        lasts_ms: u64,
        /// Since 1970, as `hold_until_ms`.
        until_ms: u64,
        hold_until_ms: Option<u64>,
        /// A version that does not know it releases the lock earlier.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        free_at_ms: Option<u64>,
        /// A version that does not know it goes by the time of day.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        free_in_ms: Option<u64>,
        /// A version that does not know it extends the lock.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        without_auto_renew: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fencing: Option<u64>,
    }

    impl Serialize for Lease {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let (version, resources) = write_names(&self.resources);
            let written = Written {
                version,
                resources,
                token: self.lock_value.text(),
                ttl_ms: millis(self.ttl),
                lasts_ms: millis(self.lasts),
                until_ms: since_1970(self.until),
                hold_until_ms: self.hold_until.map(since_1970),
                free_at_ms: self.free_at.map(since_1970),
                free_in_ms: self.free_in.map(millis),
                without_auto_renew: !self.is_kept,
                fencing: self.fencing.map(FencingToken::get),
            };
            written.serialize(serializer)
        }
    }

    impl<'de> Deserialize<'de> for Lease {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            let written = Written::deserialize(deserializer)?;
            let resources = read_names(written.version, written.resources)?;
            let token = LockValue::parse(&written.token);
            Ok(Self {
                resources,
                lock_value: token.ok_or_else(|| de::Error::custom("a lease without a token"))?,
                ttl: Duration::from_millis(written.ttl_ms),
                lasts: Duration::from_millis(written.lasts_ms),
                until: time_of_day(written.until_ms)?,
                hold_until: written.hold_until_ms.map(time_of_day).transpose()?,
                free_at: written.free_at_ms.map(time_of_day).transpose()?,
                free_in: written.free_in_ms.map(Duration::from_millis),
                is_kept: !written.without_auto_renew,
                fencing: written.fencing.map(fencing).transpose()?,
            })
        }
    }

    fn write_names(resources: &Resources) -> (u32, Vec<String>) {
        if resources.are_text() {
            return (VERSION, resources.names().map(str::to_owned).collect());
        }
        let characters = |name: &[u8]| name.iter().copied().map(char::from).collect();
        (BYTES, resources.names_as_bytes().map(characters).collect())
    }

    fn read_names<E: de::Error>(version: u32, names: Vec<String>) -> Result<Resources, E> {
        match version {
            VERSION => Ok(names.into()),
            BYTES => {
                let bytes = |name: String| name.chars().map(u8::try_from).collect();
                let names: Result<Vec<Vec<u8>>, _> = names.into_iter().map(bytes).collect();
                let names = names.map_err(|_| E::custom("a lease with a name that is no bytes"))?;
                Ok(Resources::from_bytes(names))
            }
            _ => Err(E::custom(format_args!("a lease of version {version}"))),
        }
    }

    fn fencing<E: de::Error>(number: u64) -> Result<FencingToken, E> {
        FencingToken::new(number).ok_or_else(|| E::custom("a lease with no fencing token's number"))
    }

    fn since_1970(instant: SystemTime) -> u64 {
        millis(instant.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
    }

    fn time_of_day<E: de::Error>(since_1970_ms: u64) -> Result<SystemTime, E> {
        let instant = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(since_1970_ms));
        instant.ok_or_else(|| E::custom("a lease without an end"))
    }
}

#[cfg(test)]
mod tests {
    #[cfg(feature = "serde")]
    mod written {

        use uuid::Uuid;

        use std::time::{Duration, SystemTime};

        use crate::lease::Lease;
        use crate::quorum::lock_value::LockValue;
        use crate::resources::Resources;

        fn lease() -> Lease {
            let lock_value = LockValue::new(Uuid::nil(), [7; 16]);
            let until = SystemTime::UNIX_EPOCH + Duration::from_millis(1_234);
            Lease {
                resources: ["a", "b"].into(),
                lock_value,
                ttl: Duration::from_secs(5),
                lasts: Duration::from_secs(9),
                until,
                hold_until: Some(until),
                free_at: None,
                free_in: None,
                is_kept: true,
                fencing: None,
            }
        }

        #[test]
        fn a_lease_is_read_as_it_was_written_and_shows_no_token() {
            let (lease, json) = (lease(), serde_json::to_string(&lease()).unwrap());
            let read: Lease = serde_json::from_str(&json).unwrap();
            assert_eq!(read.resources(), lease.resources());
            assert_eq!((read.ttl(), read.valid_until()), (lease.ttl(), lease.valid_until()));
            assert_eq!(read.lock_value.text(), lease.lock_value.text());
            assert_eq!((read.hold_until, read.lasts), (lease.hold_until, lease.lasts));
            assert!(!format!("{read:?}").contains("0707"), "{read:?}");
        }

        /// What another version has written.
        #[test]
        fn a_lease_is_written_as_ever() {
            let token = format!("00000000-0000-0000-0000-000000000000:{}", "07".repeat(16));
            let plain = format!(
                r#"{{"version":1,"resources":["a","b"],"token":"{token}","ttl_ms":5000,"lasts_ms":9000,"until_ms":1234,"hold_until_ms":1234}}"#
            );
            assert_eq!(serde_json::to_string(&lease()).unwrap(), plain);
            let fenced = plain.replace("1234}", r#"1234,"fencing":7}"#);
            let read: Lease = serde_json::from_str(&fenced).unwrap();
            assert_eq!(read.fencing.map(crate::FencingToken::get), Some(7));
            assert_eq!(serde_json::to_string(&read).unwrap(), fenced);
        }

        /// An older version refuses it by its number, and does not take the characters for the
        /// name.
        #[test]
        fn a_lease_with_names_that_are_no_text_has_a_version_of_its_own() {
            let resources = Resources::from_bytes([&b"\xff\0"[..], b"a"]);
            let json = serde_json::to_string(&Lease { resources, ..lease() }).unwrap();
            assert!(json.starts_with(r#"{"version":2,"resources":["a","ÿ\u0000"],"#), "{json}");
            let read: Lease = serde_json::from_str(&json).unwrap();
            assert!(read.resources().names_as_bytes().eq([&b"a"[..], b"\xff\0"]));
            assert!(serde_json::from_str::<Lease>(&json.replace('ÿ', "€")).is_err());
        }

        #[test]
        fn what_is_no_lease_is_not_read_as_one() {
            let json = serde_json::to_string(&lease()).unwrap();
            let broken = [
                json.replace("\"version\":1", "\"version\":3"),
                json.replace(":0707", ":07"),
                json.replace("\"until_ms\":1234", "\"until_ms\":\"soon\""),
                json.replace("\"token\"", "\"tok\""),
                "{}".to_owned(),
            ];
            for json in broken {
                assert!(serde_json::from_str::<Lease>(&json).is_err(), "{json}");
            }
        }
    }
}
