//! Drives headless Chromium through chromedriver, with the W3C WebDriver protocol.

use sdm_demo_support::Process;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_support::TIMEOUT;
use serde_json::Value;
use serde_json::json;
use std::process::Command;

pub const TOOLS: &[Need] = &[Need::Tool("chromium"), Need::Tool("chromedriver")];

/// A browser with one tab. Dropping it ends the browser.
pub struct Browser {
    agent: ureq::Agent,
    /// The URL of the WebDriver session.
    session: String,
    _driver: Process,
    _profile: Scratch,
}

impl Browser {
    pub fn start() -> Self {
        let profile = Scratch::new("browser");
        let mut command = Command::new("chromedriver");
        command.arg("--port=0").env("HOME", profile.path());
        let driver = start_process(command, &profile.join("driver.log"));
        let port: u16 = until("chromedriver listens", || {
            let log = driver.output();
            let port = log.split_once("successfully on port ").and_then(|(_, rest)| rest.split_once('.'));
            port.and_then(|(port, _)| port.parse().ok()).ok_or(log)
        });
        let user_data = format!("--user-data-dir={}", text(&profile.join("data")));
        let mut arguments = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--no-proxy-server",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            // The browser looks up no name, and so contacts only the test's cluster.
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
            // The browser exits when the pipe closes, even if the test is killed.
            "--remote-debugging-pipe",
            "--window-size=1280,700",
            &user_data,
        ];
        if rustix::process::geteuid().is_root() {
            arguments.push("--no-sandbox");
        }
        let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
        let agent = config.timeout_global(Some(TIMEOUT)).build().new_agent();
        let mut browser =
            Self { agent, session: format!("http://127.0.0.1:{port}/session"), _driver: driver, _profile: profile };
        let wanted = json!({"goog:chromeOptions": {"args": arguments}, "goog:loggingPrefs": {"browser": "ALL"}});
        let opened = browser.post("", &json!({"capabilities": {"alwaysMatch": wanted}}));
        browser.session = format!("{}/{}", browser.session, opened["sessionId"].as_str().expect("a session id"));
        browser
    }

    #[track_caller]
    fn post(&self, path: &str, body: &Value) -> Value {
        let request = self.agent.post(format!("{}{path}", self.session)).content_type("application/json");
        let mut response = request.send(body.to_string()).expect("chromedriver answers");
        let answer = response.body_mut().read_to_string().expect("an answer");
        assert!(response.status().is_success(), "{path} {body}: {answer}");
        serde_json::from_str::<Value>(&answer).expect("JSON")["value"].take()
    }

    #[track_caller]
    pub fn open(&self, url: &str) {
        self.post("/url", &json!({"url": url}));
    }

    /// Runs the body of a function in the page, and returns its result.
    #[track_caller]
    pub fn run(&self, script: &str) -> Value {
        self.post("/execute/sync", &json!({"script": script, "args": []}))
    }

    /// The visible text of the first element that matches. Empty if there is none, or it is hidden.
    #[track_caller]
    pub fn text(&self, selector: &str) -> String {
        let script =
            format!("const e = document.querySelector({selector:?}); return e?.checkVisibility() && e.innerText");
        self.run(&script).as_str().unwrap_or_default().to_owned()
    }

    #[track_caller]
    pub fn await_text(&self, selector: &str, wanted: &str) {
        until(&format!("{selector} shows {wanted:?}"), || {
            let text = self.text(selector);
            if text.contains(wanted) { Ok(()) } else { Err(text) }
        });
    }

    #[track_caller]
    fn element(&self, selector: &str) -> String {
        let found = self.post("/element", &json!({"using": "css selector", "value": selector}));
        let id = found.as_object().and_then(|found| found.values().next()?.as_str()).expect("an element");
        format!("/element/{id}")
    }

    #[track_caller]
    pub fn click(&self, selector: &str) {
        self.post(&format!("{}/click", self.element(selector)), &json!({}));
    }

    /// Replaces the text of a field, and presses Enter.
    #[track_caller]
    pub fn submit(&self, selector: &str, text: &str) {
        let field = self.element(selector);
        self.post(&format!("{field}/clear"), &json!({}));
        self.post(&format!("{field}/value"), &json!({"text": format!("{text}\u{e007}")}));
    }

    /// Sends an `Emulation` command of the DevTools protocol.
    #[track_caller]
    pub fn emulate(&self, command: &str, params: Value) {
        self.post("/goog/cdp/execute", &json!({"cmd": format!("Emulation.{command}"), "params": params}));
    }

    /// The console's messages since the last call. They include failed requests and violations of the security policy.
    #[track_caller]
    pub fn console(&self) -> Value {
        let log = self.post("/se/log", &json!({"type": "browser"}));
        // Chromium's own start page logs there too.
        let is_ours = |entry: &&Value| !entry["message"].as_str().is_some_and(|text| text.starts_with("chrome://"));
        log.as_array().expect("a list of messages").iter().filter(is_ours).cloned().collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        _ = self.agent.delete(&self.session).call();
    }
}
