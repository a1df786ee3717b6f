//! How many random histories a test runs: a few by default, its full number with `SDM_HISTORIES=full`, and exactly N with
//! `SDM_HISTORIES=N`. A test asserts what its histories have reached only from its full number on.

pub fn count(quick: u32, full: u32) -> u32 {
    match std::env::var("SDM_HISTORIES").as_deref() {
        Ok("full") => full,
        Ok(number) => number.parse().expect("SDM_HISTORIES is `full` or a number"),
        Err(_) => quick,
    }
}
