//! The kinds of work that a system can be measured at.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    Start,
    Update,
    Zones,
    Idle,
    Crash,
    Freeze,
    Overload,
    Join,
    Repair,
    Rate,
    Store,
    Watch,
}

impl Work {
    pub const ALL: [Self; 12] = [
        Self::Start,
        Self::Update,
        Self::Zones,
        Self::Idle,
        Self::Crash,
        Self::Freeze,
        Self::Overload,
        Self::Join,
        Self::Repair,
        Self::Rate,
        Self::Store,
        Self::Watch,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Update => "update",
            Self::Zones => "zones",
            Self::Idle => "idle",
            Self::Crash => "crash",
            Self::Freeze => "freeze",
            Self::Overload => "overload",
            Self::Join => "join",
            Self::Repair => "repair",
            Self::Rate => "rate",
            Self::Store => "store",
            Self::Watch => "watch",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|work| work.name() == name)
    }

    /// Whether one cluster does these works, one after the other.
    pub fn is_of_life(self) -> bool {
        matches!(
            self,
            Self::Update | Self::Idle | Self::Crash | Self::Freeze | Self::Overload
        )
    }
}
