//! Feature levels select the behaviour of `apply`. The state holds the cluster's level, and each build supports the
//! levels from [`FEATURE_LEVEL_MIN`] to [`FEATURE_LEVEL_MAX`]. The leader checks a command's level before it appends the
//! entry, `apply` checks it again, and the envelope records it so that an older build stops with a clear error.

/// The level of release 0.1. Lower levels belong to unsupported development builds.
pub const FEATURE_LEVEL_MIN: u32 = 7;

/// The level of release 0.2. It is frozen. docs/operate/upgrades.md lists what each level adds.
pub const LEVEL_8: u32 = 8;

/// The level of release 0.3. It is frozen.
pub const LEVEL_9: u32 = 9;

/// The level of release 0.4. It is frozen.
pub const LEVEL_10: u32 = 10;

/// The level of release 0.5. It is frozen.
pub const LEVEL_11: u32 = 11;

/// The level of release 0.6. It is frozen.
pub const LEVEL_12: u32 = 12;

/// The highest level that this build supports. Members and workers report it.
pub const FEATURE_LEVEL_MAX: u32 = LEVEL_12;
