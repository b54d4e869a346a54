//! Tests name binding, invitations and removal on a single instance, without a shared bucket.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::attestation::AttestationError;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::journal::HistoryLimits;

const START: i64 = 1_800_000_000;

fn name(text: &str) -> Identity {
    Identity::parse(text).unwrap()
}

fn key(number: u8) -> MachineKey {
    MachineKey::parse(&format!("SHA256:{number}{}", "A".repeat(42))).unwrap()
}

fn applicant(text: &str, number: Option<u8>) -> Applicant {
    Applicant {
        name: name(text),
        key: number.map(key).ok_or(AttestationError::Missing),
        invitation: None,
        is_reprovisioned: false,
    }
}

fn open(settings: AdmissionSettings, journal: JournalHandle, now: &Arc<AtomicI64>) -> Admissions {
    let now = Arc::clone(now);
    let clock = Arc::new(move || WallClock::from_seconds(now.load(Ordering::Relaxed)));
    settings.open(None, journal, Recorder::new("test").unwrap(), clock)
}

fn in_memory(settings: AdmissionSettings) -> (Admissions, Arc<AtomicI64>) {
    let now = Arc::new(AtomicI64::new(START));
    (open(settings, JournalHandle::in_memory(), &now), now)
}

async fn gets_name(admissions: &Admissions, applicant: &Applicant) -> bool {
    let Ok(labels) = admissions.examine(applicant).await else { return false };
    admissions.admit(applicant, &labels, None, None).await.unwrap()
}

async fn invite(admissions: &Admissions, uses: u32) -> InvitationDigest {
    let (_, digest) = new_invitation();
    let invitation =
        NameInvitation { pattern: "web*".to_owned(), uses, expires: START + 60, ..NameInvitation::default() };
    admissions.invite(&digest, invitation).await.unwrap();
    digest
}

#[tokio::test]
async fn new_names_follow_both_settings() {
    use {AttestationRequirement::*, NewNames::*};
    // With neither, with attestation, with an invitation, and with both.
    for (new, machine_keys, expected) in [
        (Invited, Required, [false, false, false, true]),
        (Invited, Optional, [false, false, false, true]),
        (Anyone, Required, [false, true, false, true]),
        (Anyone, Optional, [true, true, true, true]),
    ] {
        let (admissions, _) =
            in_memory(AdmissionSettings { new, machine_keys, ..AdmissionSettings::default() });
        let digest = invite(&admissions, 9).await;
        for (number, expected) in expected.into_iter().enumerate() {
            let machine = applicant(&format!("web{number}"), (number % 2 == 1).then_some(1));
            let machine = Applicant { invitation: (number >= 2).then(|| digest.clone()), ..machine };
            assert_eq!(gets_name(&admissions, &machine).await, expected, "{new:?} {machine_keys:?} {number}");
            assert_eq!(admissions.binding(&machine.name).key.is_some(), expected && machine.key.is_ok());
        }
        assert_eq!(admissions.invitations()[0].used, 1);
    }
}

#[tokio::test]
async fn the_last_use_goes_to_one_machine() {
    let (admissions, _) = in_memory(AdmissionSettings::default());
    let invitation = Some(invite(&admissions, 1).await);
    let [first, second] =
        ["web1", "web2"].map(|text| Applicant { invitation: invitation.clone(), ..applicant(text, Some(1)) });
    let labels = admissions.examine(&first).await.and(admissions.examine(&second).await).unwrap();
    assert_eq!(admissions.admit(&first, &labels, None, None).await, Ok(true));
    assert_eq!(admissions.admit(&second, &labels, None, None).await, Err(PendingReason::UsedUp.into()));
}

#[tokio::test]
async fn a_helper_cannot_rename_a_machine_to_a_bound_name() {
    let (admissions, _) =
        in_memory(AdmissionSettings { new: NewNames::Anyone, ..AdmissionSettings::default() });
    let rename = async |text, number| {
        admissions.admit(&applicant(text, Some(number)), &Labels::new(), Some(&name("db1")), None).await
    };
    assert_eq!(rename("web1", 1).await, Ok(true));
    assert_eq!(rename("web2", 2).await, Err(PendingReason::ServesAsOther(name("db1")).into()));
    assert!(!gets_name(&admissions, &applicant("DB1", Some(2))).await);
    assert_eq!(admissions.binding(&name("web2")).key, None);
}

#[tokio::test]
async fn acceptance_without_a_key_ends() {
    let (admissions, now) = in_memory(AdmissionSettings::default());
    let machine = applicant("web1", None);
    admissions.accept(&machine.name, None).await.unwrap();
    assert!(gets_name(&admissions, &machine).await);
    admissions.end_keyless_admission(&machine.name);
    assert!(!gets_name(&admissions, &machine).await);
    admissions.accept(&machine.name, None).await.unwrap();
    now.fetch_add(3600, Ordering::Relaxed);
    assert!(!gets_name(&admissions, &machine).await);
}

/// Compares with a model that only knows who owns each name, who was removed, and how many uses are left.
#[tokio::test]
async fn random_events_never_give_a_name_to_another_machine() {
    for seed in 0..200 {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let (admissions, now) = in_memory(AdmissionSettings::default());
        let (digest, mut left, mut owners) = (invite(&admissions, 4).await, 4, [None; 3]);
        let mut barred = std::collections::BTreeSet::new();
        let mut removed_from = [None; 3];
        for step in 0..60 {
            let (index, number) = (random.random_range(0..3), random.random_range(0..3));
            let text = format!("{}{index}", if random.random() { "web" } else { "WEB" });
            match random.random_range(0..20) {
                0..3 => {
                    admissions.remove(&name(&text)).await.unwrap();
                    barred.extend(owners[index]);
                    removed_from[index] = owners[index].take().or(removed_from[index]);
                }
                3..5 => {
                    barred.remove(&number);
                    (_, owners[index]) =
                        (admissions.accept(&name(&text), Some(key(number))).await.unwrap(), Some(number));
                }
                5 if step > 40 => (_, left) = (now.fetch_add(60, Ordering::Relaxed), 0),
                6 if step > 40 => (_, left) = (admissions.uninvite(digest.as_str()).await.unwrap(), 0),
                _ => {
                    let (shown, is_invited) =
                        (random.random_bool(0.8).then_some(number), random.random::<bool>());
                    let is_removed = barred.contains(&number) || removed_from[index] == shown;
                    let is_new =
                        owners[index].is_none() && !is_removed && shown.is_some() && is_invited && left > 0;
                    let expected = is_new || (shown.is_some() && owners[index] == shown);
                    let machine = Applicant {
                        invitation: is_invited.then(|| digest.clone()),
                        ..applicant(&text, shown)
                    };
                    assert_eq!(gets_name(&admissions, &machine).await, expected, "seed {seed}, step {step}");
                    if is_new {
                        (owners[index], left) = (shown, left - 1);
                    }
                }
            }
        }
    }
}

/// Opens a journal with these values, as they are stored.
fn stored(dir: &Path, values: &[(&str, &str)]) -> Admissions {
    let (journal, _) = JournalHandle::open(dir, HistoryLimits::STANDARD, 0).unwrap();
    for (key, text) in values {
        journal.change(|journal| journal.set_value((*key).to_owned(), Some((*text).to_owned())));
    }
    open(
        AdmissionSettings { new: NewNames::Anyone, ..AdmissionSettings::default() },
        journal,
        &Arc::new(AtomicI64::new(START)),
    )
}

#[tokio::test]
async fn stored_values_open_and_unreadable_ones_keep_their_name() {
    let dir = tempfile::tempdir().unwrap();
    let digest = InvitationDigest::of("abc");
    let bound = format!(
        r#"{{"version":5,"kind":"name","key":"{}","labels":{{"role":"web"}},"open_until":0,"is_called":false,"format":2}}"#,
        key(1)
    );
    let invitation = r#"{"version":6,"kind":"invitation","pattern":"web*","uses":3,"used":2,"expires":1800000060,"labels":{},"by":"ann","is_cancelled":false,"format":2}"#;
    let values = [
        ("admission.name.web1", bound.as_str()),
        ("admission.name.web2", "{"),
        (&fingerprint_key(&key(3)), "{"),
        ("admission.name.web3", &bound.replace(r#""format":2"#, r#""format":99"#)),
        (&invitation_key(&digest), invitation),
    ];
    let admissions = stored(dir.path(), &values);
    assert_eq!(
        admissions.examine(&applicant("web1", Some(1))).await,
        Ok([("role".to_owned(), "web".to_owned())].into())
    );
    assert!(!gets_name(&admissions, &applicant("db1", Some(3))).await);
    for text in ["web1", "web2", "web3"] {
        assert!(!gets_name(&admissions, &applicant(text, Some(2))).await, "{text}");
    }
    assert_eq!(admissions.invitations().iter().map(|it| (it.used, it.uses)).collect::<Vec<_>>(), [(2, 3)]);
}

/// The table of docs/admission.md#decommission-a-server, for machines that claim to be reprovisioned.
#[tokio::test]
async fn removed_machines_need_a_newer_invitation() {
    // The removed key, `--revoke`, the name and key that come, and the result with an older and a newer
    // invitation.
    for row @ (removed, revokes, text, shown, expected) in [
        (Some(1), false, "WEB1", Some(1), [false, true]),
        (Some(1), false, "web2", Some(1), [false, true]),
        (Some(1), false, "web1", Some(2), [true, true]),
        (Some(1), false, "web1", None, [false, false]),
        (Some(1), true, "web1", Some(1), [false, false]),
        (Some(1), true, "web2", Some(1), [false, false]),
        (Some(1), true, "web1", Some(2), [false, true]),
        (None, false, "web1", Some(1), [false, true]),
        (None, true, "web1", None, [false, false]),
    ] {
        for new in [NewNames::Invited, NewNames::Anyone] {
            let machine_keys = AttestationRequirement::Optional;
            let (admissions, now) =
                in_memory(AdmissionSettings { new, machine_keys, ..AdmissionSettings::default() });
            let older = invite(&admissions, 9).await;
            admissions.accept(&name("web1"), removed.map(key)).await.unwrap();
            admissions
                .remove_machine(&name("web1"), RemovalOrder { revokes, ..RemovalOrder::default() })
                .await
                .unwrap();
            now.fetch_add(1, Ordering::Relaxed);
            let newer = invite(&admissions, 9).await;

            for (digest, expected) in [older, newer].into_iter().zip(expected) {
                let machine =
                    Applicant { invitation: Some(digest), is_reprovisioned: true, ..applicant(text, shown) };
                assert_eq!(gets_name(&admissions, &machine).await, expected, "{new:?} {row:?}");
            }

            admissions.accept(&name(text), shown.map(key)).await.unwrap();
            assert!(gets_name(&admissions, &applicant(text, shown)).await, "{new:?} {row:?}");
        }
    }
}

#[tokio::test]
async fn successor_without_key_is_not_reprovisioned_beside_a_thief() {
    let (admissions, now) = in_memory(AdmissionSettings::default());
    let web1 = name("web1");
    let order = RemovalOrder { revokes: true, expires: Some(START + 100), ..RemovalOrder::default() };
    admissions.remove_machine(&web1, order).await.unwrap();
    admissions.accept(&web1, None).await.unwrap();
    assert!(gets_name(&admissions, &applicant("web1", None)).await);
    admissions.end_keyless_admission(&web1);
    assert!(admissions.reprovision_may_admit_removed(&web1, false));

    now.fetch_add(100, Ordering::Relaxed);
    assert!(admissions.reprovision_may_admit_removed(&web1, true));
    assert!(!admissions.reprovision_may_admit_removed(&web1, false));
}

#[tokio::test]
async fn ephemeral_successor_does_not_end_a_removal() {
    let (admissions, _) = in_memory(AdmissionSettings::default());
    let web1 = name("web1");
    admissions.accept(&web1, Some(key(1))).await.unwrap();
    admissions.remove(&web1).await.unwrap();

    let (_, digest) = new_invitation();
    let terms =
        NameInvitation { pattern: "*".to_owned(), uses: 9, expires: START + 60, ..NameInvitation::default() };
    admissions.invite_ephemeral(&digest, terms).await.unwrap();
    assert!(
        gets_name(&admissions, &Applicant { invitation: Some(digest), ..applicant("web1", Some(2)) }).await
    );
    assert!(!admissions.is_removed(&web1));

    assert_eq!(admissions.release(&web1, &key(2), 60).await, Ok(true));
    assert!(admissions.is_removed(&web1));
}

#[tokio::test]
async fn known_key_stands_for_the_machine() {
    let (admissions, _) = in_memory(AdmissionSettings::default());
    let keys = [1, 2, 3].map(key);
    let deciding = async |text: &str| admissions.identifying_key(&name(text), &keys).await.unwrap().unwrap();
    admissions.accept(&name("web1"), Some(key(2))).await.unwrap();
    admissions.accept(&name("old"), Some(key(3))).await.unwrap();
    assert_eq!([deciding("web1").await, deciding("new").await], [key(2), key(1)]);

    admissions.remove(&name("old")).await.unwrap();
    assert_eq!([deciding("web1").await, deciding("new").await], [key(2), key(3)]);

    let order = RemovalOrder { revokes: true, ..RemovalOrder::default() };
    admissions.remove_machine(&name("old"), order).await.unwrap();
    assert_eq!(deciding("web1").await, key(3));
}

#[tokio::test]
async fn stored_reservations_hold_against_a_forged_record() {
    let sample = include_str!("../../../tests/upgrades/stored/next/names.json");
    let values: HashMap<String, serde_json::Value> = serde_json::from_str(sample).unwrap();
    let texts: Vec<_> = values.iter().map(|(key, value)| (key.as_str(), value.to_string())).collect();
    let dir = tempfile::tempdir().unwrap();
    let mut admissions =
        stored(dir.path(), &texts.iter().map(|(key, text)| (*key, text.as_str())).collect::<Vec<_>>());
    admissions.settings.protects_names = true;

    let forged = ConfirmedServer {
        configured: START,
        expires: Some(1),
        machine: None,
        is_configured_by_us: true,
        is_in_renewal: false,
    };
    admissions.protect(&name("closed"), &forged).await.unwrap();

    // Whether the name is given away if the record is silent, and if it claims a reprovision request.
    for (text, expected) in [
        ("closed", [false, false]),
        ("unanswered", [false, true]),
        ("renewing", [true; 2]),
        ("expired", [true; 2]),
    ] {
        for (is_reprovisioned, expected) in [false, true].into_iter().zip(expected) {
            let examined =
                admissions.examine(&Applicant { is_reprovisioned, ..applicant(text, Some(1)) }).await;
            assert_eq!(examined.is_ok(), expected, "{text}, {is_reprovisioned}");
        }
    }
}
