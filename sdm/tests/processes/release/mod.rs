//! Checks the current build against the fixtures that the releases wrote. See docs/compatibility.md.
//!
//! `fixture` unpacks and starts the recorded cluster, `stored_data` uses its data, `answers` compares JSON and exit
//! codes, `interface` checks the protobuf API and the reason codes, and `tls_host` starts a host from `sdm init`.

/// Makes a test for each release from each function that takes a release's commit.
macro_rules! for_each_release {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            #[test]
            fn of_0_1() {
                super::$test(crate::release::fixture::RELEASE_0_1);
            }

            #[test]
            fn of_0_2() {
                super::$test(crate::release::fixture::RELEASE_0_2);
            }
        }
    )+};
}

mod answers;
mod fixture;
mod interface;
mod stored_data;
mod tls_host;
