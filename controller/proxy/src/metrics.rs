use hyper::StatusCode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::time::Duration;

const BUCKETS_S: [f64; 9] = [0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 10.0, 60.0];
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

#[derive(Debug)]
pub(crate) struct Metrics {
    answers: Family<[(&'static str, &'static str); 1], Counter>,
    /// The latency from a request's head to its response's head.
    times: Histogram,
    /// Client connections that were closed at once because of the connection limit.
    pub(crate) refused: Counter,
    pub(crate) upgraded: Gauge,
    /// Requests that wait for a route.
    pub(crate) held: Gauge,
    save_waits: Histogram,
    /// Responses that were dropped because no save of the backend's files was confirmed.
    pub(crate) save_failures: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        let answers = Family::default();
        for class in CLASSES {
            // Create each counter at zero, since Prometheus needs a first sample to compute a rate.
            drop(answers.get_or_create(&[("status", class)]));
        }
        Self {
            answers,
            times: Histogram::new(BUCKETS_S),
            refused: Counter::default(),
            upgraded: Gauge::default(),
            held: Gauge::default(),
            save_waits: Histogram::new(BUCKETS_S),
            save_failures: Counter::default(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct GaugeGuard<'a>(&'a Gauge);

impl<'a> GaugeGuard<'a> {
    pub(crate) fn new(count: &'a Gauge) -> Self {
        count.inc();
        Self(count)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Metrics {
    pub(crate) fn answered(&self, status: StatusCode, after: Duration) {
        if let Some(class) = CLASSES.get(usize::from(status.as_u16() / 100).wrapping_sub(1)) {
            self.answers.get_or_create(&[("status", class)]).inc();
        }
        self.times.observe(after.as_secs_f64());
    }

    pub(crate) fn waited_for_save(&self, time: Duration) {
        self.save_waits.observe(time.as_secs_f64());
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("requests_held", "Requests that wait for a route", self.held.clone());
        let help = "Connections that were upgraded, to WebSockets for example";
        registry.register("connections_upgraded", help, self.upgraded.clone());
        let help = "Connections that were closed because there were too many";
        registry.register("connections_refused", help, self.refused.clone());
        let help = "Responses, by the first digit of their status";
        registry.register("responses", help, self.answers.clone());
        let help = "Time from the head of a request to that of its response";
        registry.register("response_seconds", help, self.times.clone());
        let help = "Time that a part of a response has waited for a save of the backend's files";
        registry.register("save_wait_seconds", help, self.save_waits.clone());
        let help = "Responses that were replaced by a 502 or aborted, because no save was confirmed";
        registry.register("save_failures", help, self.save_failures.clone());
    }
}
