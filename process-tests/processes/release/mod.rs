//! Checks the current build against the fixtures that the releases wrote. See process-tests/fixtures/README.md.
//!
//! `fixture` unpacks and starts the recorded cluster, `stored_data` uses its data, `answers` compares JSON and exit
//! codes, `interface` checks the protobuf API and the reason codes, and `tls_host` starts a host from `sdm init`.
//! `features` uses what releases 0.3 to 0.5 added.

/// Makes a test for each release from each function that takes a release's commit. A leading list selects the releases.
macro_rules! for_each_release {
    ($($test:ident),+ $(,)?) => {
        for_each_release!(
            [of_0_1: RELEASE_0_1, of_0_2: RELEASE_0_2, of_0_3: RELEASE_0_3, of_0_4: RELEASE_0_4, of_0_5: RELEASE_0_5],
            $($test),+
        );
    };
    ([$($name:ident: $release:ident),+], $test:ident) => {
        mod $test {$(
            #[test]
            fn $name() {
                super::$test(crate::release::fixture::$release);
            }
        )+}
    };
    ($releases:tt, $($test:ident),+) => {
        $(for_each_release!($releases, $test);)+
    };
}

mod answers;
mod features;
mod fixture;
mod interface;
mod stored_data;
mod tls_host;
