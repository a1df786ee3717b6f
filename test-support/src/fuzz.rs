//! The form of a fuzz target, which both the fuzzer and the tests run.

pub struct Target {
    pub name: &'static str,
    /// Generates valid inputs.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Panics if an input violates a property, and returns whether the parser accepted it.
    pub run: fn(&[u8]) -> bool,
}

impl Target {
    /// A seed that is refused would leave the fuzzer outside the parser.
    pub fn assert_seeds_accepted(&self) {
        for (number, seed) in (self.seeds)().iter().enumerate() {
            assert!((self.run)(seed), "seed {number} of {} is refused", self.name);
            (self.run)(&seed[..seed.len() / 2]);
        }
    }
}

/// Runs a future on this thread's runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    }
    RUNTIME.with(|runtime| runtime.block_on(future))
}
