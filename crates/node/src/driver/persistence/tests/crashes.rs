//! Kills a node, or cuts its power, at drawn points of its appends, its compactions and its
//! migration. A judge that knows only the calls and their results then checks the restarted node.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx_proto::types::state::{StateType, WriteOptions};
use tokio::time::{Instant, sleep};

use super::{
    TestSite,
    disk::{self, DiskEvent, DiskModel, FolderImage},
};
use crate::{
    Cluster,
    util::{clock, sync::lock},
};

const KEYS: u32 = 12;
/// Every change is on disk after this time.
const SAVED_WITHIN: Duration = Duration::from_secs(2);
/// A restart may prolong a time to live by its rounding.
const ROUNDING: Duration = Duration::from_millis(10);
const LIMIT: Duration = Duration::from_secs(5);
const PLAIN: &str = "routes";
/// A built-in type, whose records are orders.
const ORDERS: &str = "backend";

type RecordName = (&'static str, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashKind {
    Kill,
    PowerCut,
}

/// A write or a removal, as its caller has seen it.
#[derive(Clone, Debug)]
struct WrittenValue {
    /// The version tells the values apart. `None` is a removal.
    version: Option<u64>,
    at: Instant,
    expires_at: Option<Instant>,
    is_confirmed: bool,
    /// The node has started with this value.
    was_restored: bool,
}

/// The writes of each key, oldest first.
#[derive(Clone, Default)]
struct CrashJudge(BTreeMap<RecordName, Vec<WrittenValue>>);

/// A crash that has happened.
struct DrawnCrash {
    kind: CrashKind,
    at: Instant,
    files: FolderImage,
    judge: CrashJudge,
}

impl CrashJudge {
    fn add(&mut self, name: &RecordName, version: Option<u64>, ttl: Option<Duration>) {
        let at = clock::monotonic();
        self.0.entry(name.clone()).or_default().push(WrittenValue {
            version,
            at,
            expires_at: ttl.map(|ttl| at + ttl),
            is_confirmed: false,
            was_restored: false,
        });
    }

    fn last(&mut self, name: &RecordName) -> &mut WrittenValue {
        self.0.get_mut(name).unwrap().last_mut().unwrap()
    }
}

impl DrawnCrash {
    /// Checks that each key has the last write that had to survive, or a later one. Returns the
    /// judge of the next life.
    fn judge(&self, node: &Cluster) -> CrashJudge {
        let now = clock::monotonic();
        let mut next = CrashJudge::default();

        for (name, writes) in &self.judge.0 {
            let first = writes.iter().rposition(|write| self.must_keep(name, write));
            let found = version_of(node, name);

            let explains = |write: &&WrittenValue| match (found, write.expires_at) {
                (None, Some(expires_at)) => expires_at <= now + ROUNDING,
                (Some(_), Some(expires_at)) if expires_at + ROUNDING < now => false,
                _ => write.version == found,
            };
            let allowed = &writes[first.unwrap()..];
            let Some(write) = allowed.iter().rfind(explains) else {
                panic!(
                    "after a {:?}, {name:?} has {found:?} instead of {allowed:#?}",
                    self.kind
                );
            };

            let restored = WrittenValue {
                version: found,
                expires_at: found.and(write.expires_at),
                was_restored: true,
                ..write.clone()
            };
            next.0.insert(name.clone(), vec![restored]);
        }
        next
    }

    fn must_keep(&self, (state_type, _): &RecordName, write: &WrittenValue) -> bool {
        let is_covered = self.kind == CrashKind::Kill || *state_type == ORDERS;
        write.was_restored
            || write.at + SAVED_WITHIN <= self.at
            || (write.is_confirmed && is_covered)
    }
}

fn version_of(node: &Cluster, (state_type, key): &RecordName) -> Option<u64> {
    let record = node.get(&StateType::from(*state_type), key);
    record.map(|record| record.version)
}

/// One run of the node, up to its crash.
struct NodeLife {
    judge: CrashJudge,
    model: DiskModel,
    rng: fastrand::Rng,
    /// The number of events of the disk before the crash.
    events_left: u32,
    /// Only the events during a compaction count.
    waits_for_draft: bool,
    /// The disk acknowledges flushes, and does not perform them.
    ignores_flushes: bool,
    crash: Option<DrawnCrash>,
}

impl NodeLife {
    fn on_event(&mut self, event: &DiskEvent<'_>, has_draft: bool) {
        if self.crash.is_some() {
            return;
        }

        // The crash comes before the call has returned, so a flush has not happened yet.
        let is_rename = matches!(event, DiskEvent::FolderFlushed);
        if !self.waits_for_draft || has_draft || is_rename {
            match self.events_left.checked_sub(1) {
                Some(left) => self.events_left = left,
                None => return self.crash_now(),
            }
        }

        if !self.ignores_flushes {
            self.model.apply(event);
        }
        if self.events_left == 0 {
            self.model.remember_files();
        }
    }

    fn crash_now(&mut self) {
        let (kind, files) = if self.rng.bool() && !self.ignores_flushes {
            (CrashKind::Kill, self.model.after_kill(&mut self.rng))
        } else {
            (
                CrashKind::PowerCut,
                self.model.after_power_cut(&mut self.rng),
            )
        };

        self.crash = Some(DrawnCrash {
            kind,
            at: clock::monotonic(),
            files,
            judge: self.judge.clone(),
        });
    }
}

/// Writes, removes, confirms or waits.
async fn take_step(node: &Cluster, life: &Mutex<NodeLife>, rng: &mut fastrand::Rng) {
    let state_type = if rng.u8(..3) == 0 { ORDERS } else { PLAIN };
    let key = format!("k{}", rng.u32(..KEYS));
    let name = (state_type, key.clone());

    let padding_max = if rng.bool() { 60_000 } else { 100 };
    let padding = "x".repeat(rng.usize(..padding_max));
    let value = BTreeMap::from([("address", "10.0.0.1:80"), ("padding", &padding)]);

    match rng.u8(..10) {
        0..=1 => return sleep(Duration::from_millis(rng.u64(..1_500))).await,
        2..=3 => {
            node.remove(state_type, &key).unwrap();
            lock(life).judge.add(&name, None, None);
        }
        kind => {
            let ttl = (kind == 4).then(|| Duration::from_millis(rng.u64(1..8_000)));
            let options = ttl.map_or_default(|ttl| WriteOptions::new().with_ttl(ttl));
            node.write(state_type, &key, &value, options).unwrap();
            lock(life).judge.add(&name, version_of(node, &name), ttl);
        }
    }

    if rng.u8(..3) == 0 {
        let confirmation = node.driver().confirm(&state_type.into(), &key, LIMIT);
        confirmation.unwrap().holders_of_last_write().await.unwrap();
        lock(life).judge.last(&name).is_confirmed = true;
    }
}

/// The files of an agent of 0.2.0 that was killed, and the records that it had confirmed.
fn files_of_0_2_0() -> (FolderImage, [(RecordName, bool); 6]) {
    let files = FolderImage::from([
        ("n1.state".into(), include_bytes!("0.2.0.state").into()),
        ("n1.journal".into(), include_bytes!("0.2.0.journal").into()),
    ]);
    let records = [
        (PLAIN, "k0", true),
        (PLAIN, "k1", true),
        (PLAIN, "k2", false),
        (ORDERS, "web-1", false),
        (ORDERS, "web-2", true),
        (ORDERS, "web-3", true),
    ];

    let named = |(state_type, key, is_there): (_, &str, _)| ((state_type, key.into()), is_there);
    (files, records.map(named))
}

/// The judge for a node that has just opened the files of 0.2.0.
fn first_judge(node: &Cluster, records: &[(RecordName, bool)]) -> CrashJudge {
    for (name, is_there) in records {
        assert_eq!(version_of(node, name).is_some(), *is_there, "{name:?}");
    }

    let numbers = [PLAIN, ORDERS].map(|state_type| (0..KEYS).map(move |key| (state_type, key)));
    let drawn_names = numbers.into_iter().flatten();
    let drawn_names = drawn_names.map(|(state_type, key)| (state_type, format!("k{key}")));

    let mut judge = CrashJudge::default();
    for name in drawn_names.chain(records.iter().map(|(name, _)| name.clone())) {
        judge.add(&name, version_of(node, &name), None);
        judge.last(&name).was_restored = true;
    }
    judge
}

async fn crash_again_and_again(lives: usize, ignores_flushes: bool) {
    let mut site = TestSite::new();
    let mut rng = fastrand::Rng::with_seed(clock::entropy());
    let (mut files, old_records) = files_of_0_2_0();
    let mut last_crash: Option<DrawnCrash> = None;

    for _ in 0..lives {
        site.dir = tempfile::tempdir().unwrap();
        let dir = site.dir.path().to_owned();
        disk::write_all(&dir, &files);

        // A third of the crashes hit the start, and so the migration. A third hit a compaction.
        let (events_max, waits_for_draft) = [(16, false), (30, true), (300, false)][rng.usize(..3)];
        let life = Arc::new(Mutex::new(NodeLife {
            judge: CrashJudge::default(),
            model: DiskModel::new(&dir),
            rng: rng.fork(),
            events_left: rng.u32(..events_max),
            waits_for_draft,
            ignores_flushes,
            crash: None,
        }));

        let observed_life = Arc::clone(&life);
        let draft = dir.join(".n1.state.phalanx-new");
        disk::set_observer(&dir, move |event| {
            lock(&observed_life).on_event(event, draft.exists());
        });

        let node = site.node(1, &[]).await;
        sleep(ROUNDING).await; // records that are due expire

        let judge = match &last_crash {
            Some(crash) => crash.judge(&node),
            None => first_judge(&node, &old_records),
        };
        begin_judging(&mut lock(&life), judge);

        let is_damaged = dir.join("n1.damaged").exists();
        assert!(!is_damaged || ignores_flushes, "a crash is no damage");

        while lock(&life).crash.is_none() {
            take_step(&node, &life, &mut rng).await;
        }
        disk::remove_observer(&dir);
        drop(node);

        let crash = lock(&life).crash.take().unwrap();
        files.clone_from(&crash.files);
        last_crash = Some(crash);
        sleep(Duration::from_millis(rng.u64(1..4_000))).await;
    }
}

/// The node may have crashed during its start already.
fn begin_judging(life: &mut NodeLife, judge: CrashJudge) {
    if let Some(crash) = &mut life.crash {
        crash.judge = judge.clone();
    }
    life.judge = judge;
}

#[tokio::test(start_paused = true)]
async fn no_drawn_crash_loses_a_confirmed_change_or_revives_a_removed_record() {
    let lives = 6;
    let ignores_flushes = false;
    crash_again_and_again(lives, ignores_flushes).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "after a PowerCut")]
async fn the_judge_of_crashes_notices_a_disk_that_ignores_flushes() {
    let lives_max = 30;
    let ignores_flushes = true;
    crash_again_and_again(lives_max, ignores_flushes).await;
}
