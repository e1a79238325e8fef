//! The report as text.

use super::{Fault, Measured};
use crate::results::median_and_worst;
use std::collections::BTreeSet;

/// The beginning of the table, by which it is found in the page.
const HEAD: &str = "| the leader is lost by |";

/// The names of the systems, sorted.
pub fn systems(results: &[Measured]) -> Vec<&str> {
    results.iter().map(|one| one.system.as_str()).collect::<BTreeSet<_>>().into_iter().collect()
}

/// The outages of a system after one fault, in milliseconds.
pub fn outages(results: &[Measured], system: &str, fault: Fault) -> Vec<f64> {
    let is_meant = |one: &&Measured| one.system == system && one.fault == fault;
    results.iter().filter(is_meant).map(|one| one.outage_ms).collect()
}

/// A table of medians and worst cases.
pub fn table(results: &[Measured]) -> String {
    let systems = systems(results);
    let row = |head: &str, cell: &dyn Fn(&str) -> String| {
        format!(
            "| {head} | {} |\n",
            systems.iter().map(|system| cell(system)).collect::<Vec<_>>().join(" | ")
        )
    };
    let loads = |system: &str| -> Vec<f64> {
        results.iter().filter(|one| one.system == system).map(|one| one.load).collect()
    };
    let mut table = format!("{HEAD} {} |\n", systems.join(" | ")) + &row("---", &|_| "---:".to_owned());
    for fault in Fault::ALL {
        table += &row(fault.label(), &|system| median_and_worst(outages(results, system, fault), 0));
    }
    table += &row("*runs in all*", &|system| loads(system).len().to_string());
    table + &row("*load average of the machine*", &|system| median_and_worst(loads(system), 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_medians_and_worst_cases() {
        let one =
            |system: &str, fault, outage_ms| Measured { system: system.into(), fault, outage_ms, load: 0.1 };
        let results = [
            one("A", Fault::Kill, 3.0),
            one("A", Fault::Kill, 1.0),
            one("A", Fault::Kill, 2.0),
            one("B", Fault::Stop, 9.0),
        ];
        let table = table(&results);
        assert!(
            table.contains("| kill -9 | 2 (3) | – |") && table.contains("| SIGSTOP | – | 9 (9) |"),
            "{table}"
        );
    }
}
