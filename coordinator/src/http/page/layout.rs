//! The overview, and the frame around every page: navigation, search, and notices that the data may be stale.

use super::activity;
use super::cluster;
use super::health;
use super::parts::Window;
use super::parts::card;
use super::parts::encode;
use super::parts::note;
use super::parts::reveal_controls;
use super::replicas;
use super::report::Context;
use super::storage;
use super::vms;
use http::StatusCode;
use maud::DOCTYPE;
use maud::Html;
use maud::html;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::sync::LazyLock;

/// The path, media type and content of each embedded file.
pub(super) const ASSETS: [(&str, &str, &str); 3] = [
    ("/page.css", "text/css; charset=utf-8", include_str!("assets/page.css")),
    ("/page.js", "text/javascript; charset=utf-8", include_str!("assets/page.js")),
    ("/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];

/// Changes with the assets, so that browsers can cache them, and open pages reload after an upgrade.
static ASSETS_VERSION: LazyLock<u32> =
    LazyLock::new(|| ASSETS.iter().fold(0, |sum, (_, _, content)| crc32c::crc32c_append(sum, content.as_bytes())));

const NAVIGATION: [(&str, &str); 10] = [
    ("./", "Overview"),
    ("vms", "VMs"),
    ("hosts", "Hosts"),
    ("disks", "Disks"),
    ("domains", "Domains"),
    ("replicas", "Replicas"),
    ("jobs", "Jobs"),
    ("locks", "Locks"),
    ("history", "History"),
    ("cluster", "Cluster"),
];

/// A reload moves the focus, so it is slower than the script's updates.
const RELOAD_SECONDS: u32 = 10;

pub(super) struct Page {
    pub code: StatusCode,
    pub title: String,
    pub body: Html,
    /// The URL of the page's updates. It is empty for the page's own URL, and `None` if the page is not updated.
    pub source: Option<String>,
    /// The text in the search box.
    pub search: String,
}

impl Page {
    pub(super) fn new(title: &str, body: Html) -> Self {
        Self { code: StatusCode::OK, title: title.to_owned(), body, source: Some(String::new()), search: String::new() }
    }

    /// Turns off updates, for a search that is too expensive to repeat.
    pub(super) fn once(self) -> Self {
        Self { source: None, ..self }
    }

    /// A filter with the reason why it has no result.
    pub(super) fn refused(title: &str, form: Html, refusal: &Refusal) -> Self {
        let body = html! { (form) p.empty role="alert" { (refusal.message.as_str()) (note(refusal.hint.as_str())) } };
        let code = if refusal.class == Class::NotFound {
            StatusCode::NOT_FOUND
        } else if refusal.class == Class::Invalid {
            StatusCode::BAD_REQUEST
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        Self { code, ..Self::new(title, card("refused", title, html! {}, body)) }.once()
    }

    pub(super) fn not_found(refusal: &Refusal, name: &str) -> Self {
        let body = html! {
            ul.actions {
                li { p { (refusal.message.as_str()) } }
                li {
                    p.hint { "If it was deleted, " a href={ "history?name=" (encode(name)) } { "search the history" } "." }
                }
            }
        };
        Self { code: StatusCode::NOT_FOUND, ..Self::new("Not found", card("not-found", "Not found", html! {}, body)) }
            .once()
    }
}

pub(super) fn overview(context: &Context) -> Page {
    let body = html! {
        (health::figures(context))
        (health::checks(context, Window::first(6)))
        div.columns {
            div {
                (vms::overview(context, Window::first(6)))
                (activity::jobs(context, Window::first(6)))
                (activity::locks(context, Window::first(5)))
                (activity::leases(context, Window::first(5)))
                (cluster::workers(context, Window::first(8)))
                (activity::transactions(context, Window::first(8)))
            }
            div {
                (storage::domains(context, Window::first(8)))
                (replicas::list(context, Window::first(6)))
                (cluster::members(context, Window::first(7)))
                (storage::garbage(context, Window::first(4)))
            }
        }
        (activity::notable_events(context, Window::first(10)))
    };
    Page::new("Overview", body)
}

pub(super) fn document(context: &Context, page: &Page) -> String {
    let status = &context.report.status;
    let version = *ASSETS_VERSION;
    let time = context.report.made.strftime("%Y-%m-%d %H:%M:%S UTC").to_string();
    let refresh = page.source.as_ref().map(|url| match url.as_str() {
        "" => RELOAD_SECONDS.to_string(),
        url => format!("{RELOAD_SECONDS}; url={url}"),
    });
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (page.title) " · " (health::headline(context)) " · sdm" }
                link rel="icon" href={ "icon.svg?v=" (version) };
                link rel="stylesheet" href={ "page.css?v=" (version) };
                script type="module" src={ "page.js?v=" (version) } {}
                @if let Some(refresh) = refresh { noscript { meta http-equiv="refresh" content=(refresh); } }
            }
            body {
                a.skip href="#content" { "Skip to the content" }
                header.top {
                    a.brand href="./" { img src={ "icon.svg?v=" (version) } alt="" width="26" height="26"; "sdm" }
                    nav aria-label="Lists" {
                        @for (path, label) in NAVIGATION {
                            a href=(path) aria-current=[(label == page.title).then_some("page")] { (label) }
                        }
                    }
                    form role="search" action="object" {
                        input type="search" name="name" value=(page.search) required maxlength="256" autocomplete="off"
                            autocapitalize="off" spellcheck="false" placeholder="Find by name or id"
                            aria-label="Find an object by its name or id";
                    }
                    button id="live" type="button" title="Pause or resume updates" hidden {}
                }
                p.banner id="offline" role="alert" hidden {
                    strong { "Member " (status.answered_by) " does not answer." }
                    " The data below is stale. The page keeps trying; other members may serve it too."
                }
                main id="content" data-source=[&page.source] data-version=(version) {
                    h1 { (page.title) }
                    @if status.has_lost_quorum() {
                        p.banner id="no-quorum" role="alert" {
                            strong { "No quorum." }
                            " This is the last state known to member " (status.answered_by) ". It may be stale, and no "
                            "changes are possible."
                        }
                    }
                    (page.body)
                    footer id="origin" {
                        span { "Cluster " span.id { (status.cluster_id) } }
                        span { "From member " (status.answered_by) " at " time { (time) } }
                    }
                }
            }
        }
    };
    reveal_controls(&document.into_string())
}
