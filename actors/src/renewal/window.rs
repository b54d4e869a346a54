//! The maintenance window, `renewal.window`: the hours of the week in which due servers are reprovisioned.
//!
//! This module parses the section and finds the next opening. `schedule.rs` decides which servers wait for it.
//! Days and hours are local to the configured time zone, so the window follows daylight saving time.

use std::ops::Range;

use jiff::Timestamp;
use jiff::civil::{Date, Time, Weekday};
use jiff::tz::TimeZone;
use quartermaster_common::config::yaml::YamlNode;
use quartermaster_common::config::{Faults, SettingType};
use quartermaster_common::section;
use serde_json::Value as Json;

use crate::servers::time::{DAY, UnixSeconds};

/// In the order of [`Weekday::to_monday_zero_offset`].
const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
/// The fewest letters to which a day's name may be shortened.
const SHORT: usize = 3;

section! {
    #[derive(Debug)]
    pub struct RenewalWindow {
        /// The days on which the window opens. Default: every day.
        days: Vec<WindowDays> = Vec::new(), example "[mon-thu, sun]";
        /// When the window opens and closes. It may span midnight.
        hours: WindowHours = WindowHours::default(), example "09:00-17:00";
        /// The IANA time zone of `days` and `hours`.
        time_zone: WindowZone = WindowZone::default(), example "Europe/Berlin";
    }
}

impl RenewalWindow {
    /// The window that is open at this time, or else the next one. `None` beyond the calendar's end.
    pub(crate) fn next(&self, time: UnixSeconds) -> Option<Range<UnixSeconds>> {
        let today = self.time_zone.0.to_datetime(Timestamp::from_second(time.0).ok()?).date();

        // Yesterday's window may still be open. The start of daylight saving time can skip a week's only window, so
        // two weeks are searched.
        let dates = std::iter::successors(today.yesterday().ok(), |date| date.tomorrow().ok());
        dates.take(2 * DAYS.len() + 2).filter_map(|date| self.on(date)).find(|open| time < open.end)
    }

    /// The share of a week during which the window is open.
    pub(crate) fn open_share(&self) -> f64 {
        let WindowHours { opens, closes } = self.hours;
        let between = opens.duration_until(closes).unsigned_abs().div_duration_f64(DAY);
        let share_of_day = if opens < closes { between } else { 1.0 - between };

        let week = Weekday::Monday.cycle_forward().take(DAYS.len());
        week.filter(|day| self.opens_on(*day)).map(|_| share_of_day).sum::<f64>() / 7.0
    }

    fn opens_on(&self, day: Weekday) -> bool {
        self.days.is_empty() || self.days.iter().any(|days| days.contains(day))
    }

    /// The window that opens on this date. `None` if none does.
    fn on(&self, date: Date) -> Option<Range<UnixSeconds>> {
        if !self.opens_on(date.weekday()) {
            return None;
        }

        let WindowHours { opens, closes } = self.hours;
        let last_date = if closes <= opens { date.tomorrow().ok()? } else { date };
        let open = self.moment(date, opens)?..self.moment(last_date, closes)?;
        (!open.is_empty()).then_some(open)
    }

    fn moment(&self, date: Date, time: Time) -> Option<UnixSeconds> {
        let timestamp = self.time_zone.0.to_timestamp(date.to_datetime(time)).ok()?;
        Some(UnixSeconds(timestamp.as_second()))
    }
}

/// One day or a range, as positions in [`DAYS`]. A range may span the end of the week.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WindowDays {
    first: usize,
    last: usize,
}

impl WindowDays {
    fn parse(text: &str) -> Option<Self> {
        let position = |name: &str| {
            let name = name.trim().to_ascii_lowercase();
            DAYS.iter().position(|day| name.len() >= SHORT && day.starts_with(&name))
        };

        let (first, last) = text.split_once(['-', '–']).unwrap_or((text, text));
        Some(Self { first: position(first)?, last: position(last)? })
    }

    fn contains(self, day: Weekday) -> bool {
        let day = usize::from(day.to_monday_zero_offset().unsigned_abs());
        let after_first = |day| (day + DAYS.len() - self.first) % DAYS.len();
        after_first(day) <= after_first(self.last)
    }
}

impl SettingType for WindowDays {
    const KIND: &'static str = "text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let text = String::read(key, node, faults)?;
        let help = "write a day such as `sat`, or a range such as `mon-fri`";
        Self::parse(&text).or_else(|| faults.reject(key, "the value is not a day of the week", help))
    }

    fn show(&self) -> Json {
        let [first, last] = [self.first, self.last].map(|day| DAYS.get(day).copied().unwrap_or_default());
        if first == last { first.into() } else { format!("{first}-{last}").into() }
    }
}

/// The default, from midnight to midnight, is the whole day.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WindowHours {
    opens: Time,
    closes: Time,
}

impl WindowHours {
    fn parse(text: &str) -> Option<Self> {
        let time = |text: &str| {
            let (hour, minute) = text.trim().split_once(':')?;
            Time::new(hour.parse().ok()?, minute.parse().ok()?, 0, 0).ok()
        };

        let (opens, closes) = text.split_once(['-', '–'])?;
        let opens = time(opens)?;
        if closes.trim() == "24:00" {
            return Some(Self { opens, closes: Time::midnight() });
        }

        // Equal times could mean never as well as always.
        let closes = time(closes).filter(|closes| *closes != opens)?;
        Some(Self { opens, closes })
    }
}

impl SettingType for WindowHours {
    const KIND: &'static str = "text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let text = String::read(key, node, faults)?;
        let help = "write two different times of day, such as 22:00-04:30";
        Self::parse(&text).or_else(|| faults.reject(key, "the value is not a range of hours", help))
    }

    fn show(&self) -> Json {
        let Self { opens, closes } = *self;
        let closing_hour = if closes == Time::midnight() { 24 } else { closes.hour() };
        format!("{:02}:{:02}-{closing_hour:02}:{:02}", opens.hour(), opens.minute(), closes.minute()).into()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WindowZone(TimeZone);

impl Default for WindowZone {
    fn default() -> Self {
        Self(TimeZone::UTC)
    }
}

impl SettingType for WindowZone {
    const KIND: &'static str = "text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let name = String::read(key, node, faults)?;
        match TimeZone::get(name.trim()) {
            Ok(zone) => Some(Self(zone)),
            Err(_) => faults.reject(
                key,
                "the value is not a time zone",
                "write an IANA time zone name, such as \
                    Europe/Berlin or UTC",
            ),
        }
    }

    fn show(&self) -> Json {
        self.0.iana_name().unwrap_or("UTC").into()
    }
}

#[cfg(test)]
impl RenewalWindow {
    pub(crate) fn of(days: &[&str], hours: &str, zone: &str) -> Self {
        Self {
            days: days.iter().map(|days| WindowDays::parse(days).unwrap()).collect(),
            hours: WindowHours::parse(hours).unwrap(),
            time_zone: WindowZone(TimeZone::get(zone).unwrap()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utc(text: &str) -> UnixSeconds {
        UnixSeconds(format!("2027-{text}:00Z").parse::<Timestamp>().unwrap().as_second())
    }

    /// 1 January 2027 is a Friday. Berlin's clocks skip from 2:00 to 3:00 on Sunday, 28 March.
    #[test]
    fn next_window_follows_the_calendar() {
        for (days, hours, zone, now, opens, closes) in [
            (&[][..], "02:00-04:00", "UTC", "01-01T03:59", "01-01T02:00", "01-01T04:00"),
            (&[], "02:00-04:00", "UTC", "01-01T04:00", "01-02T02:00", "01-02T04:00"),
            (&["mon-thu"], "22:00-04:30", "UTC", "01-01T04:00", "12-31T22:00", "01-01T04:30"),
            (&["Mon-Thursday"], "22:00-04:30", "UTC", "01-01T05:00", "01-04T22:00", "01-05T04:30"),
            (&["sat-mon"], "0:00-24:00", "UTC", "01-04T12:00", "01-04T00:00", "01-05T00:00"),
            (&["sat"], "01:00-02:00", "Pacific/Auckland", "01-01T00:00", "01-01T12:00", "01-01T13:00"),
            (&["sun"], "01:00-05:00", "Europe/Berlin", "03-27T00:00", "03-28T00:00", "03-28T03:00"),
            (&["sun"], "02:00-03:00", "Europe/Berlin", "03-22T00:00", "04-04T00:00", "04-04T01:00"),
        ] {
            let year = if opens.starts_with("12") { 365 * 86_400 } else { 0 };
            let expected = UnixSeconds(utc(opens).0 - year)..utc(closes);

            assert_eq!(RenewalWindow::of(days, hours, zone).next(utc(now)), Some(expected), "{hours} {now}");
        }
    }

    #[test]
    fn unclear_text_is_refused() {
        for hours in ["2-4", "02:00", "02:00-02:00", "24:00-01:00", "22:00-25:00", "1:60-2:00", ""] {
            assert_eq!(WindowHours::parse(hours), None, "{hours}");
        }
        for days in ["s", "mo-fr", "weekend", "mon-", ""] {
            assert_eq!(WindowDays::parse(days), None, "{days}");
        }
    }
}
