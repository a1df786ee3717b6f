//! Collects the values of one scrape, and encodes them in Prometheus's text format. That format is used rather than
//! OpenMetrics because every scraper and `promtool check metrics` read it.

use axum::response::IntoResponse;
use axum::response::Response;
use http::header::CONTENT_TYPE;
use prometheus_client::encoding::EncodeCounterValue;
use prometheus_client::encoding::EncodeGaugeValue;
use prometheus_client::encoding::EncodeMetric;
use prometheus_client::encoding::MetricEncoder;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::TypedMetric;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Metric;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;

/// `u64`, `usize` or `f64`.
pub trait Number:
    EncodeGaugeValue + EncodeCounterValue + AddAssign + Default + fmt::Debug + Send + Sync + 'static
{
}
impl Number for u64 {}
impl Number for usize {}
impl Number for f64 {}

/// The metrics of one scrape. Names are complete, as queries use them. The library adds a period to each help text.
#[derive(Debug, Default)]
pub struct Scrape(Registry);

/// The series of one metric, sorted by their labels.
#[derive(Debug)]
struct Series<M>(BTreeMap<Vec<(&'static str, String)>, M>);

impl<M: EncodeMetric + TypedMetric> EncodeMetric for Series<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(labels, metric)| metric.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}

impl Scrape {
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Number) {
        self.gauges(name, help, [], [([], value)]);
    }

    /// Rows with the same labels are summed.
    pub fn gauges<'a, const N: usize, V: Number>(
        &mut self,
        name: &str,
        help: &str,
        keys: [&'static str; N],
        rows: impl IntoIterator<Item = ([&'a str; N], V)>,
    ) {
        let mut sums: BTreeMap<[&str; N], V> = BTreeMap::new();
        for (labels, value) in rows {
            *sums.entry(labels).or_default() += value;
        }
        self.add(name, help, keys, sums.into_iter().map(|(labels, sum)| (labels, ConstGauge::new(sum))));
    }

    pub fn counter(&mut self, name: &str, help: &str, value: impl Number) {
        self.counters(name, help, [], [([], value)]);
    }

    pub fn counters<'a, const N: usize, V: Number>(
        &mut self,
        name: &str,
        help: &str,
        keys: [&'static str; N],
        rows: impl IntoIterator<Item = ([&'a str; N], V)>,
    ) {
        let rows = rows.into_iter().map(|(labels, value)| (labels, ConstCounter::new(value)));
        // The encoder adds the suffix.
        self.add(name.trim_end_matches("_total"), help, keys, rows);
    }

    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.histograms(name, help, [], [([], histogram)]);
    }

    pub fn histograms<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        keys: [&'static str; N],
        rows: impl IntoIterator<Item = ([&'a str; N], &'a Histogram)>,
    ) {
        self.add(name, help, keys, rows.into_iter().map(|(labels, histogram)| (labels, histogram.clone())));
    }

    fn add<'a, const N: usize, M: Metric + TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        keys: [&'static str; N],
        rows: impl Iterator<Item = ([&'a str; N], M)>,
    ) {
        let rows = rows.map(|(labels, metric)| (keys.into_iter().zip(labels.map(str::to_owned)).collect(), metric));
        self.0.register(name, help, Series(rows.collect()));
    }

    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        // Writing to a string does not fail.
        _ = prometheus_text::encode(&mut text, &self.0);
        text
    }
}

impl IntoResponse for Scrape {
    fn into_response(self) -> Response {
        ([(CONTENT_TYPE, prometheus_text::CONTENT_TYPE)], self.text()).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_sorted_and_summed() {
        let mut scrape = Scrape::default();
        scrape.gauges("a", "A", ["path"], [(["z"], 1_u64), (["\"}\\\n"], 5), (["z"], 2)]);
        scrape.counter("b_total", "B", 7_u64);
        let expected = "# HELP a A.\n# TYPE a gauge\na{path=\"\\\"}\\\\\\n\"} 5\na{path=\"z\"} 3\n\
                        # HELP b_total B.\n# TYPE b_total counter\nb_total 7\n";
        assert_eq!(scrape.text(), expected);
    }
}
